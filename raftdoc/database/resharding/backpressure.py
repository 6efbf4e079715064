"""Slows down the writers of a database whose split cannot keep up with them.

Backpressure starts when the copy has not gained on the change log for a while. Writers and the copy then take turns.
The leaders of the old groups hold writes in their queues until the copy has read twice as many bytes of the log as the
writers added in their last window. So the backlog shrinks in every cycle. The length of the writers' window adapts to
keep the holds short. Backpressure ends when the copy has caught up, or when the writers have slowed down on their own.

This uses the same holds as consistent snapshots. They expire, so writes resume if the coordinator dies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from raftdoc.database import rpcs
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import fan_out_best_effort
from raftdoc.routing.rpc.encoding import RpcKind
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.telemetry.metrics import Counter

CATCH_UP_RATIO_MIN: Final = 1.25
"""The minimum ratio of the copy's read rate to the log's growth rate. Below it, the backlog shrinks too slowly."""
CATCH_UP_RATIO_TARGET: Final = 2
"""The ratio of the copy's read rate to the log's growth rate that backpressure normally enforces."""
HOLD_MS_TARGET: Final = 150
"""The target length of a hold. The writers' window doubles after a shorter hold, and halves after one more than twice
as long.
"""
HOLD_MS_SOFT_LIMIT: Final = 500
"""After this time, a hold ends as soon as the copy has reached CATCH_UP_RATIO_MIN."""
HOLD_MS_MAX: Final = 2000
"""A fifth of the default request timeout. A hold lasts this long only if writers queue many megabytes at once."""
WRITE_WINDOW_MS_MIN: Final = 5
WRITE_WINDOW_MS_MAX: Final = 320
"""Backpressure ends if the writers' window would grow beyond this."""


class SplitBackpressure:
    def __init__(
        self, record: DatabaseRecord, dispatcher: RpcDispatcher, now_ns: Callable[[], int], held_seconds: Counter
    ) -> None:
        self._record = record
        self._dispatcher = dispatcher
        self._now_ns = now_ns
        self._held_seconds = held_seconds
        self._name = f"split-{record.group}-{record.resharding.ticket}"
        self._window_ms = WRITE_WINDOW_MS_MIN
        self.is_holding = False
        self.futile_count = 0
        """The number of consecutive maximum-length holds that have not reduced the backlog."""
        self._reset_measurement()

    def record_progress(self, *, read_bytes: int, written_bytes: int) -> None:
        """Count how much of the change logs the copy has read, and how much they have grown."""
        self._read_bytes += read_bytes
        self._written_bytes += written_bytes

    def on_caught_up(self) -> None:
        self.futile_count = 0
        if not self.is_holding:
            self._reset_measurement()

    async def adjust(self, patience_ms: int) -> None:
        """Start, continue or end backpressure. Call this after each round of the copy that leaves a backlog.

        `patience_ms` is the period within which the copy has to gain on the writers to avoid backpressure.
        """
        elapsed_ms = (self._now_ns() - self._begun_ns) // NS_PER_MS
        if self.is_holding:
            gain = CATCH_UP_RATIO_TARGET if elapsed_ms < HOLD_MS_SOFT_LIMIT else CATCH_UP_RATIO_MIN
            if self._read_bytes > gain * self._written_bytes or elapsed_ms >= HOLD_MS_MAX:
                await self._open_write_window(elapsed_ms)
        elif elapsed_ms >= patience_ms and self._read_bytes > CATCH_UP_RATIO_MIN * self._written_bytes:
            self._reset_measurement()
        elif elapsed_ms >= patience_ms:
            self._window_ms = WRITE_WINDOW_MS_MIN
            await self.hold_writes()

    async def hold_writes(self) -> None:
        """Hold back the writes of all old groups, unless they are already held."""
        if not self.is_holding:
            self.is_holding = True
            self._reset_measurement()
            await self._send_to_leaders(rpcs.HOLD_WRITES, HOLD_MS_MAX)

    async def release_writes(self) -> None:
        """Let the held writes continue."""
        if self.is_holding:
            self.is_holding = False
            self._held_seconds.value += min(self._now_ns() - self._begun_ns, HOLD_MS_MAX * NS_PER_MS) / NS_PER_S
            await self._send_to_leaders(rpcs.RELEASE_PINS, None)
            self._reset_measurement()

    async def _open_write_window(self, held_ms: int) -> None:
        self.futile_count = 0 if self._read_bytes > self._written_bytes else self.futile_count + 1
        if held_ms >= HOLD_MS_MAX:
            self._window_ms = WRITE_WINDOW_MS_MIN
        elif held_ms < max(HOLD_MS_TARGET, self._window_ms):
            self._window_ms *= 2
        elif held_ms > 2 * HOLD_MS_TARGET:
            self._window_ms = max(WRITE_WINDOW_MS_MIN, self._window_ms // 2)
        await self.release_writes()
        if self._window_ms <= WRITE_WINDOW_MS_MAX:
            await asyncio.sleep(self._window_ms * NS_PER_MS / NS_PER_S)
            await self.hold_writes()

    def _reset_measurement(self) -> None:
        self._begun_ns, self._read_bytes, self._written_bytes = self._now_ns(), 0, 0

    async def _send_to_leaders(self, kind: RpcKind[Any], argument: int | None) -> None:
        """Send an RPC to the leader of each old group. If a group misses it, only one cycle is less effective."""
        record, ask = self._record, self._dispatcher.dispatch_to_leader
        request = self._dispatcher.internal_request(self._now_ns() + HOLD_MS_MAX * NS_PER_MS)
        sent = [ask(group, kind, request, record.name, self._name, argument) for group in (record.group, *record.parts)]
        await fan_out_best_effort(sent)
