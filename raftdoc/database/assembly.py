"""Builds a whole node, up to the `Database` that the HTTP layer uses.

    platform -> node, directory, replicas -> database -> workers

The server, the simulation and the tests use the same components in the same order. Only the platform differs: clock,
disk, network and randomness. Add new components of a node here, so that the simulation runs them too.
"""

from __future__ import annotations

from functools import partial

from raftdoc.cluster.factory import ReplicaFactory
from raftdoc.cluster.members.replica_scheduler import ReplicaScheduler
from raftdoc.cluster.reconcile import Reconciler
from raftdoc.cluster.releases import ReleaseTracker
from raftdoc.database.catalog.janitor import Janitor
from raftdoc.database.components import DatabaseComponents
from raftdoc.database.database import Database
from raftdoc.database.dependencies import NodeSettings, Platform
from raftdoc.database.dominant_values import find_dominant_value
from raftdoc.database.erasure import Eraser
from raftdoc.database.files.garbage_collector import ChunkGarbageCollector
from raftdoc.database.files.layout import UPKEEP
from raftdoc.database.indexes.claims import ClaimMaintainer
from raftdoc.database.indexes.driver import IndexDriver
from raftdoc.database.indexes.readiness import IndexReadiness
from raftdoc.database.rpc_handlers import build_rpc_handlers
from raftdoc.database.search_indexes.upgrader import SearchIndexUpgrader
from raftdoc.database.search_indexes.worker import SearchIndexWorker
from raftdoc.database.shards.sweeper import BindingSweeper
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.levels import SERVED_VERSION_MIN
from raftdoc.node.cycle import CycleRunner
from raftdoc.node.maintenance import StorageMaintenance
from raftdoc.node.metrics import NodeMetrics
from raftdoc.node.replica import Replica, StateMachine
from raftdoc.node.snapshot_metrics import SnapshotMetrics
from raftdoc.node.snapshots import SnapshotManager
from raftdoc.node.ticker import Ticker
from raftdoc.raft import Configuration
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.leaders import LeaderTracker
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.dispatch import may_have_op
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys


class NodeAssembly:
    """Owns all components of one node, from startup to shutdown.

    1. Call `recover_replicas` once, before anything else.
    2. Call `connect`. If the node does not host the catalog at that point, call `create_catalog`.
    3. Call `reconciler.run()`, then run all `workers` until the node stops.
    4. Call `close`. It does not close the engine, which belongs to the platform.
    """

    def __init__(self, platform: Platform, settings: NodeSettings) -> None:
        random, engine, transport = platform.random, platform.engine, platform.transport
        me, tuning = settings.me, settings.tuning
        self._log = platform.log
        self._transport = transport
        self.metrics = NodeMetrics(platform.registry)
        self.node = platform.make_node(
            node=me.id,
            clock=platform.clock,
            log=self._log,
            transport=transport,
            metrics=self.metrics,
            random=random,
            election_timeout_ms=tuning.election_timeout_ms,
            on_fatal=platform.on_fatal,
            quiesce_after_ms=tuning.quiesce_after_ms,
        )
        self.node.health.is_state_full = engine.is_full
        self.node.tracer = platform.tracer
        self.persister = platform.make_persister(self.node)
        self.directory = ClusterDirectory(self.node, settings.peers, settings.dial)
        platform.registry.gauge("raftdoc_cluster_groups", "Raft groups of the cluster.", self.directory.group_count)
        self.maintenance = StorageMaintenance(
            self.node,
            self._log,
            engine,
            platform.on_fatal,
            flush_bytes=settings.flush_bytes,
            cache_bytes_max=tuning.cache_bytes_max,
            phase=settings.flush_phase,
        )
        self._factory = ReplicaFactory(
            node=me.id,
            boot_id=platform.boot_id,
            log=self._log,
            engine=engine,
            clock=platform.clock,
            random=random,
            tuning=tuning,
            make_machine=partial(_load_machine_reporting_corruption, platform),
        )
        self.reconciler = Reconciler(
            self.node, self.directory, self._factory, transport.set_peers, self._on_replicas_removed
        )
        self.snapshots = SnapshotManager(
            self.node,
            engine,
            self._factory.incarnations,
            SnapshotMetrics(platform.registry),
            boot_id=platform.boot_id,
            random=random,
            make_machine=self._factory.load_state_machine,
            flush=self.maintenance.flush,
            bytes_per_s=settings.snapshot_bytes_per_s,
        )
        cycles = CycleRunner(self.node, self._log, self.persister, self.snapshots, self._on_applied)
        self.node.start(self.persister, self.snapshots, cycles.run)
        self._ticker = Ticker(self.node, self.maintenance, self.directory.addresses)
        self.leaders = LeaderTracker(self.node)
        self.releases = ReleaseTracker(self.node, transport, platform.store, random, platform.release)
        self._build_database(platform, settings)

    def _build_database(self, platform: Platform, settings: NodeSettings) -> None:
        """Build the database layer and its background workers on top of the node."""
        node, directory = self.node, self.directory
        the = DatabaseComponents(platform, settings, node, directory, self.leaders, self.releases)
        services = the.services
        the.dispatcher.register_handlers(build_rpc_handlers(the))
        self.database = Database(the)
        self.diagnostics = the.diagnostics
        the.diagnostics.health.find_dominant_value = partial(find_dominant_value, self.database)
        platform.registry.gauge(
            "raftdoc_expiry_lag_seconds",
            "How long the oldest expired document has waited for its deletion, in the groups led by this node.",
            the.diagnostics.health.expiry_lag_s,
        )
        self._split_coordinator, self._retired_shards = the.split_coordinator, the.retired_shards
        self._size_quotas, self._traffic = the.size_quotas, the.traffic
        self.background_tasks = the.background_tasks
        readiness = IndexReadiness(
            directory, node.clock.now_ns, the.dispatcher.internal_request, self.database.list_indexes_with_hidden
        )
        keeper = ClaimMaintainer(
            services, the.primary, the.dispatcher.internal_request, self.database.list_indexes_with_hidden
        )
        self._index_driver = IndexDriver(services, readiness, keeper, the.index_changes)
        self._derived = SearchIndexWorker(
            services, platform.libraries, platform.segments, settings.search_build_bytes, settings.search_step_rows
        )
        self._chunk_collector = ChunkGarbageCollector(services, the.callers, self.database)
        self._eraser = Eraser(
            services,
            platform,
            settings,
            self.maintenance,
            self._factory.incarnations,
            self._derived,
            keeper,
            the.results,
        )
        the.diagnostics.health.list_unerased_groups = self._eraser.list_unerased_groups
        self._recent_past = the.clock_snapshots.retention
        self.workers = (
            Janitor(
                services,
                the.catalog,
                the.primary,
                platform,
                settings,
                self.releases,
                self.reconciler.run,
                self._poll_splits,
            ),
            ReplicaScheduler(services, the.views, the.group_calls),
            self._index_driver,
            self._derived,
            SearchIndexUpgrader(services, self._derived, self.database.change_index),
            the.columns,
            the.transaction_janitor,
            self._recent_past,
            BindingSweeper(services, settings.idempotency_retention_ms),
            the.detached_tasks,
            self._chunk_collector,
            self._eraser,
            the.size_quotas,
            the.traffic,
            the.issuer_keys,
        )

    def recover_replicas(self) -> None:
        """Create a replica for each group in the log, and remove the data of other groups from the engine.

        Raises:
            StateCorrupt, FormatTooNew: see `ReplicaFactory`.
        """
        groups = self._log.groups
        # Safety: check every group against the engine before anything is removed or applied. A log that does not belong
        # to this engine lists other replicas, and valid data would be removed as leftovers.
        replicas = [self._factory.recover_replica(group, recovered) for group, recovered in groups.items()]
        self._factory.drop_orphaned_state(groups)
        for replica in replicas:
            self.node.add_replica(replica, None)
        if CATALOG_GROUP in groups:
            # Peers are admitted based on the cluster version, and may send commands to this node before it has applied
            # any entry. So set the version now.
            self.node.level = max(SERVED_VERSION_MIN, self.directory.catalog.level)
            self.directory.recovered_user_index = self._find_unapplied_user(groups[CATALOG_GROUP].last_index)

    def _find_unapplied_user(self, last: Index) -> Index:
        """Return the index of the last unapplied catalog entry that may contain SET_USER, or 0 if there is none."""
        entries = self._log.reader(CATALOG_GROUP).iter_entries(Index(self.directory.catalog.applied_index + 1), last)
        return max((entry.index for entry in entries if may_have_op(entry, Op.SET_USER)), default=Index(0))

    async def connect(self) -> None:
        """Connect to the peers and start the ticker.

        Raises:
            OSError: the node cannot listen on its peer address.
        """
        self.reconciler.update_peer_addresses()
        await self._transport.start()
        self._ticker.start()

    def create_catalog(self, voters: tuple[NodeId, ...]) -> None:
        """Create this node's replica of the catalog. Pass `voters` to bootstrap a new cluster.

        If `voters` is empty, the node learns the cluster's membership from the log.
        """
        replica, record = self._factory.create_replica(CATALOG_GROUP, Configuration(voters))
        self.node.add_replica(replica, record)
        if voters[:1] == (self.node.node,):
            replica.core.campaign(self.node.clock.now_ns())

    def halt(self) -> None:
        """Stop processing events, and fail all pending calls."""
        self._ticker.close()
        self.database.results.stop()
        self.node.close()

    async def close(self) -> None:
        """Close all components, top layer first. Flush the applied state and write the log's closing frame."""
        self.halt()
        await self._transport.close()
        self.persister.close()
        await self.maintenance.close()
        self._log.close()

    def _poll_splits(self) -> None:
        self._split_coordinator.poll()
        self._retired_shards.poll()

    def _on_applied(self, replica: Replica) -> None:
        if replica.group == CATALOG_GROUP:
            self.reconciler.run()
            self._poll_splits()
            self._size_quotas.on_catalog_changed()
            self._traffic.on_catalog_changed()
        elif isinstance(machine := replica.machine, DatabaseMachine):
            has_index_news, machine.summary.has_index_news = machine.summary.has_index_news, False
            if has_index_news and machine.summary.building and replica.is_leader:
                self._index_driver.wake()
            if has_index_news or machine.summary.deriving:
                self._derived.on_applied(replica, machine)
            if machine.has_collection(UPKEEP):
                self._chunk_collector.on_applied(replica)
            if machine.shard_role is not None:
                self._recent_past.track(replica)

    def _on_replicas_removed(self, groups: list[GroupId]) -> None:
        self._eraser.on_replicas_removed(groups)
        for group in groups:
            self._derived.on_replica_removed(group)
            self._size_quotas.on_replica_removed(group)


def _load_machine_reporting_corruption(platform: Platform, engine: Engine, keys: GroupKeys) -> StateMachine:
    """Load a state machine that stops the node when it reads a corrupt document."""
    machine = platform.make_machine(engine, keys)
    if isinstance(machine, DatabaseMachine):
        # Safety: raising is not enough. Many callers catch errors to report them for a single line or statement, and
        # the node would keep running.
        machine.set_fatal_handler(platform.on_fatal)
    return machine
