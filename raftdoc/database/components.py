"""Constructs the database layer's objects on one node, in dependency order."""

from __future__ import annotations

from raftdoc.auth.accounts import Accounts
from raftdoc.auth.authenticator import Authenticator
from raftdoc.auth.issuer_keys import IssuerKeyFetcher
from raftdoc.auth.token_verifier import TokenVerifier
from raftdoc.cluster.diagnostics.diagnostics import Diagnostics
from raftdoc.cluster.diagnostics.locality import LocalitySurvey
from raftdoc.cluster.group_calls import GroupCalls
from raftdoc.cluster.members.membership import OPERATION_KINDS, Membership
from raftdoc.cluster.members.rebalancing import OPERATION_KIND, Rebalancing
from raftdoc.cluster.members.status import StatusReporter
from raftdoc.cluster.members.upgrade import ClusterUpgrader
from raftdoc.cluster.releases import ReleaseTracker
from raftdoc.cluster.view import PlacementViewBuilder
from raftdoc.database.backups.restores import RestoreService
from raftdoc.database.backups.schedules import BackupSchedules
from raftdoc.database.catalog.databases import DatabaseCatalog
from raftdoc.database.catalog.policies import PlacementPolicies
from raftdoc.database.catalog.renames import DatabaseRenamer
from raftdoc.database.changes.feeds import FeedService
from raftdoc.database.changes.settings import ChangeLogSettings
from raftdoc.database.consistent_snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.default_collations import DefaultCollations
from raftdoc.database.dependencies import NodeSettings, Platform
from raftdoc.database.history import DatabaseHistory
from raftdoc.database.indexes.changes import IndexChanges
from raftdoc.database.indexes.collations import IndexCollations
from raftdoc.database.indexes.indexes import IndexService
from raftdoc.database.indexes.segmentation import IndexSegmentation
from raftdoc.database.metadata import MetadataReads
from raftdoc.database.operations import DatabaseOperations, OperationFinder, OperationRegistry
from raftdoc.database.quotas.changes import QuotaChanges
from raftdoc.database.quotas.sizes import SizeQuotas
from raftdoc.database.quotas.traffic import TrafficLimiter
from raftdoc.database.reads.columns import ColumnarLibraryLoader
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.memory_breaker import MemoryCircuitBreaker
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.reads.results import QueryResultStore
from raftdoc.database.request_status import RequestStatusLookup
from raftdoc.database.resharding.coordinator import SplitCoordinator
from raftdoc.database.resharding.cut_bulks import SplitAwareBulks
from raftdoc.database.resharding.cut_changes import SplitAwareUpdates
from raftdoc.database.resharding.layouts import LayoutHistory
from raftdoc.database.resharding.reports import SplitGroupReporter
from raftdoc.database.resharding.retired_shards import RetiredShardCleaner
from raftdoc.database.resharding.splits import SplitService
from raftdoc.database.shards.bulks import ShardedBulks
from raftdoc.database.shards.capping import ShardedCappedConverter
from raftdoc.database.shards.feeds import ShardedFeeds
from raftdoc.database.shards.operations import ShardedOperations
from raftdoc.database.shards.queries import ShardedQueries
from raftdoc.database.shards.sizes import DocumentSizeEstimator
from raftdoc.database.transaction_snapshots import TransactionSnapshots
from raftdoc.database.transactions.bulks import CrossShardBulks
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.transactions.found import ShardedSingleUpdates
from raftdoc.database.transactions.intents import WriteIntents
from raftdoc.database.transactions.janitor import TransactionJanitor
from raftdoc.database.transactions.precommit_checks import PrecommitChecks
from raftdoc.database.transactions.transactions import TransactionCommitter
from raftdoc.database.transactions.turns import TransactionTurns
from raftdoc.database.updates.holds import DocumentHolds
from raftdoc.database.updates.pins import DocumentPins
from raftdoc.database.updates.reservation import DocumentHoldClient
from raftdoc.database.updates.shard_search import ShardedSearch
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.writes.collections import CollectionWrites
from raftdoc.database.writes.group_bulks import GroupBulks
from raftdoc.database.writes.predecessors import PreSplitKeyLookup
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.database.writes.shared_puts import PutCoalescer
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.node.background_tasks import BackgroundTasks
from raftdoc.node.node import Node
from raftdoc.routing.callers import CallerResolver
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.leaders import LeaderTracker
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.retries import RoutingRetries
from raftdoc.routing.router import Router


class DatabaseComponents:
    """A container for the objects behind `Database`. They are called by `build_rpc_handlers` and `Database`.

    Some constructors draw random numbers, so reordering them changes what each simulation seed does.
    """

    def __init__(
        self,
        platform: Platform,
        settings: NodeSettings,
        node: Node,
        directory: ClusterDirectory,
        leaders: LeaderTracker,
        releases: ReleaseTracker,
    ) -> None:
        self.node, self.directory, self.random = node, directory, platform.random
        self.registry = platform.registry
        self.background_tasks = BackgroundTasks(node.clock.now_ns, platform.registry, platform.on_bug)
        self.status = StatusReporter(
            node,
            directory,
            leaders,
            settings.cluster_id,
            settings.limits_in_force,
            releases,
        )
        self._build_routing(platform, settings, leaders)
        self._build_cluster(platform, settings, leaders, releases)
        self._build_quotas(platform)
        self._build_single_group(platform, settings, leaders)
        self._build_cross_shard()
        self._build_operations()

    def _build_routing(self, platform: Platform, settings: NodeSettings, leaders: LeaderTracker) -> None:
        """Build the components that authenticate a request and route it to its group."""
        node, directory, random = self.node, self.directory, self.random
        self.callers = callers = CallerResolver(directory, node.clock.wall_ms)
        self.router = router = Router(node, random, directory, leaders, callers)
        self.placements = placements = PlacementResolver(directory, router)
        self.retries = retries = RoutingRetries(directory, router, placements)
        self.issuer_keys = IssuerKeyFetcher(
            node, directory, router, self.background_tasks, platform.fetch_json, self.status.wait_for_propagation
        )
        verifier = TokenVerifier(node, directory, callers, self.issuer_keys)
        self.authenticator = Authenticator(node, directory, router, random, callers, verifier, settings.access_grace_ms)
        self.authenticator.set_secrets(settings.secret, settings.previous_secret)
        self.accounts = Accounts(node, directory, router, random, self.status.wait_for_propagation)
        self.dispatcher = dispatcher = RpcDispatcher(
            node, directory, router, placements, retries, leaders, random, callers
        )
        self.primary = PrimaryShard(node, router, placements, retries, dispatcher)
        self.predecessors = PreSplitKeyLookup(directory, placements, dispatcher, node.time_lower_bound_ms)
        self.transaction_janitor = TransactionJanitor(node, directory, router, dispatcher, self.background_tasks)

    def _build_cluster(
        self, platform: Platform, settings: NodeSettings, leaders: LeaderTracker, releases: ReleaseTracker
    ) -> None:
        """Build the components that operate on the catalog: nodes, databases and their replicas."""
        node, directory, router, status = self.node, self.directory, self.router, self.status
        groups_max = settings.node_groups_max
        self.group_calls = group_calls = GroupCalls(node, leaders, self.random)
        self.views = views = PlacementViewBuilder(directory, leaders, node.loads, status.is_responsive, node.can_lead)
        locality = LocalitySurvey(node, directory, views, platform.registry)
        self.diagnostics = Diagnostics(
            node,
            directory,
            self.dispatcher,
            status,
            self.background_tasks,
            locality,
            platform.registry,
            groups_max,
            platform.libraries,
        )
        self.catalog = DatabaseCatalog(node, directory, router, views, leaders, settings.replica_count, groups_max)
        self.policies = PlacementPolicies(directory, router, views, settings.replica_count)
        self.renames = DatabaseRenamer(directory, self.placements, self.dispatcher, self.catalog, status)
        self.membership = Membership(directory, router, views, group_calls, platform.reaches, status, node.clock.now_ns)
        self.rebalancing = Rebalancing(directory, router, views, group_calls)
        self.upgrade = ClusterUpgrader(directory, router, releases)
        self.splits = SplitService(node, directory, router, self.placements, self.dispatcher, views, groups_max)
        self.layouts = LayoutHistory(self.placements, self.dispatcher)
        self.group_reports = SplitGroupReporter(node, router)
        self.split_coordinator = SplitCoordinator(
            node,
            directory,
            router,
            self.dispatcher,
            self.splits,
            self.transaction_janitor.start_task,
            self.background_tasks,
            platform.registry,
        )
        self.retired_shards = RetiredShardCleaner(
            node, directory, router, self.dispatcher, self.transaction_janitor.start_task, self.background_tasks
        )
        self.backups = BackupSchedules(directory, router)

    def _build_quotas(self, platform: Platform) -> None:
        """Build the components that enforce the quotas of databases and users."""
        node, directory, router, dispatcher = self.node, self.directory, self.router, self.dispatcher
        tasks, spawn = self.background_tasks, self.transaction_janitor.start_task
        self.traffic = TrafficLimiter(node, directory, dispatcher, tasks, platform.registry)
        self.size_quotas = SizeQuotas(node, directory, router, dispatcher, spawn, tasks, platform.registry)
        self.quota_changes = QuotaChanges(directory, router, self.status, self.size_quotas)
        self.diagnostics.health.list_throttled = self.traffic.list_throttled

    def _build_single_group(self, platform: Platform, settings: NodeSettings, leaders: LeaderTracker) -> None:
        """Build the components that read and write within one group."""
        node, directory, router = self.node, self.directory, self.router
        placements, dispatcher, janitor = self.placements, self.dispatcher, self.transaction_janitor
        breaker = MemoryCircuitBreaker(platform.resident_bytes, platform.object_count, settings.memory_bytes_max)
        self.intents = WriteIntents(node, dispatcher, leaders)
        self.writes = writes = CommandWriter(
            directory, router, placements, self.retries, self.primary, self.predecessors, dispatcher, node.time_ms
        )
        self.reads = reads = DocumentReads(
            node, directory, router, placements, dispatcher, janitor.make_committed_visible, writes.chunk_access
        )
        self.columns = columns = ColumnarLibraryLoader(node, platform.columns, settings)
        self.diagnostics.health.lacks_columns = columns.is_library_missing
        uses = self.diagnostics.indexes.uses
        self.queries = queries = QueryRunner(node, directory, reads, uses, breaker, platform.spill, columns)
        platform.registry.gauge(
            "raftdoc_column_bytes", "Memory of the columns that this node keeps for reports.", columns.byte_count
        )
        self.results = QueryResultStore(node, dispatcher, queries, self.random)
        self.shared_puts = PutCoalescer(directory, router, placements, writes, self.predecessors)
        self.collection_writes = CollectionWrites(self.retries, dispatcher, writes)
        self.default_collations = DefaultCollations(directory, dispatcher)
        self.index_segmentation = IndexSegmentation(directory, dispatcher)
        collations = IndexCollations(
            directory, dispatcher, self.diagnostics.nodes, self.default_collations, self.index_segmentation
        )
        self.indexes = IndexService(dispatcher, reads, writes, collations)
        self.index_changes = IndexChanges(placements, dispatcher, writes, collations, node.clock.now_ns)
        self.statuses = RequestStatusLookup(directory, reads, router, node.time_lower_bound_ms)
        self.document_holds = DocumentHolds(node)
        self.hold_rpcs = hold_rpcs = DocumentHoldClient(node, directory, dispatcher, janitor.start_task)
        self.turns = TransactionTurns(
            node,
            directory,
            placements,
            dispatcher,
            leaders,
            self.intents,
            hold_rpcs,
            self.diagnostics.contention,
            janitor.start_task,
            self.random,
        )
        self.updates = UpdateService(hold_rpcs, writes, reads, queries, placements, dispatcher)
        self.change_settings = ChangeLogSettings(directory, placements, dispatcher, reads, writes, self.primary)
        self.feeds = FeedService(node, directory, reads, router, queries)
        self.precommit_checks = PrecommitChecks(directory, placements, dispatcher, reads, queries)

    def _build_cross_shard(self) -> None:
        """Build the components whose operations may span several groups."""
        node, directory, router, now_ns = self.node, self.directory, self.router, self.node.clock.now_ns
        placements, dispatcher, primary = self.placements, self.dispatcher, self.primary
        reads, queries, writes, janitor = self.reads, self.queries, self.writes, self.transaction_janitor
        retries = self.retries
        cross_shard = CrossShardTransactions(
            node, directory, router, placements, primary, janitor, queries, self.random, writes.chunk_access, self.turns
        )
        self.transactions = TransactionCommitter(
            dispatcher, reads, queries, writes, placements, cross_shard, self.predecessors
        )
        self.document_sizes = DocumentSizeEstimator(directory, placements, dispatcher, reads)
        joined = CrossShardBulks(cross_shard, router, reads.get_local_outcome, self.document_sizes.count_fitting)
        group_bulks = GroupBulks(writes, reads.get_local_outcome)
        self.bulks = ShardedBulks(directory, placements, primary, group_bulks, joined)
        self.capping = ShardedCappedConverter(
            placements, dispatcher, primary, writes, self.bulks, self.random.randbytes
        )
        self.cut_bulks = SplitAwareBulks(
            placements, retries, self.predecessors, primary, self.bulks, group_bulks, joined
        )
        self.pins = DocumentPins()
        self.cut_changes = SplitAwareUpdates(
            placements, retries, dispatcher, self.predecessors, primary, writes, self.updates, queries, self.pins
        )
        self.snapshots = snapshots = SnapshotCoordinator(node, router, placements, dispatcher, janitor.start_task)
        self.history = DatabaseHistory(
            node,
            directory,
            router,
            placements,
            retries,
            dispatcher,
            reads,
            self.feeds,
            snapshots,
            queries.earlier_states,
        )
        self.transaction_snapshots = TransactionSnapshots(directory, reads, queries, self.history, self.transactions)
        self.sharded = ShardedOperations(placements, dispatcher, primary, reads)
        self.sharded_queries = ShardedQueries(
            directory, router, placements, dispatcher, primary, snapshots, reads, queries, self.results
        )
        self.sharded_feeds = ShardedFeeds(directory, placements, dispatcher, primary, snapshots, now_ns)
        self.sharded_search = ShardedSearch(directory, dispatcher, self.updates, reads, queries)
        self.found_changes = ShardedSingleUpdates(
            dispatcher,
            router,
            placements,
            primary,
            cross_shard,
            self.updates,
            self.sharded_search,
            self.pins,
            reads,
            queries,
            self.sharded.change,
            self.sharded.get_request_status,
        )
        self.metadata = MetadataReads(placements, dispatcher, primary, snapshots, reads, queries)
        self.restores = RestoreService(self.catalog, placements, dispatcher, writes)

    def _build_operations(self) -> None:
        """Build the progress lookup for long-running operations, which dispatches on the first word of their ids."""
        in_database = DatabaseOperations(self.directory, self.router, self.dispatcher).get
        finders: dict[str, OperationFinder] = dict.fromkeys(OPERATION_KINDS, self.membership.get_operation)
        finders |= {"index": in_database, "update": in_database, OPERATION_KIND: self.rebalancing.get_operation}
        self.operations = OperationRegistry(finders)
