"""Handlers for the membership commands, which change node states and group placement.

The states of a node, and the commands that change them:

    ADD_NODE -> joining -> member <-> draining
                   \\         |          |
                    `--------+----------+---> leaving -> removed

Only one node joins at a time, and a member may start leaving only while no other node is joining or leaving. From
cluster version 2 on, a node may join while another is leaving: if a third node has died, the removal may need the new
node to finish.

A removed node stays in the catalog, so that its id is never reused. Any command may arrive twice or late, so each is
validated against the state at apply time.
"""

from __future__ import annotations

from typing import Final

from raftdoc.ids import NodeId
from raftdoc.levels import Feature
from raftdoc.limits import CLUSTER_NODES_MAX, REMOVED_NODES_MAX, REPLICAS_MAX
from raftdoc.placement.view import NodeState
from raftdoc.statemachine.catalog.records import NodeRecord
from raftdoc.statemachine.catalog.slice import CatalogSlice
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import reject_for_now

NODE_TRANSITIONS: Final[frozenset[tuple[NodeState, NodeState]]] = frozenset(
    {
        ("joining", "member"),
        ("member", "draining"),
        ("draining", "member"),
        ("joining", "leaving"),
        ("member", "leaving"),
        ("draining", "leaving"),
        ("leaving", "removed"),
    }
)
"""The allowed node state transitions, as (from, to) pairs."""

PENDING_STATES: Final = frozenset({"joining", "leaving"})
HOSTING_STATES: Final = frozenset({"member", "draining", "leaving"})
"""The states of nodes that have replicas of databases, or may still have them."""


def register_node(target: CatalogSlice, command: Command) -> Outcome:
    record = _build_node_record(target, command, "member")
    if command.mongo is not None:
        record = record._replace(mongo=command.mongo)
    time_ms = target.staged.time_ms
    known = target.nodes.get(record.id)
    if known is None:
        if _is_cluster_full(target):
            return Outcome("limit_reached", time_ms=time_ms)
        target.set_node(record)
        return Outcome(OK, created=True, time_ms=time_ms)
    if known.state == "removed":
        return Outcome("node_id_used", data=known.state, time_ms=time_ms)
    if known.store_id != record.store_id:
        return Outcome("wrong_store", data=known.store_id, time_ms=time_ms)
    _update_addresses(target, known, record)
    return Outcome(OK, time_ms=time_ms)


def add_node(target: CatalogSlice, command: Command) -> Outcome:
    record = _build_node_record(target, command, "joining")
    time_ms = target.staged.time_ms
    if target.cluster is None or target.cluster.id != command.cluster_id:
        return Outcome("other_cluster", time_ms=time_ms)
    known = target.nodes.get(record.id)
    if known is not None:
        if known.state == "removed" or known.store_id != record.store_id:
            return Outcome("node_id_used", data=known.state, time_ms=time_ms)
        _update_addresses(target, known, record)
        return Outcome(OK, time_ms=time_ms)
    pending = _find_blocking_node(target, record, command.level)
    if pending is not None:
        return reject_for_now(Outcome("change_pending", data=pending, time_ms=time_ms), command.level)
    if _is_cluster_full(target):
        return Outcome("limit_reached", time_ms=time_ms)
    target.set_node(record)
    return Outcome(OK, created=True, time_ms=time_ms)


def set_node_state(target: CatalogSlice, command: Command) -> Outcome:
    state = command.state
    time_ms = target.staged.time_ms
    known = target.nodes.get(command.node)
    if known is None:
        return Outcome("node_not_found", time_ms=time_ms)
    if known.state == state or (known.state == "removed" and state == "leaving"):
        return Outcome(OK, data=known.state, time_ms=time_ms)
    if (known.state, state) not in NODE_TRANSITIONS:
        return Outcome("conflict", data=known.state, time_ms=time_ms)
    refusal = _reject_if_cannot_leave(target, known, command.level) if state == "leaving" else None
    if refusal is None and state == "removed" and _has_replicas(target, command.node):
        refusal = Outcome("conflict", data=known.state, time_ms=time_ms)
    if refusal is not None:
        return refusal
    target.set_node(known._replace(state=state))
    return Outcome(OK, data=state, time_ms=time_ms)


def place_group(target: CatalogSlice, command: Command) -> Outcome:
    replicas = command.replicas
    time_ms = target.staged.time_ms
    record = target.group(command.group)
    if record is None:
        return Outcome("group_not_found", time_ms=time_ms)
    readers = set(record.read_replicas if command.read_replicas is None else command.read_replicas)
    nodes = [target.nodes.get(node) for node in (*replicas, *readers)]
    are_hosts = all(node is not None and node.state in HOSTING_STATES for node in nodes)
    if record.generation != command.generation or not are_hosts or not 0 < len(set(replicas)) <= REPLICAS_MAX:
        return Outcome("conflict", data=record.generation, time_ms=time_ms)
    # Safety: a move for an outdated policy could drop voters that are required now, or copy data to an excluded region.
    if command.policy is not None and command.policy != target.policy_of(record):
        return Outcome("conflict", data=record.generation, time_ms=time_ms)
    # Safety: a read replica keeps its log until the leader has removed it. Otherwise it could come back empty, and be
    # promoted on the strength of entries that it no longer has.
    leaving = set(record.read_replicas) - readers
    target.set_group(
        record._replace(
            replicas=tuple(sorted({*record.replicas, *replicas, *leaving})),
            read_replicas=tuple(sorted(readers)),
            wanted=tuple(sorted(set(replicas))),
            generation=command.generation + 1,
            note=command.note,
        )
    )
    return Outcome(OK, data=command.generation + 1, time_ms=time_ms)


def settle_group(target: CatalogSlice, command: Command) -> Outcome:
    time_ms = target.staged.time_ms
    record = target.group(command.group)
    if record is None:
        return Outcome("group_not_found", time_ms=time_ms)
    if record.generation != command.generation:
        return Outcome("conflict", data=record.generation, time_ms=time_ms)
    if record.wanted:
        readers = tuple([node for node in record.read_replicas if node not in record.wanted])
        target.set_group(record._replace(replicas=record.wanted, wanted=(), read_replicas=readers))
    return Outcome(OK, time_ms=time_ms)


def is_removed(target: CatalogSlice, node: NodeId) -> bool:
    known = target.nodes.get(node)
    return known is not None and known.state == "removed"


def _build_node_record(target: CatalogSlice, command: Command, state: NodeState) -> NodeRecord:
    # A node that has not yet learned of the upgrade to REGIONS sends no labels. That must not erase them.
    known = target.nodes.get(command.node)
    region, zone = command.labels or (("", "") if known is None else (known.region, known.zone))
    addresses, mongo = (command.http, command.peer, command.host), "" if known is None else known.mongo
    return NodeRecord(command.node, command.store_id, *addresses, state, region, zone, mongo)


def _update_addresses(target: CatalogSlice, known: NodeRecord, record: NodeRecord) -> None:
    """Update the addresses and labels of a known node. A node cannot change its own state this way."""
    record = record._replace(state=known.state)
    if record != known:
        target.set_node(record)


def _is_cluster_full(target: CatalogSlice) -> bool:
    removed = sum(record.state == "removed" for record in target.nodes.values())
    return len(target.nodes) - removed >= CLUSTER_NODES_MAX or removed >= REMOVED_NODES_MAX


def _find_blocking_node(target: CatalogSlice, node: NodeRecord, level: int) -> NodeId | None:
    """Return another node that `node` must wait for before it joins or leaves, or None."""
    # A joining node has no vote and no replica, so starting or aborting a join changes no quorum.
    states = {"joining"} if node.state == "joining" and level >= Feature.JOIN_DURING_LEAVE else PENDING_STATES
    return min((other.id for other in target.nodes.values() if other.state in states and other != node), default=None)


def _reject_if_cannot_leave(target: CatalogSlice, node: NodeRecord, level: int) -> Outcome | None:
    time_ms = target.staged.time_ms
    pending = _find_blocking_node(target, node, level)
    if pending is not None:
        return reject_for_now(Outcome("change_pending", data=pending, time_ms=time_ms), level)
    if not any(other.state == "member" for other in target.nodes.values() if other != node):
        return Outcome("quorum_at_risk", time_ms=time_ms)
    return None


def _has_replicas(target: CatalogSlice, node: NodeId) -> bool:
    has_primary_group = any(node in record.hosts for record in target.databases.values())
    return has_primary_group or any(node in record.hosts for record in target.shards.values())
