"""The loop and the clock of tests whose course must not depend on the speed of the machine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import pytest

from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.simulation.nodes.event_loop import VirtualLoop

TURN_NS_MAX = 500_000
LOOK_NS = 5000


class SteadyLoop(VirtualLoop):
    """Every turn takes a little time, so timers also fire beside a task that never rests."""

    # The simulator keeps finished tasks, but tests look at what is freed.
    create_task = asyncio.BaseEventLoop.create_task
    # Python closes an abandoned asynchronous generator this way.
    call_soon_threadsafe = VirtualLoop.call_soon

    def __init__(self, seed: int) -> None:
        super().__init__(Random(seed), is_shuffling=False)
        self._resting_count = 0

    def rest(self) -> None:
        """Note that the running task only waits for others. If no other is ready, time goes on to the next timer."""
        self._resting_count += 1

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Run the work a few turns later, and hand on whatever it raises."""

        async def work() -> Any:
            await let_pass(self._random.randrange(5 * TURN_NS_MAX) / NS_PER_S)
            return func(*args)

        return self.create_task(work())

    def _note_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        super()._note_error(loop, context)
        # Tests also look for unhandled exceptions in the log.
        self.default_exception_handler(context)

    def _run_once(self) -> None:
        self.spend(self._random.randrange(TURN_NS_MAX))
        if self._timers and len(self._handles) == self._resting_count:
            self.now_ns = max(self.now_ns, self._timers[0][0])
        self._resting_count = 0
        super()._run_once()


class WorkClock:
    """Every look at it takes a little time, so work that continues in slices of time has more than one."""

    def __init__(self, loop: SteadyLoop) -> None:
        self._loop = loop

    def now_ns(self) -> int:
        self._loop.spend(LOOK_NS)
        return self.raw_ns()

    def raw_ns(self) -> int:
        return 1000 * NS_PER_S + self._loop.now_ns

    def wall_ms(self) -> int:
        return 1_800_000_000_000 + self.raw_ns() // NS_PER_MS


async def let_pass(seconds: float) -> None:
    """Let virtual time pass. In real time, the result of the test would depend on the speed of the machine."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    is_over = asyncio.Event()
    loop.call_later(seconds, is_over.set)
    await is_over.wait()


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """The hook by which a `conftest.py` runs the tests of its folder in virtual time."""
    if item.get_closest_marker("real_time"):
        return {"real": asyncio.new_event_loop}
    return {f"seed{seed}": partial(SteadyLoop, seed) for seed in range(config.getoption("--loop-seeds"))}
