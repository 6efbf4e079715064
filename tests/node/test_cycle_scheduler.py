"""When a cycle starts, with a CPU clock that only the test advances."""

from __future__ import annotations

import asyncio

from raftdoc.limits import NS_PER_MS
from raftdoc.node.cycle_scheduler import OTHER_WORK_NS_MAX, OTHER_WORK_RATIO_MAX, CycleScheduler
from tests.node.test_fairness import run_iterations


class Rig:
    def __init__(self, *, cycle_ms: int, is_saturated: bool = True, has_work_left: bool = False) -> None:
        self.cpu_ns, self.cycle_ms, self.has_work_left = 0, cycle_ms, has_work_left
        self.work_count = 0
        self.work_counts: list[int] = []
        """For each cycle, the milliseconds of other work before it."""
        self.scheduler = CycleScheduler(self.run_cycle, lambda: is_saturated, lambda: self.cpu_ns)

    def run_cycle(self) -> bool:
        self.cpu_ns += self.cycle_ms * NS_PER_MS
        self.work_counts.append(self.work_count)
        self.work_count = 0
        return self.has_work_left

    def work(self, count: int) -> None:
        """In each of `count` iterations, serve a request that needs a cycle and takes a millisecond."""
        if not self.scheduler.is_scheduled:
            self.scheduler.schedule()
        self.cpu_ns += NS_PER_MS
        self.work_count += 1
        if count > 1:
            asyncio.get_running_loop().call_soon(self.work, count - 1)

    async def count_work_between_cycles(self, count: int) -> list[int]:
        self.work(count)
        await run_iterations(count + 2)
        assert not self.scheduler.is_scheduled
        return self.work_counts


async def test_node_with_spare_time_runs_a_cycle_in_every_iteration() -> None:
    assert await Rig(cycle_ms=2, is_saturated=False).count_work_between_cycles(4) == [1, 1, 1, 1]


async def test_saturated_node_runs_the_cycle_once_it_has_no_other_work() -> None:
    assert await Rig(cycle_ms=2).count_work_between_cycles(6) == [1, 5]


async def test_cheap_cycle_is_postponed_only_in_proportion_to_its_cost() -> None:
    assert max(await Rig(cycle_ms=1).count_work_between_cycles(30)) == OTHER_WORK_RATIO_MAX


async def test_endless_work_postpones_an_expensive_cycle_by_a_bounded_time() -> None:
    assert max(await Rig(cycle_ms=50).count_work_between_cycles(30)) == OTHER_WORK_NS_MAX // NS_PER_MS


async def test_cycle_that_continues_a_backlog_is_not_postponed() -> None:
    assert await Rig(cycle_ms=2, has_work_left=True).count_work_between_cycles(4) == [1, 1, 1, 1]
