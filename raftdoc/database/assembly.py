"""Puts a whole node together, up to the database that HTTP stands on.

    platform -> node, directory, replicas -> database -> caretakers

The server, the simulation and the tests use the same parts in the same order. What differs is the platform: clock,
disk, network and randomness. A new part of a node belongs here, so that the simulation has it too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from random import Random

from raftdoc.auth.accounts import Accounts
from raftdoc.auth.authenticator import Authenticator
from raftdoc.cluster.diagnostics.diagnostics import Diagnostics
from raftdoc.cluster.factory import MakeMachine, RaftTuning, ReplicaFactory, load_machine
from raftdoc.cluster.group_calls import GroupCalls
from raftdoc.cluster.members.membership import Membership
from raftdoc.cluster.members.rebalancing import Rebalancing
from raftdoc.cluster.members.replica_scheduler import ReplicaScheduler
from raftdoc.cluster.members.status import Status
from raftdoc.cluster.members.upgrade import Upgrade
from raftdoc.cluster.reach import reaches
from raftdoc.cluster.reconcile import Reconciler
from raftdoc.cluster.releases import THIS_RELEASE, Release, Releases, Store
from raftdoc.cluster.view import ClusterView
from raftdoc.database.backups.schedules import BackupSchedules
from raftdoc.database.catalog.databases import Catalog
from raftdoc.database.catalog.janitor import Janitor
from raftdoc.database.database import Database
from raftdoc.database.dependencies import Dependencies
from raftdoc.database.files.garbage_collector import ChunkCollector
from raftdoc.database.indexes.driver import IndexDriver
from raftdoc.database.indexes.readiness import Readiness
from raftdoc.database.reads.memory_breaker import MemoryBreaker
from raftdoc.database.shards.primary import PrimaryShard
from raftdoc.database.transactions.intents import Intents
from raftdoc.database.transactions.keeper import TransactionJanitor
from raftdoc.ids import CATALOG_GROUP, BootId, ClusterId, NodeId
from raftdoc.limits import ACCESS_GRACE_MS, FLUSH_APPLIED_BYTES, NODE_GROUPS_MAX, REPLICAS, SNAPSHOT_BYTES_PER_S
from raftdoc.node.background_tasks import BackgroundTasks
from raftdoc.node.clock import Clock
from raftdoc.node.log_writer import Persister
from raftdoc.node.maintenance import Maintenance
from raftdoc.node.metrics import NodeMetrics
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica, StateMachine
from raftdoc.node.snapshot_metrics import SnapshotMetrics
from raftdoc.node.snapshots import Snapshots
from raftdoc.node.ticker import Ticker
from raftdoc.query.spill import MemorySpillStore, SpillStore
from raftdoc.raft import Configuration
from raftdoc.routing.callers import Callers
from raftdoc.routing.directory import Directory
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.leaders import Leaders
from raftdoc.routing.placement import Placements
from raftdoc.routing.router import Router
from raftdoc.statemachine.catalog_machine import NodeRecord
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.log.log import SharedLog
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.transport import Transport


@dataclass(frozen=True, slots=True, kw_only=True)
class Platform:
    """What a node runs on. These parts are real in a server, and simulated in a test."""

    boot_id: BootId
    random: Random
    clock: Clock
    log: SharedLog
    engine: Engine
    transport: Transport
    store: Store
    make_persister: Callable[[Node], Persister]
    """Returns the writer of the log. It reports to `Node.persisted` and `Node.persist_failed`."""
    on_fatal: Callable[[BaseException], None]
    """Called with an error that does not allow the node to continue."""
    on_bug: Callable[[Exception], None] = lambda _error: None
    """Called with a bug in background work, which the node logs and survives. Tests and the simulation fail on it."""
    registry: Registry = field(default_factory=Registry)
    spill: SpillStore = field(default_factory=MemorySpillStore)
    reaches: Callable[[str], Awaitable[bool]] = reaches
    """Returns whether something accepts connections at `host:port`."""
    resident_bytes: Callable[[], int] = lambda: 0
    """Returns how much memory the process takes."""
    object_count: Callable[[], int] = lambda: 0
    """Returns about how many objects the process has."""
    release: Release = THIS_RELEASE
    make_node: Callable[..., Node] = Node
    """Takes the arguments of `Node`. The simulation examines its nodes after every turn."""
    make_machine: MakeMachine = load_machine


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings:
    """What a node was told: who it is, which peers it has, and what its operator may tune."""

    cluster_id: ClusterId
    me: NodeRecord
    """The entry of this node in the catalog."""
    peers: Mapping[NodeId, str]
    """The addresses of the first peers. Later ones are in the catalog."""
    dial: Mapping[NodeId, str] = field(default_factory=dict)
    """Addresses to use instead of those that the peers advertise."""
    tuning: RaftTuning
    flush_bytes: int = FLUSH_APPLIED_BYTES
    flush_phase: float = 0.0
    """See `Maintenance`."""
    snapshot_bytes_per_s: int = SNAPSHOT_BYTES_PER_S
    replica_count: int = REPLICAS
    """The number of replicas of a new database."""
    node_groups_max: int = NODE_GROUPS_MAX
    """The number of groups on one node above which no database with parts is created."""
    memory_bytes_max: int = 0
    """See `MemoryBreaker`."""
    secret: bytes = b""
    """The secret of the cluster. A caller who proves to have it may administrate the cluster."""
    access_grace_ms: int = ACCESS_GRACE_MS
    """How long this node admits users after it has lost the majority of the catalog."""
    limits_in_force: Mapping[str, int] = field(default_factory=dict)
    """The limits that the settings of this node have changed, for /v1/cluster."""


class Assembly:
    """Every part of one node, from its start to its end.

    1. `host_groups` once, before anything else.
    2. `connect`. If the node does not host the catalog then, `create_catalog`.
    3. `reconciler.run()`, then run all `caretakers` until the node stops.
    4. `close`. It does not close the engine, which belongs to the platform.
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
            on_applied=self._applied,
        )
        self.node.health.is_state_full = engine.is_full
        self.persister = platform.make_persister(self.node)
        self.node.start(self.persister)
        self.directory = Directory(self.node, settings.peers, settings.dial)
        platform.registry.gauge("raftdoc_cluster_groups", "Raft groups of the cluster.", self.directory.group_count)
        self.maintenance = Maintenance(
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
            make_machine=partial(_reporting_machine, platform),
        )
        self.reconciler = Reconciler(self.node, self.directory, self._factory, transport.set_peers)
        self.snapshots = Snapshots(
            self.node,
            engine,
            self._factory.incarnations,
            SnapshotMetrics(platform.registry),
            boot_id=platform.boot_id,
            random=random,
            make_machine=self._factory.machine,
            flush=self.maintenance.flush,
            bytes_per_s=settings.snapshot_bytes_per_s,
        )
        self._ticker = Ticker(self.node, self.maintenance, self.directory.addresses)
        self.leaders = Leaders(self.node)
        self.releases = Releases(self.node, transport, platform.store, random, platform.release)
        self._build_database(platform, settings)

    def _build_database(self, platform: Platform, settings: NodeSettings) -> None:
        """Build the database on top of the node, and its caretakers."""
        node, directory, leaders, random = self.node, self.directory, self.leaders, platform.random
        is_connected = self._transport.connected
        dependencies = Dependencies(
            is_connected=is_connected,
            refusal=self._transport.refusal,
            reconcile=self.reconciler.run,
            reaches=platform.reaches,
            releases=self.releases,
            replica_count=settings.replica_count,
        )
        status = Status(
            node, directory, leaders, settings.cluster_id, is_connected, settings.limits_in_force, self.releases
        )
        callers = Callers(directory, node.clock.wall_ms)
        router = Router(node, random, directory, leaders, callers)
        places = Placements(directory, router)
        gate = Authenticator(node, directory, router, random, callers, settings.secret, settings.access_grace_ms)
        accounts = Accounts(node, directory, router, random, status.spread)
        dispatcher = RpcDispatcher(node, directory, router, places, leaders, random, callers)
        home = PrimaryShard(node, router, places, dispatcher)
        self.background_tasks = background_tasks = BackgroundTasks(
            node.clock.now_ns, platform.registry, platform.on_bug
        )
        keeper = TransactionJanitor(node, directory, router, dispatcher, background_tasks)
        self.diagnostics = Diagnostics(node, directory, dispatcher, status, background_tasks, settings.node_groups_max)
        group_calls = GroupCalls(node, leaders, random)
        views = ClusterView(directory, leaders, node.loads, status.answers, node.can_lead)
        catalog = Catalog(node, directory, router, views, leaders, settings.replica_count, settings.node_groups_max)
        membership = Membership(directory, router, views, group_calls, platform.reaches, status, node.clock.now_ns)
        rebalancing = Rebalancing(directory, router, views, group_calls)
        upgrade = Upgrade(directory, router, self.releases)
        backups = BackupSchedules(directory, router)
        self.database = Database(
            node,
            directory,
            router,
            places,
            dispatcher,
            home,
            catalog,
            status,
            membership,
            rebalancing,
            upgrade,
            gate,
            accounts,
            backups,
            self.diagnostics,
            keeper,
            Intents(node, dispatcher, leaders),
            MemoryBreaker(platform.resident_bytes, platform.object_count, settings.memory_bytes_max),
            platform.spill,
            random,
        )
        readiness = Readiness(directory, node.clock.now_ns, dispatcher.own_request, self.database.list_indexes)
        self._index_driver = IndexDriver(node, directory, background_tasks, readiness)
        self.caretakers = (
            Janitor(
                node,
                directory,
                router,
                catalog,
                home,
                settings.me,
                settings.cluster_id,
                dependencies,
                random,
                background_tasks,
            ),
            ReplicaScheduler(node, directory, router, views, group_calls, background_tasks),
            self._index_driver,
            keeper,
            ChunkCollector(node, directory, callers, self.database, background_tasks),
        )

    def host_groups(self) -> None:
        """Host the groups of the log, and remove other data from the engine.

        Raises:
            StateCorrupt, FormatTooNew: see `ReplicaFactory`.
        """
        groups = self._log.groups
        # Safety: every group has to fit before anything is removed or applied. A wrong log knows other copies.
        replicas = [self._factory.recovered(group, recovered) for group, recovered in groups.items()]
        self._factory.drop_leftovers(groups)
        for replica in replicas:
            self.node.add_replica(replica, None)
        if CATALOG_GROUP in groups:
            # Peers are let in by it, and may have commands for this node before anything is applied.
            self.node.level = self.directory.catalog.level

    async def connect(self) -> None:
        """Connect to the peers, and begin to tick.

        Raises:
            OSError: the address for peers cannot be listened on.
        """
        self.reconciler.dial()
        await self._transport.start()
        self._ticker.start()

    def create_catalog(self, voters: tuple[NodeId, ...]) -> None:
        """Create this node's replica of the catalog. A new cluster has voters.

        Without voters, the node learns from the log who belongs to the cluster.
        """
        replica, record = self._factory.new(CATALOG_GROUP, Configuration(voters))
        self.node.add_replica(replica, record)
        if voters[:1] == (self.node.node,):
            replica.core.campaign(self.node.clock.now_ns())

    def halt(self) -> None:
        """Take no more turns, and fail all waiting calls."""
        self._ticker.close()
        self.database.results.stop()
        self.node.close()

    async def close(self) -> None:
        """Close everything from the top down. The applied state is flushed, and the log gets its closing frame."""
        self.halt()
        await self._transport.close()
        self.persister.close()
        await self.maintenance.close()
        self._log.close()

    def _applied(self, replica: Replica) -> None:
        if replica.group == CATALOG_GROUP:
            self.reconciler.run()
        else:
            self._index_driver.applied(replica)


def _reporting_machine(platform: Platform, engine: Engine, keys: GroupKeys) -> StateMachine:
    """Load a machine that stops the node when it reads a damaged document."""
    machine = platform.make_machine(engine, keys)
    if isinstance(machine, DatabaseMachine):
        # Safety: many readers catch an error to tell it as that of one line or statement, and the node would go on.
        machine.report_to(platform.on_fatal)
    return machine
