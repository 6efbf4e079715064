"""Network faults. They set the rules of the proxies between nodes, and between clients and nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from jepsen_lite.faults.fault import MINORITY_TARGETS, FaultContext, FaultDefaults
from jepsen_lite.links import Link, LinkRule

LinkSelector: TypeAlias = Callable[[FaultContext], list[Link]]

BLOCKED = LinkRule(is_blocked=True)


def _links_between(left: Sequence[str], right: Sequence[str]) -> list[Link]:
    return [pair for a in left for b in right if a != b for pair in ((a, b), (b, a))]


def links_between_halves(world: FaultContext) -> list[Link]:
    """Return the links between a minority and a majority."""
    few = world.select_targets("minority")
    return _links_between(few, [node for node in world.cluster.founders if node not in few])


def links_outside_ring(world: FaultContext) -> list[Link]:
    """Return all links except those of a ring, in which every node reaches only its two neighbours."""
    nodes = world.select_targets("all")
    near = {frozenset((node, nodes[at - 1])) for at, node in enumerate(nodes)}
    return [(a, b) for a in nodes for b in nodes if a != b and frozenset((a, b)) not in near]


def links_bypassing_bridge(world: FaultContext) -> list[Link]:
    """Return the links between two halves, leaving one node that still reaches both."""
    nodes = world.select_targets("all")
    middle = len(nodes) // 2
    return _links_between(nodes[:middle], nodes[middle + 1 :])


def single_link(world: FaultContext) -> list[Link]:
    """Return one direction or both of the link between two nodes, one of which is often the leader."""
    (node,) = world.pick_targets(("one", "leader", "leader"))
    other = world.random.choice([each for each in world.cluster.founders if each != node])
    return world.random.sample(_links_between([node], [other]), world.random.choice((1, 2)))


def links_isolating_leader(world: FaultContext) -> list[Link]:
    """Return the leader's links to the other nodes. Clients still reach it."""
    return _links_between(world.select_targets("leader"), world.cluster.founders)


def links_of_one_node(world: FaultContext) -> list[Link]:
    """Return all links of one node."""
    return _links_between(world.select_targets("one"), world.cluster.founders)


def one_way_links(world: FaultContext) -> list[Link]:
    """Return one direction of a node's links: either all outgoing or all incoming."""
    (node,) = world.pick_targets(("one", "leader"))
    others = [other for other in world.cluster.founders if other != node]
    is_mute = world.random.random() < 0.5
    return [(node, other) if is_mute else (other, node) for other in others]


def all_links(world: FaultContext) -> list[Link]:
    """Return every link between nodes."""
    return [(a, b) for a in world.cluster.founders for b in world.cluster.founders if a != b]


def leader_or_all_links(world: FaultContext) -> list[Link]:
    """Return, at random, either the leader's links or all links."""
    return links_isolating_leader(world) if world.random.random() < 0.5 else all_links(world)


def response_links(world: FaultContext) -> list[Link]:
    """Return the directions from the nodes to the clients."""
    return [(node, client) for node in world.cluster.founders for client in world.client_names]


def client_links(world: FaultContext) -> list[Link]:
    """Return both directions between some nodes and the clients."""
    nodes = world.pick_targets(MINORITY_TARGETS)
    return _links_between(nodes, world.client_names)


@dataclass(slots=True)
class NetworkFault(FaultDefaults):
    """Applies a rule to some links for a while. It is noticed when the rule affects bytes in a proxy."""

    cut: LinkSelector = all_links
    rule: LinkRule = BLOCKED
    count: str = "blocked"
    pairs: list[Link] = field(default_factory=list)
    noticed: int = 0
    before: int = 0

    async def start(self, world: FaultContext) -> Any:
        self.pairs = self.cut(world)
        self.before = world.links.counts[self.count]
        world.links.apply_rule(self.pairs, self.rule)
        return [f"{a}>{b}" for a, b in self.pairs]

    async def stop(self, world: FaultContext) -> Any:
        world.links.remove_rule(self.pairs, self.rule)
        self.noticed += world.links.counts[self.count] - self.before
        self.before = world.links.counts[self.count]
        return {self.count: self.noticed}

    async def count_observed_effects(self, world: FaultContext) -> int:
        return self.noticed


@dataclass(slots=True)
class LastingNetworkFault(NetworkFault):
    """Applies a rule to the same links every time, and leaves it in place until the nemesis heals everything."""

    async def start(self, world: FaultContext) -> Any:
        self.pairs = self.pairs or self.cut(world)
        world.links.apply_rule(self.pairs, self.rule)
        return [f"{a}>{b}" for a, b in self.pairs]

    async def stop(self, world: FaultContext) -> Any:
        self.noticed = world.links.counts[self.count]
        return {self.count: self.noticed}
