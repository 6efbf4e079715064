"""Replica placement follows a few rules, in this order of priority.

1. Replicas leave nodes that are draining or leaving, or that are outside the `regions` of the group's policy. No
   replica ever goes to such a node. A pending move to a node is cancelled if that node dies or fills up.
2. A group has its configured number of replicas, or one per node if there are fewer nodes. If only nodes that are down
   or joining could take a replica, it stays where it is. On a leaving node, it stays only while another node may
   restart. If the policy sets `replicas` or `regions`, a working replica always stays until another node can take it.
3. The replicas of a group are spread over regions, then zones, then hosts (`placement.spread`).
4. Nodes have about the same number of replicas, bytes and CPU load (`placement.balance`).

In this module, each process of a multi-process node counts as a node. But no two processes of one node get replicas of
the same group, or votes in the catalog, even if the group then has fewer replicas.

Mere improvements (rules 3 and 4, for a fully replicated group) are made one replica at a time. A node takes part in
only one such move at a time, as either source or target.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Final

from raftdoc.ids import NodeId, node_of_process
from raftdoc.placement.balance import LoadBalance, compute_replica_balance
from raftdoc.placement.policy import NO_POLICY, PlacementPolicy
from raftdoc.placement.spread import Crowding, Spread, cost_of_keeping, cost_of_replacing, iter_replacement_costs
from raftdoc.placement.view import (
    GroupLoad,
    GroupView,
    NodeView,
    PlacementMove,
    PlacementView,
    count_distinct_nodes,
    exclude_colocated,
)

CATALOG_VOTERS_MAX: Final = 5
FAULT_TOLERANT_VOTERS_MIN: Final = 3
NO_LOAD: Final = GroupLoad()


def _pick_node_leading_fewest(led: Counter[NodeId | None], replicas: Collection[NodeId]) -> NodeId:
    return min(replicas, key=lambda node: (led[node], node))


def place_new_groups(
    view: PlacementView,
    count: int,
    group_count: int,
    present: Collection[NodeId] = (),
    policy: PlacementPolicy = NO_POLICY,
) -> list[tuple[tuple[NodeId, ...], NodeId]]:
    """Return the replicas and the leader for each of several new groups, or [] if no allowed node is alive.

    `present` are the nodes that hold the data now. If too few other nodes are up, they get replicas even if they are
    down.
    """
    chosen = []
    loads, led = view.replica_counts(), Counter([group.leader for group in view.groups])
    present = [node for node in present if node in view.nodes and policy.allows_voter_in(view.nodes[node].region)]
    for _ in range(group_count):
        replicas = tuple(sorted(_fill_with_live_nodes(view, policy, (), count, loads)))
        if not replicas:
            return []
        home = {*replicas}.intersection(view.nodes_in(policy.leader_region))
        leader = _pick_node_leading_fewest(led, home or replicas)
        chosen.append((tuple(sorted(_pad_with_current_hosts(view, policy, [*replicas], present, count))), leader))
        _update_replica_counts(loads, (), replicas)
        led[leader] += 1
    return chosen


def compute_target_replicas(view: PlacementView, group: GroupView, loads: Mapping[NodeId, int]) -> tuple[NodeId, ...]:
    """Return the sorted nodes on which rules 1 and 2 require a group's replicas to be.

    The result is the current placement if nothing has to change, or if there is no node to move to.
    """
    kept = [node for node in group.replicas if _can_replica_stay(view, group, node)]
    policy, count = group.policy, group.replica_count
    kept = _drop_surplus(kept, count, partial(_rank_for_removal, view, group, loads))
    ranks = _rank_read_replicas(view, group, loads)
    desired = _fill_with_live_nodes(view, policy, kept, count, ranks, group.load, group.replicas)
    if desired or policy.is_binding:
        desired = _pad_with_current_hosts(view, policy, desired, group.settled, count)
    return tuple(sorted(desired or group.replicas))


def find_awaited_nodes(view: PlacementView, node: NodeId) -> list[NodeId]:
    """Return the sorted down or joining nodes that the replicas of a draining or leaving node are waiting for."""
    loads = view.replica_counts()
    found: set[NodeId] = set()
    for group in view.groups:
        if node in group.replicas and node in (desired := compute_target_replicas(view, group, loads)):
            found.update(_find_future_hosts(view, group.policy, desired))
    return sorted(found)


def find_held_groups(view: PlacementView, node: NodeId) -> list[GroupView]:
    """Return the groups whose policy keeps a replica on a draining or leaving node, for lack of another node."""
    loads = view.replica_counts()
    return [
        group
        for group in view.groups
        if group.policy.is_binding and node in group.replicas and node in compute_target_replicas(view, group, loads)
    ]


def plan_moves(view: PlacementView) -> list[PlacementMove]:
    """Return the required moves, ordered by group. If there are none, return at most one move that improves balance."""
    loads = view.replica_counts()
    moves = []
    for group in sorted(view.groups, key=lambda group: group.group):
        if _is_placed_correctly(view, group):
            continue
        desired = compute_target_replicas(view, group, loads)
        if desired != tuple(sorted(group.replicas)):
            moves.append(PlacementMove(group.group, desired))
            _update_replica_counts(loads, group.replicas, desired)
    if moves:
        return moves
    better = _find_improving_move(view, loads)
    return [] if better is None else [better]


def choose_catalog_voters(
    view: PlacementView, current: Collection[NodeId], leader_region: str = ""
) -> tuple[NodeId, ...]:
    """Return the sorted voters for the catalog group: up to five members, and an odd number if there are three or more.

    `current` are the current voters, which are kept where possible. Every other node follows the catalog as a learner.
    A voter is replaced to spread the votes over more regions or zones, but not merely over more hosts.
    """
    members = view.members()
    count = min(CATALOG_VOTERS_MAX, count_distinct_nodes(node.id for node in members))
    if count == CATALOG_VOTERS_MAX - 1:
        count -= 1
    policy = PlacementPolicy(leader_region=leader_region)

    def rank_for_removal(voters: Sequence[NodeId], id_: NodeId) -> tuple[object, ...]:
        crowding = cost_of_keeping(view, policy, voters, id_)._replace(on_host=0)
        return not view.nodes[id_].is_alive, view.nodes[id_].is_full, crowding, id_

    kept = [node.id for node in members if node.id in current]
    kept.sort(key=lambda id_: (not view.nodes[id_].is_alive, view.nodes[id_].is_full, id_))
    no_loads = dict.fromkeys(view.nodes, 0)
    desired = _fill_with_live_nodes(view, policy, _drop_surplus(kept, count, rank_for_removal), count, no_loads)
    if {*desired} == {*current}:
        desired = _spread_catalog_voters(view, policy, desired)
    # A leaving node does not keep its vote to wait for a restart. If it is the leader, its successor would start that
    # wait over.
    staying = [node.id for node in view.nodes.values() if node.id in current and node.state != "leaving"]
    voters = _pad_with_current_hosts(view, policy, desired, staying, count) if desired else list(current)
    if len(voters) == FAULT_TOLERANT_VOTERS_MIN - 1:
        # Keep a third voter: two voters survive no failure, and only the catalog can redirect a move whose target dies.
        hosts = {node for group in view.groups for node in group.settled}
        taken = set(map(node_of_process, voters))
        voters += sorted(node for node in hosts.intersection(current) if node_of_process(node) not in taken)[:1]
    return tuple(sorted(voters))


def _spread_catalog_voters(view: PlacementView, policy: PlacementPolicy, voters: list[NodeId]) -> list[NodeId]:
    """Return the voters with the one replacement that most improves their spread over regions and zones, if any."""
    if not any(node.region or node.zone for node in view.nodes.values()):
        return voters
    working = [node for node in view.members() if node.is_alive and not node.is_full]
    swaps = [
        (cost, old.id, new.id)
        for old in working
        if old.id in voters
        for cost, new in iter_replacement_costs(view, policy, voters, old, exclude_colocated(working, voters))
    ]
    better = [swap for swap in swaps if swap[0]._replace(on_host=0) < Crowding()]
    if not better:
        return voters
    _, old_id, new_id = min(better)
    return [new_id if voter == old_id else voter for voter in voters]


def _drop_surplus(
    voters: Sequence[NodeId], count: int, rank: Callable[[Sequence[NodeId], NodeId], tuple[object, ...]]
) -> list[NodeId]:
    """Return at most `count` of the voters. The one that ranks highest among those that remain is dropped first."""
    left = list(voters)
    while len(left) > count:
        left.remove(max(left, key=partial(rank, left)))
    return left


def _rank_for_removal(
    view: PlacementView, group: GroupView, loads: Mapping[NodeId, int], voters: Sequence[NodeId], voter: NodeId
) -> tuple[object, ...]:
    # Safety: voters that cannot help to commit go first. Otherwise they would be a larger share of the smaller group.
    node, crowding = view.nodes[voter], cost_of_keeping(view, group.policy, voters, voter)
    is_stalled = not node.is_alive or node.is_full
    return is_stalled, voter not in group.settled, crowding, voter != group.leader, loads[voter], voter


def _rank_read_replicas(view: PlacementView, group: GroupView, loads: Mapping[NodeId, int]) -> Mapping[NodeId, int]:
    """Return `loads`, adjusted so that a read replica is the last choice for a new voter.

    If its region needs no read replicas any more, it is the first choice instead, because it already has the data.
    """
    if not group.read_replicas:
        return loads
    wanted, last = group.policy.read_replica_counts, len(view.groups) + 1
    return {**loads, **{node: last if view.region_of(node) in wanted else -1 for node in group.read_replicas}}


def _can_replica_stay(view: PlacementView, group: GroupView, node: NodeId) -> bool:
    known = view.nodes.get(node)
    if known is None or known.state != "member" or not group.policy.allows_voter_in(known.region):
        return False
    return (known.is_alive and (known.had_room or not known.is_full)) or node in group.settled


def _fill_with_live_nodes(
    view: PlacementView,
    policy: PlacementPolicy,
    kept: Iterable[NodeId],
    count: int,
    loads: Mapping[NodeId, int],
    load: GroupLoad = NO_LOAD,
    planned: Collection[NodeId] = (),
) -> list[NodeId]:
    """Return `kept`, extended with live members that the policy allows until there are `count` nodes.

    Prefer nodes with free space, then nodes that give the best spread, then the least loaded.

    A full node that is already in `planned` is replaced only by one with free space. Otherwise the choice would
    oscillate between two full nodes.
    """

    def unsuitability_key(node: NodeView) -> tuple[bool, bool, bool]:
        return not node.has_space_for(load), node.id not in planned, node.is_full

    # After a forced recovery, two processes of a node may both vote.
    chosen = list({node_of_process(node): node for node in kept}.values())
    candidates = [node for node in view.members() if node.is_alive and policy.allows_voter_in(node.region)]
    spread = Spread(view, policy, chosen)
    while len(chosen) < count and (candidates := exclude_colocated(candidates, chosen)):
        best = min(
            candidates, key=lambda node: (unsuitability_key(node), spread.cost_of_adding(node), loads[node.id], node.id)
        )
        chosen.append(best.id)
        spread.add(best)
    return chosen


def _pad_with_current_hosts(
    view: PlacementView, policy: PlacementPolicy, chosen: list[NodeId], present: Iterable[NodeId], count: int
) -> list[NodeId]:
    """Extend `chosen` to `count` nodes from `present`, if down or joining nodes could replace those later.

    A leaving node is kept only while it is alive, and only if a member may restart soon. It must not wait longer,
    because no dead node can be removed until it has left.

    With a binding policy, a working replica waits even if no node is in sight. The operator ends that wait by adding a
    node or by changing the policy.
    """
    if len(chosen) >= count:
        return chosen
    absent = _find_future_hosts(view, policy, chosen)
    may_return = any(node.is_suspect for node in view.members() if node.id in absent)

    def should_wait(node: NodeView) -> bool:
        if node.state == "leaving":
            return node.is_alive and (may_return or policy.is_binding)
        is_held = policy.is_binding and (node.state == "member" or node.is_alive or node.is_suspect)
        return node.state != "joining" and (is_held or bool(absent))

    others = exclude_colocated([view.nodes[node] for node in present if node in view.nodes], chosen)
    waiting = sorted((not node.is_alive, node.id) for node in others if should_wait(node))
    return [*chosen, *(node for _, node in waiting[: count - len(chosen)])]


def _find_future_hosts(view: PlacementView, policy: PlacementPolicy, chosen: Collection[NodeId]) -> list[NodeId]:
    """Return the other nodes that may get replicas later. `chosen` contains every member that can get one now."""
    others = exclude_colocated(view.nodes.values(), chosen)
    return [node.id for node in others if node.state in ("member", "joining") and policy.allows_voter_in(node.region)]


def _update_replica_counts(loads: dict[NodeId, int], before: Iterable[NodeId], after: Iterable[NodeId]) -> None:
    for nodes, change in ((before, -1), (after, 1)):
        for node in nodes:
            if node in loads:
                loads[node] += change


def _is_placed_correctly(view: PlacementView, group: GroupView) -> bool:
    """Return whether a group satisfies rules 1 and 2. This fast path does not examine every node."""
    return len(group.replicas) == group.replica_count and all(
        _can_replica_stay(view, group, node) for node in group.replicas
    )


def _find_improving_move(view: PlacementView, loads: Mapping[NodeId, int]) -> PlacementMove | None:
    """Return one replica move that improves rule 3, or else rule 4, between nodes that have no move in progress."""
    busy = {node for group in view.groups if group.is_moving for node in {*group.replicas} ^ {*group.settled}}
    free = [node for node in view.members() if node.is_alive and node.id not in busy]
    return _find_spreading_move(view, free, loads) or _find_balancing_move(view, free)


def _find_spreading_move(
    view: PlacementView, free: Sequence[NodeView], loads: Mapping[NodeId, int]
) -> PlacementMove | None:
    """Return a move that spreads a group better over regions, zones or hosts, or None."""

    @cache
    def best_total(policy: PlacementPolicy, count: int) -> Crowding:
        return _compute_best_spread(view, policy, count).total

    # Cached, because thousands of groups have only a few different placements.
    @cache
    def is_crowded(policy: PlacementPolicy, voters: tuple[NodeId, ...]) -> bool:
        known = [node for node in voters if node in view.nodes]
        return len(known) == len(voters) and Spread(view, policy, voters).total > best_total(policy, len(voters))

    for group in sorted(view.groups, key=lambda group: group.group):
        is_candidate = not group.is_moving and is_crowded(group.policy, group.replicas)
        if is_candidate and (move := _pick_spreading_move(view, group, free, loads)):
            return move
    return None


def _compute_best_spread(view: PlacementView, policy: PlacementPolicy, count: int) -> Spread:
    """Return the best spread of up to `count` voters over the live members, whatever their load and free space."""
    spread = Spread(view, policy)
    candidates = [node for node in view.members() if node.is_alive and policy.allows_voter_in(node.region)]
    for _ in range(count):
        if candidates:
            best = min(candidates, key=spread.cost_of_adding)
            spread.add(best)
            candidates = exclude_colocated(candidates, [best.id])
    return spread


def _pick_spreading_move(
    view: PlacementView, group: GroupView, free: Sequence[NodeView], loads: Mapping[NodeId, int]
) -> PlacementMove | None:
    """Return the replacement that most improves a group's spread, or None. On a tie, prefer not to move a leader."""
    targets = [
        node
        for node in exclude_colocated(free, group.replicas)
        if group.policy.allows_voter_in(node.region) and node.has_space_for(group.load)
    ]
    if not targets:
        return None
    sources = [node for node in free if node.id in group.replicas]
    sources.sort(key=lambda node: (node.id != group.leader, loads[node.id], node.id), reverse=True)
    ranks = _rank_read_replicas(view, group, loads)
    swaps = [
        (cost, rank, ranks[new.id], new.id, old.id)
        for rank, old in enumerate(sources)
        for cost, new in iter_replacement_costs(view, group.policy, group.replicas, old, targets)
    ]
    if not swaps or (best := min(swaps))[0] >= Crowding():
        return None
    return _build_replacement_move(group, best[-1], best[-2])


def _find_balancing_move(view: PlacementView, free: Sequence[NodeView]) -> PlacementMove | None:
    """Return a move from a more loaded to a less loaded node, or None. The most unequal pairs are tried first."""
    balance = compute_replica_balance(view)
    groups_on: dict[NodeId, list[GroupView]] = {node.id: [] for node in free}
    for group in view.groups:
        for node in group.replicas:
            if node in groups_on and not group.is_moving:
                groups_on[node].append(group)
    leads = Counter([group.leader for group in view.groups if group.leader is not None])
    processes: dict[NodeId, list[NodeId]] = {}
    for member in groups_on:
        processes.setdefault(node_of_process(member), []).append(member)
    # If every node has a replica of each group, replicas can only move between the processes of one node. So also try
    # each node's own processes, because the most unequal pairs in the cluster may span nodes.
    circles = [list(groups_on), *(own for own in processes.values() if 1 < len(own) < len(groups_on))]
    # Likewise, a move between regions or zones usually worsens the spread.
    circles += _group_by_locality(free)
    for old, new in (pair for circle in circles for pair in balance.candidate_pairs(circle, leads)):
        best = _pick_group_to_move(view, balance, groups_on[old], view.nodes[old], view.nodes[new])
        if best is not None:
            return _build_replacement_move(best, old, new)
    return None


def _group_by_locality(nodes: Sequence[NodeView]) -> list[list[NodeId]]:
    """Return the nodes of each region, then of each zone, except for sets of one node or of all nodes."""
    found: dict[tuple[str, ...], list[NodeId]] = {}
    for depth in (1, 2):
        for node in nodes:
            found.setdefault((node.region, node.zone)[:depth], []).append(node.id)
    return [list(ids) for ids in dict.fromkeys(map(tuple, found.values())) if 1 < len(ids) < len(nodes)]


def _pick_group_to_move(
    view: PlacementView, balance: LoadBalance, groups: Iterable[GroupView], old: NodeView, new: NodeView
) -> GroupView | None:
    """Return the best group to move from `old` to `new`, or None. On a tie, prefer not to move a leader."""
    may_help = balance.get_move_filter(old.id, new.id)
    rated = [
        (-gain, group.leader == old.id, group.group, group)
        for group in groups
        if may_help(group.group)
        and new.id not in group.replicas
        and new.id not in group.left
        and new.id not in group.read_replicas
        and (gain := balance.rate_move(group.group, old.id, new.id).gain)
    ]
    # Cached, because thousands of groups have only a few different placements.
    keeps_spread = cache(lambda policy, voters: cost_of_replacing(view, policy, voters, old, new) <= Crowding())
    fitting = [
        row
        for row in rated
        if _can_move_replica(view, row[-1], old, new) and keeps_spread(row[-1].policy, row[-1].replicas)
    ]
    return min(fitting)[-1] if fitting else None


def _can_move_replica(view: PlacementView, group: GroupView, old: NodeView, new: NodeView) -> bool:
    """Return whether a group's replica may move from `old` to `new`: there is space, and the policy allows it.

    The leader's region keeps a voter, because clients of a leader that changes its region may see a higher latency.
    """
    staying = [node for node in group.replicas if node != old.id]
    if not (group.policy.allows_voter_in(new.region) and new.has_space_for(group.load)):
        return False
    if group.leader == old.id and old.region not in {new.region, *(view.nodes[node].region for node in staying)}:
        return False
    return bool(exclude_colocated([new], staying))


def _build_replacement_move(group: GroupView, old: NodeId, new: NodeId) -> PlacementMove:
    return PlacementMove(group.group, tuple(sorted({*group.replicas, new} - {old})))
