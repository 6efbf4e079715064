"""Several complete nodes in one process, with an in-memory engine and log, and a network that can be partitioned.

Everything above those layers is the production code: node, cluster and database. Time comes from the running loop,
which may be virtual or real, and timeouts are short.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import combinations, repeat
from pathlib import Path
from random import Random

from raftdoc.api.other_nodes import fetch_json
from raftdoc.cluster.descriptions import JoiningNode
from raftdoc.cluster.factory import RaftTuning
from raftdoc.cluster.releases import Release
from raftdoc.columns.installed import column_engine_factory
from raftdoc.database.assembly import NodeAssembly
from raftdoc.database.database import Database
from raftdoc.database.dependencies import NodeSettings, Platform
from raftdoc.database.files.garbage_collector import ChunkGarbageCollector
from raftdoc.database.reads.columns import ColumnarLibraryLoader
from raftdoc.errors import NodeRemoved
from raftdoc.ids import CATALOG_GROUP, BootId, ClusterId, GroupId, NodeId, StoreId
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSIONS, SERVED_VERSION_MIN
from raftdoc.limits import COLUMN_DOCUMENTS_MIN, LOG_BYTES_MAX, MIB, NS_PER_MS, QUIESCE_AFTER_MS
from raftdoc.node.clock import Clock
from raftdoc.node.log_writer import LogWriteTicket
from raftdoc.node.node import Node
from raftdoc.query.spill import MemorySpillStore
from raftdoc.routing.callers import CallerResolver
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.router import Router
from raftdoc.search.installed import installed_libraries
from raftdoc.statemachine.catalog.machine import NodeRecord
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.storage.data_directory import SERVED_FORMAT_MIN, ErasureRecord
from raftdoc.storage.log.log import SharedLog
from raftdoc.storage.log.memory_files import MemoryFiles
from raftdoc.storage.memory import MemoryEngine
from raftdoc.storage.segments import SegmentStore
from raftdoc.transport.memory import MemoryHub
from raftdoc.wire.messages import LinkProbe
from tests.database.unloaded_clock import UnloadedClock
from tests.database.virtual_time import SteadyLoop, WorkClock

CLUSTER = ClusterId("test")
DEADLINE_S = 60.0
"""The default timeout for a condition that must become true, generous enough for a busy machine."""
ELECTION_TIMEOUT_MS = 150
REST_S_MAX = 0.01
STALL_NS_MAX = 50 * NS_PER_MS
MEMORY_BYTES_MAX = 1024 * MIB
CACHE_BYTES_MAX = MIB


class SteadyClock:
    """The clock that all nodes share. It mostly skips any period in which the OS did not run this process.

    Otherwise, after such a stall, all followers would consider the leader silent, and requests in flight would fail.
    """

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self._system: Clock = WorkClock(loop) if isinstance(loop, SteadyLoop) else UnloadedClock()
        self._seen_ns = self._ns = self._system.now_ns()
        self._wall_ns = self._system.wall_ms() * NS_PER_MS - self._ns

    def now_ns(self) -> int:
        """Return the monotonic time. Every node reads it every few milliseconds, so a longer gap is a stall."""
        seen_ns = self._system.now_ns()
        self._ns += min(seen_ns - self._seen_ns, STALL_NS_MAX)
        self._seen_ns = seen_ns
        return self._ns

    def raw_ns(self) -> int:
        return self._ns

    def cpu_ns(self) -> int:
        return self._system.cpu_ns()

    def wall_ms(self) -> int:
        return (self._wall_ns + self._ns) // NS_PER_MS


class DayOffsetClock(SteadyClock):
    """A clock whose wall time a test can advance by setting `days`."""

    days = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.days * 24 * 3600 * 1000


class NextCyclePersister:
    """Writes to the log inline, and notifies the node in a later loop iteration, as the writer thread does."""

    def __init__(self, log: SharedLog, on_done: Callable[[list[LogWriteTicket]], None]) -> None:
        self._log = log
        self._on_done = on_done
        self._loop = asyncio.get_running_loop()
        self.is_stuck = False
        self.sticks_when: Callable[[], bool] = lambda: False
        """Called before each write. Once it returns true, that write and all later ones are held back."""
        self._stuck: list[LogWriteTicket] = []

    def submit(self, ticket: LogWriteTicket) -> None:
        self._stuck.append(ticket)
        self.is_stuck = self.is_stuck or self.sticks_when()
        if not self.is_stuck:
            self.resume_writes()

    def resume_writes(self) -> None:
        """Write all pending tickets, and stop holding writes back."""
        self.is_stuck = False
        tickets, self._stuck = self._stuck, []
        if tickets:
            self._log.write([ticket.pending for ticket in tickets])
            self._loop.call_soon(self._on_done, tickets)

    def oldest_submitted_ns(self) -> int | None:
        return self._stuck[0].submitted_ns if self._stuck else None

    def close(self) -> None:
        self.resume_writes()


@dataclass
class PersistentNodeState:
    """The state and the settings of one node that survive a restart of its process."""

    id: NodeId
    random: Random
    files: MemoryFiles = field(default_factory=MemoryFiles)
    engine: MemoryEngine = field(default_factory=MemoryEngine)
    spill: MemorySpillStore = field(default_factory=MemorySpillStore)
    fatal: list[BaseException] = field(default_factory=list)
    format: int = SERVED_FORMAT_MIN
    is_old: bool = False
    """If true, the node reports an older release to the other nodes."""
    old_level: int = SERVED_VERSION_MIN
    """The highest feature level that the older release supports."""
    upgrade_offline: int | None = None

    segments: Path | None = None
    """The folder for its search indexes, or None if the node has no search libraries."""
    has_columns: bool = False
    """If true, every read that can use the column store does so, once the columns are loaded."""
    quiesce_after_ms: int = QUIESCE_AFTER_MS
    is_full: bool = False
    reserve_bytes: int = 1
    memory_samples: Iterator[int] = field(default_factory=lambda: repeat(MIB))
    region: str = ""
    zone: str = ""
    mongo: str = ""
    erasure: ErasureRecord = field(default_factory=ErasureRecord)

    def set_locality(self, locality: str) -> None:
        """Set the labels for the next start, from a string such as `eu` or `eu/a`."""
        self.region, _, self.zone = locality.partition("/")

    def upgrade_format(self, format: int) -> None:
        if self.is_full:
            raise OSError(28, "No space left on device")
        self.format = format


class InProcessCluster:
    def __init__(
        self,
        count: int = 3,
        *,
        leases: bool = True,
        flush_bytes: int = 32 * MIB,
        log_bytes_max: int = LOG_BYTES_MAX,
        clock: Clock | None = None,
        old: Collection[str] = (),
        old_level: int = SERVED_VERSION_MIN,
        late: Collection[str] = (),
        segments: Path | None = None,
        has_columns: bool = False,
        quiesce_after_ms: int = QUIESCE_AFTER_MS,
        localities: Sequence[str] = (),
    ) -> None:
        """`late` lists founders that the test starts itself. `segments` is a folder for search indexes.

        `localities` has the region, or `region/zone`, of each node.
        """
        assert old_level >= SERVED_VERSION_MIN, f"no node serves cluster version {old_level}"
        self.hub = MemoryHub(asyncio.get_running_loop().call_soon)
        self.ids = [NodeId(f"n{number}") for number in range(1, count + 1)]
        self.members = {
            id: PersistentNodeState(id, Random(id), is_old=id in old, old_level=old_level) for id in self.ids
        }
        for member in self.members.values():
            member.segments = segments and segments / member.id
            member.has_columns = has_columns
            member.quiesce_after_ms = quiesce_after_ms
        for id, locality in zip(self.ids, localities, strict=False):
            self.members[id].set_locality(locality)
        self.founders = list(self.ids)
        self.processes: dict[NodeId, NodeRun] = {}
        self._late = late
        self._leases = leases
        self._flush_bytes = flush_bytes
        self._log_bytes_max = log_bytes_max
        self._clock = clock or SteadyClock()

    async def __aenter__(self) -> InProcessCluster:
        for id in self.ids:
            if id not in self._late:
                await self.start(id)
        await self.wait_until(
            "all are ready", lambda: all(not p.database.unready_reasons() for p in self.processes.values())
        )
        loaders = [process.columns for id, process in self.processes.items() if self.members[id].has_columns]
        await self.wait_until("columns are loaded", lambda: all(loader.columns is not None for loader in loaders))
        return self

    async def __aexit__(self, *_: object) -> None:
        for id in list(self.processes):
            await self.stop(id)
        fatal = [error for member in self.members.values() for error in member.fatal]
        assert not fatal, fatal

    async def start(self, id: NodeId, clock: Clock | None = None) -> NodeRun:
        """Start a node. On its first start a founder bootstraps the catalog, and any other
        node has no configuration.
        """
        process = NodeRun(
            self.members[id],
            self.hub,
            self.ids,
            founders=self.founders,
            leases=self._leases,
            flush_bytes=self._flush_bytes,
            log_bytes_max=self._log_bytes_max,
            clock=clock or self._clock,
        )
        self.processes[id] = process
        await process.start()
        return process

    async def join(self, name: str, *, via: str = "n1", locality: str = "") -> None:
        """Add a new node to the cluster, and wait until it is a member."""
        id = NodeId(name)
        self.ids.append(id)
        self.members[id] = PersistentNodeState(id, Random(name))
        asking = JoiningNode(id, StoreId(f"store-{id}"), CLUSTER, f"http://{id}", f"{id}:1", id, CLUSTER_VERSION_MAX)
        self.members[id].set_locality(locality)
        asking = asking._replace(region=self.members[id].region, zone=self.members[id].zone)
        await self.database(via).add_member(self.request(), asking)
        await self.start(id)
        await self.wait_until(f"{id} is a member", lambda: self.membership_state(name) == "member")

    async def remove(self, name: str, *, via: str) -> None:
        """Remove a node from the cluster, and wait until the removal has finished."""
        await self.database(via).remove_member(self.request(), NodeId(name))
        await self.wait_until(f"{name} is removed", lambda: self.membership_state(name, on=via) == "removed")

    def membership_state(self, name: str, *, on: str = "") -> str | None:
        """Return the membership state of a node according to the catalog on another node."""
        other = NodeId(on) if on else next(id for id in self.processes if id != name)
        record = self.processes[other].directory.catalog.nodes.get(NodeId(name))
        return None if record is None else record.state

    async def stop(self, id: NodeId) -> None:
        await self.processes.pop(id).stop()

    async def kill(self, id: NodeId) -> None:
        """Kill a process as a power cut would. Data that was not made durable may be lost."""
        await self.processes.pop(id).kill()
        member = self.members[id]
        member.engine.crash(member.random)
        member.files.crash(member.random)

    def cut_without_relay(self, one: NodeId, other: NodeId) -> None:
        """Cut the link between two nodes, and keep them from finding a relay until they restart."""
        for id in (one, other):
            self.node(id).register_handler(LinkProbe, lambda *_: None)
        self.hub.cut(one, other)

    async def break_shard_quorums(self, database: str) -> tuple[list[GroupId], list[NodeId]]:
        """Kill two of five nodes so that some shards, but not the primary shard, lose their quorum.

        Return those shards and the killed nodes.
        """
        catalog = self.processes[self.ids[0]].directory.catalog
        record = catalog.databases[database]
        for pair in combinations(self.ids[1:], 2):
            lost = [
                group for group in (record.group, *record.parts) if set(pair) <= set(catalog.groups[group].replicas)
            ]
            if lost and record.group not in lost:
                for id in pair:
                    await self.kill(id)
                return lost, list(pair)
        raise AssertionError(catalog.groups)

    def database(self, id: str) -> Database:
        return self.processes[NodeId(id)].database

    def router(self, id: str) -> Router:
        process = self.processes[NodeId(id)]
        callers = CallerResolver(process.directory, process.node.clock.wall_ms)
        return Router(process.node, Random(1), process.directory, process.leaders, callers)

    def node(self, id: str) -> Node:
        return self.processes[NodeId(id)].node

    def agreed_leader(self, database: str) -> NodeId | None:
        """Return the live leader of a database's group if all live nodes agree on it, and otherwise None."""
        leaders = set()
        for process in self.processes.values():
            replica = process.directory.database_replica(database)
            leaders.add(replica.core.leader if replica else None)
        leader = leaders.pop() if len(leaders) == 1 else None
        return leader if leader in self.processes else None

    async def wait_for_leader(self, database: str = "shop") -> NodeId:
        """Wait until all live nodes agree on the leader of a database, and return it. It may change at any moment."""
        await self.wait_until("the leader is known", lambda: self.agreed_leader(database) is not None)
        leader = self.agreed_leader(database)
        assert leader is not None
        return leader

    async def create(self, database: str = "shop", on: str = "n1") -> None:
        await self.database(on).create_database(self.request(), database, {})
        await self.wait_for_leader(database)

    def request(self, *, timeout_ms: int = 5000, key: str | None = None, print_of: bytes = b"") -> Request:
        idempotency = None if key is None else Idempotency(key, print_of.ljust(16, b"\0"))
        return Request(self._clock.now_ns() + timeout_ms * NS_PER_MS, RequestReport(), idempotency=idempotency)

    async def wait_until(self, what: str, condition: Callable[[], object], timeout_s: float = DEADLINE_S) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while not condition():
            assert loop.time() < deadline, f"not within {timeout_s} s: {what}"
            _block_while_idle()
            await asyncio.sleep(0)


def _block_while_idle() -> None:
    """Block until the event loop has work to do, as it would if no task were polling.

    A task that checks a condition in every iteration keeps the loop from blocking, and would use a whole CPU.
    """
    loop = asyncio.get_running_loop()
    if isinstance(loop, SteadyLoop):
        loop.rest()
    elif isinstance(loop, asyncio.SelectorEventLoop) and loop._scheduled and not loop._ready:
        # This consumes no event: the selector reports each event again until the loop has handled it.
        loop._selector.select(min(loop._scheduled[0].when() - loop.time(), REST_S_MAX))


async def _is_always_reachable(address: str) -> bool:
    return True


class NodeRun:
    """One run of a node, from start to stop: the server's `NodeAssembly` on an in-memory platform."""

    def __init__(
        self,
        member: PersistentNodeState,
        hub: MemoryHub,
        ids: list[NodeId],
        *,
        founders: list[NodeId],
        leases: bool,
        flush_bytes: int,
        log_bytes_max: int,
        clock: Clock,
    ) -> None:
        random = member.random
        boot_id = BootId(random.getrandbits(62))
        self.log = SharedLog.open(
            Path("unused"),
            segment_bytes=MIB,
            reserve_bytes=member.reserve_bytes,
            log_bytes_max=log_bytes_max,
            files=member.files,
        )
        level = member.old_level if member.is_old else CLUSTER_VERSION_MAX
        own = Release(CLUSTER_VERSIONS[level].release, level)
        self.transport = hub.transport(member.id, boot_id, own.level_max)
        platform = Platform(
            boot_id=boot_id,
            random=random,
            clock=clock,
            log=self.log,
            engine=member.engine,
            transport=self.transport,
            store=member,
            make_persister=self._make_persister,
            on_fatal=member.fatal.append,
            on_bug=member.fatal.append,
            erasure=member.erasure,
            save_erasure=lambda record: setattr(member, "erasure", record),
            spill=member.spill,
            fetch_json=fetch_json,
            reaches=_is_always_reachable,
            resident_bytes=lambda: next(member.memory_samples),
            release=own,
            segments=None if member.segments is None else SegmentStore(member.segments),
            libraries={} if member.segments is None else installed_libraries(),
            columns=column_engine_factory() if member.has_columns else None,
        )
        settings = NodeSettings(
            cluster_id=CLUSTER,
            me=NodeRecord(
                member.id,
                StoreId(f"store-{member.id}"),
                f"http://{member.id}",
                f"{member.id}:1",
                member.id,
                region=member.region,
                zone=member.zone,
                mongo=member.mongo,
            ),
            peers={id: f"{id}:1" for id in ids},
            tuning=RaftTuning(
                heartbeat_interval_ms=20,
                election_timeout_ms=ELECTION_TIMEOUT_MS,
                leases_enabled=leases,
                cache_bytes_max=CACHE_BYTES_MAX,
                quiesce_after_ms=member.quiesce_after_ms,
            ),
            flush_bytes=flush_bytes,
            memory_bytes_max=MEMORY_BYTES_MAX,
            upgrade_offline=member.upgrade_offline,
            column_documents_min=0 if member.has_columns else COLUMN_DOCUMENTS_MIN,
        )
        self._assembly = NodeAssembly(platform, settings)
        self.registry = platform.registry
        self.node = self._assembly.node
        self.directory = self._assembly.directory
        self.leaders = self._assembly.leaders
        self.maintenance = self._assembly.maintenance
        self.snapshots = self._assembly.snapshots
        self.database = self._assembly.database
        self.registry = platform.registry
        self.file_keeper = next(one for one in self._assembly.workers if isinstance(one, ChunkGarbageCollector))
        self.columns = next(one for one in self._assembly.workers if isinstance(one, ColumnarLibraryLoader))
        self._fatal = member.fatal
        self._assembly.recover_replicas()
        if CATALOG_GROUP not in self.node.replicas:
            self._assembly.create_catalog(tuple(founders) if member.id in founders else ())

    def _make_persister(self, node: Node) -> NextCyclePersister:
        self.persister = NextCyclePersister(self.log, node.on_frames_persisted)
        return self.persister

    async def start(self) -> None:
        await self._assembly.connect()
        self._assembly.reconciler.run()
        self._tasks = [asyncio.ensure_future(worker.run()) for worker in self._assembly.workers]

    async def stop(self) -> None:
        """Shut the process down cleanly. The contents of the engine and the log files are kept."""
        await self._cancel_workers()
        await self._assembly.close()

    async def kill(self) -> None:
        """Stop the process abruptly, without notifying other nodes and without a flush."""
        await self._cancel_workers()
        self._assembly.halt()
        await self.transport.close()
        await self.maintenance.close(is_flushing=False)

    async def _cancel_workers(self) -> None:
        """Cancel the background workers. One that already failed would have stopped a real server, so it is fatal."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        errors = [task.exception() for task in self._tasks if not task.cancelled()]
        self._fatal += [error for error in errors if error is not None and not isinstance(error, NodeRemoved)]
