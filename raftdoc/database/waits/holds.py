"""The leader's side of a `DocumentReservation`: holds back other writes to a few documents, for one holder at a time.

A holder may be on another node, and may fail. So each hold expires after a time limit, or as soon as a write has spent
half of its remaining time waiting for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, TypeAlias

from raftdoc.database.wait_queues import wait_for_event
from raftdoc.errors import DeadlineExceeded
from raftdoc.ids import Index, NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.document_holds import DocumentHold
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request

HOLD_NS_MAX: Final = 500 * NS_PER_MS
"""Other writers usually wait for two commits. They wait this long only if the change is slow to compute."""
HELD_DOCUMENTS_MAX: Final = 8

HoldId: TypeAlias = tuple[NodeId, int]
"""Identifies a hold by the node that has it, and its number on that node."""


@dataclass(slots=True)
class _DocumentHold:
    replica: Replica
    hold: DocumentHold
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    timer: asyncio.TimerHandle | None = None
    """The expiry timer, or None while the hold is still waiting for earlier holds."""
    began_ns: int = 0
    end_ns: int = 0


class DocumentHolds:
    """The document holds of one node. Other nodes call these methods by RPC, with a request addressed to one group."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._held: dict[int, _DocumentHold] = {}
        """The holds by number, in order of arrival."""
        self._count = 0

    async def acquire(
        self, request: Request, _: str, collection: str, id_keys: Sequence[bytes], turn_ns: int = 0, ticket: str = ""
    ) -> HoldId | None:
        """Hold documents, or else the whole collection, and wait for their in-flight writes.

        Commands with the `ticket` pass. A transaction also gives the length of its turn. Return None if this node is
        not the leader.

        Raises:
            DeadlineExceeded: the deadline passed while waiting for earlier holders.
        """
        replica = None if request.shard is None else self._node.replicas.get(request.shard)
        if replica is None or not replica.is_leader:
            return None
        held = _DocumentHold(replica, DocumentHold(collection, id_keys, ticket, is_turn=bool(turn_ns)))
        earlier = [
            each for each in self._held.values() if each.replica is replica and each.hold.conflicts_with(held.hold)
        ]
        number = self._count = self._count + 1
        self._held[number] = held
        try:
            for each in earlier:
                if each.hold.is_turn and not turn_ns and each.hold.on_block is not None and not each.ended.is_set():
                    # A turn blocks a writer's reservation for no longer than it would block the write.
                    each.hold.on_block(request.deadline_ns, None)
                if not await wait_for_event(each.ended, request.deadline_ns - self._node.clock.now_ns()):
                    raise DeadlineExceeded("other writers have reserved the document", outcome="not_applied")
            last = earlier[-1] if earlier else None
            if last and last.began_ns and last.hold.covers_collection and database_machine(replica).shard_role:
                # A hold on a collection rejects PREPAREs instead of queueing them. Leave the shard free for as long as
                # it was held, or transactions would starve between consecutive holds.
                await asyncio.sleep((self._node.clock.now_ns() - last.began_ns) / NS_PER_S)
            held.began_ns = self._node.clock.now_ns()
            for other in replica.proposals.document_holds:
                held.hold.let_waiting_commands_pass(other)
            replica.proposals.document_holds.append(held.hold)
            held.hold.on_block = partial(self._on_block, number)
            self._expire_in_time(number, held.began_ns + 2 * (turn_ns or HOLD_NS_MAX))
            # Ignore a timeout: the attempt may still succeed, and it checks the request's deadline itself.
            with suppress(DeadlineExceeded):
                await self._wait_for_in_flight_writes(replica, collection, id_keys, request.deadline_ns)
        except BaseException:
            self._end_hold(number)
            raise
        return self._node.node, number

    async def release(self, _: Request, __: str, number: int) -> None:
        """Let the other writes continue."""
        self._end_hold(number)

    def _on_block(self, number: int, deadline_ns: int, request: Request | None) -> None:
        self._expire_in_time(number, deadline_ns)
        if request is not None:
            # Waiting is no work, so leave the slot to the writes of other documents.
            self._node.admission.finish(request)

    def _expire_in_time(self, number: int, deadline_ns: int) -> None:
        """Make a hold expire halfway to a deadline at the latest."""
        held, now_ns = self._held[number], self._node.clock.now_ns()
        end_ns = (now_ns + deadline_ns) // 2
        if held.timer is None or end_ns < held.end_ns:
            if held.timer is not None:
                held.timer.cancel()
            held.timer = asyncio.get_running_loop().call_later((end_ns - now_ns) / NS_PER_S, self._end_hold, number)
            held.end_ns = end_ns

    async def _wait_for_in_flight_writes(
        self, replica: Replica, collection: str, id_keys: Sequence[bytes], deadline_ns: int
    ) -> None:
        """Wait for the entries already in the log, and for the prepared transactions that will change the documents."""
        end_ns = min(deadline_ns, self._node.clock.now_ns() + HOLD_NS_MAX)
        await self._node.wait_applied(replica, replica.core.last_index, end_ns)
        machine = database_machine(replica)
        while self._node.is_hosting(replica) and machine.transactions.has_pending_writer(collection, id_keys):
            await self._node.wait_applied(replica, Index(machine.applied_index + 1), end_ns)

    def _end_hold(self, number: int) -> None:
        if (held := self._held.pop(number, None)) is None:
            return
        if held.timer is not None:
            held.timer.cancel()
            held.replica.proposals.release_document_hold(held.hold)
            if self._node.is_hosting(held.replica):
                self._node.schedule_replica(held.replica)
        # Set the event only after the node's next turn is scheduled, so that the waiting writes pass before the next
        # hold starts.
        held.ended.set()
