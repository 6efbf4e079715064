"""Takes and releases a writer's advisory document locks (holds), on the nodes that lead the documents' shards.

    writer = waits.create_writer(database)
    await waits.take(writer, {group: documents}, deadline_ns)    then read, and write with the writer's ticket
    waits.release(writer)

Correctness does not depend on the locks. So if a shard's leader is unknown or does not respond, the writer continues
without locking the documents of that shard.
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
"""For how many attempts an update that locks documents on several nodes lets open transactions bypass its locks.

The bypass avoids a deadlock in which a transaction waits for the update on one node, while the update waits for that
transaction on another node.
"""
PINNED_PREFIX: Final = b"\0\0"
"""Marks a lock key that names its shard (`pin_to_shard`). No id key or unique value begins with two zero bytes."""
GROUP_ID_BYTES: Final = 8

GroupDocuments: TypeAlias = Mapping[GroupId, Sequence[DocumentKey]]


@dataclass(slots=True, eq=False)
class Writer:
    database: str
    terms: HoldTerms
    nodes: set[NodeId] = field(default_factory=set)
    """The nodes on which the writer may have advisory locks. `Waits.release` contacts each of them."""
    reserved: list[Reserved] = field(default_factory=list)
    """The locks that the writer has taken on other nodes with the RPCs of release 0.6.0, during an upgrade."""
    take_count: int = 0


def build_session_ticket(session: str, number: int) -> str:
    return f"{SESSION_TICKET_PREFIX}{session}:{number}"


def pin_to_shard(shard: GroupId, key: bytes) -> bytes:
    """Return a lock key for a unique value or a new id. The key embeds `shard`, so that the lock is taken there."""
    return PINNED_PREFIX + shard.to_bytes(GROUP_ID_BYTES) + key


def find_home(record: DatabaseRecord, key: bytes) -> GroupId:
    """Return the group in which a unique value or a new id is locked.

    That is the shard that `pin_to_shard` has embedded in the key, or else the shard that the key hashes to.
    """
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
        self.has_holds = tables.has_holds
        self.is_held_by_transaction = tables.is_held_by_transaction
        self._previous = PreviousReleaseLeaders(services)
        self._open: dict[tuple[str, int], Callable[[], bool]] = {}
        """For each open transaction with locks, by session and number: a function that tests if it is still writing."""

    def generate_ticket(self) -> str:
        return self._random.randbytes(TICKET_BYTES).hex()

    def create_writer(
        self, database: str, ticket: str = "", *, age: Age = (), lease_ns: int = LEASE_NS, is_transaction: bool = False
    ) -> Writer:
        """Return a new writer, which has no locks yet.

        `ticket` marks the commands that its locks let through, and is random by default. `age` is the writer's start
        time, by default now. Older writers get locks first.
        """
        name = self.generate_ticket()
        return Writer(database, HoldTerms(name, ticket or name, age or self._get_age(), lease_ns, is_transaction))

    def _get_age(self) -> Age:
        return self._node.time_ms(), self._now_ns()

    def create_open_writer(
        self, database: str, session: str, number: int, age: Age, is_writing: Callable[[], bool]
    ) -> Writer:
        """Return the writer for a driver's open transaction. Its locks are renewed while `is_writing` returns True."""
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
        """Return whether any writer has locked or is waiting for one of these documents. Checks only this node."""
        replicas = self._node.replicas
        return any(
            group in replicas and not replicas[group].proposals.waits.lines.keys().isdisjoint(own)
            for group, own in documents.items()
        )

    async def take(self, writer: Writer, documents: GroupDocuments, deadline_ns: int) -> bool:
        """Wait for advisory locks on `documents`. Call `release` later, whatever the result.

        Return False if the queue has stalled or is full, if the deadline is near, or if the writer is an open
        transaction that would have to wait for an older writer.
        """
        by_node: dict[NodeId, list[tuple[GroupId, Sequence[DocumentKey]]]] = {}
        for group, own in sorted(documents.items()):
            if own and (leader := self._leaders.best_guess(group)) is not None:
                by_node.setdefault(leader, []).append((group, own))
        if writer.terms.owner is None:
            # An update that takes locks on several nodes lets open transactions bypass those locks, because the update
            # and a transaction could otherwise wait for each other on different nodes. After ADMITTING_MAX attempts,
            # the update no longer allows the bypass, so that it cannot starve. If a deadlock occurs then, it lasts
            # until the lease of one of the locks expires.
            writer.take_count += 1
            admits_open = len(by_node) > 1 and not writer.terms.is_transaction and writer.take_count <= ADMITTING_MAX
            writer.terms = writer.terms._replace(admits_open=admits_open)
        elif writer.nodes and not writer.terms.has_written:
            writer.terms = writer.terms._replace(has_written=True)
        if writer.terms.owner is not None and len(by_node) > 1:
            return all(await fan_out(map(partial(self._take_on, writer, deadline_ns), by_node, by_node.values())))
        # Visit the nodes in sorted order, so that two writers that do so cannot deadlock. Unless the writer is an open
        # transaction, release its earlier locks first. The first node is left out of that release, because it swaps the
        # earlier locks for the new ones atomically.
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
                # `take` has failed in less than LEASE_NS, which is too soon for it to report a stalled queue. So the
                # cause must be that the leader has reached its limit of waiting writers.
                raise OverBudget("too many writers wait for documents")
            if any(not key for own in documents.values() for _, key in own):
                # This writer is waiting for a lock on a whole collection (an empty key), and all younger writers of the
                # collection queue behind it. Reset its age, which moves it to the back of the queue, so that it does
                # not block all of them while a single locked document holds it up.
                writer.terms = writer.terms._replace(age=self._get_age())

    def free_slot(self, request: Request) -> None:
        """Stop counting a waiting request against the limit on concurrent requests.

        Otherwise the request could keep the owner of the lock that it waits for from being admitted.
        """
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
        """Release the writer's advisory locks. If a release message is lost, the lock expires with its lease."""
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
