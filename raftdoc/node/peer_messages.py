"""Handles the messages that peers have sent, as the first step of a cycle.

A message for one group steps its core, unless a fast path answers it, and marks its replica as touched. The rest of the
cycle then sends, stores and applies what the core has decided.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from raftdoc.errors import NoLeader
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.levels import Feature
from raftdoc.limits import (
    NS_PER_MS,
)
from raftdoc.node.forwarding import IncomingForward
from raftdoc.node.heartbeats import split_heartbeat_responses, try_heartbeats_fast_path
from raftdoc.node.node import Node
from raftdoc.node.staleness import SPARSE_PING_ROUNDS
from raftdoc.raft.messages import ReadIndexRequest, ReadIndexResponse, VoteRequest
from raftdoc.raft.quorum import has_quorum
from raftdoc.telemetry.tracing import Span
from raftdoc.wire.messages import (
    ClockReading,
    CommitNotifyRequest,
    ForwardRequest,
    ForwardResponse,
    FullyReplicatedIndex,
    HeartbeatBatch,
    HeartbeatResponseBatch,
    HolderForwardRequest,
    NodeHeartbeat,
    Ping,
    Pong,
    QuiescentIndexes,
    ReplicaLoads,
    Saturated,
    StateDigest,
    TracedForwardRequest,
    VotePromise,
)

COMMIT_REPORTING_MS_MAX = 10_000
"""The longest that one CommitNotifyRequest request makes a leader report its commits to that peer immediately."""


def handle_frame(node: Node, peer: NodeId, items: list[tuple[GroupId, Any]], now_ns: int) -> None:
    boot_id = node.transport.peer_boot_id(peer)
    if peer not in node.boot_ids or node.boot_ids[peer] != boot_id:
        node.boot_ids[peer] = boot_id
        _on_peer_restarted(node, peer)
        node.quiescent.on_peer_restarted(peer, now_ns)
    for group, message in items:
        kind = type(message)
        if kind in _HANDLERS:
            _HANDLERS[kind](node, peer, message, now_ns)
        elif kind is ClockReading:
            node.cluster_clock.observe(message.time)
        elif kind is ForwardResponse:
            node.forwarding.on_response(message)
        elif kind is Pong:
            node.staleness.on_pong(peer, message, now_ns, node.clock.raw_ns())
            node.round_trips.record(peer, now_ns - message.sent_ns)
        elif kind is ReplicaLoads:
            node.loads.record_report(peer, message)
            _transfer_leadership_if_full(node, peer, now_ns)
        elif kind is QuiescentIndexes:
            node.staleness.on_quiescent_indexes(peer, message, node.replicas, now_ns)
        elif kind is VotePromise:
            _on_vote_promise(node, peer, message)
        elif kind is TracedForwardRequest or kind is HolderForwardRequest:
            parents = [] if node.tracer is None else [*map(node.tracer.resume, message.parents)]
            ticket = message.ticket if kind is HolderForwardRequest else ""
            _propose_forwarded(node, peer, message.request, now_ns, parents, ticket)
        elif kind in node.handlers:
            node.handlers[kind](peer, group, message)
        else:
            _step_replica(node, peer, group, message, now_ns)


def _step_replica(node: Node, peer: NodeId, group: GroupId, message: Any, now_ns: int) -> None:
    replica = node.replicas.get(group)
    if replica is None:
        node.unknown_groups.add(peer, group, message)
        return
    if node.health.is_disk_full:
        node.reserve.update(replica)
    kind = type(message)
    if kind is FullyReplicatedIndex:
        replica.matched_everywhere = max(replica.matched_everywhere, message.index)
        return
    if kind is CommitNotifyRequest:
        for_ms = min(message.for_ms, COMMIT_REPORTING_MS_MAX)
        replica.core.push_commits_until(peer, now_ns + for_ms * NS_PER_MS, now_ns)
        node.touched[group] = replica
        return
    if kind is StateDigest:
        node.digests.record_peer_digest(peer, group, message, replica.core.configuration.voters)
        return
    if kind is VoteRequest and _may_have_missed_rename(node, peer, group):
        return  # Refuse the vote: as leader, the peer would serve its own clients under the old name.
    if kind is ReadIndexRequest:
        replica.used_ns = now_ns
        if _may_have_missed_rename(node, peer, group):
            refusal = ReadIndexResponse(message.term, message.context, Index(0), message.boot_id)
            node.outbox.put(peer, group, refusal)
            return
        commits_read_index = node.level >= Feature.COMMIT_BY_READ_INDEX
        answer = replica.core.try_fast_read_request(peer, message, now_ns, commits_read_index=commits_read_index)
        if answer is not None:
            node.outbox.put(peer, group, answer)
            return
    elif kind is ReadIndexResponse:
        index = replica.core.try_fast_read_response(message)
        if index is not None and replica.confirm_reads(message.context, index):
            return
    replica.core.step(peer, message, now_ns)
    node.touched[group] = replica


def _propose_forwarded(
    node: Node,
    peer: NodeId,
    request: ForwardRequest,
    now_ns: int,
    parents: Sequence[Span | None] = (),
    ticket: str = "",
) -> None:
    """Propose the commands that a peer has forwarded."""
    served = IncomingForward(peer, request, node.send, ticket)
    if (node.staleness.applied_index(peer, CATALOG_GROUP) or 0) < node.access_index:
        # The peer may have authenticated a user whose access has since been revoked. It retries once it has caught
        # up.
        served.reject_all(NoLeader(f"node {peer} does not know the newest change of access yet"))
        return
    if _may_have_missed_rename(node, peer, request.group):
        served.reject_all(NoLeader(f"node {peer} does not know yet that the database was renamed"))
        return
    replica = node.replicas.get(request.group)
    if served.propose(replica, now_ns, is_draining=node.is_draining, parents=parents):
        node.touched[request.group] = node.replicas[request.group]


def _on_heartbeats(node: Node, peer: NodeId, message: HeartbeatBatch, now_ns: int) -> None:
    """Answer the heartbeats that take the fast path, and step the core for the others."""
    answer, news = try_heartbeats_fast_path(node.replicas, peer, message, now_ns)
    if answer is not None:
        node.outbox.put(peer, CATALOG_GROUP, answer)
    for group, beat in news:
        _step_replica(node, peer, group, beat, now_ns)


def _on_heartbeat_responses(node: Node, peer: NodeId, message: HeartbeatResponseBatch, now_ns: int) -> None:
    """Offer each heartbeat response to its core's fast path, and step the core if that does not apply."""
    for group, response in split_heartbeat_responses(message):
        replica = node.replicas.get(group)
        if replica is None or not replica.core.try_fast_heartbeat_response(peer, response, now_ns):
            _step_replica(node, peer, group, response, now_ns)


def _on_ping(node: Node, peer: NodeId, ping: Ping, now_ns: int) -> None:
    pong = node.staleness.on_ping(peer, ping, node.awake_replicas.values(), now_ns, node.clock.wall_ms())
    if node.renamed_at:
        pong = pong._replace(commits=_omit_missed_renames(node, peer, pong.commits))
    node.outbox.put(peer, CATALOG_GROUP, pong)
    node.applying.on_ping_received(peer, node.awake_replicas.values(), now_ns)
    node.quiescent.wake_lagging_replicas(peer, ping.applied, now_ns)
    # Within one region, it is cheaper to wake a group for the rare read that needs its age.
    is_wanted = bool(node.round_trips.remote)
    if is_wanted and (ends := _omit_missed_renames(node, peer, node.quiescent.list_last_indexes(ping.applied))):
        node.outbox.put(peer, CATALOG_GROUP, QuiescentIndexes(ping.sent_ns, ends))


def _omit_missed_renames(
    node: Node, peer: NodeId, indexes: Iterable[tuple[GroupId, Index]]
) -> tuple[tuple[GroupId, Index], ...]:
    """Omit the groups that a peer may know under an old name, so that it cannot take its replicas for fresh."""
    return tuple([each for each in indexes if not _may_have_missed_rename(node, peer, each[0])])


def _may_have_missed_rename(node: Node, peer: NodeId, group: GroupId) -> bool:
    """Return whether a peer may have missed the rename of a group's database.

    That matters because another database may now have the old name.
    """
    index = node.renamed_at.get(group)
    return index is not None and (node.staleness.applied_index(peer, CATALOG_GROUP) or 0) < index


def _transfer_leadership_if_full(node: Node, peer: NodeId, now_ns: int) -> None:
    """If this node's disk is full, transfer the groups it leads to a peer that has free space and is caught up.

    A core transfers leadership only once, because it does not know which nodes have space, and it may have been
    reelected since. If a quorum is full, this node keeps leading and rejects writes: under the peer, they would
    wait and fill its log. A peer with a wrong clock is acceptable, because it accepts writes, and hands over to a
    better node if there is one.
    """
    if not node.health.is_disk_full or not node.loads.free_bytes(peer):
        return
    for group, replica in node.replicas.items():
        core = replica.core
        if not replica.is_leader or (node.staleness.applied_index(peer, group) or 0) < core.commit_index:
            continue
        roomy = [voter for voter in core.configuration.voters if voter != node.node and node.loads.free_bytes(voter)]
        if has_quorum(core.configuration, roomy):
            core.transfer_leadership(peer, now_ns)
            node.touched[group] = replica


def _on_peer_restarted(node: Node, peer: NodeId) -> None:
    """Stop leases from relying on a restarted peer until it has sent its vote promise."""
    _on_vote_promise(node, peer, VotePromise(0))


def _on_vote_promise(node: Node, peer: NodeId, promise: VotePromise) -> None:
    """Limit the leases that rely on a peer to the duration of its vote promise.

    Promises can differ, because operators change the election timeout one node at a time.
    """
    if node.promises_ms.get(peer) != promise.for_ms:
        node.promises_ms[peer] = promise.for_ms
        for replica in node.replicas.values():
            replica.core.on_vote_promise(peer, promise.for_ms * NS_PER_MS)


def _on_saturated(node: Node, peer: NodeId, _message: Saturated, _now_ns: int) -> None:
    # The peer cannot reject the share of a sharded request, because other shards may have applied theirs. So this node
    # has to limit its requests, although its own CPU may be idle.
    if node.forwarding.is_waiting_for(peer) or (node.is_calling is not None and node.is_calling(peer)):
        is_near = node.staleness.shares_database_group(peer, node.replicas.keys())
        node.admission.on_peer_saturated(1 if is_near else SPARSE_PING_ROUNDS)


def _on_alive(node: Node, peer: NodeId, alive: NodeHeartbeat, _now_ns: int) -> None:
    # Require two-way contact: a peer that cannot hear this node would never confirm quiescence, and would keep all
    # its groups awake.
    if not alive.is_disk_stalled and node.is_peer_responsive(peer):
        node.quiescent.liveness.record_message(peer)


_HANDLERS: Final[dict[type, Callable[[Node, NodeId, Any, int], None]]] = {
    ForwardRequest: _propose_forwarded,
    HeartbeatBatch: _on_heartbeats,
    HeartbeatResponseBatch: _on_heartbeat_responses,
    NodeHeartbeat: _on_alive,
    Saturated: _on_saturated,
    Ping: _on_ping,
}
