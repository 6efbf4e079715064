"""Turns: a transaction that has lost a conflict waits in line for its documents before it runs again.

There is one queue for each contended document. Drivers' transactions queue on the nodes that have the write intents,
and all others on the leader of the primary shard. The oldest transaction goes first, and a rerun keeps its age. While a
transaction has its turn, younger driver transactions cannot take write intents on its documents (`intents`), and the
shards' leaders can hold back other writes to them (`waits.holds`).

    await turns.take(turn, ...)    wait in line, then run the transaction again
    turns.admit(turn, request)     then send its commit
    turns.release(turn)

Turns are advisory, because the checks at commit decide. So they are kept only in memory, every wait and every turn has
a time limit, and a transaction runs without a turn if it gets none. A transaction without a conflict never gets here.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.access.rights import AllDocuments
from raftdoc.cluster.diagnostics.contention import ContentionStatistics
from raftdoc.cluster.services import NodeServices
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.rpcs import RELEASE_TURN, TAKE_TURN
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.wait_queues import Age, QueuePlace, wait_for_event
from raftdoc.database.waits.holds import HOLD_NS_MAX
from raftdoc.database.waits.intents import WriteIntents, digest_document
from raftdoc.database.waits.reservation import DocumentHoldClient, HoldHandle
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import encode_json
from raftdoc.document.key import decode_key
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import TRANSIENT_ERRORS, NotFound, RaftdocError, TransactionConflict
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import NS_PER_S
from raftdoc.node.document_holds import DocumentKey
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.encoding import Result, RpcKind
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.documents.guards import parse_grant_filter
from raftdoc.statemachine.documents.update_steps import StepKind

WAIT_NS_MAX: Final = NS_PER_S
"""The longest wait in a line that does not move. After it, a transaction runs without a turn, and queues again with its
age if it loses. So the places of dead clients are gone within this time, however many there are.
"""
RESPONSE_NS_MAX: Final = 2 * WAIT_NS_MAX
"""The time for a call to the leader, which also has to acquire the holds."""
TURN_NS_MAX: Final = 5 * NS_PER_S
"""The longest turn. A run can only commit if the other writes to its documents wait for it, and none of them may fail
for that reason. So this is half of the default timeout of a write.
"""
TURNS_MAX: Final = 4096
"""The number of transactions that a node queues or remembers the age of. The least recently queued one is evicted."""
TURN_DOCUMENTS_MAX: Final = 64
"""The number of documents of one turn. Each has a queue, so a transaction with more waits for their collections."""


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


def list_changed_documents(shares: Iterable[ParticipantShare]) -> list[DocumentKey]:
    """Return what a two-phase commit should queue for: the existing documents that it writes."""
    changed = ((name, step[1]) for share in shares for name, step in share.writes if step[0] != StepKind.INSERT)
    return [*islice(changed, TURN_DOCUMENTS_MAX)]


def _subject_of(check: TransactionCheck) -> DocumentKey:
    return check.collection, b"" if check.id is None else check.check[1]


@dataclass(slots=True)
class Turn:
    """Identifies one transaction in the queues of its database."""

    database: str
    user: str
    ticket: str = ""
    """Empty until the transaction has queued."""
    is_granted: bool = False
    will_rerun: bool = False
    """Whether the client runs the transaction again after a conflict, and sends the ticket with that commit."""
    nodes: Sequence[NodeId] = ()
    """The nodes on which a driver's transaction has queued."""

    @property
    def name(self) -> str:
        """The name in the queues, and the ticket of the holds. It includes the user, so no other can take the turn."""
        return f"{self.ticket}:{self.user}"


@dataclass(slots=True)
class _QueuedTransaction:
    place: QueuePlace
    turn_ns: int
    granted_ns: int = 0
    holds: list[HoldHandle] = field(default_factory=list)
    timer: asyncio.TimerHandle | None = None


class TransactionTurns:
    """This node's access to the queues, and the queues that it keeps as a leader."""

    def __init__(
        self,
        services: NodeServices,
        primary: PrimaryShard,
        reads: DocumentReads,
        intents: WriteIntents,
        holds: DocumentHoldClient,
        statistics: ContentionStatistics,
    ) -> None:
        self._node = services.node
        self._now_ns = services.node.clock.now_ns
        self._directory = services.directory
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._leaders = services.leaders
        self._primary = primary
        self._reads = reads
        self._intents = intents
        self._holds = holds
        self._begin = services.start_task
        self.statistics = statistics
        self._queues = intents.turns
        self._queued: dict[str, _QueuedTransaction] = {}
        """The transactions by ticket and user. One whose turn has expired stays here, so that it keeps its age."""
        self._released_ns: dict[Hashable, int] = {}
        """When a transaction last released its turn on a document."""

    async def commit(
        self,
        turn: Turn,
        request: Request,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        send: Callable[[], Awaitable[Result]],
    ) -> Result:
        """Send a commit, and release its turn. If it will be rerun, report a conflict only once it has a new turn."""
        is_rerun, keeps_turn = bool(turn.ticket), False
        try:
            if is_rerun:
                self.admit(turn, request)
            return await send()
        except TransactionConflict as conflict:
            failed = [checks[position] for position, _ in conflict.failed]
            documents = select_documents(failed, checks, writes, has_lost_before=is_rerun)
            self.statistics.record("conflicts", turn.database, *documents[0])
            if turn.will_rerun and writes and await self.take(turn, request, documents, holds_writes=True):
                conflict.turn, keeps_turn = turn.ticket, True
            raise
        finally:
            if turn.ticket and not keeps_turn:
                self.release(turn)

    async def take(
        self,
        turn: Turn,
        request: Request,
        documents: Sequence[DocumentKey],
        *,
        holds_writes: bool = False,
        age: Age | None = None,
        turn_ns: int = HOLD_NS_MAX,
    ) -> bool:
        """Wait in line for these documents, for a limited time. Return False if there is no queue to wait in.

        Only a driver's transaction has an `age` and a `turn_ns`, and it also waits for the owners of write intents. The
        leader tracks both for any other transaction, from its first wait on.
        """
        held = documents
        if request.caller is not None:
            verdicts = {each: await self._may_delay_writes(request, turn.database, *each) for each in documents}
            held = [each for each in documents if verdicts[each]]
            # A driver can take a write intent on any unused key, so it may also wait in line for one.
            documents = held if age is None else [each for each in documents if verdicts[each] is not False]
        if not documents:
            return False
        turn.ticket, held = turn.ticket or self._holds.generate_ticket(), held if holds_writes else ()
        end_ns = (self._now_ns() + request.deadline_ns) // 2
        shares: dict[NodeId | None, Sequence[DocumentKey]] = {None: documents}
        if age is not None and (record := self._directory.database_record(turn.database)) is not None:
            divided = self._intents.divide_among_nodes(record, [*documents])
            # All transactions queue on the nodes in the same order, so that they cannot deadlock.
            turn.nodes = sorted(divided)
            shares = {node: divided[node] for node in turn.nodes}
        # Waiting in line is no work, so leave the slot to other commits.
        self._node.admission.finish(request)
        for node, share in shares.items():
            arguments, is_moving = (turn.database, share, [each for each in held if each in share], age, turn_ns), True
            turn.is_granted = False
            # Keep waiting while the line moves. Runs without a turn would only slow it down, and lose again.
            while is_moving and not turn.is_granted:
                if (result := await self._send(TAKE_TURN, turn, node, request.deadline_ns, *arguments)) is None:
                    return False
                turn.is_granted, is_moving = result[0], result[1] and self._now_ns() < end_ns
            if not turn.is_granted:
                break
        return bool(shares)

    async def _may_delay_writes(self, request: Request, database: str, collection: str, key: bytes) -> bool | None:
        """Return whether the caller may write a document, and no row filter hides it.

        Return None if that depends on a row filter, and the key is not the id of a stored document.
        """
        assert request.caller is not None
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

    @asynccontextmanager
    async def hold_share(
        self, request: Request, database: str, group: GroupId, share: ParticipantShare
    ) -> AsyncIterator[None]:
        """Hold the documents that a large two-phase commit writes in one group, while it sends its command there."""
        keys: dict[tuple[str, GroupId], list[bytes]] = {}
        for collection, step in share.writes:
            keys.setdefault((collection, group), []).append(step[1])
        holds: list[HoldHandle] = []
        try:
            await self._acquire_holds(request, database, keys, TURN_NS_MAX, holds)
            yield
        finally:
            for handle in holds:
                self._holds.release(handle)

    def is_queued_here(self, primary: GroupId, documents: Iterable[DocumentKey]) -> bool:
        """Return whether this node has a queue for one of these documents."""
        return bool(self._queues) and any(self._queues.first(digest_document(primary, *each)) for each in documents)

    async def take_once(self, turn: Turn, request: Request, documents: Sequence[DocumentKey]) -> bool:
        """Wait in line for the documents that a two-phase commit changes. Return whether this call got the turn."""
        if turn.is_granted:
            return False
        # No client takes part in this wait, so it needs no limit other than the deadline.
        while not turn.is_granted and self._now_ns() + HOLD_NS_MAX < request.deadline_ns:
            if not await self.take(turn, request, documents):
                break
        return turn.is_granted

    def admit(self, turn: Turn, request: Request) -> None:
        """Let the request's commit pass the holds of a turn."""
        request.hold_ticket = turn.name

    def release(self, turn: Turn) -> None:
        """Give a turn to the next transaction."""
        nodes: list[NodeId | None] = [*turn.nodes] if turn.nodes else [None]
        for node in nodes:
            self._begin(self._send(RELEASE_TURN, turn, node, self._now_ns() + HOLD_NS_MAX))

    async def _send(
        self, kind: RpcKind[Result], turn: Turn, node: NodeId | None, deadline_ns: int, *arguments: Any
    ) -> Result | None:
        """Call a node that has queues, by default the primary shard's leader. Return None if it does not respond."""
        record = self._directory.database_record(turn.database)
        leader = node or (None if record is None else self._leaders.best_guess(record.group))
        if leader is not None:
            own = self._dispatcher.internal_request(min(deadline_ns, self._now_ns() + RESPONSE_NS_MAX))
            with suppress(NotFound, *TRANSIENT_ERRORS):
                return await self._dispatcher.dispatch_to_node(leader, kind, own, turn.name, *arguments)
        return None

    async def take_here(
        self,
        request: Request,
        name: str,
        database: str,
        documents: Sequence[DocumentKey],
        held: Sequence[DocumentKey],
        age: Age | None,
        turn_ns: int,
    ) -> tuple[bool, bool]:
        """Wait for a turn, and then hold back other writes to the `held` documents.

        Return whether the turn was granted in time, and whether the line is moving.
        """
        primary = (await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)).group
        began_ns, digests = self._now_ns(), [digest_document(primary, *each) for each in documents]
        # Leave the caller time for its run.
        end_ns = began_ns + min(WAIT_NS_MAX, (request.deadline_ns - began_ns) // 2)
        busy = [each for each, key in zip(documents, digests, strict=True) if self._queues.first(key)]
        self.statistics.record("waits", database, *(busy or documents)[0])
        # Join before leaving the earlier place, so that no younger transaction gets in between.
        earlier = self._queued.get(name)
        since = tuple(age or (self._node.time_ms(), began_ns)) if earlier is None else earlier.place.age
        if earlier is not None and held:
            run_ns = began_ns - (earlier.granted_ns or began_ns)
            # A function that waits for its own plain write outlasts any turn. So start over if a longer turn has not
            # helped, or every write to these documents would wait for the longest turn in each run.
            was_in_vain = HOLD_NS_MAX < earlier.turn_ns <= run_ns
            turn_ns = HOLD_NS_MAX if was_in_vain else extend_turn(earlier.turn_ns, run_ns)
        queued = _QueuedTransaction(self._queues.join(digests, since), turn_ns)
        self._remove(name)
        self._queued[name] = queued
        if len(self._queued) > TURNS_MAX:
            self._remove(next(iter(self._queued)))
        try:
            if await wait_for_event(queued.place.has_turn, end_ns - began_ns) and (
                age is None or await self._intents.wait_until_free(digests, end_ns)
            ):
                request.hold_ticket = name
                await self._acquire_holds(
                    request, database, await self._locate(request, database, held), turn_ns, queued.holds
                )
                if self._queued.get(name) is queued:
                    loop, queued.granted_ns = asyncio.get_running_loop(), self._now_ns()
                    queued.timer = loop.call_later(turn_ns / NS_PER_S, self._end_turn, queued)
        finally:
            if queued.timer is None:
                self._end_turn(queued)
        released_ns = max([self._released_ns.get(digest, 0) for digest in digests])
        return queued.timer is not None, released_ns > max(began_ns, self._now_ns() - HOLD_NS_MAX)

    async def _locate(
        self, request: Request, database: str, held: Sequence[DocumentKey]
    ) -> dict[tuple[str, GroupId], list[bytes]]:
        """Group keys by collection and shard. Holds are advisory, so leave out those whose shard cannot be found."""
        keys: dict[tuple[str, GroupId], list[bytes]] = {}
        for collection in sorted({name for name, _ in held}):
            own = [key for name, key in held if name == collection]
            with suppress(RaftdocError):
                shards, group_of = await self._build_locator(request, database, collection, [*filter(None, own)])
                for key in own:
                    for shard in [group_of(key)] if key else shards:
                        keys.setdefault((collection, shard), []).append(key)
        return keys

    async def _build_locator(
        self, request: Request, database: str, collection: str, id_keys: Sequence[bytes]
    ) -> tuple[Sequence[GroupId], Callable[[bytes], GroupId]]:
        """Return the groups of a collection, and a function that finds the group of each of these ids."""
        own = self._dispatcher.internal_request(min(request.deadline_ns, self._now_ns() + HOLD_NS_MAX))
        if await self._placements.has_shards(database, own.deadline_ns):
            # This node may never have routed a request to the collection.
            await self._primary.refresh_collection(own, database, collection, creates=False)
        shards = self._placements.shard_groups(database, collection)
        distribution = self._placements.distribution(database, collection)
        if distribution.shard_key is None:
            return shards, lambda key: shards[distribution.shard_of(key, len(shards))]
        located = await self._primary.locator.locate_reads(own, database, collection, distribution.shard_key, id_keys)
        return shards, located.group_of_key

    async def _acquire_holds(
        self,
        request: Request,
        database: str,
        keys: dict[tuple[str, GroupId], list[bytes]],
        turn_ns: int,
        holds: list[HoldHandle],
    ) -> None:
        """Add to `holds` one hold for each collection and group. The caller releases them, even after an error."""
        # All turns acquire their holds in the same order, so that they cannot deadlock.
        for (collection, group), some in sorted(keys.items()):
            id_keys = some if all(some) else ()
            if handle := await self._holds.acquire(request, database, group, collection, id_keys, turn_ns=turn_ns):
                holds.append(handle)

    async def release_here(self, _: Request, name: str) -> None:
        if len(self._released_ns) > TURNS_MAX:
            self._released_ns.clear()
        if (queued := self._queued.get(name)) is not None and queued.granted_ns:
            self._released_ns |= dict.fromkeys(queued.place.keys, self._now_ns())
        self._remove(name)

    def _remove(self, name: str) -> None:
        if (queued := self._queued.pop(name, None)) is not None:
            self._end_turn(queued)

    def _end_turn(self, queued: _QueuedTransaction) -> None:
        if queued.timer is not None:
            queued.timer.cancel()
        while queued.holds:
            self._holds.release(queued.holds.pop())
        self._queues.leave(queued.place)
