"""Coalesces the heartbeats of many groups, and their responses, so that an idle group costs only a few numbers.

A node leads many groups, and each sends ten heartbeats a second to every peer. One cycle's heartbeats for a peer share
a timestamp, so they are combined into one message. The peer offers each heartbeat to the fast path of its group's core.
That almost always succeeds, and the group then produces no Ready and no message of its own.

An acknowledgement that no request waits for does not start a cycle: see `try_record_late_ack`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeAlias

from raftdoc.ids import BootId, GroupId, NodeId, Term
from raftdoc.node.replica import Replica
from raftdoc.raft.messages import AppendEntries, AppendResponse, HeartbeatResponse
from raftdoc.wire.messages import ClockReading, HeartbeatBatch, HeartbeatResponseBatch, ReadRound

GroupHeartbeat: TypeAlias = tuple[GroupId, AppendEntries]
GroupHeartbeatResponse: TypeAlias = tuple[GroupId, HeartbeatResponse]


def coalesce_heartbeats(beats: Iterable[GroupHeartbeat]) -> list[HeartbeatBatch]:
    """Coalesce empty appends into as few messages as possible: one per send time."""
    rows: dict[tuple[int, BootId], list[tuple[Any, ...]]] = {}
    for group, beat in beats:
        row = group, beat.term, beat.prev_index, beat.prev_term, beat.commit_index, beat.read_round
        rows.setdefault((beat.sent_ns, beat.boot_id), []).append(row)
    return [HeartbeatBatch(*shared, *zip(*same, strict=True)) for shared, same in rows.items()]


def try_heartbeats_fast_path(
    replicas: Mapping[GroupId, Replica], peer: NodeId, message: HeartbeatBatch, now_ns: int
) -> tuple[HeartbeatResponseBatch | None, list[GroupHeartbeat]]:
    """Offer each heartbeat to its core's fast path. Return the response, and the heartbeats that need a full step.

    Columns of unequal length, which no node sends, are truncated to the shortest.
    """
    sent_ns, boot_id = message.sent_ns, message.boot_id
    heard: list[tuple[GroupId, Term, ReadRound]] = []
    news: list[GroupHeartbeat] = []
    for group, term, prev_index, prev_term, commit_index, read_round in zip(*message[2:], strict=False):
        replica = replicas.get(group)
        if replica is not None and replica.core.try_fast_heartbeat(peer, term, commit_index, now_ns):
            heard.append((group, term, read_round))
        else:
            beat = AppendEntries(term, prev_index, prev_term, commit_index, (), sent_ns, read_round, boot_id)
            news.append((group, beat))
    answer = HeartbeatResponseBatch(sent_ns, boot_id, *zip(*heard, strict=True)) if heard else None
    return answer, news


def coalesce_heartbeat_responses(responses: Iterable[GroupHeartbeatResponse]) -> list[HeartbeatResponseBatch]:
    """Coalesce heartbeat responses into as few messages as possible: one per send time of their heartbeats."""
    rows: dict[tuple[int, BootId], list[tuple[Any, ...]]] = {}
    for group, response in responses:
        rows.setdefault((response.sent_ns, response.boot_id), []).append((group, response.term, response.read_round))
    return [HeartbeatResponseBatch(*shared, *zip(*same, strict=True)) for shared, same in rows.items()]


def split_heartbeat_responses(message: HeartbeatResponseBatch) -> Iterator[GroupHeartbeatResponse]:
    """Yield the individual responses of a coalesced message. Columns are truncated to the shortest."""
    sent_ns, boot_id = message.sent_ns, message.boot_id
    for group, term, read_round in zip(*message[2:], strict=False):
        yield group, HeartbeatResponse(term, sent_ns, read_round, boot_id)


def try_record_late_ack(
    replicas: Mapping[GroupId, Replica], peer: NodeId, items: list[tuple[GroupId, Any]], read_ns: Callable[[], int]
) -> bool:
    """Fast path for a frame with only acknowledgements that no request is waiting for. Return False for other frames.

    Slower followers typically send such frames. Recording them here saves a pass of the node's main loop. `read_ns`
    reads the clock, to measure the acknowledgements' latency.
    """
    for group, message in items:
        if type(message) is AppendResponse:
            replica = replicas.get(group)
            if replica is None or not replica.core.try_defer_ack(peer, message, read_ns()):
                return False
        elif type(message) is not ClockReading:
            return False
    return True
