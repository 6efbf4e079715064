"""Reads of documents: immediately under a lease, otherwise after a read barrier, or stale with a maximum age."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, cast

import orjson

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import can_read_former_name, follows_files, row_filter_of
from raftdoc.cluster.diagnostics.index_uses import IndexUsageTracker
from raftdoc.database.chunk_access import ChunkAccess
from raftdoc.database.reads.sole_shard import find_sole_shard, needs_other_indexes
from raftdoc.database.rpcs import GET
from raftdoc.document import DocumentId, JsonValue, id_key, id_to_json_value
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    Compacted,
    DeadlineExceeded,
    IsView,
    Moved,
    NoLeader,
    NotFound,
    NotHosted,
    Resharded,
    StalenessNotMet,
)
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.limits import KIB, LIST_BYTES_MAX, NS_PER_MS, STALE_READS_EXPECTED_MS
from raftdoc.node.node import Node
from raftdoc.node.replica import READ_COST_US, Replica
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.query.filters.filter import Filter
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import AggregateQuery
from raftdoc.routing.directory import ClusterDirectory, database_machine
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fast_path import MaybeAwaitable, maybe_await, start_eagerly
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.requests import UNKNOWN_AGE_MS, PastTime, Request
from raftdoc.routing.router import Router
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.changes.former_names import NO_FORMER_NAME, FormerName
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.draft import Draft
from raftdoc.statemachine.idempotency.records import has_expired, is_superseded
from raftdoc.statemachine.outcome import (
    Idempotency,
    IdempotencyRecord,
    Outcome,
    StoredDocument,
)
from raftdoc.statemachine.reader import DatabaseReader
from raftdoc.statemachine.resharding.state import NOT_IN_SPLIT, SplitStage
from raftdoc.statemachine.transactions.open_transactions import OpenTransactions
from raftdoc.storage.engine import UncachedKeys

CommitResolver: TypeAlias = Callable[[Request, Replica, Sequence[bytes]], Awaitable[Sequence[bytes]]]
SlowPathGetter: TypeAlias = Callable[[Request, str, str, DocumentId], Awaitable[StoredDocument | None]]
OwnerGuesser: TypeAlias = Callable[[str, str, Any], Replica | None]
T = TypeVar("T", bound=DatabaseReader | Draft)
U = TypeVar("U")

PIN_ATTEMPTS_MAX: Final = 2
"""How often `pin_view` tries the applied state before it falls back to a draft, which is slower to read."""
FILTERED_INLINE_BYTES_MAX: Final = 256 * KIB
"""The total bytes that row filters may examine in one event loop iteration. That takes a few milliseconds."""


class DocumentPage(NamedTuple):
    documents: list[StoredDocument]
    next_after: bytes | None
    """The id key after which the next page starts, or None if this is the last page."""


def find_hidden_name(request: Request, database: str, replica: Replica) -> FormerName:
    """Return the database's latest former name that the caller may not read, or else NO_FORMER_NAME.

    The group's changes up to that name's `position` are hidden from the caller.
    """
    if request.caller is None:
        return NO_FORMER_NAME
    return database_machine(replica).changes.find_hidden_name(partial(can_read_former_name, request, database))


def check_position_visible(request: Request, database: str, replica: Replica, position: int) -> None:
    """Raise Compacted if a change after `position` was made under a former name that the caller may not read."""
    if position < find_hidden_name(request, database, replica).position:
        raise Compacted(0, 0, f"{database} was renamed since, and you may not read its former name")


def check_layout(request: Request, replica: Replica) -> None:
    """Check that a replica still has the documents that the routing node expects.

    Raises:
        Resharded: a split has moved the group's documents to new shards.
        NoLeader: the group is a new shard, and this replica has not yet applied its opening.
    """
    own = database_machine(replica).split_participation
    if own is NOT_IN_SPLIT:
        return
    if own.stage == SplitStage.RETIRED or (own.was_undivided and (request.shard is None or request.is_undivided)):
        raise Resharded
    if own.stage == SplitStage.FILLING:
        raise NoLeader(f"this node does not have all documents of group {replica.group} yet", retry_after_ms=100)


class DocumentReads:
    def __init__(
        self,
        node: Node,
        directory: ClusterDirectory,
        router: Router,
        placements: PlacementResolver,
        dispatcher: RpcDispatcher,
        see_committed: CommitResolver,
        chunk_access: ChunkAccess,
    ) -> None:
        self.chunk_access = chunk_access
        self._node = node
        self._directory = directory
        self._router = router
        self._placements = placements
        self._count_documents = node.tenants.count_documents
        self._lock = asyncio.Lock()
        self._filtered_bytes = 0
        self._see_committed = see_committed
        self._now_ns = self.now_ns = node.clock.now_ns
        self.wall_ms = node.time_ms
        self.get_later: SlowPathGetter = partial(dispatcher.dispatch, GET)
        """The slow path of `get`. It reads locally after a barrier, or from another node that has the document."""

    def get(
        self, request: Request, database: str, collection: str, id: DocumentId, may_prefetch: bool = True
    ) -> MaybeAwaitable[StoredDocument | None]:
        """Return the document, or None. Fast path: a leader with a lease reads it synchronously.

        Raises:
            NotFound: the database or the collection does not exist.
        """
        is_plain = request.consistency == "linearizable" and not (request.min_index or request.bound_to)
        if not is_plain or (request.caller and request.caller.rights.may_hide(database, collection)):
            return self.get_later(request, database, collection, id)
        replica = self._directory.database_replica(database) or self._placements.local_holder(
            request, database, collection, id
        )
        if replica is None:
            return self.get_later(request, database, collection, id)
        if not replica.is_leader:
            if not self._may_ask_follower(request, replica):
                return self.get_later(request, database, collection, id)
            return self._get_from_follower(request, replica, database, collection, id)
        machine, key = database_machine(replica), id_key(id)
        if machine.has_locks and machine.transactions.find_pending_writer(collection, key):
            return self.get_later(request, database, collection, id)
        if may_prefetch and (uncached := machine.find_uncached_documents(collection, (key,))):
            return self._get_after_prefetch(uncached, request, database, collection, id)
        try:
            document = machine.get(collection, key, request.routes)
        except (NotFound, Moved, IsView, Resharded):
            # A negative result also has to be confirmed as current, which the slow path does.
            return self.get_later(request, database, collection, id)
        if not self._confirm_lease_read(request, replica):
            return self.get_later(request, database, collection, id)
        if document is not None:
            self._count_documents(replica.group, request.caller, 1)
        return document

    def _confirm_lease_read(self, request: Request, replica: Replica) -> bool:
        """Return whether a fast path may respond from the replica's current state, and if so, record the read.

        Safety: a point read calls this after reading, so that its result is from a moment under the lease. The clock is
        read again, because the process may have been paused since the request arrived.
        """
        if request.min_index or request.bound_to or not replica.can_serve_lease_read(self._now_ns()):
            return False
        self._record_read(request, replica)
        return True

    async def _get_after_prefetch(
        self, uncached: UncachedKeys, request: Request, database: str, collection: str, id: DocumentId
    ) -> StoredDocument | None:
        await self.prefetch(uncached)
        # Safety: start again, because the lease and the state may have changed during the wait.
        return await maybe_await(self.get(request, database, collection, id, may_prefetch=False))

    def find_uncached_documents(
        self, request: Request, database: str, collection: str, id_keys: Iterable[bytes]
    ) -> UncachedKeys | None:
        """Return the keys to `prefetch` before these documents of the local replica are read, or None."""
        replica = self._get_local_replica(request, database)
        return None if replica is None else database_machine(replica).find_uncached_documents(collection, id_keys)

    def prefetch(self, uncached: UncachedKeys) -> Awaitable[object]:
        return self._node.executors.prefetch(uncached)

    def get_by_unique(
        self,
        request: Request,
        database: str,
        collection: str,
        filter: Mapping[str, JsonValue],
        uses: IndexUsageTracker,
        guess_owner: OwnerGuesser,
        confirmed: Replica | None = None,
    ) -> MaybeAwaitable[list[StoredDocument] | None]:
        """Fast path for an equality query on all fields of a unique index.

        It runs on a local replica: either a leader with a valid lease, or a follower after a read barrier.

        Return the matching documents, or None if the fast path does not apply and the caller must run the query.
        `confirmed` is a replica that has just passed a read barrier for the request.
        """
        whole, caller = self._directory.database_replica(database), request.caller
        replica = whole or (None if request.needs_token else guess_owner(database, collection, filter))
        if (
            replica is None
            or confirmed not in (None, replica)
            or (caller and caller.rights.may_hide(database, collection))
        ):
            return None
        machine = database_machine(replica)
        # Most filters do not select by a unique key. So try the lookup first, which rules them out before the remaining
        # checks of whether the fast path is allowed.
        if (lookup := machine.look_up_unique(collection, filter)) is None or not (whole or lookup.id_key):
            return None
        distribution = None if whole else self._placements.distribution(database, collection)
        if not (machine.is_plain if whole else machine.allows_query_fast_path(collection, distribution)):
            return None
        if lookup.id_key and machine.find_uncached_documents(collection, (lookup.id_key,)):
            return None
        if confirmed is None and not replica.is_leader:
            again = partial(self.get_by_unique, request, database, collection, filter, uses, guess_owner)
            may_wait = self._may_ask_follower(request, replica)
            return self._repeat_after_barrier(request, database, replica.group, again) if may_wait else None
        document = None if lookup.id_key is None else machine.get(collection, lookup.id_key)
        # If an index entry has no document, leave it to the query to report that.
        if (document is None) != (lookup.id_key is None):
            return None
        if confirmed is not None:
            self._record_read(request, replica)
        elif not self._confirm_lease_read(request, replica):
            return None
        self._count_documents(replica.group, request.caller, document is not None)
        uses.record_use((replica.group, lookup.epoch, lookup.index_name))
        return [] if document is None else [document]

    async def _repeat_after_barrier(
        self,
        request: Request,
        database: str,
        group: GroupId,
        look_up: Callable[[Replica], MaybeAwaitable[list[StoredDocument] | None]],
    ) -> list[StoredDocument] | None:
        try:
            replica = await self._router.read_barrier_for(request, group)
            self._directory.check_not_renamed(group, database)
        except (NotFound, NotHosted):
            return None
        return await maybe_await(look_up(replica))

    def _may_ask_follower(self, request: Request, replica: Replica) -> bool:
        """Return whether a fast path may serve the request from a local follower, after a read barrier."""
        if request.consistency != "linearizable" or request.min_index or request.bound_to:
            return False
        return request.barriers is None and not self._directory.is_lagging_read_replica(replica)

    def try_get_leader_machine(
        self, request: Request, database: str, collection: str, read: PreparedRead[Any]
    ) -> DatabaseMachine | None:
        """Fast path of `pin_view` for a brief query. Return None if it does not apply.

        The caller must take its snapshot before its next `await`.
        """
        if request.consistency != "linearizable" or request.snapshot is not None:
            return None
        if request.caller is not None and follows_files(request, Verb.READ, database, collection):
            return None
        distribution = None if request.route is None else request.route.distribution
        if request.shard is not None:
            replica = self._directory.group_replica(request.shard) if request.is_forwarded else None
        elif (
            not (replica := self._directory.database_replica(database))
            and (record := self._directory.database_record(database)) is not None
            and record.parts
        ):
            distribution = self._placements.distribution(database, collection)
            is_padded = distribution.near is not None and needs_other_indexes(request, distribution, read)
            group = None if is_padded else find_sole_shard(record, distribution, read)
            replica = None if group is None else self._directory.group_replica(group)
        if replica is None:
            return None
        machine = database_machine(replica)
        for name in read.query.joined if type(read.query) is AggregateQuery else ():
            # A join must not run into a view, another shard or a lookup of files.
            if (
                distribution is not None
                or not machine.allows_query_fast_path(name)
                or follows_files(request, Verb.READ, database, name)
            ):
                return None
        is_allowed = machine.allows_query_fast_path(collection, distribution)
        return machine if is_allowed and self._confirm_lease_read(request, replica) else None

    async def _get_from_follower(
        self, request: Request, replica: Replica, database: str, collection: str, id: DocumentId
    ) -> StoredDocument | None:
        """Fast path of `get_later` for a local follower. It skips the search for a replica."""
        key = id_key(id)
        if uncached := database_machine(replica).find_uncached_documents(collection, (key,)):
            await self.prefetch(uncached)
        try:
            replica = await self._router.read_barrier_for(request, replica.group)
            self._directory.check_not_renamed(replica.group, database)
            machine = database_machine(replica)
            if not machine.has_locks or not machine.transactions.find_pending_writer(collection, key):
                document = machine.get(collection, key, request.routes)
                self._record_read(request, replica)
                self._count_documents(replica.group, request.caller, document is not None)
                return document
        except (NotFound, NotHosted, Moved, Resharded):
            # The replica, the document or the collection may have moved. Fall back to the slow path.
            pass
        return await self.get_later(request, database, collection, id)

    async def get_here(self, request: Request, database: str, collection: str, id: DocumentId) -> StoredDocument | None:
        """Return the document, or None, from the local replica after a read barrier."""
        key = id_key(id)
        if uncached := self.find_uncached_documents(request, database, collection, (key,)):
            await self.prefetch(uncached)
        # Wait only for the open transactions that change this document.
        replica = await self.read_barrier(request, database, lambda left: left.find_pending_writer(collection, key))
        document = database_machine(replica).get(collection, key, request.routes)
        self._count_documents(replica.group, request.caller, document is not None)
        row_filter = None if request.caller is None else await self.find_row_filter(request, database, collection, id)
        if document is None or row_filter is None or await self.matches_row_filter(row_filter, document):
            return document
        return None

    async def get_many_here(
        self, request: Request, database: str, collection: str, id_keys: Sequence[bytes], bytes_max: int
    ) -> list[StoredDocument | None]:
        """Return this group's documents for an internal request, None for each missing one. Stop after `bytes_max`."""
        if uncached := self.find_uncached_documents(request, database, collection, id_keys):
            await self.prefetch(uncached)
        await self.read_barrier(request, database)
        documents = []
        for key in id_keys:
            documents.append(stored := self.get_local_document(request, database, collection, key))
            if stored is not None and (bytes_max := bytes_max - len(stored.body)) < 0:
                break
        return documents

    def run_under_lease(
        self, look_up: Callable[..., Coroutine[Any, None, U]], request: Request, *arguments: Any
    ) -> MaybeAwaitable[U]:
        """Call `look_up` for a peer's request. `look_up` must await nothing but a read barrier.

        A leader with a valid lease needs no barrier, so the call then completes inline, without a task.
        """
        replica = None if request.shard is None else self._directory.group_replica(request.shard)
        if replica is None or request.consistency != "linearizable" or not self._confirm_lease_read(request, replica):
            return look_up(request, *arguments)
        return start_eagerly(look_up(request._replace(barriers={replica.group: replica}), *arguments))

    async def look_up_bindings_here(
        self, request: Request, database: str, fields: Sequence[Any], key: Sequence[Any] | None
    ) -> tuple[Route, str | None]:
        """Return the bindings of a route's ids, and the code that a command with this idempotency key would replay."""
        machine = database_machine(await self._wait_for_consistency(request, database))
        known = None if key is None else machine.look_up_outcome(*key)
        return machine.read_bindings(Route(*fields)), known and known.code

    async def probe_ids_here(
        self, request: Request, database: str, fields: Sequence[Any], id_keys: Sequence[bytes]
    ) -> tuple[Sequence[bool], int, int]:
        """Return whether this shard stores each id's document, and the collection's document and binding counts here.

        A *binding* records which shard has the document with a given id, in a collection with a shard key.
        """
        return database_machine(await self._wait_for_consistency(request, database)).probe_ids(Route(*fields), id_keys)

    async def find_row_filter(self, request: Request, database: str, collection: str, id: DocumentId) -> Filter | None:
        """Return the caller's row filter for one document, or None if the caller may read all documents."""
        permitted = await self.chunk_access.for_filter(request, database, collection, {"_id": id_to_json_value(id)})
        return row_filter_of(permitted, database, collection)

    async def matches_row_filter(self, row_filter: Filter, document: StoredDocument) -> bool:
        """Return whether a document matches a grant's row filter.

        The filter runs in a thread if the document is large, or if this event loop iteration has used up its budget.
        """

        def match() -> bool:
            return row_filter.matches(orjson.loads(document.body))

        if len(document.body) <= min(LARGE_DOCUMENT_BYTES, FILTERED_INLINE_BYTES_MAX - self._filtered_bytes):
            if not self._filtered_bytes:
                asyncio.get_running_loop().call_soon(self._reset_filtered_bytes)
            self._filtered_bytes += len(document.body)
            return match()
        # One batch can submit hundreds of these. Run one at a time, so that a query waits behind at most one of them.
        async with self._lock:
            return await self._node.executors.run_query(match)

    def _reset_filtered_bytes(self) -> None:
        self._filtered_bytes = 0

    def route_to_local_shard(self, request: Request, database: str, collection: str, id: DocumentId | None) -> Request:
        """Return the request addressed to the document's shard if this node hosts that shard, or else unchanged."""
        if request.shard is not None or id is None:
            return request
        replica = self._placements.local_holder(request, database, collection, id)
        return request if replica is None else request.for_shard(replica.group)

    def get_local_document(
        self, request: Request, database: str, collection: str, id_key: bytes
    ) -> StoredDocument | None:
        """Return the local, possibly stale version of a document.

        Return None if it is missing or there is no replica.
        """
        replica = self._get_local_replica(request, database)
        if replica is None:
            return None
        try:
            return database_machine(replica).get(collection, id_key)
        except (NotFound, Moved, IsView, Resharded):
            return None

    def get_local_version(self, request: Request, database: str) -> tuple[Replica, Index] | None:
        """Return a version value that changes whenever the results of `get_local_document` may change."""
        replica = self._get_local_replica(request, database)
        return None if replica is None else (replica, replica.machine.applied_index)

    def has_local_outcome(self, request: Request, database: str, key: str) -> bool | None:
        """Return whether this node has an outcome for an idempotency key, or None if it has no replica."""
        if self._get_local_replica(request, database) is None:
            return None
        return self._get_local_record(request, database, key) is not None

    def get_local_outcome(self, request: Request, database: str, key: Idempotency) -> Outcome | None:
        """Return the outcome of an earlier attempt of the same command, if the local, possibly stale replica has it."""
        record = self._get_local_record(request, database, key.key)
        if record is None or record.fingerprint != key.fingerprint:
            return None
        return record.outcome._replace(replayed=True)

    def _get_local_record(self, request: Request, database: str, key: str) -> IdempotencyRecord | None:
        """Return the local record for an idempotency key, unless it has expired."""
        replica = self._get_local_replica(request, database)
        record = None if replica is None else database_machine(replica).request_outcome(key)
        if record is None or has_expired(record, self._node.time_lower_bound_ms()):
            return None
        own = request.idempotency
        return None if own is not None and is_superseded(record, own.fingerprint, own.begun_ms) else record

    def _get_local_replica(self, request: Request, database: str) -> Replica | None:
        """Return this node's replica of an unsharded database, or of the shard that the request is for."""
        return (
            self._directory.database_replica(database)
            if request.shard is None
            else self._directory.group_replica(request.shard)
        )

    async def read_page(
        self, request: Request, database: str, collection: str, after: bytes | None, limit: int
    ) -> DocumentPage:
        """Return up to `limit` documents in id order, starting after the id key `after`."""
        replica = await self.read_barrier(request, database)
        documents, next_after = database_machine(replica).list_documents(
            collection, after=after, limit=limit, bytes_max=LIST_BYTES_MAX
        )
        self._count_documents(replica.group, request.caller, len(documents))
        return DocumentPage(documents, next_after)

    async def pin_view(self, request: Request, database: str, pin: Callable[[DatabaseMachine], T]) -> T:
        """Return a view, created by `pin`, of a state that satisfies the request's consistency level.

        If cross-group transactions are open, their outcomes are fetched from the primary shard afterwards, and the view
        is taken again if any has ended. So the view never contains a later write without an earlier transaction.
        """
        for _ in range(PIN_ATTEMPTS_MAX):
            replica = await self._wait_for_consistency(request, database)
            machine = database_machine(replica)
            view = pin(machine)
            if not self._may_miss_committed_writes(request, machine):
                return view
            try:
                if not await self._see_committed(request, replica, machine.transactions.list_prepared()):
                    return view
            except BaseException:
                view.close()
                raise
            view.close()
        draft = await self._pin_with_commits(request, database)
        return cast(T, draft if isinstance(view, Draft) else draft.reader(is_provisional=False))

    async def _pin_with_commits(self, request: Request, database: str) -> Draft:
        """Return a draft of the current state, in which the open transactions that have committed are finished.

        A busy shard may never be without such transactions, so taking the view again is not enough.
        """
        while True:
            replica = await self._wait_for_consistency(request, database)
            with ExitStack() as on_failure:
                machine = database_machine(replica)
                draft = on_failure.enter_context(closing(machine.open_draft()))
                prepared = machine.transactions.list_prepared()
                ended = await self._see_committed(request, replica, prepared) if prepared else ()
                self.check_still_hosted(replica)
                committed = database_machine(replica).transactions.select_committed(ended)
                if committed is not None:
                    await wait_despite_cancellation(self._node.executors.run_query(draft.commit_prepared, committed))
                    on_failure.pop_all()
                    return draft

    async def wait_for_snapshot(self, request: Request, database: str) -> tuple[Replica, Index]:
        """Wait until the local replica has reached the request's snapshot. Return the replica and the snapshot's index.

        A read at a past time has no index to wait for. It passes a read barrier instead, which needs a leader, and the
        replica's current index is returned.

        Raises:
            Compacted: the snapshot belongs to another database, or to the shards from before a split.
        """
        if isinstance(request.at, PastTime):
            # The read barrier makes this shard apply every cross-shard transaction that had committed by that time.
            replica = await self.read_barrier(request._replace(consistency="linearizable", barriers=None), database)
            return replica, replica.machine.applied_index
        replica, at = await self.find_replica(request, database), dict(request.at)
        if (index := at.get(replica.group)) is None or replica.core.commit_index < index:
            replica = await self._router.read_barrier_for(request, replica.group)
        elif replica.machine.applied_index < index:
            await self._node.wait_applied(replica, index, request.deadline_ns)
        self.check_still_hosted(replica)
        check_layout(request, replica)
        if index is None or index > replica.machine.applied_index:
            detail = f"the snapshot is of another database than the one that is called {database} now"
            raise Compacted(0, 0, f"{detail}, or of the shards that it had before a split")
        self._record_read(request, replica)
        request.report.indexes = ((replica.group, index),)
        return replica, index

    async def lacks_commits(self, request: Request, replica: Replica) -> bool:
        """Return whether a transaction has ended that is only prepared in the replica at the time of this call."""
        prepared = database_machine(replica).transactions.list_prepared()
        return bool(prepared and await self._see_committed(request, replica, prepared))

    def _may_miss_committed_writes(self, request: Request, machine: DatabaseMachine) -> bool:
        """Return whether a transaction that the request must see may be committed but not yet visible in this group."""
        return machine.has_locks and (request.consistency != "stale" or bool(request.min_index))

    async def read_barrier(
        self,
        request: Request,
        database: str,
        concerning: Callable[[OpenTransactions], Sequence[bytes]] = OpenTransactions.list_prepared,
    ) -> Replica:
        """Return a replica whose state satisfies the request's consistency level.

        `concerning` selects the open transactions that the response depends on.
        """
        while True:
            replica = await self._wait_for_consistency(request, database)
            machine = database_machine(replica)
            waiting = concerning(machine.transactions) if self._may_miss_committed_writes(request, machine) else ()
            if not waiting:
                return replica
            await self._see_committed(request, replica, waiting)
            # Safety: the replica may have been removed from this node during the wait, and its state deleted.
            if self._node.is_hosting(replica):
                self._record_read(request, replica)
                return replica

    async def _wait_for_consistency(self, request: Request, database: str) -> Replica:
        """Return the replica once it has applied every entry that the request's consistency level requires."""
        replica = self._directory.database_replica(database) if request.shard is None else None
        if replica is None:
            replica = await self.find_replica(request, database)
        if request.bound_to is not None:
            self._directory.check_target(request, database, replica.group)
        for group, index in request.min_index:
            other = self._node.replicas.get(group)
            # Do not wait for other shards and databases. They are irrelevant to this read, and may have no leader.
            if other is not None and group in (CATALOG_GROUP, replica.group):
                if error := other.disk_full_error(index):
                    raise error
                await self._wait_for_session(request, other, index)
        is_stale = request.consistency == "stale"
        if is_stale and request.min_index:
            record = await self._resolve_database_name(request, database, replica.group)
            # Safety: fall back to a linearizable read. A session token covers only the groups that have responded. A
            # replica of another shard may have missed a drop, or may look for a document where an earlier collection
            # with the same name stored it. Only that shard's leader knows. During a split, the token may already refer
            # to a new shard.
            if record.parts or record.resharding.split is not None:
                is_stale, request.report.staleness_ms = False, 0
        if is_stale:
            replica.stays_fresh_until_ns = self._now_ns() + STALE_READS_EXPECTED_MS * NS_PER_MS
            if replica.woke_ns is not None or replica.core.is_quiescent:
                await self._refresh_staleness(request, replica)
            self.check_still_hosted(replica)
            self._check_staleness(request, replica)
        else:
            if request.barriers is None or request.barriers.get(replica.group) is not replica:
                replica = await self._router.read_barrier_for(request, replica.group)
            if request.barriers is not None:
                request.barriers[replica.group] = replica
        self._directory.check_not_renamed(replica.group, database)
        check_layout(request, replica)
        self._record_read(request, replica)
        return replica

    async def _wait_for_session(self, request: Request, replica: Replica, index: Index) -> None:
        """Wait until a replica has applied the index of a session token.

        Raises:
            NoLeader: this replica lags, and the dispatcher should send the stale read to the leader instead.
        """
        node, leader = self._node, replica.core.leader
        until_ns = request.deadline_ns
        is_movable = request.consistency == "stale" and replica.group != CATALOG_GROUP
        if is_movable and replica.machine.applied_index < index and leader and node.is_peer_responsive(leader):
            # A healthy replica learns of a commit with the next heartbeat. Don't wait for one that is known to lag.
            now_ns = self._now_ns()
            lag_ns = (node.staleness.lag_lower_bound_ms(replica, now_ns) or 0) * NS_PER_MS
            until_ns = min(until_ns, now_ns + node.election_timeout_ns // 2 - lag_ns)
        try:
            await node.wait_applied(replica, index, until_ns)
        except DeadlineExceeded:
            if until_ns == request.deadline_ns:
                raise
            raise NoLeader(f"this node has not applied the session's last write to group {replica.group}") from None

    async def _resolve_database_name(self, request: Request, database: str, group: GroupId) -> DatabaseRecord:
        """Return the database that has a name as of a stale read's session token. `group` must belong to it.

        Raises:
            NotFound: the group does not belong to it. `RoutingRetries` then looks up the
                name again.
        """
        directory = self._directory
        if any(named >= directory.catalog.next_group for named, _ in request.min_index):
            # Safety: the token refers to a database that this node does not know yet, and which may now have the name.
            await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        record = directory.database_record(database)
        if record is None or directory.database_name_of(group) != database:
            raise NotFound("database", database)
        return record

    async def find_replica(self, request: Request, database: str) -> Replica:
        """Return this node's replica of a database, or of the shard that the request is addressed to.

        If this node does not know the database, it consults the catalog first.

        Raises:
            NotFound: the current catalog has no such database.
        """
        if request.shard is not None:
            return await self._router.wait_for_replica(request.shard, request.deadline_ns)
        replica = self._directory.database_replica(database)
        if replica is not None:
            return replica
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns, is_doubted=True)
        request.check_bound_database(database, record.group)
        # Safety: this call rejects a sharded database, whose primary shard lacks most documents.
        placement = await self._placements.find(database, deadline_ns=request.deadline_ns)
        return await self._router.wait_for_replica(placement.group, request.deadline_ns)

    def check_still_hosted(self, replica: Replica) -> None:
        """Check that this node still hosts a replica after a wait.

        Safety: when a replica is removed from a node, its state is deleted, and its documents would appear not to
        exist.

        Raises:
            NotHosted: the replica has been removed. Other nodes have the data.
        """
        if not self._node.is_hosting(replica):
            record = self._directory.group_record(replica.group)
            raise NotHosted(replica.group, () if record is None else record.replicas)

    async def _refresh_staleness(self, request: Request, replica: Replica) -> None:
        """Wake a quiescent group, because only heartbeats reset a replica's staleness. Wait only if it is too stale.

        A replica that has been awake for an election timeout is stale for another reason, so the read fails without
        waiting.
        """
        node, now_ns = self._node, self._now_ns()
        if not replica.core.is_quiescent and now_ns - (replica.woke_ns or 0) > node.election_timeout_ns:
            return
        age_ms, limit_ms = node.staleness.staleness_ms(replica, now_ns), request.max_staleness_ms
        if limit_ms is not None and (age_ms is None or age_ms > limit_ms):
            # If no quorum responds, the staleness is unchanged, and the caller rejects the read as too stale.
            with suppress(*TRANSIENT_ERRORS):
                await node.read_barrier(replica, min(request.deadline_ns, now_ns + node.election_timeout_ns))
                node.staleness.on_read_confirmed(replica, now_ns)
        elif replica.core.is_quiescent:
            node.wake_group(replica)

    def _check_staleness(self, request: Request, replica: Replica) -> None:
        if self._directory.is_behind_shard_layout(replica):
            raise NoLeader(f"this node does not have the documents of group {replica.group} yet", retry_after_ms=100)
        staleness_ms = self._node.staleness.staleness_ms(replica, self._now_ns())
        limit_ms = request.max_staleness_ms
        if limit_ms is not None and (staleness_ms is None or staleness_ms > limit_ms):
            known = "not known" if staleness_ms is None else f"{staleness_ms} ms"
            raise StalenessNotMet(
                f"this node's data may be older than the {limit_ms} ms that the request allows; its age: {known}",
                retry_after_ms=100,
            )
        request.report.staleness_ms = UNKNOWN_AGE_MS if staleness_ms is None else staleness_ms

    def _record_read(self, request: Request, replica: Replica) -> None:
        replica.served_us += READ_COST_US
        request.report.group = replica.group
        request.report.leader = replica.core.leader
        request.report.indexes = ((replica.group, replica.machine.applied_index),)
