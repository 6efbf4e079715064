"""The cluster seen as one database: the methods that `api` calls, on any node.

A facade over the parts that do the work; nothing is decided here.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from random import Random
from typing import TypeVar

from raftdoc.auth.accounts import Accounts
from raftdoc.auth.authenticator import Authenticator
from raftdoc.auth.permissions import require_rename
from raftdoc.cluster.diagnostics.diagnostics import Diagnostics
from raftdoc.cluster.members.membership import KINDS, Membership
from raftdoc.cluster.members.rebalancing import KIND, Rebalancing
from raftdoc.cluster.members.status import Status
from raftdoc.cluster.members.upgrade import Upgrade
from raftdoc.database import rpcs
from raftdoc.database.backups.restores import Restores
from raftdoc.database.backups.schedules import BackupSchedules
from raftdoc.database.catalog.databases import Catalog
from raftdoc.database.catalog.renames import Renames
from raftdoc.database.changes.batches import FeedBatch
from raftdoc.database.changes.feeds import Feeds, Since, told_to
from raftdoc.database.changes.scope import Scope
from raftdoc.database.changes.settings import ChangeSettings
from raftdoc.database.consistent_snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.files.files import Files
from raftdoc.database.files.layout import COLLECTIONS as FILE_COLLECTIONS
from raftdoc.database.indexes.indexes import Indexes, IndexStatus, index_of
from raftdoc.database.operations import DatabaseOperations, Operations
from raftdoc.database.outputs.lease import OutputLease
from raftdoc.database.outputs.outputs import Outputs
from raftdoc.database.reads.cursors import CursorKey, cursor_key
from raftdoc.database.reads.documents import Reads
from raftdoc.database.reads.memory_breaker import MemoryBreaker
from raftdoc.database.reads.queries import Queries
from raftdoc.database.reads.results import Results
from raftdoc.database.request_status import RequestStatus, RequestStatuses
from raftdoc.database.shards.bulks import ShardedBulks
from raftdoc.database.shards.feeds import ShardedFeeds
from raftdoc.database.shards.operations import ShardedOperations
from raftdoc.database.shards.primary import PrimaryShard
from raftdoc.database.shards.queries import ShardedQueries
from raftdoc.database.shards.sizes import DocumentSizes
from raftdoc.database.transactions.bulks import JoinedBulks
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.transactions.early_checks import EarlyChecks
from raftdoc.database.transactions.found import FoundChanges
from raftdoc.database.transactions.intents import Intents
from raftdoc.database.transactions.keeper import TransactionJanitor
from raftdoc.database.transactions.transactions import Transactions
from raftdoc.database.updates.hold_rpcs import HoldRpcs
from raftdoc.database.updates.plan import UpdateSpec
from raftdoc.database.updates.task import Changed
from raftdoc.database.updates.updates import Updates
from raftdoc.database.writes.bulk import Bulk
from raftdoc.database.writes.bulk_writes import BulkWrites
from raftdoc.database.writes.shared_puts import SharedPuts
from raftdoc.database.writes.writes import Writes
from raftdoc.document import DocumentId, JsonValue
from raftdoc.errors import DatabaseReplaced, InvalidRequest, NoLeader, RaftdocError, Unfinished
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId, Term
from raftdoc.levels import CALLS_SINCE
from raftdoc.limits import LIST_BYTES_MAX
from raftdoc.node.node import Node
from raftdoc.query.reads.answers import FindAnswer, Work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.spill import Spill, SpillStore
from raftdoc.query.validation.rules import check_options, new_options
from raftdoc.routing.directory import Directory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.outcomes import applied
from raftdoc.routing.placement import Placements
from raftdoc.routing.requests import (
    ClusterStatus,
    DatabaseInfo,
    JoiningNode,
    MembershipInfo,
    OperationInfo,
    Page,
    RebalancingInfo,
    Request,
    UpgradeInfo,
)
from raftdoc.routing.router import Router
from raftdoc.routing.rpc.attempts import goes_on
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog_machine import DatabaseRecord, NodeRecord
from raftdoc.statemachine.catalog_records import RESTORING_SUFFIX
from raftdoc.statemachine.outcome import CollectionInfo, Outcome, StoredDocument

Found = TypeVar("Found")


class Database:
    def __init__(
        self,
        node: Node,
        directory: Directory,
        router: Router,
        places: Placements,
        dispatcher: RpcDispatcher,
        home: PrimaryShard,
        catalog: Catalog,
        status: Status,
        membership: Membership,
        rebalancing: Rebalancing,
        upgrade: Upgrade,
        gate: Authenticator,
        accounts: Accounts,
        backups: BackupSchedules,
        diagnostics: Diagnostics,
        keeper: TransactionJanitor,
        intents: Intents,
        breaker: MemoryBreaker,
        spill: SpillStore,
        random: Random,
    ) -> None:
        self._node = node
        self._directory = directory
        self._catalog = catalog
        self._status = status
        self._membership = membership
        self._rebalancing = rebalancing
        self._upgrade = upgrade
        self.access, self.accounts = gate, accounts
        self.backups = backups
        self.diagnostics = diagnostics
        # Deadlines count on the second clock.
        self.wall_ms, self.now_ns = node.time_ms, node.clock.now_ns
        self._router, self._dispatcher, self._placements = router, dispatcher, places
        self.own_step = dispatcher.own_step
        self._reads = Reads(node, directory, router, places, keeper.see_committed)
        self._writes = Writes(directory, router, places, home)
        self._indexes = Indexes(directory, self._reads, self._writes)
        self._statuses = RequestStatuses(directory, self._reads, router, node.passed_time_ms)
        self._operations = self._all_operations()
        self._changes = ChangeSettings(directory, places, dispatcher, self._reads, self._writes, home)
        self._queries = Queries(node, self._reads, diagnostics.indexes.uses, breaker, spill)
        self.results = Results(node, dispatcher, self._queries, random)
        self.finish_steps, self.aside_if_large = self._queries.finish, self._queries.aside_if_large
        holds = HoldRpcs(node, directory, dispatcher, keeper.begin)
        self._updates = Updates(holds, self._writes, self._reads, self._queries, places, self._change_at)
        self.patch_document = places.newest(self._updates.patch)
        self._feeds = Feeds(node, directory, self._reads, router, self._queries)
        self.end_feeds = self._feeds.end
        over_groups = CrossShardTransactions(node, router, places, home, keeper, self._queries, random)
        joined = JoinedBulks(
            over_groups,
            router,
            self._reads.replay_here,
            DocumentSizes(places, dispatcher, node.clock.now_ns).mean_bytes,
        )
        bulks = ShardedBulks(
            places, home, Bulk(directory, router, places), BulkWrites(self._writes, self._reads.replay_here), joined
        )
        self.create_documents = places.bound_to_newest(bulks.create)
        self.write_bulk = places.bound_to_newest(bulks.write)
        transactions = Transactions(dispatcher, self._reads, self._queries, self._writes, places, over_groups)
        self.commit_transaction = places.newest(transactions.commit)
        self.intents = intents
        self.early_checks = EarlyChecks(directory, places, dispatcher, self._reads, self._queries)
        self.refuse_write = transactions.refuse
        self.get_document, self.put_document = self._reads.get, self._writes.put
        self.shared_puts = SharedPuts(directory, router, places, self._writes)
        self.files = Files(self, random)
        self.output_lease = partial(OutputLease, router, places, node.clock.now_ns, random)
        self.outputs = Outputs(self)
        self._register_handlers()
        self.cuts = SnapshotCoordinator(node, router, places, dispatcher, keeper.begin)
        self._parts = ShardedOperations(places, dispatcher, home, self.cuts, self._reads, node.clock.now_ns)
        ShardedQueries(directory, router, places, dispatcher, home, self.cuts, self._reads, self._queries, self.results)
        ShardedFeeds(places, dispatcher, home, self.cuts, node.clock.now_ns)
        self.rename_database = Renames(directory, places, dispatcher, catalog, status).rename
        self.note_restore = Restores(catalog, places, dispatcher, self.cuts, self._writes, self._queries).note
        FoundChanges(
            dispatcher, router, places, over_groups, self._updates, self._reads, self._queries, self._parts.change
        )

    def _all_operations(self) -> Operations:
        own = DatabaseOperations(
            self._directory,
            self._router,
            self._dispatcher,
            {"index": self._indexes.operation, "update": self._statuses.operation},
        )
        finders = dict.fromkeys(KINDS, self._membership.operation)
        finders |= {"index": own.get, "update": own.get, KIND: self._rebalancing.operation}
        return Operations(finders)

    def _register_handlers(self) -> None:
        """Register the operations on this node's replicas, for its own callers and for other nodes."""
        dispatcher, reads = self._dispatcher, self._reads
        reads.get_later = partial(dispatcher.do, rpcs.GET)
        dispatcher.open(rpcs.GET, reads.get_here, answer=reads.get)
        dispatcher.open(rpcs.QUERY, self._run_query_here)
        dispatcher.open(rpcs.CHANGE, self._updates.change)
        dispatcher.open(rpcs.COLLECTION, reads.collection)
        dispatcher.open(rpcs.CREATE_COLLECTION, self._create_collection_here)
        dispatcher.open(rpcs.SET_COLLECTION, self._set_collection_here)
        dispatcher.open(rpcs.INDEXES, self._indexes.list)
        dispatcher.open(rpcs.CREATE_INDEX, self._indexes.create)
        dispatcher.open(rpcs.REQUEST, self._statuses.get)
        dispatcher.open(rpcs.FOLLOW, self._feeds.follow, lack_of=self._feeds.lack_of)

    def spilling(self) -> AbstractContextManager[Spill]:
        """Return the temporary files of one request, which end with the block."""
        return self._queries.spilling()

    @property
    def node(self) -> NodeId:
        return self._node.node

    @property
    def level(self) -> int:
        """The level of the cluster (`raftdoc.levels`) that this node knows. It may have been raised since, but never
        lowered."""
        return self._directory.level

    @property
    def page_bytes_max(self) -> int:
        """Return the approximate size of a page of documents, in bytes."""
        return LIST_BYTES_MAX

    # Documents ------------------------------------------------------------------------------------

    async def create_document(
        self, request: Request, database: str, collection: str, id: DocumentId, document: bytes
    ) -> Outcome:
        return await self._writes.create(request, database, collection, id, document)

    async def delete_document(
        self, request: Request, database: str, collection: str, id: DocumentId, *, if_match: int | None
    ) -> Outcome:
        return await self._placements.newest(self._writes.delete)(request, database, collection, id, if_match=if_match)

    def get_by_unique(
        self, request: Request, database: str, collection: str, filter: Mapping[str, JsonValue]
    ) -> list[StoredDocument] | None:
        """See `Reads.get_by_unique`."""
        return self._reads.get_by_unique(request, database, collection, filter, self._queries.index_uses)

    async def list_documents(
        self, request: Request, database: str, collection: str, *, after: bytes | None, limit: int
    ) -> Page:
        return await self._reads.page(request, database, collection, after, limit)

    async def change_documents(self, request: Request, database: str, collection: str, wanted: UpdateSpec) -> Changed:
        return await self._dispatcher.do(rpcs.CHANGE, request, database, collection, wanted)

    async def _change_at(
        self, node: NodeId, group: GroupId, request: Request, database: str, collection: str, wanted: UpdateSpec
    ) -> Changed | None:
        """See `ChangeAt`."""
        try:
            return await self._dispatcher.do_at(node, group, rpcs.CHANGE, request, database, collection, wanted)
        except RaftdocError as error:
            if not goes_on(error):
                raise
            return None

    async def run_query(
        self, request: Request, database: str, collection: str, work: Work[Found], *, max_time_ms: int | None
    ) -> Found:
        """Run a query over a collection as it is now. Only a `PreparedRead` can travel to another
        node.

        Raises:
            UpgradeUnfinished: it has pending writes, and the cluster is at level 1.
        """
        if isinstance(work, PreparedRead) and work.value.pending is not None:
            commands.refuse_early(work.value.pending, self._directory.level)
        found: Found = await self._dispatcher.do(rpcs.QUERY, request, database, collection, work, max_time_ms)
        return found

    def _run_query_here(
        self, request: Request, database: str, collection: str, work: Work[Found], max_time_ms: int | None
    ) -> Awaitable[Found | FindAnswer]:
        if isinstance(work, PreparedRead) and work.paging is not None:
            return self._run_and_keep(request, database, collection, work, max_time_ms)
        return self._queries.run(request, database, collection, work, max_time_ms=max_time_ms)

    async def _run_and_keep(
        self, request: Request, database: str, collection: str, work: PreparedRead[FindAnswer], max_time_ms: int | None
    ) -> FindAnswer:
        self.results.make_room()
        answer = await self._queries.run(request, database, collection, work, max_time_ms=max_time_ms)
        return self.results.keep(request, answer)

    async def follow(self, request: Request, database: str, scope: Scope, since: Since, *, wait_ms: int) -> FeedBatch:
        """Return what comes next in a feed, from a node that has the data."""
        known = self.primary_of(database)
        try:
            told = await self._dispatcher.do(rpcs.FOLLOW, request, database, scope, since, wait_ms)
        except (DatabaseReplaced, InvalidRequest):
            # The token or the end may be of a database that got the name while this node was away.
            if (
                await self._placements.record(database, deadline_ns=request.deadline_ns, is_doubted=True)
            ).group == known:
                raise
            told = await self._dispatcher.do(rpcs.FOLLOW, request, database, scope, since, wait_ms)
        return told_to(request, database, told)

    # Collections ----------------------------------------------------------------------------------

    async def create_collection(
        self, request: Request, database: str, name: str, options: dict[str, object]
    ) -> tuple[Outcome, CollectionInfo]:
        check_options(options)
        options = new_options(options)
        return await self._dispatcher.do(rpcs.CREATE_COLLECTION, request, database, name, options)

    async def _create_collection_here(
        self, request: Request, database: str, name: str, options: dict[str, object]
    ) -> tuple[Outcome, CollectionInfo]:
        command = commands.create_collection(name, options, idempotency=request.idempotency)
        return await self._write_collection(request, database, name, command)

    async def set_collection(
        self, request: Request, database: str, name: str, changes: dict[str, object]
    ) -> tuple[Outcome, CollectionInfo]:
        """Change options of a collection.

        Raises:
            UnknownOption, InvalidRequest: they cannot be so.
        """
        check_options(changes)
        return await self._dispatcher.do(rpcs.SET_COLLECTION, request, database, name, changes)

    async def _set_collection_here(
        self, request: Request, database: str, name: str, changes: dict[str, object]
    ) -> tuple[Outcome, CollectionInfo]:
        command = commands.set_collection(name, changes, idempotency=request.idempotency)
        return await self._write_collection(request, database, name, command)

    async def _write_collection(
        self, request: Request, database: str, name: str, command: bytes
    ) -> tuple[Outcome, CollectionInfo]:
        """Send a command about a collection; return its outcome, and what the collection is then."""
        outcome = await self._writes.write(request, database, command, collection=name)
        request.min_index = request.indexes
        with applied():
            return outcome, await self._reads.collection(request, database, name)

    async def drop_collection(self, request: Request, database: str, name: str) -> Outcome:
        command = commands.drop_collection(name, idempotency=request.idempotency)
        return await self._placements.newest(self._writes.write)(request, database, command, collection=name)

    async def rename_collection(
        self, request: Request, database: str, name: str, to: str, *, drop_target: bool = False
    ) -> tuple[Outcome, CollectionInfo]:
        """Give a collection another name, with all that it has; return what it is then.

        Raises:
            Conflict: there is a collection of the new name.
            InvalidRequest: this collection cannot be called so.
            OnePartOnly: the database has several parts.
        """
        if request.caller is not None:
            require_rename(request.caller, database, name, to)
        if to == name:
            raise InvalidRequest(f"the collection is called {name} already", pointer="/to")
        for each in (name, to):
            if each in FILE_COLLECTIONS:
                # Chunks that an upload has written would be elsewhere when it names them.
                detail = f"{each} is part of the files of the database, and cannot be renamed or replaced"
                raise InvalidRequest(detail, pointer="/to" if each == to else None)
        command = commands.rename_collection(name, to, drop_target=drop_target, idempotency=request.idempotency)
        return await self._placements.bound_to_newest(self._rename)(request, database, name, to, command)

    async def _rename(
        self, request: Request, database: str, name: str, to: str, command: bytes
    ) -> tuple[Outcome, CollectionInfo]:
        outcome = await self._writes.write(request, database, command, collection=name)
        request.min_index = request.indexes
        with applied():
            return outcome, await self.collection_info(request, database, to)

    async def collections(self, request: Request, database: str, only: str | None = None) -> list[CollectionInfo]:
        """Return the collections that the caller may know of; `only` names a single one."""
        caller, collections = request.caller, await self._dispatcher.do(rpcs.COLLECTIONS, request, database, only)
        return collections if caller is None else [i for i in collections if caller.rights.sees(database, i.name)]

    async def collection_info(self, request: Request, database: str, name: str) -> CollectionInfo:
        return await self._dispatcher.do(rpcs.COLLECTION, request, database, name)

    # Indexes --------------------------------------------------------------------------------------

    async def create_index(
        self, request: Request, database: str, collection: str, specification: dict[str, object]
    ) -> tuple[Outcome, IndexStatus]:
        return await self._dispatcher.do(rpcs.CREATE_INDEX, request, database, collection, specification)

    async def list_indexes(self, request: Request, database: str, collection: str) -> list[IndexStatus]:
        return await self._dispatcher.do(rpcs.INDEXES, request, database, collection)

    async def get_index(self, request: Request, database: str, collection: str, name: str) -> IndexStatus:
        return index_of(await self.list_indexes(request, database, collection), name)

    async def drop_index(
        self, request: Request, database: str, collection: str, name: str, fields: tuple[tuple[str, int], ...] = ()
    ) -> Outcome:
        return await self._placements.newest(self._indexes.drop)(request, database, collection, name, fields)

    async def drop_failed_index(
        self, request: Request, database: str, collection: str, name: str, made: Outcome
    ) -> None:
        await self._indexes.drop_failed(request, database, collection, name, made)

    # Databases and the cluster --------------------------------------------------------------------

    async def create_database(
        self, request: Request, name: str, options: dict[str, object]
    ) -> tuple[Outcome, DatabaseInfo]:
        return await self._catalog.create(request, name, options)

    def renamed_at(self, group: GroupId) -> Index | None:
        """Return the index in the catalog's log of the last rename of a group's database, or None if there was none."""
        return self._node.renamed_at.get(group)

    def catalog_index(self) -> Index:
        """Return the index up to which this node has applied the catalog's log."""
        return self._node.replicas[CATALOG_GROUP].machine.applied_index

    def record_of(self, database: str) -> DatabaseRecord | None:
        """Return the database that has a name, as this node knows it."""
        return self._directory.database(database)

    async def bind(self, request: Request, database: str) -> None:
        """Keep the next steps of a request out of another database that gets the name.

        Raises:
            NotFound: no database has the name now.
        """
        request.bound_to = await self._placements.record(database, deadline_ns=request.deadline_ns)

    async def in_one_database(self, request: Request, database: str, act: Callable[[], Awaitable[Found]]) -> Found:
        async def do(_request: Request, _database: str) -> Found:
            return await act()

        return await self._placements.bound_to_newest(do)(request, database)

    def primary_of(self, database: str) -> GroupId | None:
        """Return the home group of a database, as this node knows it. A later database of this name has another one."""
        record = self._directory.database(database)
        return None if record is None else record.group

    def may_be_unfinished(self, database: str) -> bool:
        """Return whether only the catalog can tell if a database is being restored. This node may be behind."""
        return database.endswith(RESTORING_SUFFIX) or database in self._directory.unfinished

    async def refuse_unfinished(self, request: Request, database: str) -> None:
        """Raise Unfinished if a database is being restored."""
        # A stale read of a known database needs no leader.
        is_local = request.consistency == "stale" and not request.min_index and self.primary_of(database) is not None
        if self.may_be_unfinished(database) and not is_local:
            await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        if database in self._directory.unfinished:
            raise Unfinished(database)

    def checksums(self, request: Request, database: str) -> Awaitable[dict[str, str]]:
        """Return the checksum of the documents of each collection, as of one moment."""
        return self._dispatcher.do(rpcs.CHECKSUMS, request, database)

    async def drop_database(self, request: Request, name: str) -> Outcome:
        outcome = await self._catalog.drop(request, name)
        # Other nodes would look for the next database of this name in the groups of this one.
        await self._status.spread(outcome.entry_index, request.deadline_ns)
        return outcome

    async def records(self, request: Request) -> list[DatabaseRecord]:
        """Return the open databases, also those that the caller may not see."""
        return await self._catalog.records(request)

    async def databases(self, request: Request) -> list[DatabaseInfo]:
        caller, databases = request.caller, await self._catalog.list(request)
        return databases if caller is None else [info for info in databases if caller.rights.sees(info.name)]

    async def database_info(self, request: Request, name: str) -> DatabaseInfo:
        return await self._placements.newest(self._describe)(request, name)

    async def _describe(self, request: Request, name: str) -> DatabaseInfo:
        info = await self._catalog.info(request, name)
        parts = await self._parts.sizes(request, name, info.parts)
        return info._replace(parts=parts, changes=await self._changes.info(request, name))

    async def keep_changes(
        self, request: Request, name: str, *, old: bool | None, keep_ms: int | None
    ) -> tuple[Outcome, DatabaseInfo]:
        keep = partial(self._changes.keep, old=old, keep_ms=keep_ms)
        return await self._placements.bound_to_newest(self._set_database)(request, name, keep)

    async def stop_changes(self, request: Request, name: str) -> tuple[Outcome, DatabaseInfo]:
        return await self._placements.bound_to_newest(self._set_database)(request, name, self._changes.stop)

    async def _set_database(
        self, request: Request, name: str, write: Callable[[Request, str], Awaitable[Outcome]]
    ) -> tuple[Outcome, DatabaseInfo]:
        """Write the settings of a database, and return what it is after that."""
        outcome = await write(request, name)
        request.min_index = request.indexes
        with applied():
            # A copy, because the token of a description names only the catalog. A session needs that of the write.
            return outcome, await self._describe(replace(request), name)

    def request_outcome(self, request: Request, database: str | None, key: str) -> Awaitable[RequestStatus]:
        if database is None:
            return self._statuses.get(request, database, key)
        return self._dispatcher.do(rpcs.REQUEST, request, database, key)

    def transaction_outcome(self, request: Request, database: str, key: str) -> Awaitable[RequestStatus]:
        return self._dispatcher.do_on_primary(rpcs.REQUEST, request, database, key)

    def elsewhere(self, database: str) -> tuple[str, ...]:
        """Return the URLs to which a request about a database has to be handed on, the best first; else nothing.

        That is only in a cluster of a level at which nodes do not know calls, and where this node has no replica.
        """
        if self._directory.level >= CALLS_SINCE or self._directory.replica(database) is not None:
            return ()
        return self._status.urls_of(self._directory.database(database))

    def cluster_status(self) -> ClusterStatus:
        return self._status.cluster()

    def nodes(self) -> dict[NodeId, NodeRecord]:
        """Return the nodes of the cluster, as this node knows them; none of a cluster that has just been started."""
        return self._directory.nodes()

    def catalog_leader(self) -> tuple[NodeId | None, Term]:
        """Return which node leads the catalog, as far as this one knows, and in which term."""
        core = self._node.replicas[CATALOG_GROUP].core
        return core.leader, core.term

    @property
    def is_stopping(self) -> bool:
        return self._node.is_draining

    def readiness(self) -> list[str]:
        return self._status.readiness()

    def cursor_key(self) -> CursorKey:
        """Return what makes the cursors of the cluster, and opens them.

        Raises:
            NoLeader: the cluster has just been started for the first time.
        """
        secret = self._directory.catalog.cursor_key
        if secret is None:
            raise NoLeader("the catalog is not initialised yet", retry_after_ms=200)
        return cursor_key(secret, self.level)

    # Members ----------------------------------------------------------------------------------------

    async def transfer_leader(self, group: GroupId, target: NodeId | None, deadline_ns: int | None = None) -> None:
        """Begin to hand the leadership of a group over, wherever its leader is."""
        await self._membership.transfer(group, target, deadline_ns)

    async def members(self, request: Request) -> list[MembershipInfo]:
        return await self._membership.members(request)

    async def member(self, request: Request, node: NodeId) -> MembershipInfo:
        return await self._membership.member(request, node)

    async def add_member(self, request: Request, joining: JoiningNode) -> tuple[Outcome, MembershipInfo]:
        return await self._membership.add(request, joining)

    async def remove_member(self, request: Request, node: NodeId) -> MembershipInfo:
        return await self._membership.remove(request, node)

    async def drain_member(self, request: Request, node: NodeId, *, undo: bool) -> MembershipInfo:
        return await self._membership.drain(request, node, undo=undo)

    async def rebalance(self, request: Request, *, dry_run: bool) -> RebalancingInfo:
        return await self._rebalancing.begin(request, dry_run=dry_run)

    async def finish_upgrade(self, request: Request) -> UpgradeInfo:
        return await self._upgrade.finish(request.deadline_ns)

    async def operation(self, request: Request, id: str) -> OperationInfo:
        return await self._operations.get(request, id)
