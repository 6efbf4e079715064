"""One simulated cluster of whole nodes, and everything that happens to it.

A run starts with a fault phase (safety). A calm phase follows (liveness): every group must elect a leader, writes must
succeed, background operations must finish under load, and all replicas must converge. In some plans a minority then
stays broken for a long time, and the other nodes must keep serving. Finally all nodes stop cleanly, and must leave no
tasks behind.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final, TypeVar

from raftdoc.errors import DiskFailed, NodeRemoved
from raftdoc.ids import GroupId, NodeId
from raftdoc.levels import CLUSTER_VERSION_MAX, SERVED_VERSION_MIN
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.raft.invariants import InvariantBroken, require
from raftdoc.simulation.consensus.drawing import TraceEvent
from raftdoc.simulation.history import HistoryRecorder
from raftdoc.simulation.nodes.acknowledged import AcknowledgedWrites
from raftdoc.simulation.nodes.clients import (
    COLLECTION,
    COUNTER_ID,
    DATABASE,
    INDEX_NAME,
    Client,
    check_index_matches_scan,
    put_document,
)
from raftdoc.simulation.nodes.clock import MachineClock
from raftdoc.simulation.nodes.copies import truncate_random_files
from raftdoc.simulation.nodes.disk import Disk
from raftdoc.simulation.nodes.duty import DutyClient
from raftdoc.simulation.nodes.event_loop import CURRENT_OWNER, VirtualLoop
from raftdoc.simulation.nodes.filtered_writes import FilteredWriteClient
from raftdoc.simulation.nodes.floods import FloodClient, QuietTenantClient
from raftdoc.simulation.nodes.gateway import (
    CALL_ERRORS,
    ClientGateway,
    DatabaseAction,
)
from raftdoc.simulation.nodes.interactive_lists import InteractiveListClient, ShardedInteractiveListClient
from raftdoc.simulation.nodes.ledger import ChangeLedger
from raftdoc.simulation.nodes.lists import ListClient
from raftdoc.simulation.nodes.liveness import LivenessChecker
from raftdoc.simulation.nodes.members import MembershipChanger
from raftdoc.simulation.nodes.merges import MergeClient
from raftdoc.simulation.nodes.nemesis import Nemesis
from raftdoc.simulation.nodes.network import Network
from raftdoc.simulation.nodes.operator import UpgradeOperator
from raftdoc.simulation.nodes.outputs import OutStageClient
from raftdoc.simulation.nodes.overload import OverloadClient
from raftdoc.simulation.nodes.placement_operator import PlacementOperator
from raftdoc.simulation.nodes.plan import MS, NodeRunPlan, plan_for_seed
from raftdoc.simulation.nodes.probes import AvailabilityProbe
from raftdoc.simulation.nodes.process import REPLICAS, SimulatedMachine, SimulatedProcess, first_error
from raftdoc.simulation.nodes.readers import FeedReader, RetentionOperator
from raftdoc.simulation.nodes.searches import SearchClient
from raftdoc.simulation.nodes.shard_keys import KeyedClient, LocalUniqueClient, ShardKeyOperator
from raftdoc.simulation.nodes.shard_readers import PERMANENT_COLLECTIONS, ShardedFeedReader
from raftdoc.simulation.nodes.shards import SHARDED_DATABASE, ShardClient, ShardedListClient
from raftdoc.simulation.nodes.split_features import BatchClient, ExpiryClient, SchemaClient, SplitUniqueClient
from raftdoc.simulation.nodes.splits import ShardSplitOperator, SplitClient
from raftdoc.simulation.nodes.swaps import DatabaseSetupClient, NameSwapper, SwapClient
from raftdoc.simulation.nodes.turns import TurnClient
from raftdoc.simulation.nodes.unique import UniqueClient
from raftdoc.simulation.nodes.watch import InvariantMonitor
from raftdoc.statemachine.catalog.machine import DatabaseRecord

POLL_NS: Final = 20 * MS
BOOTSTRAP_WITHIN_NS: Final = 20_000 * MS
LEADER_WITHIN_TIMEOUTS: Final = 10
"""After the faults stop, every group must have a leader within this many election timeouts (invariant I16)."""
SETTLED_WITHIN_NS: Final = 120_000 * MS
"""Long, because an aborted replica move is retried only after 30 s, and a snapshot stream may be silent for as long."""
LASTING_FAULT_WARMUP_NS: Final = 4_000 * MS
"""How long lasting faults act before a probe counts. The nodes take three seconds to notice some of them."""
SERVED_WITHIN_NS: Final = 20_000 * MS
REQUEST_TIMEOUT_MS: Final = 5_000
DUTY_CLIENT_COUNT: Final = 3
SWAP_CLIENT_COUNT: Final = 9
SPLIT_CLIENT_COUNT: Final = 5
SPLIT_UNIQUE_CLIENT_COUNT: Final = 2
LIVENESS_POLL_NS: Final = 100 * MS
"""Longer than POLL_NS, because each poll reads the state of every group."""
DEAD_TASKS_TIMEOUT_S: Final = 20.0
CRASH_WITHIN_NS: Final = {"write": 1, "flush": 80 * MS, "install": 5 * MS}
AnyClient = TypeVar("AnyClient", bound=Client)


class World:
    """A simulated cluster. All randomness comes from `seed`. Nothing reads a real clock or iterates over a set."""

    def __init__(self, seed: int, *, suppressed: frozenset[int] = frozenset(), plan: NodeRunPlan | None = None) -> None:
        random = Random(seed)
        self.plan = plan = plan or plan_for_seed(seed, random)
        self.loop = VirtualLoop(Random(random.getrandbits(62)), is_shuffling=plan.is_shuffling)
        self.counts: Counter[str] = Counter()
        self.trace: list[TraceEvent] | None = None
        self.is_calm = False
        self.recorder = HistoryRecorder()
        self.acknowledged = AcknowledgedWrites()
        self.ledger = ChangeLedger()
        self.machines: dict[NodeId, SimulatedMachine] = {}
        self.watch = InvariantMonitor(self)
        self.liveness = LivenessChecker(self)
        self.decided = self.watch.decided
        self.processes: dict[NodeId, SimulatedProcess] = {}
        self.network = Network(self.loop, plan, Random(random.getrandbits(62)), self.refuses_connection)
        self.gateway = ClientGateway(self.loop, self.network, self.processes, Random(random.getrandbits(62)))
        self.nemesis = Nemesis(self, seed, suppressed)
        self.placements = PlacementOperator(self)
        self.violation = ""
        self._random = Random(random.getrandbits(62))
        self._machine_count = 0
        self._context = copy_context()
        """The world's own context. Its tasks belong to no process."""
        self._is_over = False
        """Whether the run is ending, so that no more nodes are started."""
        self._epochs: list[SimulatedProcess] = []
        """Every process that was ever started."""
        self._stopping: set[NodeId] = set()
        self._segments = TemporaryDirectory(prefix="raftdoc-simulation-") if plan.search_client_count else None
        for _ in range(plan.node_count):
            machine = self.add_machine()
            self.machines[machine.id] = machine
            machine.level_max = SERVED_VERSION_MIN if machine.number <= plan.old_count else CLUSTER_VERSION_MAX
        self._founders = tuple(self.machines)
        self.members = MembershipChanger(self, Random(random.getrandbits(62)), plan.node_count)
        self.clients: list[Client] = []
        self._add_clients(Client, plan.client_count, random)
        self.operator = UpgradeOperator(self, Random(random.getrandbits(62)))
        self._add_clients(ListClient, plan.list_client_count, random)
        self._add_clients(DutyClient, DUTY_CLIENT_COUNT if plan.reader_count else 0, random)
        self.readers = [FeedReader(self, number, Random(random.getrandbits(62))) for number in range(plan.reader_count)]
        self._add_feature_clients(plan, random)
        self.shard_readers = [
            ShardedFeedReader(self, number, Random(random.getrandbits(62))) for number in range(plan.shard_reader_count)
        ]
        self._all_readers: list[FeedReader | ShardedFeedReader] = [*self.readers, *self.shard_readers]
        self._ledgers: dict[GroupId, ChangeLedger] = {}
        """The ledgers of the groups of sharded databases."""
        self._wide: DatabaseRecord | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def _add_feature_clients(self, plan: NodeRunPlan, random: Random) -> None:
        self._shard_clients = self._add_clients(ShardClient, plan.shard_client_count, random)
        self._add_clients(ShardedListClient, plan.shard_list_client_count, random)
        self._add_clients(MergeClient if plan.has_merges else OutStageClient, plan.out_client_count, random)
        self._keepers: list[DatabaseSetupClient] = [
            *self._add_clients(NameSwapper, 1 if plan.swapped_shard_counts else 0, random)
        ]
        self._add_clients(SwapClient, SWAP_CLIENT_COUNT if plan.swapped_shard_counts else 0, random)
        self._add_clients(SearchClient, plan.search_client_count, random)
        self._unique_clients = self._add_clients(UniqueClient, plan.unique_client_count, random)
        self._add_clients(FilteredWriteClient, plan.filtered_write_client_count, random)
        interactive = ShardedInteractiveListClient if plan.has_interactive_shards else InteractiveListClient
        self._add_clients(interactive, plan.interactive_list_client_count, random)
        self._expiry_clients: list[ExpiryClient] = []
        if plan.split_counts:
            self._add_split_clients(random)
        quiet = self._add_clients(QuietTenantClient, 1 if plan.flood_client_count else 0, random)
        self._keepers += quiet
        self._tenant_clients = [*quiet, *self._add_clients(FloodClient, plan.flood_client_count, random)]
        self._keepers += self._add_clients(OverloadClient, int(plan.has_overload), random)
        if plan.driver_client_count:
            # Only these clients need the gateway's optional dependency.
            from raftdoc.simulation.nodes.driver_lists import DriverListClient, ShardedDriverListClient

            driver = ShardedDriverListClient if plan.has_driver_shards else DriverListClient
            self._add_clients(driver, plan.driver_client_count, random)

    def _add_split_clients(self, random: Random) -> None:
        self._keepers += self._add_clients(ShardSplitOperator, 1, random)
        self._add_clients(SplitClient, SPLIT_CLIENT_COUNT, random)
        self._add_clients(BatchClient, 1, random)
        unique = LocalUniqueClient if self.plan.has_local_unique_index else SplitUniqueClient
        self._unique_clients += self._add_clients(unique, SPLIT_UNIQUE_CLIENT_COUNT, random)
        self._expiry_clients += self._add_clients(ExpiryClient, 1, random)
        self._keepers += [*self._expiry_clients, *self._add_clients(SchemaClient, 1, random)]
        drawn = set[int]()
        for client in self._add_clients(TurnClient, self.plan.turn_client_count, random):
            client.drawn = drawn
        self._keepers += self._add_clients(ShardKeyOperator, 1 if self.plan.keyed_client_count else 0, random)
        self._add_clients(KeyedClient, self.plan.keyed_client_count, random)

    def _add_clients(self, kind: type[AnyClient], count: int, random: Random) -> list[AnyClient]:
        added = [kind(self, len(self.clients) + number, Random(random.getrandbits(62))) for number in range(count)]
        self.clients += added
        return added

    # Running ----------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run to the end.

        Raises:
            InvariantBroken: an invariant was violated. Exceptions from the code under test also propagate.
        """
        try:
            self.loop.run_until_complete(self._run())
        finally:
            self._drain_dead_tasks()
            if self._segments is not None:
                self._segments.cleanup()

    async def _run(self) -> None:
        await self._bootstrap_cluster()
        for client in self.clients:
            self.spawn(client.run())
        self.spawn(self.operator.run())
        for reader in self._all_readers:
            self.spawn(reader.run())
        if self.readers:
            self.spawn(RetentionOperator(self, Random(self._random.getrandbits(62))).run())
        self.loop.call_later_ns(self.plan.fault_interval_ns, self.nemesis.run_next_decision)
        await self._run_for(self.plan.duration_ns)
        self._heal()
        await self._check_recovery()
        if self.plan.localities:
            await self._undo_drains()
        await self._check_operations_finish()
        await self._check_tenants_progress()
        await self._check_convergence()
        if self.plan.localities:
            await self._check_placements()
        if self.plan.lasting_faults:
            await self._check_minority_failure()
            if not self.nemesis.excused:
                # Only links are cut, so every replica must catch up before they heal.
                await self._check_convergence()
            self._heal()
            await self._check_convergence()
        await self._read_all()
        await self._stop_all()

    async def _bootstrap_cluster(self) -> None:
        """Start the cluster, and create the databases and indexes that the clients use."""
        self.network.is_calm = True
        for machine in self.machines.values():
            self.start(machine)
        await self._wait_until("the cluster is not ready", self._is_ready, BOOTSTRAP_WITHIN_NS)
        await self._retry_until_success(lambda on, request: on.create_database(request, DATABASE, {}))
        body = b'{"_id":"%s","v":0}' % COUNTER_ID.encode()
        await self._retry_until_success(partial(put_document, DATABASE, COLLECTION, COUNTER_ID, body))
        if self.plan.has_index:
            index: dict[str, object] = {"name": INDEX_NAME, "fields": {"v": 1}}
            await self._retry_until_success(lambda on, request: on.create_index(request, DATABASE, COLLECTION, index))
            await self._wait_until("the index is not built", self._is_index_ready, BOOTSTRAP_WITHIN_NS)
        for keeper in self._keepers:
            await self._run_to_completion("databases are not created", keeper.create_databases())
        self.network.is_calm = False

    def _heal(self) -> None:
        """End all faults."""
        self.is_calm = self.network.is_calm = True
        self.gateway.loses_answers = False
        self.network.heal()
        for machine in self.machines.values():
            machine.disk.heal()
            machine.clock.set_wall_offset(0)
            process = self.processes.get(machine.id)
            if process is not None and process.is_paused:
                self._resume(process)
            if process is not None and machine.disk.is_failing:
                self.crash(process, 0, is_noticed=True)
            self._restart(machine.id)

    async def _check_recovery(self) -> None:
        """Check that every group soon has a leader, and that a write succeeds (I16)."""
        within_ns = LEADER_WITHIN_TIMEOUTS * self.plan.election_timeout_ms * MS
        await self._wait_until("I16: no leader after the faults stopped", self._all_groups_have_leaders, within_ns)
        goal = self.watch.applied_count + 1
        await self._wait_until(
            "I16: nothing is written after the faults stopped",
            lambda: self.watch.applied_count >= goal,
            within_ns + REQUEST_TIMEOUT_MS * MS,
        )

    async def _check_tenants_progress(self) -> None:
        """Check that during a flood, the quiet client and every client of the flood complete an operation (I16)."""
        since_ns = self.loop.now_ns
        await self._wait_until(
            "I16: a tenant makes no progress during a flood",
            lambda: all(client.served_ns >= since_ns for client in self._tenant_clients),
            SERVED_WITHIN_NS,
        )

    async def _undo_drains(self) -> None:
        """Let all nodes host replicas again, so that every placement can be met."""
        stop_ns = self.loop.now_ns + SETTLED_WITHIN_NS
        while self.placements.pending_count or self.liveness.drained_nodes():
            require(self.loop.now_ns < stop_ns, "I17: a drain is not undone", *self.liveness.drained_nodes())
            if not self.placements.pending_count:
                node = self.liveness.drained_nodes()[0]
                self.placements.drain(self._random.choice(list(self.processes.values())), node, undo=True)
            await self._run_for(LIVENESS_POLL_NS)

    async def _check_placements(self) -> None:
        """Check that idle groups reach their placement too, and that no data remains anywhere else (I17, I18)."""
        # The other operations are not polled here: only a running client notices that a document has expired.
        await self._wait_until(
            "I17: idle groups do not reach their placement",
            lambda: self.liveness.is_everything_placed() and self.watch.is_settled(),
            self.plan.finish_within_ns,
        )

    async def _check_operations_finish(self) -> None:
        """Check that background operations finish under load, including a split started after the faults (I17)."""
        await self._wait_for_running_operations()
        if self.plan.split_counts:
            # A split that was hit by faults may have been cancelled. A split without faults must complete.
            split_count = self.liveness.completed_split_count()
            stop_ns = self.loop.now_ns + self.plan.finish_within_ns
            while self.liveness.completed_split_count() == split_count:
                require(self.loop.now_ns < stop_ns, "I17: no split completes under load")
                await self._run_for(LIVENESS_POLL_NS)
                self.liveness.poll()
            await self._wait_for_running_operations()

    async def _wait_for_running_operations(self) -> None:
        """Wait for the operations that are running now. Operations that start meanwhile have deadlines too."""
        start_ns = self.loop.now_ns
        self.liveness.poll()
        while self.liveness.has_operations_older_than(start_ns):
            await self._run_for(LIVENESS_POLL_NS)
            self.liveness.poll()

    async def _check_convergence(self) -> None:
        """Stop the clients, and check that the replicas converge and nothing stays pending (I16)."""
        for client in self.clients:
            client.is_stopped = True
        for reader in self._all_readers:
            reader.is_stopped = True
        await self._wait_until("I16: clients are not answered", self._are_tasks_done, SETTLED_WITHIN_NS)
        await self._wait_until("I16: not the same everywhere", self.watch.is_settled, SETTLED_WITHIN_NS)
        require(
            {process.database.level for process in self.processes.values()} == {CLUSTER_VERSION_MAX},
            "an upgrade is lost",
        )

    async def _check_minority_failure(self) -> None:
        """Check that while a minority stays broken, every other node resumes serving every database (I16)."""
        names = (DATABASE, SHARDED_DATABASE) if self.shard_groups() else (DATABASE,)
        places = enumerate(product(self.processes, names), len(self.clients))
        probes = [AvailabilityProbe(self, number, self._random, node, name) for number, (node, name) in places]
        for client in (*self.clients, *probes):
            client.is_stopped = False
            self.spawn(client.run())
        await self.nemesis.inject_permanent_faults()
        # The faults have now hit writes in progress. More load would only make the run longer.
        for client in self.clients:
            client.is_stopped = True
        since_ns = self.loop.now_ns + LASTING_FAULT_WARMUP_NS
        judged = [probe for probe in probes if probe.node not in self.nemesis.excused]
        while waiting := [probe for probe in judged if probe.served_ns < since_ns]:
            # Allow for the queueing of two rounds: the one that is running at `since_ns` does not count.
            queueing_ns = 2 * min(probe.round_queueing_ns for probe in waiting)
            is_in_time = self.loop.now_ns < since_ns + SERVED_WITHIN_NS + queueing_ns
            require(is_in_time, "I16: no service while faults last", *map(str, waiting), *self.watch.describe_states())
            await self._run_for(POLL_NS)
        self.increment_counter("endured")
        for probe in probes:
            probe.is_stopped = True

    async def _read_all(self) -> None:
        """Read the final value of every key, drain the feeds, and compare the index with the documents."""
        stop_ns = self.loop.now_ns + SETTLED_WITHIN_NS
        for key in [COUNTER_ID, *(f"k{number}" for number in range(self.plan.key_count))]:
            while not await self.clients[0].read(key, "linearizable"):
                self._raise_if_failed()
                require(self.loop.now_ns < stop_ns, "I16: reads are not answered", *self.watch.describe_states())
        for client in self._shard_clients:
            while not await client.read_all():
                self._raise_if_failed()
                require(
                    self.loop.now_ns < stop_ns, "I16: reads of shards are not answered", *self.watch.describe_states()
                )
        # A feed delivers a committed transaction only when its shard has finished it.
        await self._wait_until("I16: transactions stay open", self.watch.are_transactions_finished, SETTLED_WITHIN_NS)
        for reader in self._all_readers:
            await reader.drain()
        for keeper in self._keepers:
            await self._run_to_completion(
                "I16: reads after renames or splits are not answered", keeper.read_final_state()
            )
        for competitor in self._unique_clients[:1]:
            await self._run_to_completion(
                "I16: the values of a unique index are not answered", competitor.take_census()
            )
        if self.plan.has_index:
            for process in list(self.processes.values()):
                if process.directory.database_replica(DATABASE) is not None:
                    await self.gateway.call(
                        process.id, lambda p: check_index_matches_scan(p, p.new_request(REQUEST_TIMEOUT_MS), 0)
                    )
        await self._wait_until("I16: not the same everywhere", self.watch.is_settled, SETTLED_WITHIN_NS)
        self.watch.check_stored_digests()

    async def _stop_all(self) -> None:
        """Stop every node cleanly and for good. No task may remain."""
        self._is_over = True
        for process in list(self.processes.values()):
            self.stop(process, None)
        await self._wait_until("I16: nodes do not stop", lambda: not self._stopping, SETTLED_WITHIN_NS)
        left = [
            task
            for task, owner in self.loop.unfinished_tasks()
            if task is not asyncio.current_task() and not (owner is not None and owner.is_crashed)
        ]
        require(not left, "a task is left behind", *left)

    def _drain_dead_tasks(self) -> None:
        """Let the remaining tasks of dead processes finish, so that asyncio does not log warnings."""
        loop, self._is_over = self.loop, True
        for process in self._epochs:
            process.fail_waiting_calls()
            loop.resume(process)
        left = [task for task, _ in loop.unfinished_tasks()]
        for task in left:
            task.cancel()
        loop.begin_shutdown()
        if left:
            loop.run_until_complete(asyncio.wait(left, timeout=DEAD_TASKS_TIMEOUT_S))
        loop.close()

    # Conditions that are checked repeatedly ------------------------------------------------------------

    async def _run_for(self, duration_ns: int) -> None:
        stop_ns = self.loop.now_ns + duration_ns
        while self.loop.now_ns < stop_ns:
            self._raise_if_failed()
            await asyncio.sleep(POLL_NS / NS_PER_S)

    async def _wait_until(self, what: str, is_done: Callable[[], bool], within_ns: int) -> None:
        stop_ns = self.loop.now_ns + within_ns
        self._raise_if_failed()
        while not is_done():
            require(self.loop.now_ns < stop_ns, what, *self.watch.describe_states())
            await asyncio.sleep(POLL_NS / NS_PER_S)
            self._raise_if_failed()

    async def _run_to_completion(self, what: str, work: Coroutine[Any, Any, None]) -> None:
        self.spawn(work)
        await self._wait_until(what, self._tasks[-1].done, SETTLED_WITHIN_NS)

    def _raise_if_failed(self) -> None:
        if self.violation:
            raise InvariantBroken(self.violation)
        if self.loop.errors:
            raise InvariantBroken(self.loop.errors[0])
        for task in self._tasks:
            if task.done() and not task.cancelled() and (error := task.exception()) is not None:
                raise error

    async def _retry_until_success(self, act: DatabaseAction) -> Any:
        """Call the first node until the call succeeds. Use this only while there are no faults."""
        while True:
            try:
                return await self.gateway.call(
                    next(iter(self.machines)), lambda p: act(p.database, p.new_request(REQUEST_TIMEOUT_MS))
                )
            except CALL_ERRORS:
                self._raise_if_failed()
                await asyncio.sleep(0.1)

    def _is_ready(self) -> bool:
        return all(process.is_serving and not process.database.unready_reasons() for process in self.processes.values())

    def _is_index_ready(self) -> bool:
        return self.watch.index_states() == ["ready"] * min(len(self.machines), REPLICAS)

    def _all_groups_have_leaders(self) -> bool:
        return all(
            any(one.node.replicas[group].is_leader for one in self.processes.values() if group in one.node.replicas)
            for group in self.watch.groups()
        )

    def _are_tasks_done(self) -> bool:
        return all(task.done() for task in self._tasks) and not self.members.is_joining

    # Processes --------------------------------------------------------------------------------------

    def add_machine(self, like: SimulatedMachine | None = None) -> SimulatedMachine:
        self._machine_count += 1
        random, number, plan = self._random, self._machine_count, self.plan
        rate = 1 + random.choice((0.0, 0.5, 1.0)) * plan.clock_rate_error
        offset_ns = random.randrange(1, 10_000) * MS
        clock = MachineClock(self.loop, offset_ns=offset_ns, rate=rate, read_ns=plan.clock_read_ns)
        disk = Disk(self.loop, plan, Random(random.getrandbits(62)))
        machine = SimulatedMachine(number, NodeId(f"n{number}"), disk, clock, Random(random.getrandbits(62)))
        machine.segments = None if self._segments is None else Path(self._segments.name, machine.id)
        if plan.localities:
            machine.region, machine.zone = plan.localities[number - 1] if like is None else (like.region, like.zone)
            self.network.regions[machine.id] = machine.region
        return machine

    def admit(self, machine: SimulatedMachine) -> None:
        self.machines[machine.id] = machine
        self.start(machine)

    def start(self, machine: SimulatedMachine) -> None:
        """Boot a node."""
        founders = self._founders if machine.id in self._founders else ()
        addresses = {id: f"{id}:1" for id in self.machines}
        context = copy_context()
        process = SimulatedProcess(self, machine, context, founders=founders, addresses=addresses)
        context.run(CURRENT_OWNER.set, process)
        self.trace_event("start", machine.id, "", "")
        context.run(process.build)
        self.processes[machine.id] = process
        self._epochs.append(process)
        process.main = self.loop.create_task(process.start(), context=context)
        process.main.add_done_callback(partial(self._on_main_task_done, process))

    def crash(self, process: SimulatedProcess, down_ns: int, *, is_noticed: bool, loses_power: bool = True) -> None:
        """Crash a process, and restart it after `down_ns`. If `is_noticed`, its connections break visibly."""
        self.increment_counter("crashes")
        self.trace_event("crash", process.id, "", "")
        self._terminate_process(process)
        process.machine.disk.crash(loses_power=loses_power)
        if loses_power and process.machine.segments is not None:
            truncate_random_files(process.machine.segments, self._random)
        if is_noticed:
            self.network.hub.leave(process.id)
            self.gateway.fail_pending_calls(process)
        self.loop.call_later_ns(down_ns, self._restart, process.id)

    def stop(self, process: SimulatedProcess, down_ns: int | None) -> None:
        """Stop a process cleanly, and restart it after `down_ns` unless that is None."""
        self.trace_event("stop", process.id, "", "")
        del self.processes[process.id]
        self._stopping.add(process.id)
        stopping = self.loop.create_task(process.stop(), context=process.context.copy())
        stopping.add_done_callback(partial(self._on_stopped, process, down_ns))

    def pause(self, process: SimulatedProcess, duration_ns: int) -> None:
        process.is_paused = True
        self.loop.call_later_ns(duration_ns, self._resume, process)

    def transfer_leadership(self, process: SimulatedProcess, group: GroupId, target: NodeId | None) -> None:
        self.spawn(self._transfer_leadership(process.id, group, target))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a background task that belongs to the world."""
        self._tasks.append(self.loop.create_task(work))

    def _resume(self, process: SimulatedProcess) -> None:
        if process.is_paused:
            process.is_paused = False
            self.loop.resume(process)

    async def _transfer_leadership(self, node: NodeId, group: GroupId, target: NodeId | None) -> None:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_MS * NS_PER_MS / NS_PER_S):
                await self.gateway.call(node, lambda process: process.database.transfer_leader(group, target))
        except CALL_ERRORS:
            return
        self.increment_counter("transfers")

    def _restart(self, node: NodeId) -> None:
        machine = self.machines[node]
        if self._is_over:
            return
        if node not in self.processes and node not in self._stopping and not machine.is_removed:
            self.start(machine)

    def _terminate_process(self, process: SimulatedProcess) -> None:
        process.is_dead = process.is_crashed = True
        self._stopping.discard(process.id)
        if self.processes.get(process.id) is process:
            del self.processes[process.id]

    def _on_main_task_done(self, process: SimulatedProcess, main: asyncio.Task[None]) -> None:
        """Handle the end of a process's main task. That is an error, unless the node was stopped or removed."""
        if process.is_dead or main.cancelled() or (error := main.exception()) is None:
            return
        error = first_error(error)
        if isinstance(error, NodeRemoved):
            self.increment_counter("removed")
            process.machine.is_removed = True
            self._terminate_process(process)
            self.network.hub.leave(process.id)
            self.gateway.fail_pending_calls(process)
        else:
            self.report_violation(f"a task of {process.id} failed: {error!r}")

    def _on_stopped(self, process: SimulatedProcess, down_ns: int | None, stopping: asyncio.Task[None]) -> None:
        process.is_dead = True
        self._stopping.discard(process.id)
        self.gateway.fail_pending_calls(process)
        self.network.hub.leave(process.id)
        error = stopping.exception()
        if error is not None and not process.machine.disk.is_failing:
            self.report_violation(f"{process.id} could not stop: {error!r}")
        if error is None:
            process.machine.disk.files.make_durable()
        process.machine.disk.crash()
        if down_ns is not None:
            self.increment_counter("restarts")
            self.loop.call_later_ns(down_ns, self._restart, process.id)

    # Called by readers and by the checks ------------------------------------------------------------

    def ledger_of(self, group: GroupId) -> ChangeLedger:
        """Return the ledger of changes for a group of the sharded database."""
        if group not in self._ledgers:
            self._ledgers[group] = ChangeLedger(group, PERMANENT_COLLECTIONS)
        return self._ledgers[group]

    def expiring_ids(self) -> list[str]:
        return [id for client in self._expiry_clients for id in client.expiring_ids]

    def shard_groups(self) -> tuple[GroupId, ...]:
        """Return the sharded database's groups, primary shard first, or () while no node knows the database."""
        if self._wide is None:
            found = [
                process.directory.database_record(SHARDED_DATABASE)
                for process in self.processes.values()
                if process.is_serving
            ]
            self._wide = next(filter(None, found), None)
        return () if self._wide is None else (self._wide.group, *self._wide.parts)

    # Called by processes ----------------------------------------------------------------------------

    def refuses_connection(self, receiver: NodeId, sender: NodeId) -> bool:
        process = self.processes.get(receiver)
        return process is not None and process.refuses(sender)

    def on_cycle_end(self, process: SimulatedProcess) -> None:
        self.watch.on_cycle_end(process)

    def on_applied(self, process: SimulatedProcess, *applied: Any) -> None:
        self.watch.on_applied(process, *applied)

    def on_crash_point(self, process: SimulatedProcess, point: str) -> None:
        """Schedule a power loss, if one is armed for the point that the process has just reached."""
        disk = process.machine.disk
        if point in disk.crashes_on:
            disk.crashes_on.discard(point)
            delay_ns = self._random.randrange(CRASH_WITHIN_NS[point])
            self.loop.call_later_ns(delay_ns, self._run_scheduled_crash, process, context=self._context)

    def _run_scheduled_crash(self, process: SimulatedProcess) -> None:
        if not process.is_dead and not self.is_calm:
            self.crash(process, 50 * MS, is_noticed=True)

    def on_fatal_error(self, process: SimulatedProcess, error: BaseException) -> None:
        """Crash a process that reports that it cannot continue. Only a failing disk is a valid reason."""
        if process.is_dead:
            return
        if isinstance(error, DiskFailed) and process.machine.disk.is_failing:
            self.increment_counter("disk_failures")
            self.crash(process, 100 * MS, is_noticed=True, loses_power=False)
        else:
            self.report_violation(f"{process.id} cannot go on: {type(error).__name__}: {error}")

    # Called by clients, the nemesis and other actors --------------------------------------------------

    def addresses(self) -> list[NodeId]:
        return [machine.id for machine in self.machines.values() if not machine.is_removed]

    def report_violation(self, what: str) -> None:
        self.violation = self.violation or what

    def increment_counter(self, name: str) -> None:
        self.counts[name] += 1

    def trace_event(self, kind: str, sender: str, peer: str, text: str) -> None:
        """Add an event to the trace, if tracing is enabled."""
        if self.trace is not None:
            self.trace.append((self.loop.now_ns, kind, sender, peer, text))
