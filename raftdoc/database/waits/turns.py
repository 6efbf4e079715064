"""Lets a transaction that has lost a conflict take a *turn*: it locks its documents before it runs again.

The locks are advisory, and are granted to the oldest transaction first. A rerun keeps the age of the first run.

A driver's transaction waits for its turn at the first command of the rerun (`database.interactive.runs`). For an HTTP
client, the conflict response is delayed until the turn is granted. The response contains a ticket, which the client
sends with its next commit. That commit may reach any node, so the leader of the primary shard takes the locks on the
client's behalf, and remembers the transaction's age and the length of its turn.

If no turn is granted, the transaction runs without one. A transaction that meets no conflict or lock never takes one.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.access.rights import AllDocuments
from raftdoc.cluster.diagnostics.contention import ContentionStatistics
from raftdoc.cluster.services import NodeServices
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.waits.leader import LEASE_NS, STALL_NS
from raftdoc.database.waits.rpcs import RELEASE_TURN, TAKE_TURN
from raftdoc.database.waits.writers import Waits, Writer, find_home
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import encode_json
from raftdoc.document.key import decode_key
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import TRANSIENT_ERRORS, NotFound, RaftdocError, TransactionConflict
from raftdoc.ids import GroupId
from raftdoc.node.wait_table import Age, DocumentKey
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.encoding import Result, RpcKind
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.documents.guards import parse_grant_filter
from raftdoc.statemachine.documents.update_steps import StepKind

TURN_NS_MAX: Final = 10 * LEASE_NS
"""The longest time for which a rerun may keep its documents locked.

It is half of a write's default timeout, so that a write that waits for these documents does not time out.
"""
TURNS_MAX: Final = 4096
"""The most HTTP transactions whose locks a node tracks. Beyond that, the least recently queued one is evicted."""
TURN_DOCUMENTS_MAX: Final = 64
"""The most documents that a transaction locks before it runs again.

If a transaction needs more documents than this and has conflicted repeatedly, it locks their whole collections instead.
"""


def select_documents(
    failed: Sequence[TransactionCheck],
    checks: Sequence[TransactionCheck],
    writes: Iterable[TransactionWrite],
    *,
    has_lost_before: bool,
) -> list[DocumentKey]:
    """Return what the rerun of a transaction should queue for. `failed` is empty if the failed checks are unknown.

    These are the documents that have changed, and those that it both reads and writes. Holding more delays more writes.
    So the other documents that it reads, and the collections of its queries, are added only if that is not enough.
    """
    read, suspects = dict.fromkeys(map(_subject_of, checks)), [*map(_subject_of, failed or checks)]
    written = ((name, item.step[1]) for name, item in writes if item.step[0] != StepKind.INSERT)
    documents = [each for each in suspects if failed and each[1]]
    documents += [each for each in written if each in read or (each[0], b"") in read]
    if has_lost_before or not documents:
        documents = [*documents[:1], *suspects, *documents, *(each for each in read if each[1])]
    if has_lost_before and len(set(documents)) > TURN_DOCUMENTS_MAX:
        documents = [(collection, b"") for collection, _ in documents]
    return [*islice(dict.fromkeys(documents), TURN_DOCUMENTS_MAX)]


def extend_turn(turn_ns: int, run_ns: int) -> int:
    """Return the length of the next turn of a transaction that has lost a run in spite of its turn."""
    return turn_ns if run_ns < turn_ns else min(2 * run_ns, TURN_NS_MAX)


def _subject_of(check: TransactionCheck) -> DocumentKey:
    return check.collection, b"" if check.id is None else check.check[1]


@dataclass(slots=True)
class Turn:
    """Identifies an HTTP transaction across its runs."""

    database: str
    user: str
    ticket: str = ""
    """Empty until the transaction has queued."""
    will_rerun: bool = False
    """Whether the client runs the transaction again after a conflict, and sends the ticket with that commit."""

    @property
    def name(self) -> str:
        """The key of this transaction's locks. It includes the user, so that another user cannot use the ticket."""
        return f"{self.ticket}:{self.user}"


class TransactionTurns:
    def __init__(
        self,
        services: NodeServices,
        waits: Waits,
        primary: PrimaryShard,
        reads: DocumentReads,
        statistics: ContentionStatistics,
    ) -> None:
        self._now_ns = services.node.clock.now_ns
        self._directory = services.directory
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._leaders = services.leaders
        self._start_task = services.start_task
        self._primary = primary
        self._reads = reads
        self.waits = waits
        self.statistics = statistics
        self._queued: dict[str, tuple[Writer, int]] = {}
        """For each HTTP transaction, by `Turn.name`: its writer, and when its locks were granted (0 if not yet)."""

    async def commit(
        self,
        turn: Turn,
        request: Request,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        send: Callable[[Request, str, Sequence[TransactionCheck], Sequence[TransactionWrite]], Awaitable[Result]],
    ) -> Result:
        """Send a commit, and release its turn. If it will be rerun, report a conflict only once it has a new turn."""
        is_rerun, keeps_turn = bool(turn.ticket), False
        if is_rerun:
            request = request._replace(hold_ticket=turn.name)
        try:
            return await send(request, turn.database, checks, writes)
        except TransactionConflict as conflict:
            failed = [checks[position] for position, _ in conflict.failed]
            documents = select_documents(failed, checks, writes, has_lost_before=is_rerun)
            self.statistics.record("conflicts", turn.database, *documents[0])
            if turn.will_rerun and writes and await self.take(turn, request, documents):
                conflict.turn, keeps_turn = turn.ticket, True
            raise
        finally:
            if turn.ticket and not keeps_turn:
                self.release(turn)

    async def take(self, turn: Turn, request: Request, documents: Sequence[DocumentKey]) -> bool:
        """Wait, for a limited time, to lock `documents` for the rerun of an HTTP transaction.

        Return False if the caller may lock none of them, or if the primary shard's leader does not respond.
        """
        held = [each for each in documents if await self._may_delay_writes(request, turn.database, *each)]
        if not held:
            return False
        turn.ticket = turn.ticket or self.waits.generate_ticket()
        self.waits.free_slot(request)
        arguments = turn.database, held, held, None, LEASE_NS
        return await self._send(TAKE_TURN, turn, request.deadline_ns, *arguments) is not None

    def release(self, turn: Turn) -> None:
        """Release the advisory locks of an HTTP transaction, so that the next waiting writer can proceed."""
        if turn.name in self._queued:
            self._forget(turn.name)
        else:
            self._start_task(self._send(RELEASE_TURN, turn, self._now_ns() + STALL_NS))

    async def _send(self, kind: RpcKind[Result], turn: Turn, deadline_ns: int, *arguments: Any) -> Result | None:
        """Call the leader of the primary shard. Return None if it does not respond."""
        record = self._directory.database_record(turn.database)
        if record is not None and (leader := self._leaders.best_guess(record.group)) is not None:
            with suppress(NotFound, *TRANSIENT_ERRORS):
                request = self._dispatcher.internal_request(deadline_ns)
                return await self._dispatcher.dispatch_to_node(leader, kind, request, turn.name, *arguments)
        return None

    async def take_here(
        self, request: Request, name: str, database: str, _: object, held: Sequence[DocumentKey], *__: object
    ) -> tuple[bool, bool]:
        """On the primary shard's leader, lock the documents `held` for an HTTP transaction.

        The first result is whether the locks were granted. The second result and the unused arguments exist only for
        compatibility with release 0.6.0. A node of that release may send an empty `held`, which is granted immediately.
        """
        writer, granted_ns = self._queued.pop(name) if name in self._queued else (self.create_writer(database, name), 0)
        if granted_ns:
            run_ns, lease_ns = self._now_ns() - granted_ns, writer.terms.lease_ns
            # A function that waits for its own plain write outlasts any turn. So start over if a longer turn has not
            # helped, or every write to these documents would wait for the longest turn in each run.
            lease_ns = LEASE_NS if LEASE_NS < lease_ns <= run_ns else extend_turn(lease_ns, run_ns)
            writer.terms = writer.terms._replace(lease_ns=lease_ns)
        self._queued[name] = writer, 0
        if len(self._queued) > TURNS_MAX:
            self._forget(next(iter(self._queued)))
        is_granted = not held or await self._take(writer, request, held, knows_collections=False)
        if not is_granted:
            self.waits.release(writer)
        elif name in self._queued:
            self._queued[name] = writer, self._now_ns()
        return is_granted, False

    async def release_here(self, _: Request, name: str) -> None:
        self._forget(name)

    def _forget(self, name: str) -> None:
        if (queued := self._queued.pop(name, None)) is not None:
            self.waits.release(queued[0])

    def create_writer(self, database: str, ticket: str, age: Age = (), lease_ns: int = LEASE_NS) -> Writer:
        return self.waits.create_writer(database, ticket, age=age, lease_ns=lease_ns, is_transaction=True)

    async def take_for_driver(self, writer: Writer, request: Request, documents: Sequence[DocumentKey]) -> bool:
        """Wait, for a limited time, to lock `documents` for a driver's retried transaction. Return True on success."""
        # Lock only the keys that the caller may write. `_may_delay_writes` returns None if the key has no document to
        # test against the caller's row filter. Lock such a key too: that gives the caller no new power, because its
        # transaction could also lock the key by writing it.
        database = writer.database
        held = [each for each in documents if await self._may_delay_writes(request, database, *each) is not False]
        self.waits.free_slot(request)
        return bool(held) and await self._take(writer, request, held, knows_collections=True)

    async def _take(
        self, writer: Writer, request: Request, documents: Sequence[DocumentKey], *, knows_collections: bool
    ) -> bool:
        self.statistics.record("waits", writer.database, *documents[0])
        # Wait for only half of the remaining time, so that the transaction still has time to run.
        end_ns, located = (self._now_ns() + request.deadline_ns) // 2, dict[GroupId, list[DocumentKey]]()
        for collection in sorted({name for name, _ in documents}):
            keys = [key for name, key in documents if name == collection]
            # The locks are only advisory, so skip the documents whose shard cannot be found.
            with suppress(RaftdocError):
                for group, key in await self._locate(writer.database, collection, keys, knows_collections):
                    located.setdefault(group, []).append((collection, key))
        return await self.waits.take(writer, located, end_ns)

    async def _locate(
        self, database: str, collection: str, keys: Sequence[bytes], is_known: bool
    ) -> list[tuple[GroupId, bytes]]:
        """Pair each key with the group whose wait table locks it.

        If `is_known` is False, first refresh this node's cached record of how the collection is sharded.
        """
        request = self._dispatcher.internal_request(self._now_ns() + LEASE_NS)
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        if record.parts and not is_known:
            await self._primary.refresh_collection(request, database, collection, creates=False)
        shards = self._placements.shard_groups(database, collection)
        distribution = self._placements.distribution(database, collection)
        ids = [key for key in keys if key and key[0]]
        located = [(shard, b"") for shard in shards if b"" in keys]
        located += [(find_home(record, key), key) for key in keys if key.startswith(b"\0")]
        if distribution.shard_key is None or not ids:
            return located + [(shards[distribution.shard_of(key, len(shards))], key) for key in ids]
        bound = await self._primary.locator.locate_reads(request, database, collection, distribution.shard_key, ids)
        return located + [(bound.group_of_key(key), key) for key in ids]

    async def _may_delay_writes(self, request: Request, database: str, collection: str, key: bytes) -> bool | None:
        """Return whether the caller may write a document, and no row filter hides it.

        Return None if that depends on a row filter, and the key is not the id of a stored document.
        """
        if request.caller is None:
            return True
        rights = request.caller.rights
        if not rights.is_allowed(Verb.WRITE, database, collection):
            return False
        permits = [rights.get_permit(verb, database, collection) for verb in (Verb.READ, Verb.WRITE)]
        filters = [each for each in permits if each is not None and not isinstance(each, AllDocuments)]
        if any(rights.follows_files(verb, database, collection) for verb in (Verb.READ, Verb.WRITE)):
            return False
        if not (filters and key):
            return not filters
        # The key of a unique value begins with a zero byte.
        if key[0]:
            own, id = self._dispatcher.internal_subrequest(request), id_from_stored_value(decode_key(key)[0])
            with suppress(NotFound, *TRANSIENT_ERRORS):
                if (found := await self._reads.get_later(own, database, collection, id)) is not None:
                    parsed = [parse_grant_filter(encode_json(each)) for each in filters]
                    return all([await self._reads.matches_row_filter(each, found) for each in parsed])
        return None


class CommitTurn:
    """The advisory locks for which a two-phase commit queues if its documents are contended.

    To avoid deadlocks, a commit never waits while it is prepared in some group. It aborts the attempt, waits here, and
    then tries again. Call `release` when done.
    """

    def __init__(
        self, turns: TransactionTurns, request: Request, database: str, shares: Mapping[GroupId, ParticipantShare]
    ) -> None:
        self._turns = turns
        self.request = request
        """The request with which to send the commit's commands. It is exempt from the commit's own advisory locks."""
        self._database = database
        self._shares = shares
        self._writer: Writer | None = None
        self._wait_count = int(bool(request.hold_ticket))
        self._has_holds = bool(request.hold_ticket)
        """Whether the request arrived with advisory locks that its transaction had taken earlier."""

    @property
    def is_contended(self) -> bool:
        """Whether other writers have locked or are waiting for the documents. If so, even the first attempt queues."""
        return not self._has_holds and self._turns.waits.is_contended(self._list_documents(is_complete=False))

    async def take(self) -> bool:
        """Wait for advisory locks on the documents, and return whether the next attempt may skip its backoff.

        Raises the same errors as `Waits.wait`.
        """
        self._wait_count += 1
        # The first two waits lock only the existing documents that the commit changes, which is nearly always enough.
        # Later waits add the inserted documents, and the collections that the transaction has read.
        documents = self._list_documents(is_complete=self._wait_count > 2)
        if not documents or (self._has_holds and self._wait_count <= 2):
            return False
        self._writer = self._writer or self._create_writer(LEASE_NS)
        self._turns.statistics.record("waits", self._database, *next(iter(documents.values()))[0])
        await self._turns.waits.wait(self._writer, self.request, documents)
        return self._wait_count == 1

    def _list_documents(self, *, is_complete: bool) -> dict[GroupId, list[DocumentKey]]:
        """Return the keys to lock in each group: by default, the existing documents that the commit changes.

        `is_complete` adds the documents that the commit inserts, and every collection in which it validates a read.
        """
        documents = {}
        for group, share in self._shares.items():
            written = ((name, step[1]) for name, step in share.writes if is_complete or step[0] != StepKind.INSERT)
            checked = sorted({(name, b"") for name, _ in share.checks}) if is_complete else []
            if own := [*islice(written, TURN_DOCUMENTS_MAX), *checked]:
                documents[group] = own
        return documents

    @asynccontextmanager
    async def hold_share(self, group: GroupId, share: ParticipantShare) -> AsyncIterator[None]:
        """Lock all documents that a large commit writes in `group`, until the `async with` block ends.

        The caller sends the commit's command to that group inside the block.
        """
        writer, documents = self._create_writer(TURN_NS_MAX), [(name, step[1]) for name, step in share.writes]
        try:
            await self._turns.waits.take(writer, {group: documents}, self.request.deadline_ns)
            yield
        finally:
            self._turns.waits.release(writer)

    def _create_writer(self, lease_ns: int) -> Writer:
        age = () if self._writer is None else self._writer.terms.age
        writer = self._turns.create_writer(self._database, self.request.hold_ticket, age, lease_ns)
        self.request = self.request._replace(hold_ticket=writer.terms.ticket)
        return writer

    def release(self) -> None:
        if self._writer is not None:
            self._turns.waits.release(self._writer)
            # A later attempt locks under a new name. Otherwise a delayed release message could remove its locks.
            self._writer = self._create_writer(LEASE_NS)
