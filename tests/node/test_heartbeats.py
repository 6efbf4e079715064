"""Heartbeats of many groups are coalesced into one message, and are split again without loss."""

from __future__ import annotations

from types import MappingProxyType, SimpleNamespace
from typing import Any

from raftdoc.ids import CATALOG_GROUP, BootId, GroupId, Index, NodeId, Term
from raftdoc.node.clock import SystemClock
from raftdoc.node.cluster_clock import ClusterClock
from raftdoc.node.heartbeats import (
    GroupHeartbeat,
    GroupHeartbeatResponse,
    coalesce_heartbeat_responses,
    coalesce_heartbeats,
    split_heartbeat_responses,
    try_heartbeats_fast_path,
    try_record_late_ack,
)
from raftdoc.node.outbox import Outbox
from raftdoc.raft.messages import AppendEntries, HeartbeatResponse
from raftdoc.transport.transport import Lane
from raftdoc.wire.messages import ClockReading, HeartbeatBatch, HeartbeatResponseBatch
from tests.node.replicas import make_replica
from tests.raft.lone import SingleCore

N2, N3 = NodeId("n2"), NodeId("n3")
NOBODY = MappingProxyType[GroupId, Any]({})
NO_RELAYS = SimpleNamespace(routes={})


def beat(group: int, sent_ns: int = 5) -> GroupHeartbeat:
    message = AppendEntries(Term(group), Index(4), Term(3), Index(2), (), sent_ns, group + 1, BootId(7))
    return GroupId(group), message


def response(group: int, sent_ns: int = 5) -> GroupHeartbeatResponse:
    return GroupId(group), HeartbeatResponse(Term(group), sent_ns, group + 1, BootId(7))


def test_coalesced_heartbeats_split_into_the_originals() -> None:
    beats = [beat(1), beat(2), beat(3)]
    (joined,) = coalesce_heartbeats(beats)
    assert try_heartbeats_fast_path(NOBODY, N2, joined, 0) == (None, beats)


def test_coalesced_responses_split_into_the_originals() -> None:
    responses = [response(1), response(2)]
    (joined,) = coalesce_heartbeat_responses(responses)
    assert list(split_heartbeat_responses(joined)) == responses


def test_messages_with_different_send_times_are_not_coalesced() -> None:
    assert [message.groups for message in coalesce_heartbeats([beat(1), beat(2, sent_ns=6), beat(3)])] == [(1, 3), (2,)]
    assert [message.groups for message in coalesce_heartbeat_responses([response(1), response(2, sent_ns=6)])] == [
        (1,),
        (2,),
    ]


def test_coalesced_message_with_unequal_columns_is_cut_to_the_shortest() -> None:
    (joined,) = coalesce_heartbeats([beat(1), beat(2)])
    answer, news = try_heartbeats_fast_path(NOBODY, N2, joined._replace(terms=joined.terms[:1]), 0)
    assert (answer, news) == (None, [beat(1)])
    (responses,) = coalesce_heartbeat_responses([response(1), response(2)])
    assert list(split_heartbeat_responses(responses._replace(groups=responses.groups[:1]))) == [response(1)]


class RecordingTransport:
    """A transport that records the frames that it is asked to send."""

    def __init__(self) -> None:
        self.sent: list[tuple[Lane, list[tuple[GroupId, Any]]]] = []

    def send(self, peer: NodeId, lane: Lane, items: list[tuple[GroupId, Any]]) -> None:
        self.sent.append((lane, items))


def test_heartbeats_and_responses_of_one_cycle_share_a_frame_on_the_heartbeat_lane() -> None:
    frames = RecordingTransport()
    outbox = Outbox(frames, NO_RELAYS, ClusterClock(SystemClock(), 0))  # type: ignore[arg-type]
    for group, message in beat(1), response(1), beat(2), response(2):
        outbox.put(N2, group, message)
    outbox.send()
    ((lane, items),) = frames.sent
    assert lane is Lane.HEARTBEAT
    assert [type(message) for _, message in items] == [HeartbeatBatch, HeartbeatResponseBatch]


def test_single_heartbeat_is_sent_without_coalescing() -> None:
    frames = RecordingTransport()
    outbox = Outbox(frames, NO_RELAYS, ClusterClock(SystemClock(), 0))  # type: ignore[arg-type]
    outbox.put(N2, *beat(1))
    outbox.send()
    outbox.send()
    assert frames.sent == [(Lane.HEARTBEAT, [beat(1)])]


def test_frame_starts_no_cycle_if_all_its_acknowledgements_are_late() -> None:
    replicas, frame = {}, list[tuple[GroupId, Any]]([(CATALOG_GROUP, ClockReading(1))])
    for group in map(GroupId, (1, 2, 3)):
        lone = SingleCore().elect()
        lone.propose()
        lone.persist()
        if group < 3:
            lone.ack_from(N2, 2)
        replicas[group] = make_replica(lone, group)
        frame.append((group, lone.ack(2)))
    assert try_record_late_ack(replicas, N3, frame[:3], lambda: 0)
    # The acknowledgement of the last group commits its entry.
    assert not try_record_late_ack(replicas, N3, frame, lambda: 0)
    assert not try_record_late_ack(replicas, N3, [*frame[:3], beat(1)], lambda: 0)
