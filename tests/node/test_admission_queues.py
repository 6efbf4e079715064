"""Admission under overload, against a model of a node whose one CPU is shared by all requests in progress."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from random import Random

import pytest

from raftdoc.errors import OverBudget, Unavailable
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS, NS_PER_S, TICK_INTERVAL_MS
from raftdoc.node.admission import BUSY_LAG_NS_MIN, STARTS_PER_ITERATION_MAX, RequestAdmission, Slot
from raftdoc.node.lanes import COMPETING_LIMIT, USUAL_LIMIT, Lane
from raftdoc.node.metrics import NodeMetrics
from raftdoc.node.tenants import CpuLedger
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.simulation.nodes.event_loop import VirtualLoop
from raftdoc.telemetry.metrics import Registry
from tests.database.virtual_time import let_pass

SLICE_S = 0.002
DEFAULT_TIMEOUT_S = 10


class ModelNode:
    """Like a write, a request that has begun uses its CPU time even if its caller leaves."""

    def __init__(self, rejection_ns=0):
        self.loop = asyncio.get_running_loop()
        self.rejection_ns = rejection_ns
        self.ledger = CpuLedger(lambda: 0)
        self.ledger.add_database("shop", GroupId(1), [GroupId(1)], None)
        self.metrics = NodeMetrics(Registry())
        self.admission = RequestAdmission(self.ledger, self.now_ns, self.metrics)
        self.counts = Counter()
        self.tasks = set()
        self._runnable = deque()
        self._tick()

    def now_ns(self):
        return NS_PER_S + self.loop.now_ns

    def _tick(self):
        self.ledger.tick()
        self.admission.tick(self.now_ns(), 0)
        self.loop.call_later(TICK_INTERVAL_MS / 1000, self._tick)

    def _run_slice(self):
        left_s, done = self._runnable.popleft()
        self.ledger.by_name["shop"].charge(int(SLICE_S * NS_PER_S))
        if left_s > SLICE_S * 1.5:
            self._runnable.append((left_s - SLICE_S, done))
        else:
            done.set_result(None)
        self.ledger.thread_job_count = len(self._runnable)
        if self._runnable:
            self.loop.call_later(SLICE_S, self._run_slice)

    async def _serve(self, request, operation, cpu_s, wait_s):
        self.ledger.begin_request("shop", 0)
        try:
            if due := self.admission.admit(request, operation, 0):
                await due
            self.counts["begun"] += 1
            await let_pass(wait_s)
            if cpu_s:
                self._runnable.append((cpu_s, done := self.loop.create_future()))
                if len(self._runnable) == 1:
                    self.loop.call_later(SLICE_S, self._run_slice)
                await done
        except OverBudget:
            self.loop.advance_time(self.rejection_ns)
            return "rejected"
        except Unavailable:
            return "dropped"
        finally:
            self.admission.finish(request.slot)
        return "completed"

    async def call(self, cpu_s, *, operation="update", wait_s=0, timeout_s=DEFAULT_TIMEOUT_S, states_timeout=False):
        """Send one request, and return how it ended for its caller."""
        deadline_s = timeout_s if states_timeout else max(timeout_s, DEFAULT_TIMEOUT_S)
        request = Request(
            self.now_ns() + int(deadline_s * NS_PER_S), RequestReport(), slot=Slot(self.loop.create_future())
        )
        timer = self.loop.call_later(timeout_s, request.departure.cancel)
        result = await self._serve(request, operation, cpu_s, wait_s)
        timer.cancel()
        result = "wasted" if result == "completed" and request.departure.done() else result
        self.counts[result] += 1
        return result

    async def offer(self, rate, seconds, cpu_s, **options):
        """Start requests at random times, whether or not the earlier ones have finished."""
        random, until_s = Random(1), self.loop.time() + seconds
        while self.loop.time() < until_s:
            self.tasks.add(task := self.loop.create_task(self.call(cpu_s, **options)))
            task.add_done_callback(self.tasks.discard)
            await asyncio.sleep(random.expovariate(rate))

    async def repeat(self, client_count, seconds, cpu_s, **options):
        """Have each client send its next request when its last one has ended."""
        until_s = self.loop.time() + seconds

        async def run_client():
            while self.loop.time() < until_s:
                await self.call(cpu_s, **options)

        await asyncio.gather(*(run_client() for _ in range(client_count)))


def in_virtual_time(scenario):
    with asyncio.Runner(loop_factory=lambda: ModelLoop(Random(0), is_shuffling=False)) as runner:
        return runner.run(scenario())


class ModelLoop(VirtualLoop):
    create_task = asyncio.BaseEventLoop.create_task


@pytest.mark.parametrize("states_timeout", [False, True])
@pytest.mark.parametrize("factor", [2, 5])
@pytest.mark.parametrize(
    ("cpu_s", "timeout_s", "seconds"), [(0.004, 1, 4), (0.02, 1, 20), (0.2, 1, 240), (0.02, 5, 40)]
)
@pytest.mark.extended_cases(2)
def test_overload_leaves_most_of_the_capacity_and_ends_quickly(cpu_s, timeout_s, seconds, factor, states_timeout):
    async def scenario():
        node = ModelNode()
        await node.offer(factor / cpu_s, seconds, cpu_s, timeout_s=timeout_s, states_timeout=states_timeout)
        counts, ended_s = Counter(node.counts), node.loop.time()
        await asyncio.gather(*node.tasks)
        assert counts["completed"] * cpu_s / seconds > 0.8
        assert counts["wasted"] < 0.15 * counts["completed"]
        assert node.loop.time() - ended_s < min(3, 1.5 * timeout_s)
        assert node.metrics.rejected_requests.value == node.counts["rejected"] > 0
        assert [(queue.tenant.name, queue.operation) for queue in node.admission.list_rejecting()] == [
            ("shop", "update")
        ]

    in_virtual_time(scenario)


@pytest.mark.parametrize(
    "load",
    [
        pytest.param(lambda node: node.offer(125, 10, 0.004, timeout_s=1), id="half of the capacity"),
        pytest.param(lambda node: node.repeat(1000, 0.001, 0.004), id="a burst of 4 s of work"),
        pytest.param(lambda node: node.repeat(400, 10, 0.004), id="400 clients that wait"),
        pytest.param(lambda node: node.repeat(60, 100, 1, timeout_s=600), id="60 long scans"),
        pytest.param(lambda node: node.offer(2000, 3, 0, wait_s=1, timeout_s=2), id="a distant leader"),
    ],
)
def test_load_that_a_node_can_serve_in_time_is_not_rejected(load):
    async def scenario():
        node = ModelNode()
        await load(node)
        await asyncio.gather(*node.tasks)
        assert node.counts.keys() == {"begun", "completed"}

    in_virtual_time(scenario)


@pytest.mark.parametrize(("rejection_us", "share_min"), [(100, 0.6), (400, 0.25)], ids=["usual", "slow machine"])
def test_callers_that_retry_immediately_cannot_starve_admitted_requests(rejection_us, share_min):
    async def scenario():
        node = ModelNode(rejection_ns=rejection_us * 1000)
        await node.repeat(1000, 3, SLICE_S, timeout_s=1, states_timeout=True)
        assert node.counts["completed"] * SLICE_S / node.loop.time() > share_min

    in_virtual_time(scenario)


def test_delayed_rejection_arrives_before_the_deadline():
    async def scenario():
        node = ModelNode()
        await asyncio.gather(*(node.call(0.1, timeout_s=60) for _ in range(USUAL_LIMIT)))
        flood = asyncio.create_task(node.repeat(3000, 0.001, 0.1, timeout_s=60))
        await let_pass(0.03)
        began_s = node.loop.time()
        assert await node.call(0.1, timeout_s=0.1, states_timeout=True) == "rejected"
        assert 0.05 < node.loop.time() - began_s < 0.1
        await flood

    in_virtual_time(scenario)


@pytest.mark.parametrize(("client_count", "is_rationed"), [(40, False), (400, True)])
def test_connections_are_rationed_only_while_a_queue_is_long(client_count, is_rationed):
    async def scenario():
        node = ModelNode()
        load = asyncio.create_task(node.repeat(client_count, 1, 0.004))
        await let_pass(0.9)
        assert all(node.admission.count_connection() for _ in range(1000)) != is_rationed
        await load
        await let_pass(0.05)
        assert all(node.admission.count_connection() for _ in range(1000))

    in_virtual_time(scenario)


@pytest.mark.parametrize("operation", ["insert", "update"])
def test_short_requests_get_through_beside_long_ones(operation):
    async def scenario():
        node = ModelNode()
        scans = asyncio.create_task(node.repeat(USUAL_LIMIT + 4, 1, 5, timeout_s=600))
        await let_pass(1)
        assert {await node.call(0.002, operation=operation, timeout_s=0.5) for _ in range(20)} == {"completed"}
        await scans

    in_virtual_time(scenario)


@pytest.mark.parametrize("client_count", [40, 64, 500])
def test_lane_widens_for_fast_requests_that_finish_together_like_the_writes_of_one_entry(client_count):
    lane = Lane()
    for _ in range(100):
        lane.running_count = min(client_count, int(lane.limit))
        while lane.running_count:
            lane.on_finished(5 * NS_PER_MS, is_wasted=False, is_saturated=True)
    assert client_count <= lane.limit <= 2 * client_count


def test_request_whose_caller_leaves_the_queue_never_begins():
    async def scenario():
        node = ModelNode()
        running = asyncio.create_task(node.repeat(USUAL_LIMIT, 0.001, 0.1))
        await let_pass(0.05)
        assert await node.call(0.1, timeout_s=0.01) == "dropped"
        await running
        assert (node.counts["begun"], node.metrics.abandoned_requests.value) == (USUAL_LIMIT, 1)

    in_virtual_time(scenario)


def test_lagging_event_loop_starts_a_bounded_number_of_requests_per_iteration():
    async def scenario():
        node = ModelNode()
        await node.repeat(500, 0.5, 0, wait_s=0.1)
        node.loop.advance_time(200 * NS_PER_MS)
        node.ledger.begin_request("shop", 0)
        requests = [
            Request(node.now_ns() + NS_PER_S, RequestReport(), slot=Slot()) for _ in range(3 * STARTS_PER_ITERATION_MAX)
        ]
        waits = [node.admission.admit(request, "update", 0) for request in requests]
        started_counts = []
        for _ in range(4):
            started_counts.append(
                sum(bool(request.slot.started_ns) for request in requests) // STARTS_PER_ITERATION_MAX
            )
            await asyncio.sleep(0)
        assert started_counts == [0, 1, 2, 3]
        await asyncio.gather(*waits)

    in_virtual_time(scenario)


def test_a_busy_event_loop_whose_ticks_are_often_on_time_is_not_taken_for_an_idle_one():
    class LoopBoundNode(ModelNode):
        """Its work runs on the event loop in slices so short that only every fifth tick is late."""

        tick_count = peak_running_count = 0

        def _tick(self):
            self.tick_count += 1
            self.ledger.thread_job_count = 0
            is_late = self._runnable and not self.tick_count % 5
            self.admission.tick(self.now_ns(), BUSY_LAG_NS_MIN if is_late else 0)
            self.peak_running_count = max(self.peak_running_count, len(self._runnable))
            self.loop.call_later(TICK_INTERVAL_MS / 1000, self._tick)

    async def scenario():
        node = LoopBoundNode()
        await node.offer(500, 2, 0.004)
        node.peak_running_count = 0
        await node.offer(500, 3, 0.004)
        await asyncio.gather(*node.tasks)
        return node.peak_running_count

    assert in_virtual_time(scenario) <= USUAL_LIMIT


@pytest.mark.parametrize(("cpu_s", "seconds"), [(0.004, 4), (0.1, 40)])
def test_idle_node_does_not_overload_the_peer_that_runs_its_requests(cpu_s, seconds):
    class IdleNode(ModelNode):
        """The model's CPU belongs to a peer, which reports its saturation at every fourth tick."""

        tick_count = 0

        def _tick(self):
            self.tick_count += 1
            self.ledger.thread_job_count = 0
            if self._runnable and not self.tick_count % 4:
                self.admission.on_peer_saturated()
            super()._tick()

    async def scenario():
        node = IdleNode()
        await node.offer(5 / cpu_s, seconds, cpu_s, timeout_s=1)
        completed = node.counts["completed"]
        await asyncio.gather(*node.tasks)
        assert completed * cpu_s / seconds > 0.7

    in_virtual_time(scenario)


@pytest.mark.parametrize(("is_competing", "limit"), [(False, USUAL_LIMIT), (True, COMPETING_LIMIT)])
def test_lane_of_slow_requests_narrows_only_while_they_compete(is_competing, limit):
    lane = Lane(fastest_ns=NS_PER_MS)

    def finish_slow_requests(*, is_competing):
        for _ in range(2000):
            lane.running_count = int(lane.limit)
            if is_competing:
                lane.on_competition()
            lane.on_finished(200 * NS_PER_MS, is_wasted=False, is_saturated=True)

    finish_slow_requests(is_competing=is_competing)
    assert int(lane.limit) == limit
    finish_slow_requests(is_competing=False)
    assert int(lane.limit) == USUAL_LIMIT
