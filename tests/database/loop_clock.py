"""A clock for nodes that follows the virtual time of the running loop."""

from __future__ import annotations

import asyncio

from raftdoc.limits import NS_PER_MS, NS_PER_S


class LoopClock:
    def now_ns(self) -> int:
        return round((1000 + asyncio.get_running_loop().time()) * NS_PER_S)

    raw_ns = now_ns

    def wall_ms(self) -> int:
        return 1_800_000_000_000 + self.now_ns() // NS_PER_MS
