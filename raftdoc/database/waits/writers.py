"""The writer's side of the wait tables: takes and releases holds on the nodes that lead its shards.

    writer = waits.create_writer(database)
    await waits.take(writer, {group: documents}, deadline_ns)    then read, and write with the writer's ticket
    waits.release(writer)

Holds are advisory. So if a leader is unknown or does not respond, the writer continues without its hold there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeAlias

from raftdoc.cluster.services import NodeServices
from raftdoc.database.waits.leader import LEASE_NS, STALL_NS, WaitTables
from raftdoc.database.waits.previous_release import PreviousReleaseLeaders, Reserved
from raftdoc.database.waits.rpcs import RELEASE_HOLDS, TAKE_HOLD, HoldTerms, Shares
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import TRANSIENT_ERRORS, DeadlineExceeded, NotFound, OverBudget
from raftdoc.ids import GroupId, NodeId
from raftdoc.levels import Feature
from raftdoc.node.wait_table import HELD_DETAIL, SESSION_TICKET_PREFIX, Age, DocumentKey
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord

TICKET_BYTES: Final = 12
ADMITTING_MAX: Final = 3
"""An update's first holds across nodes, up to this many, let open transactions pass: see `Hold.admits_open`."""
PINNED_PREFIX: Final = b"\0\0"
"""The prefix of the keys from `pin_to_shard`. No id key or unique value begins with two zero bytes."""
GROUP_ID_BYTES: Final = 8

GroupDocuments: TypeAlias = Mapping[GroupId, Sequence[DocumentKey]]


@dataclass(slots=True, eq=False)
class Writer:
    database: str
    terms: HoldTerms
    nodes: set[NodeId] = field(default_factory=set)
    """The nodes on which the writer may have holds."""
    reserved: list[Reserved] = field(default_factory=list)
    """The writer's holds on other nodes, below `Feature.WAIT_TABLES`."""
    take_count: int = 0


def build_session_ticket(session: str, number: int) -> str:
    return f"{SESSION_TICKET_PREFIX}{session}:{number}"


def pin_to_shard(shard: GroupId, key: bytes) -> bytes:
    """Return a hold key for a unique value or a new id that `find_home` maps to `shard`."""
    return PINNED_PREFIX + shard.to_bytes(GROUP_ID_BYTES) + key


def find_home(record: DatabaseRecord, key: bytes) -> GroupId:
    """Return the group in which a unique value or a new id is held. It does not depend on the collection's options."""
    if key.startswith(PINNED_PREFIX):
        shard = GroupId(int.from_bytes(key.removeprefix(PINNED_PREFIX)[:GROUP_ID_BYTES]))
        if shard in record.parts:
            return shard
    return record.parts[shard_of(hash_of(key), len(record.parts))] if record.parts else record.group


class Waits:
    def __init__(self, services: NodeServices, tables: WaitTables) -> None:
        self._node = services.node
        self._now_ns = services.node.clock.now_ns
        self._directory = services.directory
        self._dispatcher = services.dispatcher
        self._leaders = services.leaders
        self._start_task = services.start_task
        self._random = services.random
        self._tables = tables
        self.try_extend = tables.try_extend
        self._previous = PreviousReleaseLeaders(services)
        self._open: dict[tuple[str, int], Callable[[], bool]] = {}
        """For each of this node's open transactions with holds, a function that returns whether it still writes."""

    def generate_ticket(self) -> str:
        return self._random.randbytes(TICKET_BYTES).hex()

    def create_writer(
        self, database: str, ticket: str = "", *, age: Age = (), lease_ns: int = LEASE_NS, is_transaction: bool = False
    ) -> Writer:
        """Return a writer without holds. By default, it gets a new ticket, and its age starts now."""
        name = self.generate_ticket()
        return Writer(database, HoldTerms(name, ticket or name, age or self._get_age(), lease_ns, is_transaction))

    def _get_age(self) -> Age:
        return self._node.time_ms(), self._now_ns()

    def create_open_writer(
        self, database: str, session: str, number: int, age: Age, is_writing: Callable[[], bool]
    ) -> Writer:
        """Return the writer for a driver's open transaction. Its holds last while `is_writing` returns True."""
        ticket, self._open[session, number] = build_session_ticket(session, number), is_writing
        owner = self._node.node, session, number
        return Writer(database, HoldTerms(ticket, ticket, age, LEASE_NS, is_transaction=True, owner=owner))

    async def is_any_writing(self, _: Request, owners: Sequence[Sequence[Any]], _wait_ns: int = 0) -> bool:
        """Return whether one of these transactions is still writing. Only a node of 0.6.0 sends `_wait_ns`."""
        return any(is_writing() for owner in owners if (is_writing := self._open.get((owner[1], owner[2]))))

    def find_primary(self, database: str) -> GroupId:
        """Return the primary shard. Raise NotFound if the database has been dropped."""
        if (record := self._directory.database_record(database)) is None:
            raise NotFound("database", database)
        return record.group

    def is_contended(self, documents: GroupDocuments) -> bool:
        """Return whether a table of this node has a line for one of these documents."""
        replicas = self._node.replicas
        return any(
            group in replicas and not replicas[group].proposals.waits.lines.keys().isdisjoint(own)
            for group, own in documents.items()
        )

    async def take(self, writer: Writer, documents: GroupDocuments, deadline_ns: int) -> bool:
        """Wait for documents, and hold them. Return False if the writer has given up: see `WaitTables.take`.

        Call `release` later in either case.
        """
        by_node: dict[NodeId, list[tuple[GroupId, Sequence[DocumentKey]]]] = {}
        for group, own in sorted(documents.items()):
            if own and (leader := self._leaders.best_guess(group)) is not None:
                by_node.setdefault(leader, []).append((group, own))
        if writer.terms.owner is None:
            # After ADMITTING_MAX attempts, stop letting open transactions pass, so that the update cannot starve. A
            # deadlock across nodes then ends when the lease expires.
            writer.take_count += 1
            admits_open = len(by_node) > 1 and not writer.terms.is_transaction and writer.take_count <= ADMITTING_MAX
            writer.terms = writer.terms._replace(admits_open=admits_open)
        elif writer.nodes and not writer.terms.has_written:
            writer.terms = writer.terms._replace(has_written=True)
        if writer.terms.owner is not None and len(by_node) > 1:
            return all(await fan_out(map(partial(self._take_on, writer, deadline_ns), by_node, by_node.values())))
        # All writers visit the nodes in the same order, so that they cannot deadlock. Keep the writer's earlier holds
        # on the first node, which replaces them atomically.
        if writer.terms.owner is None:
            self._release_except(writer, min(by_node, default=None))
        for node in sorted(by_node):
            if not await self._take_on(writer, deadline_ns, node, by_node[node]):
                return False
        return True

    async def wait(
        self, writer: Writer, request: Request, documents: GroupDocuments, reason: str = HELD_DETAIL
    ) -> None:
        """Like `take`, but keep waiting until the deadline, for a writer that cannot succeed without the documents.

        Raises:
            DeadlineExceeded: the request has no time left. The message has the `reason`.
            OverBudget: too many writers are waiting.
            Cancelled: an administrator has cancelled the request.
        """
        self.free_slot(request)
        while True:
            began_ns = self._now_ns()
            if await self.take(writer, documents, request.deadline_ns):
                return
            request.check_not_cancelled()
            if request.deadline_ns - self._now_ns() < LEASE_NS // 2:
                raise DeadlineExceeded(f"the deadline passed while {reason}", outcome="not_applied")
            if self._now_ns() - began_ns < LEASE_NS:
                # A stall takes longer than a lease, so this early failure means that the table is full.
                raise OverBudget("too many writers wait for documents")
            if any(not key for own in documents.values() for _, key in own):
                # Reset the writer's age to send it to the back of the line. Otherwise its collection hold would block
                # all other writers while it waits for one document.
                writer.terms = writer.terms._replace(age=self._get_age())

    def free_slot(self, request: Request) -> None:
        """Release the slot of a request that is about to wait, because the holder may need it."""
        self._node.admission.finish(request.slot)

    async def _take_on(self, writer: Writer, deadline_ns: int, node: NodeId, shares: Shares) -> bool:
        if node == self._node.node:
            writer.nodes.add(node)
            return await self._tables.take(writer.terms, shares, deadline_ns)
        if self._directory.cluster_version < Feature.WAIT_TABLES:
            return await self._previous.reserve(writer.database, writer.terms, shares, deadline_ns, writer.reserved)
        writer.nodes.add(node)
        request = self._dispatcher.internal_request(deadline_ns)
        try:
            return await self._dispatcher.dispatch_to_node(node, TAKE_HOLD, request, writer.terms, shares)
        except TRANSIENT_ERRORS as error:
            return not isinstance(error, DeadlineExceeded)

    def release(self, writer: Writer) -> None:
        """Release the writer's holds. If a release message is lost, the hold ends when its lease expires."""
        if writer.terms.owner is not None:
            self._open.pop(writer.terms.owner[1:], None)
        self._release_except(writer, None)

    def _release_except(self, writer: Writer, kept: NodeId | None) -> None:
        for node in sorted(writer.nodes - {kept}):
            writer.nodes.remove(node)
            if node == self._node.node:
                self._tables.release(writer.terms.name)
            else:
                self._start_task(self._send_release(node, writer.terms.name))
        if writer.reserved:
            self._previous.release(writer.database, writer.reserved)

    async def _send_release(self, node: NodeId, name: str) -> None:
        with suppress(*TRANSIENT_ERRORS):
            request = self._dispatcher.internal_request(self._now_ns() + STALL_NS)
            await self._dispatcher.dispatch_to_node(node, RELEASE_HOLDS, request, name)
