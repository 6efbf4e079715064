"""A clock and a world of nodes that follow the virtual time of the running loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from random import Random

from world import World

from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.simulation.nodes.event_loop import VirtualLoop


class LoopClock:
    def now_ns(self) -> int:
        return round((1000 + asyncio.get_running_loop().time()) * NS_PER_S)

    raw_ns = now_ns

    def wall_ms(self) -> int:
        return 1_800_000_000_000 + self.now_ns() // NS_PER_MS


class VirtualWorld(World):
    async def until(self, what: str, condition: Callable[[], object], timeout_s: float = 60) -> None:
        for _ in range(int(timeout_s * 10)):
            if condition():
                return
            await asyncio.sleep(0.1)
        raise AssertionError(what)


async def let_pass(seconds: float) -> None:
    """Let virtual time pass. In real time, the result of the test would depend on the speed of the machine."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    is_over = asyncio.Event()
    loop.call_later(seconds, is_over.set)
    await is_over.wait()


def run_virtually(test: Coroutine[None, None, None]) -> None:
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(Random(1), is_shuffling=False)) as runner:
        runner.run(test)
