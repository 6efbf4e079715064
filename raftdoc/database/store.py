"""Access to the contents of databases from any node: documents, queries, feeds, collections and indexes.

`DocumentStore` is a facade, and the logic is in its `components`. The functions at the end of this module are shortcuts
for code that builds on it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Any, Final, TypeAlias, TypeVar

import orjson

from raftdoc.access import staging
from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import (
    can_read_all,
    can_see,
    follows_files,
    grant_filter_of,
    keep_documents_hidden,
    require_rename,
)
from raftdoc.database import rpcs
from raftdoc.database.bulks.kinds import InsertBulk, InsertItems, OperationBulk
from raftdoc.database.changes.batches import FeedBatch
from raftdoc.database.changes.feeds import FeedStart, redact_batch
from raftdoc.database.changes.rpcs import FOLLOW
from raftdoc.database.changes.scope import FeedScope
from raftdoc.database.components import DatabaseComponents
from raftdoc.database.descriptions import DatabaseInfo, IndexStatus, RequestStatus
from raftdoc.database.indexes.changes import ChangedIndex, CreatedIndexes
from raftdoc.database.indexes.indexes import find_index_by_name
from raftdoc.database.reads.documents import DocumentPage
from raftdoc.database.reads.views import SUPPORTED_READ_KINDS as VIEWED_KINDS
from raftdoc.database.reads.views import ViewReader
from raftdoc.database.statements.commits import KeyScope, TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkItem, BulkResult, restrict_items_to_rights
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.waits.turns import Turn
from raftdoc.document import DocumentId, JsonValue, check_id, encode_json, format_id
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.errors import (
    AccessDenied,
    Conflict,
    DatabaseReplaced,
    DeadlineExceeded,
    DuplicateKey,
    InvalidDocument,
    InvalidRequest,
    IsView,
    Moved,
    NotFound,
    RaftdocError,
    Resharded,
    Unavailable,
    Unfinished,
    suppress_missing,
)
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.levels import Feature
from raftdoc.limits import LIST_BYTES_MAX, NS_PER_MS, NS_PER_S
from raftdoc.query.collections.options import (
    build_initial_options,
    build_shard_key_error,
    check_options,
    keeps_insertion_order,
)
from raftdoc.query.filters.named import extract_filter_id
from raftdoc.query.indexes.definition import ID_INDEX_NAME, INTERNAL_INDEX_NAMES, IndexFields
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.reads.answers import ReadWork, make_find_work
from raftdoc.query.reads.prepared import PreparedRead, needs_default_collation
from raftdoc.query.reads.requests import parse_find
from raftdoc.query.values.collation import contains_string, specification_of
from raftdoc.read_sets.dependencies import joined_collections, uses_synonyms
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fast_path import MaybeAwaitable, maybe_await
from raftdoc.routing.pacing import STEP_TIMEOUT_MS
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import LOST_SHARDS_FIELD, RESTORING_OPTION, RESTORING_SUFFIX
from raftdoc.statemachine.documents.guards import FORBIDDEN_DETAIL, parse_grant_filter
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, StepKind, StepResult
from raftdoc.statemachine.outcome import CollectionInfo, Outcome, StoredDocument

ResultT = TypeVar("ResultT")
KeyLookup: TypeAlias = MaybeAwaitable[list[StoredDocument] | None]

REPOLL_INTERVAL_NS_MIN: Final = 5 * NS_PER_MS
"""The minimum time between two reads of a waiting cursor. Writes to other collections could otherwise wake it
constantly.
"""
REMOTE_REPOLL_DELAY_NS: Final = 50 * NS_PER_MS
"""The additional delay between two reads of a waiting cursor on a node without a replica."""


class DocumentStore:
    """The layer that `files` and `outputs` build on. `Database` adds those two, and cluster administration.

    Documents are bytes in normal form, with `_id` first.
    """

    def __init__(self, components: DatabaseComponents) -> None:
        self.components = components
        self._node, self._directory = components.node, components.directory
        self._dispatcher, self._placements = components.dispatcher, components.placements
        self._retries = components.retries
        self._reads, self._queries = components.reads, components.queries
        self.views = ViewReader(components.dispatcher, components.results)
        self.access = components.authenticator
        self.results = components.results
        self.collations = components.default_collations
        self.chunk_access = components.writes.chunk_access
        self.shared_puts = components.shared_puts
        self.history = components.history
        self.waits = components.waits
        self.turns = components.turns
        self.precommit_checks = components.precommit_checks
        self.clock_snapshots = components.clock_snapshots
        self.transaction_snapshots = components.transaction_snapshots
        # Bind these methods instead of wrapping them. That saves one call for every GET, every PUT and every document
        # of a query.
        self.get_document = components.reads.get
        self.put_document = components.writes.put
        self.query_fast_path = components.results.query_fast_path
        self.aside_if_large = components.queries.run_in_thread_if_large
        self.finish_steps = components.queries.run_steps
        self.last_rename_index = components.node.renamed_at.get
        """Return the catalog index of the last rename of a group's database, or None if it was never renamed."""
        self.now_ns = components.node.clock.now_ns
        """The monotonic clock that `Request.deadline_ns` refers to."""
        self.tracer = components.node.tracer
        self.wall_ms = components.node.time_ms
        self.open_spill = components.queries.open_spill
        self.build_internal_request = components.dispatcher.internal_subrequest
        self.find_shard = components.placements.find_shard
        self.route_to_local_shard = components.reads.route_to_local_shard
        self.shard_key_of = components.placements.shard_key
        self.record_of = components.directory.database_record
        self.build_update_plan = components.updates.build_plan
        self.end_feeds = components.feeds.shut_down

    @property
    def node(self) -> NodeId:
        return self._node.node

    @property
    def level(self) -> int:
        """The cluster version (`raftdoc.levels`) that this node knows.

        The actual one may be higher, but never lower.
        """
        return self._directory.cluster_version

    @property
    def page_bytes_max(self) -> int:
        """The approximate maximum size of a page of documents, in bytes."""
        return LIST_BYTES_MAX

    # Documents ------------------------------------------------------------------------------------

    async def create_document(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        document: bytes,
        may_vary_id: bool = False,
    ) -> Outcome:
        return await self.components.writes.create(request, database, collection, id, document, may_vary_id)

    async def delete_document(
        self, request: Request, database: str, collection: str, id: DocumentId, *, if_match: int | None
    ) -> Outcome:
        return await self._retries.run(
            self.components.writes.delete, request, database, collection, id, if_match=if_match
        )

    async def patch_document(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        *,
        kind: ChangeKind,
        body: JsonValue,
        if_match: int | None,
        bytes_max: int,
    ) -> Outcome:
        """Patch one document with a command that the state machine applies.

        `body` has been parsed according to `kind`.
        """
        is_update = kind == ChangeKind.UPDATE and self.level >= Feature.COLLATED_CHANGES
        if is_update and self.collations.has_default(database, collection) is not False:
            kind = ChangeKind.COLLATED_UPDATE if UpdateSpec(filter={}, update=body).compares_strings else kind
        patch = self.components.updates.patch
        return await self._retries.run(
            patch, request, database, collection, id, kind=kind, body=body, if_match=if_match, bytes_max=bytes_max
        )

    async def create_documents(
        self, request: Request, database: str, collection: str, items: InsertItems, *, atomic: bool
    ) -> list[Outcome]:
        """Insert documents, and return one outcome per item, in order. A failed item does not raise."""
        bulk = InsertBulk(database, collection, items, BulkMode.ATOMIC if atomic else BulkMode.UNORDERED)
        write = self.components.split_aware_bulks.write
        return (await self._retries.run_bound(lambda bound, _: write(bound, bulk), request, database)).results

    async def write_bulk(
        self,
        request: Request,
        database: str,
        collection: str,
        items: Sequence[BulkItem],
        *,
        mode: BulkMode,
        bytes_max: int,
    ) -> BulkResult[StepResult]:
        """Execute the operations, in one or more commands. A failed operation does not raise."""
        request = request._replace(is_deletion=all(item.step[0] == StepKind.DELETE for item in items))

        def write(request: Request, database: str) -> Awaitable[BulkResult[StepResult]]:
            permitted = restrict_items_to_rights(request, database, collection, items)
            bulk = OperationBulk(database, collection, permitted, mode, bytes_max)
            return self.components.split_aware_bulks.write(request, bulk)

        return await self._retries.run_bound(write, request, database)

    async def commit_transaction(
        self,
        request: Request,
        database: str,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        *,
        bytes_max: int,
        answer: bytes | None = None,
        session: bytes = b"",
        key_scope: KeyScope = "primary",
        turn: Turn | None = None,
    ) -> BulkResult[StepResult]:
        """Apply all writes if all checks hold. `answer` is JSON that is stored with the idempotency key.

        `turn` identifies a transaction across its retries. With it, a transaction that conflicts queues for its
        documents, so that its next attempt has priority over other writers.

        Raises:
            TransactionConflict: a check does not hold.
            RaftdocError: a write was rejected, and nothing was applied.
        """
        transactions = self.components.transactions
        commit = partial(transactions.commit, bytes_max=bytes_max, answer=answer, session=session, key_scope=key_scope)
        if turn is None:
            return await self._retries.run(commit, request, database, checks, writes)
        return await self.turns.commit(turn, request, checks, writes, partial(self._retries.run, commit))

    async def get_or_store_value(self, request: Request, database: str, value: str) -> str:
        """Store `value` under the request's key unless one is already stored. Return the stored value."""
        assert request.idempotency is not None
        command = commands.store_request_value(value, request.idempotency)
        request = request._replace(
            shard=(await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)).group
        )
        return str((await self.components.writes.write(request, database, command)).data["value"])

    async def reject_write(self, request: Request, database: str, error: RaftdocError) -> None:
        """Record an error under the request's key and raise it.

        Return normally if another attempt has decided first.
        """
        await self.components.transactions.record_rejection(request, database, error)

    def find_by_key(self, request: Request, database: str, collection: str, filter: dict[str, JsonValue]) -> KeyLookup:
        """Fast path of a find whose filter names one id, or one key of a unique index. It needs no query plan.

        Return the matching documents, or None if the caller must run the query. A missing collection has no documents.
        """
        id = extract_filter_id(filter) if len(filter) == 1 else None
        if id is None:
            return self.get_by_unique(request, database, collection, filter)
        if contains_string(id) and self.collations.has_default(database, collection):
            return None
        try:
            found = self.get_document(request, database, collection, id)
        except NotFound:
            return []
        if found is None or isinstance(found, tuple):
            return [] if found is None else [found]
        return self._finish_find_by_id(found, database, collection, id)

    async def _finish_find_by_id(
        self, found: Awaitable[StoredDocument | None], database: str, collection: str, id: DocumentId
    ) -> list[StoredDocument] | None:
        try:
            if (document := await found) is not None:
                return [document]
        except IsView:
            return None
        except NotFound:
            pass
        # The node may not have known about a default collation, under which another id could be equal to this one.
        return None if contains_string(id) and self.collations.has_default(database, collection) is not False else []

    def get_by_unique(
        self, request: Request, database: str, collection: str, filter: Mapping[str, JsonValue]
    ) -> KeyLookup:
        """See `DocumentReads.get_by_unique`."""
        return self._reads.get_by_unique(
            request, database, collection, filter, self._queries.index_uses, self.components.sharded_search.guess_owner
        )

    async def list_documents(
        self, request: Request, database: str, collection: str, *, after: bytes | None, limit: int
    ) -> DocumentPage:
        return await self._reads.read_page(request, database, collection, after, limit)

    def change_documents(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> Awaitable[FilterUpdateResult]:
        if spec.named is not None and self.level < Feature.COLLATED_CHANGES:
            # Disable the collation for an update by id. A node of release 0.6.0 would also use the collation to compare
            # the id, which must match exactly.
            spec = spec._replace(collation=specification_of(None))
        is_restricted_upsert = spec.upsert and request.caller is not None and request.caller.rights.has_filters
        change = self._upsert_with_row_filter if is_restricted_upsert else self.components.split_aware_updates.change
        if not spec.uses_default_collation:
            return change(request, database, collection, spec)

        def send_with_collation(collation: JsonValue) -> Awaitable[FilterUpdateResult]:
            own = spec if collation is None else spec._replace(collation=collation, following=())
            return change(request, database, collection, own)

        return self.collations.run_with_default(request, database, collection, send_with_collation)

    async def _upsert_with_row_filter(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Run an upsert. If the caller may not write the document that has its id, raise AccessDenied."""
        try:
            return await self.components.split_aware_updates.change(request, database, collection, spec)
        except DuplicateKey as error:
            if error.index is None and (id := spec.single_target_id) is not None:
                await check_document_writable(self, request, database, collection, id)
            raise

    async def run_query(
        self, request: Request, database: str, collection: str, work: ReadWork[ResultT], *, max_time_ms: int | None
    ) -> ResultT:
        """Run a query on the current state of a collection or view. Raises the errors of `run_without_views`."""
        try:
            return await self.run_without_views(request, database, collection, work, max_time_ms=max_time_ms)
        except IsView:
            if not isinstance(work, PreparedRead) or work.value.kind not in VIEWED_KINDS:
                raise
        if work.value.kind == "find":
            # Safety: ignore the `$$NOW` of a cursor, which would show documents that the view has hidden since.
            request = request._replace(now_ms=None)
        run = partial(self.run_without_views, request, database, max_time_ms=max_time_ms)
        found: ResultT = await self.views.read(run, request, database, collection, work)
        return found

    async def run_without_views(
        self, request: Request, database: str, collection: str, work: ReadWork[ResultT], *, max_time_ms: int | None
    ) -> ResultT:
        """Run a query on a collection, applying its default collation. Raises the errors of `run_as_given`."""
        if not isinstance(work, PreparedRead) or not needs_default_collation(*work.value[:2]):
            return await self.run_as_given(request, database, collection, work, max_time_ms=max_time_ms)
        read: PreparedRead[ResultT] = work

        async def send_with_collation(collation: JsonValue) -> ResultT:
            own = read
            if collation is not None:
                body = {**read.value.body, "collation": collation}
                own = await self.aside_if_large(0, read.with_body, body, is_brief=can_run_inline(body))
            return await self.run_as_given(request, database, collection, own, max_time_ms=max_time_ms)

        return await self.collations.run_with_default(request, database, collection, send_with_collation)

    async def run_as_given(
        self, request: Request, database: str, collection: str, work: ReadWork[ResultT], *, max_time_ms: int | None
    ) -> ResultT:
        """Run a query on the current state of a collection. Only a `PreparedRead` can be sent to another node.

        Raises:
            IsView: the query targets or joins a view.
            DefaultCollation: the collection has a default collation, and the query specifies none.
        """
        if isinstance(work, PreparedRead) and work.value.pending is not None:
            commands.check_proposable(pending := work.value.pending, self._directory.cluster_version)
            if request.caller is not None and request.caller.rights.has_filters:
                stages = work.value.body.get("pipeline")
                read = None if uses_synonyms(stages) else {collection, *joined_collections(stages)}
                pending = await self.aside_if_large(
                    len(pending), keep_documents_hidden, request, database, pending, read
                )
                work = work._replace(value=work.value._replace(pending=pending))
        if isinstance(work, PreparedRead):
            request.report.last_read = collection, work.value.body.get("pipeline")
        found: ResultT = await self._dispatcher.dispatch(rpcs.QUERY, request, database, collection, work, max_time_ms)
        return found

    async def await_change(self, request: Request, until_ns: int) -> None:
        """Wait until the group that served a read may have changed, or until `until_ns`."""
        await asyncio.sleep(max(0, min(REPOLL_INTERVAL_NS_MIN, until_ns - self.now_ns())) / NS_PER_S)
        for group, index in request.report.indexes[:1]:
            if (replica := self._directory.group_replica(group)) is None:
                await asyncio.sleep(max(0, min(REMOTE_REPOLL_DELAY_NS, until_ns - self.now_ns())) / NS_PER_S)
                continue
            # If something is wrong with the replica, the next read reports it.
            with suppress(DeadlineExceeded, Unavailable):
                await self._node.wait_applied(replica, Index(index + 1), until_ns)

    async def follow_feed(
        self, request: Request, database: str, scope: FeedScope, since: FeedStart, *, wait_ms: int
    ) -> FeedBatch:
        """Return the next batch of a feed, from a node that has the data."""
        known = self.record_of(database)
        try:
            feed_batch = await self._dispatcher.dispatch(FOLLOW, request, database, scope, since, wait_ms)
        except (DatabaseReplaced, InvalidRequest):
            # The token or `until` may refer to a database that was renamed or split while this node was disconnected.
            now = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns, is_doubted=True)
            if known is not None and (now.group, now.layout) == (known.group, known.layout):
                raise
            feed_batch = await self._dispatcher.dispatch(FOLLOW, request, database, scope, since, wait_ms)
        return redact_batch(request, database, feed_batch)

    # Collections ----------------------------------------------------------------------------------

    async def create_collection(
        self, request: Request, database: str, name: str, options: dict[str, object]
    ) -> tuple[Outcome, CollectionInfo]:
        check_options(options)
        _check_can_have_key(name, options)
        initial = build_initial_options(await self._resolve_sorted_meta(request, database, name, options))
        tables = await self.components.index_collations.get_id_tables(request, database, name, initial)
        command = commands.create_collection(name, initial, tables=tables, idempotency=request.idempotency)
        return await self.components.collection_writes.write(request, database, name, command)

    async def _resolve_sorted_meta(
        self, request: Request, database: str, name: str, options: dict[str, Any]
    ) -> dict[str, Any]:
        """Turn on `sorted_meta` by default for a new time series, so that the keys in its meta field are sorted.

        An existing or restored time series keeps its setting. Otherwise its new documents would store their meta field
        differently from the old ones, and equal meta values would no longer be grouped together.
        """
        is_supported = self.level >= Feature.SORTED_META
        if request.attempt is not None or staging.RESTORING_SUFFIX.search(name):
            return options if is_supported else options | {"sorted_meta": None}
        if not is_supported or "sorted_meta" in options or "meta_field" not in (options.get("time_series") or ()):
            return options
        with suppress_missing("collection"):
            known = await self.collection_info(self.build_internal_request(request), database, name)
            return options | {"sorted_meta": known.options.get("sorted_meta")}
        return options | {"sorted_meta": True}

    async def set_collection_options(
        self, request: Request, database: str, name: str, changes: dict[str, object]
    ) -> tuple[Outcome, CollectionInfo]:
        """Change options of a collection.

        Raises:
            UnknownOption, InvalidRequest: the options are not valid.
        """
        check_options(changes)
        _check_can_have_key(name, changes)
        # A restore must reproduce its source, whatever values that had.
        if isinstance(field := changes.get("shard_key"), str) and request.attempt is None:
            await self._check_key_values(request, database, name, field)
        command = commands.set_collection(name, changes, idempotency=request.idempotency)
        return await self.components.collection_writes.write(request, database, name, command)

    async def fetch_shard_key(self, database: str, collection: str) -> str | None:
        """Return the option `shard_key` of a collection, from a local replica if there is one."""
        record = self._directory.database_record(database)
        replicas = map(self._directory.group_replica, () if record is None else (record.group, *record.parts))
        with suppress(NotFound, Resharded):
            if (replica := next(filter(None, replicas), None)) is not None:
                return database_machine(replica).shard_key_of(collection)
            own = self._dispatcher.internal_request(self.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS)
            info = await self.components.primary.refresh_collection(own, database, collection, creates=False)
            return None if info is None else info.options.get("shard_key")
        return None

    async def _check_key_values(self, request: Request, database: str, name: str, field: str) -> None:
        """Reject a new shard key if a document has an array or a regular expression in its field.

        This only reports the usual mistake early. The split that places the documents checks each value.
        """
        own = self.build_internal_request(request)
        with suppress_missing("collection"):
            options = (await self.collection_info(own, database, name)).options
            if options.get("shard_key") == field or "view_on" in options:
                return
        invalid = [{path: {"$type": "array"}} for path in accumulate(field.split("."), "{}.{}".format)]
        body = {"filter": {"$or": [*invalid, {field: {"$type": "regex"}}]}, "projection": {"_id": 1}, "limit": 1}
        for document in (await find_first_page(self, own, database, name, body))[0]:
            is_readable = can_read_all(request, database, name)
            what = f"document {format_id(check_id(document['_id']))}" if is_readable else "a document"
            raise InvalidDocument(f"{field} cannot be the shard key: in {what}, it is an array or a regular expression")

    async def copy_capped(
        self, request: Request, database: str, name: str, to: str, bytes_max: int
    ) -> tuple[Outcome, CollectionInfo]:
        """Create a capped collection from the newest documents of another one, and return it. `to` may equal `name`.

        Raises:
            Conflict: another collection already has the new name.
            IsView, LimitReached: the collection cannot be copied.
        """
        if request.caller is not None:
            require_rename(request.caller, database, name, to)
        check_options({"cap_bytes": bytes_max})
        if to in FILE_COLLECTIONS:
            raise InvalidRequest(f"{to} is part of the files of the database, and cannot be capped")
        command = commands.copy_capped(name, to, bytes_max, idempotency=request.idempotency)
        try:
            return await self.components.collection_writes.write(request, database, name, command, new_name=to)
        except Moved:
            return await self._retries.run_bound(
                self.components.capping.copy_capped, request, database, name, to, bytes_max
            )

    async def set_insertion_order(
        self, request: Request, database: str, name: str, numbers: Sequence[tuple[bytes, int]]
    ) -> None:
        """Set the insertion sequence numbers of documents in a collection that is being restored."""
        await self._retries.run_bound(self._set_insertion_order, request, database, name, numbers)

    async def _set_insertion_order(
        self, request: Request, database: str, name: str, numbers: Sequence[tuple[bytes, int]]
    ) -> None:
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        with request.merging(request.for_shard(record.group) if record.parts else request.fork()) as step:
            await self.components.writes.write(step, database, commands.set_order(name, numbers), collection=name)

    async def drop_collection(self, request: Request, database: str, name: str) -> Outcome:
        command = commands.drop_collection(name, idempotency=request.idempotency)
        return await self._retries.run(self.components.writes.write, request, database, command, collection=name)

    async def rename_collection(
        self, request: Request, database: str, name: str, to: str, *, drop_target: bool = False
    ) -> tuple[Outcome, CollectionInfo]:
        """Rename a collection with all of its contents, and return its new description.

        Raises:
            Conflict: a collection with the new name already exists.
            InvalidRequest: the new name is not allowed for this collection.
        """
        if request.caller is not None:
            require_rename(request.caller, database, name, to)
        if to == name:
            raise InvalidRequest(f"the collection is called {name} already", pointer="/to")
        for each in (name, to):
            if each in FILE_COLLECTIONS:
                # After a rename, a running upload would commit a file whose chunks are in another collection.
                detail = f"{each} is part of the files of the database, and cannot be renamed or replaced"
                raise InvalidRequest(detail, pointer="/to" if each == to else None)
        command = commands.rename_collection(name, to, drop_target=drop_target, idempotency=request.idempotency)
        return await self.components.collection_writes.write(request, database, name, command, new_name=to)

    async def list_collections(self, request: Request, database: str, only: str | None = None) -> list[CollectionInfo]:
        """Return the collections that the caller may see. `only` selects a single collection."""
        caller, collections = request.caller, await self._dispatcher.dispatch(rpcs.COLLECTIONS, request, database, only)
        return collections if caller is None else [i for i in collections if caller.rights.can_see(database, i.name)]

    async def has_read_ordered_collection(self, request: Request, database: str, name: str) -> bool:
        """Return whether the collection that a request has just read keeps its insertion order.

        A missing collection counts too: a transaction may read it in the order that it will have after the commit.
        """
        for group, index in request.report.indexes:
            # Fast path: a local replica that has reached the state of the read knows the collection.
            if group != CATALOG_GROUP and (replica := self._directory.group_replica(group)) is not None:
                machine = database_machine(replica)
                if machine.applied_index >= index and (known := machine.keeps_insertion_order(name)) is not None:
                    return known
        # Fetch the collection's options behind a new read barrier. The caller's read may have been served by a replica
        # that is ahead of the local one, so the local replica's options could be outdated.
        step = self.build_internal_request(request)
        with suppress(NotFound):
            return all(
                keeps_insertion_order(each.options) for each in await self.list_collections(step, database, name)
            )
        return True

    async def collection_info(self, request: Request, database: str, name: str) -> CollectionInfo:
        return await self._dispatcher.dispatch(rpcs.COLLECTION, request, database, name)

    # Indexes --------------------------------------------------------------------------------------

    async def create_index(
        self, request: Request, database: str, collection: str, specification: dict[str, object]
    ) -> tuple[Outcome, IndexStatus]:
        return await self._retries.run_bound(
            self.components.indexes.create, request, database, collection, specification
        )

    async def segment_text_by_default(
        self, request: Request, database: str, collection: str, specification: dict[str, Any]
    ) -> dict[str, Any]:
        """Return the specification of an index with the default of the HTTP API for `segmented`."""
        segmentation = self.components.index_segmentation
        return await segmentation.segment_text_by_default(request, database, collection, specification)

    async def create_indexes(
        self, request: Request, database: str, collection: str, specifications: Sequence[Mapping[str, Any]]
    ) -> CreatedIndexes:
        create = self.components.index_changes.create_all
        return await self._retries.run_bound(create, request, database, collection, specifications)

    async def change_index(
        self, request: Request, database: str, collection: str, name: str, changes: dict[str, Any]
    ) -> ChangedIndex:
        change = self.components.index_changes.change
        return await self._retries.run_bound(change, request, database, collection, name, changes)

    async def make_index_unique(
        self, request: Request, database: str, collection: str, name: str, changes: dict[str, Any]
    ) -> ChangedIndex | IndexStatus:
        change = self.components.index_changes.make_unique
        return await self._retries.run_bound(change, request, database, collection, name, changes)

    async def list_indexes(self, request: Request, database: str, collection: str) -> list[IndexStatus]:
        statuses = await self.list_indexes_with_hidden(request, database, collection)
        return [status for status in statuses if status.info.definition.name not in INTERNAL_INDEX_NAMES]

    async def list_indexes_with_hidden(self, request: Request, database: str, collection: str) -> list[IndexStatus]:
        """Like `list_indexes`, but include the internal indexes that follow from the collection's options."""
        return await self._dispatcher.dispatch(rpcs.INDEXES, request, database, collection)

    async def get_index(self, request: Request, database: str, collection: str, name: str) -> IndexStatus:
        """Return an index. The index of the ids is found too, because an upgrade of ICU has to rebuild it."""
        list_indexes = self.list_indexes_with_hidden if name == ID_INDEX_NAME else self.list_indexes
        return find_index_by_name(await list_indexes(request, database, collection), name)

    async def drop_index(
        self, request: Request, database: str, collection: str, name: str, fields: IndexFields = ()
    ) -> Outcome:
        return await self._retries.run(self.components.indexes.drop, request, database, collection, name, fields)

    async def drop_failed_index(
        self, request: Request, database: str, collection: str, name: str, last_request: str | None
    ) -> None:
        await self._retries.run(self.components.indexes.drop_failed, request, database, collection, name, last_request)

    # The database of a request --------------------------------------------------------------------

    def catalog_index(self) -> Index:
        """Return the index up to which this node has applied the catalog's log."""
        return self._node.replicas[CATALOG_GROUP].machine.applied_index

    async def bind_to_database(self, request: Request, database: str) -> Request:
        """Return the request, bound to the database that currently has this name.

        Later steps then cannot reach another database that takes over the name.

        Raises:
            NotFound: no database has the name now.
        """
        return request._replace(bound_to=await self._placements.fetch_record(database, deadline_ns=request.deadline_ns))

    def primary_shard_of(self, database: str) -> GroupId | None:
        """Return a database's primary shard according to this node.

        A later database with this name has a different one.
        """
        record = self._directory.database_record(database)
        return None if record is None else record.group

    def may_be_restoring(self, database: str) -> bool:
        """Return whether a database may be being restored. This node may be behind, so only the catalog can tell."""
        directory = self._directory
        # Safety: a recovery may have closed it, and its empty groups can be ready before the catalog is.
        is_unknown = not directory.is_current and directory.awaits_recovery()
        return is_unknown or database.endswith(RESTORING_SUFFIX) or database in directory.unfinished

    async def check_not_restoring(self, request: Request, database: str) -> None:
        """Raise Unfinished if a database is being restored."""
        # A stale read of a known database needs no leader.
        is_local = (
            request.consistency == "stale" and not request.min_index and self.primary_shard_of(database) is not None
        )
        if self.may_be_restoring(database) and (not is_local or self._directory.awaits_recovery()):
            await self.components.router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        if database in self._directory.unfinished:
            note = self._directory.catalog.databases[database].options[RESTORING_OPTION]
            raise Unfinished(database, has_lost_shards=LOST_SHARDS_FIELD in note)

    async def database_info(self, request: Request, name: str, only: str | None = None) -> DatabaseInfo:
        """Describe a database. With `only`, the sizes of its shards count only that collection."""
        if only is not None and not can_see(request, name, only):
            raise NotFound("collection", only)
        return await self._retries.run(self._describe_database, request, name, only)

    async def _describe_database(self, request: Request, name: str, only: str | None) -> DatabaseInfo:
        info = await self.components.catalog.get_info(request, name)
        shards = await self.components.metadata.get_shard_sizes(request, name, info.parts, only)
        split = await self.components.splits.get_progress(request, name, info.split)
        # The size would reveal something about the collections and documents that are hidden from the caller.
        has_size = info.quota.bytes is not None and can_read_all(request, name, "")
        if has_size and (record := self._directory.database_record(name)) is not None:
            info = info._replace(counted_bytes=await self.components.size_quotas.measure(record))
        return info._replace(
            parts=shards, split=split, changes=await self.components.change_settings.get_info(request, name)
        )

    def get_request_status(self, request: Request, database: str | None, key: str) -> Awaitable[RequestStatus]:
        if database is None:
            return self.components.statuses.get(request, database, key)
        return self._dispatcher.dispatch(rpcs.REQUEST_STATUS, request, database, key)

    def get_transaction_status(self, request: Request, database: str, key: str) -> Awaitable[RequestStatus]:
        return self._dispatcher.dispatch_to_primary(rpcs.REQUEST_STATUS, request, database, key)


def _check_can_have_key(name: str, options: Mapping[str, object]) -> None:
    if name in FILE_COLLECTIONS and options.get("shard_key") is not None:
        raise build_shard_key_error(f"{name} is part of the files of the database, and cannot have a shard key")


async def get_document_or_none(
    store: DocumentStore, request: Request, database: str, collection: str, id: DocumentId
) -> StoredDocument | None:
    """Return a document, or None if the document or its collection does not exist.

    Raises:
        NotFound: the database is missing.
    """
    with suppress_missing("collection"):
        return await maybe_await(store.get_document(request, database, collection, id))
    return None


async def check_document_writable(
    store: DocumentStore, request: Request, database: str, collection: str, id: DocumentId
) -> None:
    """Check that the caller may write the document `id`, in the cases that the state machine cannot check.

    The first case is an update in a transaction that leaves the document unchanged. The state machine never sees such
    an update.

    The second case is an upsert whose id is taken. The state machine reports a duplicate key instead of checking the
    rights if a transaction has buffered the new document as an insert, or if the existing document is in another shard.
    AccessDenied reveals that the id is taken, but so would the duplicate key error.

    Raises:
        AccessDenied: the document exists, and the caller's write filter excludes it.
    """
    writable = grant_filter_of(request, Verb.WRITE, database, collection)
    # Skip the check if the caller has no write filter, or if the filter is on GridFS chunks and depends on their files.
    # Such a filter matches nothing until `ChunkAccess` has listed the caller's files.
    if writable is None or follows_files(request, Verb.WRITE, database, collection):
        return
    stored = await get_document_or_none(store, store.build_internal_request(request), database, collection, id)
    if stored is None:
        return
    # If evaluating the filter exceeds its work budget, treat the document as not matching, and deny the write.
    with suppress(InvalidRequest):
        matches = parse_grant_filter(encode_json(writable)).matches_json
        if await store.aside_if_large(0, matches, stored.body, is_brief=False):
            return
    raise AccessDenied(FORBIDDEN_DETAIL)


async def find_first_page(
    store: DocumentStore, request: Request, database: str, collection: str, body: dict[str, Any]
) -> tuple[list[dict[str, Any]], bool]:
    """Return the first page of a query, and whether there may be more. The page is empty if the collection is missing.

    Raises:
        NotFound: the database is missing.
    """
    texts, is_more = await find_first_page_raw(store, request, database, collection, body)
    return [orjson.loads(text) for text in texts], is_more


async def find_first_page_raw(
    store: DocumentStore, request: Request, database: str, collection: str, body: dict[str, Any]
) -> tuple[list[bytes], bool]:
    """Like `find_first_page`, but do not parse the documents."""
    work = PreparedRead.from_request(parse_find(store.collations.with_binary_collation(body)), make_find_work)
    with suppress_missing("collection"):
        page = await store.run_query(request, database, collection, work, max_time_ms=None)
        return page.documents, page.after is not None
    return [], False


async def ensure_collection(
    store: DocumentStore, request: Request, database: str, name: str, options: dict[str, object]
) -> bool:
    """Create a collection unless it exists. Return False if it exists with different options."""
    try:
        await store.create_collection(request, database, name, options)
    except Conflict as error:
        if error.code != Conflict.code:
            raise
        return False
    return True


async def find_request_status(store: DocumentStore, request: Request, database: str, key: str) -> RequestStatus | None:
    """Return the primary shard's status for a transaction's key, whichever user sent it, or None if there is none.

    If there is a status, the index at which it was read is merged into `request`.

    Raises:
        KeyExpired: the key may have had a record, which has been evicted.
    """
    own = store.build_internal_request(request)
    with suppress_missing("request"):
        request_status = await store.get_transaction_status(own, database, key)
        request_status.check_not_discarded()
        request.report.merge(own.report)
        return request_status
    return None
