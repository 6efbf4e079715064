"""Determines which groups the loss of one node, zone or region would stop, and whether other replicas survive it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from raftdoc.ids import GroupId, NodeId, node_of_process
from raftdoc.placement.policy import NO_POLICY, PlacementPolicy
from raftdoc.placement.view import NodeView, PlacementView, exclude_colocated


class FailureDomain(NamedTuple):
    """A region, or a zone within it."""

    region: str
    zone: str = ""


class Exposure(NamedTuple):
    """A failure domain without which a group has no majority."""

    domain: FailureDomain
    is_avoidable: bool
    """True if the policy allows as many voters in places where they would survive the loss of any such domain."""


class FailureDomains:
    """The regions and zones whose loss leaves a part of the cluster."""

    def __init__(self, nodes: Collection[NodeView]) -> None:
        self._members = {node_of_process(node.id): node for node in nodes if node.state == "member"}.values()
        self._alive = {node.id for node in nodes if node.is_alive}
        inside = defaultdict[FailureDomain, set[NodeId]](set)
        for node in nodes:
            for domain in {FailureDomain(node.region), FailureDomain(node.region, node.zone)} - {FailureDomain("")}:
                inside[domain].add(node.id)
        self._inside = {
            domain: ids
            for domain, ids in sorted(inside.items())
            # A zone that is its whole region would only repeat the region.
            if len(ids) < len(nodes) and not (domain.zone and ids == inside.get(FailureDomain(domain.region)))
        }

    def find_exposures(self, voters: Collection[NodeId], policy: PlacementPolicy) -> Iterator[Exposure]:
        """Yield the domains whose loss would stop a group, given the nodes that are down. A stopped group has none."""
        working = self._alive.intersection(voters)
        if 2 * len(working) <= len(voters):
            return
        for domain, inside in self._inside.items():
            if 2 * len(working - inside) <= len(voters):
                yield Exposure(domain, self._can_survive(len(voters), policy, of_zones=bool(domain.zone)))

    def _can_survive(self, voter_count: int, policy: PlacementPolicy, *, of_zones: bool) -> bool:
        """Return whether the voters fit into the allowed nodes with only a minority in each region, or each zone."""
        minority = (voter_count - 1) // 2
        capacity = 0
        for region, zones in _count_nodes_by_zone(self._members).items():
            if policy.allows_voter_in(region):
                size = max(zones.total() - policy.read_replica_counts.get(region, 0), 0)
                capacity += min(size, sum(min(count, minority) for count in zones.values()) if of_zones else minority)
        return capacity >= voter_count


def _count_nodes_by_zone(nodes: Iterable[NodeView]) -> dict[str, Counter[str]]:
    counts = defaultdict[str, Counter[str]](Counter)
    for node in nodes:
        counts[node.region][node.zone] += 1
    return counts


def find_groups_at_risk(
    view: PlacementView, voters: Mapping[GroupId, Collection[NodeId]], leaving: NodeId
) -> list[GroupId]:
    """Return the groups that cannot lose a node, because they would have no live majority or no voters at all.

    `voters` are the current voters of each group, including the catalog. Removing a voter needs a quorum, so a group
    that already lacks a live majority is also at risk. A node with a full disk counts as dead.
    """
    policies = {group.group: group.policy for group in view.groups}
    return sorted(
        group
        for group, nodes in voters.items()
        if not _can_survive_removal(view, policies.get(group, NO_POLICY), set(nodes), leaving)
    )


def _can_survive_removal(view: PlacementView, policy: PlacementPolicy, nodes: set[NodeId], leaving: NodeId) -> bool:
    if leaving not in nodes:
        return True
    left = nodes - {leaving}
    working = {node.id for node in view.nodes.values() if node.is_alive and not node.is_full}
    allowed = [node for node in view.members() if policy.allows_voter_in(node.region)]
    heirs = {node.id for node in exclude_colocated(allowed, left) if node.id in working and node.id != leaving}
    living_left, living = left & working, nodes & working
    if 2 * len(living) <= len(nodes):
        return False
    if heirs:
        # Another node replaces the leaving node before it is removed.
        return 2 * (len(living_left) + 1) > len(left) + 1
    if policy.is_binding and leaving in working:
        # The replica stays until another node can take it.
        return True
    return bool(left) and 2 * len(living_left) > len(left)
