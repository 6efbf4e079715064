"""The messages of a cycle: one frame per peer and lane, however many groups and messages there are."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.node.cluster_clock import ClusterClock
from raftdoc.node.heartbeats import coalesce_heartbeat_responses, coalesce_heartbeats
from raftdoc.node.relays import Relays
from raftdoc.raft.messages import AppendEntries, HeartbeatResponse
from raftdoc.transport.transport import Lane, Transport
from raftdoc.wire.messages import (
    ClockReading,
    DatabaseCall,
    Envelope,
    ForwardRequest,
    ForwardResponse,
    HolderForwardRequest,
    LinkReset,
    ResponsePiece,
    SnapshotBegin,
    SnapshotChunk,
    SnapshotEnd,
    TracedForwardRequest,
)

OutboxItem = tuple[GroupId, Any]

BULK_LANE_MESSAGE_TYPES = frozenset(
    (
        ForwardRequest,
        TracedForwardRequest,
        HolderForwardRequest,
        ForwardResponse,
        DatabaseCall,
        ResponsePiece,
        SnapshotBegin,
        SnapshotChunk,
        SnapshotEnd,
        LinkReset,
    )
)
"""Message types that use the bulk lane, besides appends.

Snapshot begin and end must stay in order with the chunks, and a reset must not fail the requests that follow it.
"""


class Outbox:
    """Collects the messages of a cycle."""

    __slots__ = ("_beats", "_bulk", "_clock", "_relays", "_responses", "_small", "_transport")

    def __init__(self, transport: Transport, relays: Relays, clock: ClusterClock) -> None:
        self._clock = clock
        self._transport = transport
        self._relays = relays
        self._small: dict[NodeId, list[OutboxItem]] = {}
        self._bulk: dict[NodeId, list[OutboxItem]] = {}
        self._beats: dict[NodeId, list[OutboxItem]] = {}
        self._responses: dict[NodeId, list[OutboxItem]] = {}

    def put(self, peer: NodeId, group: GroupId, message: Any) -> None:
        """Add one message. Entries and commands go on the bulk lane, so that heartbeats never queue behind them."""
        kind = type(message)
        if kind is AppendEntries:
            lane = self._bulk if message.entries else self._beats
        elif kind is HeartbeatResponse:
            lane = self._responses
        elif kind is Envelope:
            lane = self._bulk if message.is_bulk else self._small
        else:
            lane = self._bulk if kind in BULK_LANE_MESSAGE_TYPES else self._small
        items = lane.get(peer)
        if items is None:
            lane[peer] = [(group, message)]
        else:
            items.append((group, message))

    def send(self, *, holds_small: bool = False) -> None:
        """Pass all queued frames to the transport.

        With `holds_small`, send only the bulk frames. Heartbeats and small messages then stay queued until the next
        call without that flag.
        """
        if not holds_small:
            if self._beats:
                beats, self._beats = self._beats, {}
                self._add_coalesced(beats, coalesce_heartbeats)
            if self._responses:
                responses, self._responses = self._responses, {}
                self._add_coalesced(responses, coalesce_heartbeat_responses)
            if self._small:
                small, self._small = self._small, {}
                self._send_frames(Lane.HEARTBEAT, small)
        if self._bulk:
            bulk, self._bulk = self._bulk, {}
            self._send_frames(Lane.BULK, bulk)

    def _send_frames(self, lane: Lane, frames: dict[NodeId, list[OutboxItem]]) -> None:
        if self._relays.routes:
            frames = self._relays.reroute(frames, is_bulk=lane is Lane.BULK)
        reading = [(CATALOG_GROUP, ClockReading(self._clock.now()))] if self._clock.is_shared else []
        for peer, items in frames.items():
            self._transport.send(peer, lane, reading + items)

    def _add_coalesced(
        self, waiting: dict[NodeId, list[OutboxItem]], join: Callable[[list[OutboxItem]], Iterable[Any]]
    ) -> None:
        """Coalesce the messages of several groups to each peer. A single message is sent unchanged."""
        for peer, items in waiting.items():
            joined = items if len(items) == 1 else [(CATALOG_GROUP, message) for message in join(items)]
            self._small.setdefault(peer, []).extend(joined)
