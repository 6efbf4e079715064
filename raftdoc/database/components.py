"""Constructs the database layer's objects on one node, in dependency order."""

from __future__ import annotations

from raftdoc.auth.accounts import Accounts
from raftdoc.auth.authenticator import Authenticator
from raftdoc.auth.issuer_keys import IssuerKeyFetcher
from raftdoc.auth.token_verifier import TokenVerifier
from raftdoc.cluster.diagnostics.diagnostics import Diagnostics
from raftdoc.cluster.diagnostics.locality import LocalitySurvey
from raftdoc.cluster.group_calls import GroupCalls
from raftdoc.cluster.members.membership import Membership
from raftdoc.cluster.members.rebalancing import Rebalancing
from raftdoc.cluster.members.status import StatusReporter
from raftdoc.cluster.members.upgrade import ClusterUpgrader
from raftdoc.cluster.releases import ReleaseTracker
from raftdoc.cluster.services import DetachedTasks, NodeServices
from raftdoc.cluster.view import PlacementViewBuilder
from raftdoc.database.backups.restores import RestoreService
from raftdoc.database.backups.schedules import BackupSchedules
from raftdoc.database.bulks.cross_shard import CrossShardBulks
from raftdoc.database.bulks.interrupted import SplitAwareBulks
from raftdoc.database.bulks.one_group import GroupBulks
from raftdoc.database.bulks.sharded import ShardedBulks
from raftdoc.database.bulks.sizes import DocumentSizeEstimator
from raftdoc.database.catalog.databases import DatabaseCatalog
from raftdoc.database.catalog.policies import PlacementPolicies
from raftdoc.database.catalog.renames import DatabaseRenamer
from raftdoc.database.changes.feeds import FeedService
from raftdoc.database.changes.keyed import KeyedFeeds
from raftdoc.database.changes.settings import ChangeLogSettings
from raftdoc.database.changes.sharded import ShardedFeeds
from raftdoc.database.changes.versions import DocumentHistory
from raftdoc.database.default_collations import DefaultCollations
from raftdoc.database.dependencies import NodeSettings, Platform
from raftdoc.database.history import DatabaseHistory
from raftdoc.database.indexes.changes import IndexChanges
from raftdoc.database.indexes.collations import IndexCollations
from raftdoc.database.indexes.indexes import IndexService
from raftdoc.database.indexes.segmentation import IndexSegmentation
from raftdoc.database.metadata import MetadataReads
from raftdoc.database.operations import OperationLookup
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
from raftdoc.database.resharding.layouts import LayoutHistory
from raftdoc.database.resharding.reports import SplitGroupReporter
from raftdoc.database.resharding.retired_shards import RetiredShardCleaner
from raftdoc.database.resharding.splits import SplitService
from raftdoc.database.shards.capping import ShardedCappedConverter
from raftdoc.database.shards.operations import ShardedOperations
from raftdoc.database.shards.queries import ShardedQueries
from raftdoc.database.snapshots.by_clock import ClockSnapshots
from raftdoc.database.snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.snapshots.standstill import StandstillSnapshots
from raftdoc.database.transaction_snapshots import TransactionSnapshots
from raftdoc.database.transactions.cross_shard import CrossShardTransactions
from raftdoc.database.transactions.janitor import TransactionJanitor
from raftdoc.database.transactions.precommit_checks import PrecommitChecks
from raftdoc.database.transactions.transactions import TransactionCommitter
from raftdoc.database.updates.all_shards import AllShardUpdates
from raftdoc.database.updates.cross_shard import ShardedSingleUpdates
from raftdoc.database.updates.interrupted import SplitAwareUpdates
from raftdoc.database.updates.shard_search import ShardedSearch
from raftdoc.database.updates.sharded import ShardedUpdates
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.waits.leader import WaitTables
from raftdoc.database.waits.previous_release import PreviousReleaseCalls
from raftdoc.database.waits.turns import TransactionTurns
from raftdoc.database.waits.writers import Waits
from raftdoc.database.writes.collections import CollectionWrites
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
        self.detached_tasks = DetachedTasks()
        self.status = StatusReporter(node, directory, leaders, settings.cluster_id, settings.limits_in_force, releases)
        self.services = services = self._build_routing(platform, settings, leaders)
        self._build_cluster(services, platform, settings, releases)
        self._build_quotas(services)
        self._build_single_group(services, platform, settings)
        self._build_cross_shard(services)

    def _build_routing(self, platform: Platform, settings: NodeSettings, leaders: LeaderTracker) -> NodeServices:
        """Build the components that authenticate a request and route it to its group."""
        node, directory, random = self.node, self.directory, self.random
        self.callers = callers = CallerResolver(directory, node.clock.wall_ms)
        self.router = router = Router(node, random, directory, leaders, callers)
        self.placements = placements = PlacementResolver(directory, router)
        self.retries = retries = RoutingRetries(directory, placements)
        self.issuer_keys = IssuerKeyFetcher(
            node, directory, router, self.background_tasks, platform.fetch_json, self.status.wait_for_propagation
        )
        verifier = TokenVerifier(node, directory, callers, self.issuer_keys)
        self.authenticator = Authenticator(node, directory, router, random, callers, verifier, settings.access_grace_ms)
        self.authenticator.set_secrets(settings.secret, settings.previous_secret)
        self.accounts = Accounts(node, directory, router, random, self.status.wait_for_propagation)
        self.dispatcher = RpcDispatcher(node, directory, router, placements, retries, leaders, random, callers)
        return NodeServices(
            node=node,
            directory=directory,
            leaders=leaders,
            router=router,
            placements=placements,
            retries=retries,
            dispatcher=self.dispatcher,
            background_tasks=self.background_tasks,
            start_task=self.detached_tasks.start,
            registry=platform.registry,
            random=random,
        )

    def _build_cluster(
        self, services: NodeServices, platform: Platform, settings: NodeSettings, releases: ReleaseTracker
    ) -> None:
        """Build the components that operate on the catalog: nodes, databases and their replicas."""
        node, directory, leaders, status = self.node, self.directory, services.leaders, self.status
        groups_max = settings.node_groups_max
        self.group_calls = group_calls = GroupCalls(services)
        self.views = views = PlacementViewBuilder(directory, leaders, node.loads, status.is_responsive, node.can_lead)
        locality = LocalitySurvey(services, views)
        self.diagnostics = Diagnostics(services, status, locality, groups_max, platform.libraries)
        self.catalog = DatabaseCatalog(services, views, settings.replica_count, groups_max)
        self.policies = PlacementPolicies(services, views, settings.replica_count)
        self.membership = Membership(services, views, group_calls, platform.reaches, status)
        self.rebalancing = Rebalancing(services, views, group_calls)
        self.operations = OperationLookup(services, self.membership, self.rebalancing)
        self.upgrade = ClusterUpgrader(services, releases)
        self.splits = SplitService(services, views, groups_max)
        self.layouts = LayoutHistory(services)
        self.group_reports = SplitGroupReporter(services)
        self.split_coordinator = SplitCoordinator(services, self.splits)
        self.retired_shards = RetiredShardCleaner(services)
        self.backups = BackupSchedules(services)

    def _build_quotas(self, services: NodeServices) -> None:
        """Build the components that enforce the quotas of databases and users."""
        self.traffic = TrafficLimiter(services)
        self.size_quotas = SizeQuotas(services)
        self.quota_changes = QuotaChanges(services, self.status, self.size_quotas)
        self.diagnostics.health.list_throttled = self.traffic.list_throttled

    def _build_single_group(self, services: NodeServices, platform: Platform, settings: NodeSettings) -> None:
        """Build the components that read and write within one group."""
        node, directory, router = self.node, self.directory, self.router
        placements, dispatcher = self.placements, self.dispatcher
        self.primary = PrimaryShard(services)
        self.predecessors = PreSplitKeyLookup(services)
        self.transaction_janitor = janitor = TransactionJanitor(services)
        breaker = MemoryCircuitBreaker(platform.resident_bytes, platform.object_count, settings.memory_bytes_max)
        self.writes = writes = CommandWriter(
            directory, router, placements, self.retries, self.primary, self.predecessors, dispatcher, node.time_ms
        )
        self.reads = reads = DocumentReads(
            node, directory, router, placements, dispatcher, janitor.make_committed_visible, writes.chunk_access
        )
        self.columns = columns = ColumnarLibraryLoader(node, platform.columns, settings)
        self.diagnostics.health.lacks_columns = columns.is_library_missing
        uses = self.diagnostics.indexes.uses
        self.queries = queries = QueryRunner(services, reads, uses, breaker, platform.spill, columns)
        platform.registry.gauge(
            "raftdoc_column_bytes", "Memory of the columns that this node keeps for reports.", columns.byte_count
        )
        self.results = QueryResultStore(services, reads, queries)
        self.shared_puts = PutCoalescer(services, writes, self.predecessors)
        self.collection_writes = CollectionWrites(services, writes)
        self.default_collations = DefaultCollations(services)
        self.index_segmentation = IndexSegmentation(services)
        collations = IndexCollations(services, self.diagnostics.nodes, self.default_collations, self.index_segmentation)
        self.indexes = IndexService(dispatcher, reads, writes, collations)
        self.index_collations = collations
        self.index_changes = IndexChanges(services, writes, collations)
        self.statuses = RequestStatusLookup(services, reads)
        self.wait_tables = WaitTables(services)
        self.waits = Waits(services, self.wait_tables)
        self.previous_release_waits = PreviousReleaseCalls(services, self.wait_tables)
        self.turns = TransactionTurns(services, self.waits, self.primary, reads, self.diagnostics.contention)
        self.updates = UpdateService(services, self.waits, writes, reads, queries)
        self.change_settings = ChangeLogSettings(services, writes, self.primary)
        self.renames = DatabaseRenamer(services, self.catalog, self.status, self.change_settings.end_name)
        self.feeds = FeedService(services, reads, queries)
        self.precommit_checks = PrecommitChecks(services, reads, queries, self.primary.locator)

    def _build_cross_shard(self, services: NodeServices) -> None:
        """Build the components whose operations may span several groups."""
        directory, router, primary = self.directory, self.router, self.primary
        reads, queries, writes, janitor = self.reads, self.queries, self.writes, self.transaction_janitor
        cross_shard = CrossShardTransactions(services, primary, janitor, queries, writes.chunk_access, self.turns)
        self.transactions = TransactionCommitter(services, reads, queries, writes, cross_shard, self.predecessors)
        self.document_sizes = DocumentSizeEstimator(services, reads, self.primary.locator)
        joined = CrossShardBulks(cross_shard, router, reads.get_local_outcome, self.document_sizes.count_fitting)
        group_bulks = GroupBulks(writes, reads.get_local_outcome)
        self.bulks = ShardedBulks(services, primary, group_bulks, joined)
        self.capping = ShardedCappedConverter(services, primary, writes, self.bulks, self.index_collations)
        self.split_aware_bulks = SplitAwareBulks(services, self.predecessors, primary, self.bulks, group_bulks, joined)
        self.snapshots = snapshots = SnapshotCoordinator(services)
        standstill = StandstillSnapshots(services, reads, snapshots, queries.earlier_states)
        self.versions = DocumentHistory(services, reads, queries)
        self.history = DatabaseHistory(services, reads, self.feeds, standstill, queries.earlier_states)
        self.transaction_snapshots = TransactionSnapshots(
            directory, reads, queries, self.history, standstill, self.transactions
        )
        self.clock_snapshots = ClockSnapshots(services, reads, queries)
        self.sharded = ShardedOperations(services, primary)
        self.sharded_search = ShardedSearch(services, self.updates, reads, queries)
        self.sharded_queries = ShardedQueries(
            services, primary, snapshots, self.clock_snapshots, reads, queries, self.results, self.sharded_search
        )
        self.keyed_feeds = KeyedFeeds(services, reads, self.feeds)
        self.sharded_feeds = ShardedFeeds(services, primary, snapshots, self.keyed_feeds)
        all_shards = AllShardUpdates(services, primary, cross_shard, self.updates, writes, reads, queries)
        self.single_updates = ShardedSingleUpdates(
            services,
            primary,
            cross_shard,
            self.updates,
            self.sharded_search,
            reads,
            queries,
            ShardedUpdates(services, primary, all_shards),
            self.sharded.get_request_status,
        )
        self.split_aware_updates = SplitAwareUpdates(
            services, self.predecessors, primary, writes, self.updates, self.single_updates, all_shards, queries
        )
        self.metadata = MetadataReads(services, primary, snapshots, reads, queries)
        self.restores = RestoreService(services, self.catalog, writes)
