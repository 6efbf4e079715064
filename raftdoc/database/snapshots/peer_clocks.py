"""When a transaction begins, reads the cluster clock of every node that can lead one of the database's shards.

Each node's reading is later than all writes that the node has acknowledged so far. The responses advance this node's
clock, so a snapshot that is taken afterwards contains all those writes, in every shard.

That costs one small message and its response for each node, and the transactions that begin together share them. A node
that does not respond causes no error here. `by_clock` notices the missing reading if it needs that node.

Source: the observed timestamps in R. Taft et al., CockroachDB: The Resilient Geo-Distributed SQL Database (2020).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from raftdoc.cluster.services import NodeServices
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.limits import NS_PER_S
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.transport.tasks import ensure_task
from raftdoc.wire.messages import ClockRequest, ClockResponse

PATIENCE_FRACTION: Final = 2
"""A request for the peers' clocks times out after the election timeout divided by this number.

A peer that takes longer is about to be replaced as a leader anyway.
"""


@dataclass(slots=True)
class _Round:
    readings: dict[NodeId, int] = field(default_factory=dict)
    unanswered: set[NodeId] = field(default_factory=set)
    awaited: set[NodeId] = field(default_factory=set)
    """The nodes in `unanswered` that the transactions are waiting for."""
    is_ready: asyncio.Event = field(default_factory=asyncio.Event)
    timer: asyncio.TimerHandle | None = None


class PeerClocks:
    has_pending_responses = False

    def __init__(self, services: NodeServices) -> None:
        self._node = node = services.node
        self._directory = services.directory
        self._router = services.router
        self._unsent: dict[GroupId, _Round] = {}
        """The rounds of clock requests that have not been sent yet, keyed by the database's primary shard.

        Safety: a transaction may share only an unsent round, because it needs clock readings from after it began.
        """
        self._sent: dict[int, _Round] = {}
        """The rounds that await responses, keyed by send time, which stays unique across restarts of this node."""
        self._overdue: set[NodeId] = set()
        """The peers that have missed a round's timeout. Later rounds don't wait for them until they respond in time."""
        node.register_handler(ClockRequest, self._on_request)
        node.register_handler(ClockResponse, self._on_response)
        node.add_peer_listener(self)

    async def read(self, record: DatabaseRecord, deadline_ns: int) -> Mapping[NodeId, int]:
        """Return the peers' clock readings, all taken after this call began.

        A reading that arrives after the call has returned is still added to the returned mapping.
        """
        if (current := self._unsent.get(record.group)) is None:
            current = self._unsent[record.group] = _Round()
            asyncio.get_running_loop().call_soon(self._send, record)
        # Wait for the peers for at most half of the time until the deadline. The transaction's read may not need the
        # peer that is late, and must then still have time to run.
        wait_s = (deadline_ns - self._node.clock.now_ns()) / 2 / NS_PER_S
        await ensure_task()
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await current.is_ready.wait()
        return current.readings

    def _send(self, record: DatabaseRecord) -> None:
        node, current, groups = self._node, self._unsent.pop(record.group), (record.group, *record.parts)
        number = current.readings[node.node] = node.cluster_clock.now()
        voters = {voter for each in map(self._directory.group_record, groups) if each for voter in each.replicas}
        current.unanswered = {*filter(node.is_peer_connected, voters - {node.node})}
        current.awaited = {*filter(node.is_peer_responsive, current.unanswered - self._overdue)}
        if remote := current.awaited & node.round_trips.remote:
            # Don't wait for a node in another region unless it leads one of the groups.
            current.awaited -= remote - {self._router.leader_and_applied_index(group)[0] for group in groups}
        for peer in sorted(current.unanswered):
            node.send(peer, CATALOG_GROUP, ClockRequest(number))
        if current.unanswered:
            patience_s = node.election_timeout_ns / PATIENCE_FRACTION / NS_PER_S
            current.timer = asyncio.get_running_loop().call_later(patience_s, self._expire, number)
            self._sent[number] = current
        if not current.awaited:
            current.is_ready.set()

    def _on_request(self, peer: NodeId, _: GroupId, request: ClockRequest) -> None:
        self._node.outbox.put(peer, CATALOG_GROUP, ClockResponse(request.round, self._node.cluster_clock.now()))

    def _on_response(self, peer: NodeId, _: GroupId, response: ClockResponse) -> None:
        self._node.cluster_clock.observe(response.time)
        if (current := self._sent.get(response.round)) is not None:
            current.readings[peer] = response.time
            self._overdue.discard(peer)
            self._stop_waiting(response.round, peer)

    def _expire(self, number: int) -> None:
        current = self._sent.pop(number)
        self._overdue |= current.unanswered
        current.is_ready.set()

    def on_peer_unreachable(self, peer: NodeId) -> None:
        for number in [*self._sent]:
            self._stop_waiting(number, peer)

    def on_peer_hung(self, peer: NodeId) -> None:
        """Do nothing, because no transaction still waits for a hung peer.

        A request for a peer's clock times out before the peer counts as hung.
        """

    def _stop_waiting(self, number: int, peer: NodeId) -> None:
        current = self._sent[number]
        current.unanswered.discard(peer)
        current.awaited.discard(peer)
        if not current.awaited:
            current.is_ready.set()
        if not current.unanswered and current.timer:
            current.timer.cancel()
            del self._sent[number]
