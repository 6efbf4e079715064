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

    def send(self) -> None:
        """Pass every frame to the transport."""
        if self._beats:
            beats, self._beats = self._beats, {}
            self._add_coalesced(beats, coalesce_heartbeats)
        if self._responses:
            responses, self._responses = self._responses, {}
            self._add_coalesced(responses, coalesce_heartbeat_responses)
        if self._relays.routes:
            self._small = self._relays.reroute(self._small, is_bulk=False)
            self._bulk = self._relays.reroute(self._bulk, is_bulk=True)
        if self._clock.is_shared and (self._small or self._bulk):
            reading = CATALOG_GROUP, ClockReading(self._clock.now())
            for items in (*self._small.values(), *self._bulk.values()):
                items.insert(0, reading)
        if self._small:
            small, self._small = self._small, {}
            for peer, items in small.items():
                self._transport.send(peer, Lane.HEARTBEAT, items)
        if self._bulk:
            bulk, self._bulk = self._bulk, {}
            for peer, items in bulk.items():
                self._transport.send(peer, Lane.BULK, items)

    def _add_coalesced(
        self, waiting: dict[NodeId, list[OutboxItem]], join: Callable[[list[OutboxItem]], Iterable[Any]]
    ) -> None:
        """Coalesce the messages of several groups to each peer. A single message is sent unchanged."""
        for peer, items in waiting.items():
            joined = items if len(items) == 1 else [(CATALOG_GROUP, message) for message in join(items)]
            self._small.setdefault(peer, []).extend(joined)
