"""Whether every healthy node serves again while a fault stays on.

The answers to clients cannot show this: those of one node, or of one shard, hide the silence of another.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from operator import sub
from typing import Final, NamedTuple

from jepsen_lite.clock import Clock
from jepsen_lite.exchange import Reply, Request
from jepsen_lite.workloads.workload import ids_in_all_shards, path_of

COLLECTION: Final = "probes"
WAIT_S_MAX: Final = 20.0
"""An election, the time until a peer counts as silent, and a lost request take about 6 s together."""
INTERVAL_S: Final = 0.3
EXCUSES: Final = frozenset(("latency", "jitter", "loss", "cut-frame", "clock-jump", "clock-rate", "descriptors"))
"""Faults under which a node that runs and has its links may still be too slow."""


class Situation(NamedTuple):
    """What a node has to cope with. When it changes, the node's time begins again."""

    side: frozenset[str]
    """The nodes that work together with it."""
    faults: Mapping[str, int]
    """The faults that are on, each with the event of its start."""


class Wait(NamedTuple):
    """How long a node did not serve in one situation."""

    node: str
    faults: Sequence[str]
    start_ns: int
    stop_ns: int
    """When the last probe failed."""
    starved_s: float
    """The time in between that the machine withheld from the harness, or from the node of the side that got least."""
    error: str

    @property
    def given_s(self) -> float:
        return (self.stop_ns - self.start_ns) / 1e9 - self.starved_s

    def __str__(self) -> str:
        return (
            f"{self.node} was healthy and had a quorum, but did not serve from {self.start_ns / 1e9:.1f} s"
            f" to {self.stop_ns / 1e9:.1f} s, during {', '.join(self.faults) or 'no fault'}: {self.error}"
        )


def probes_of(shard_count: int) -> list[Request]:
    """Return a write and a read for each shard: they take different ways to a leader."""
    paths = [path_of(COLLECTION, id) for id in ids_in_all_shards("probe", shard_count)]
    return [request for path in paths for request in (Request("PUT", path, {}), Request("GET", path))]


class Prober:
    """Whenever the situation of a node has changed, sends it each probe until it succeeds."""

    def __init__(
        self,
        probes: Sequence[Request],
        send: Callable[[Request, str], Awaitable[Reply]],
        side_of: Callable[[str], frozenset[str]],
        starved_s: Callable[[str], float],
        clock: Clock,
    ) -> None:
        """`side_of` returns nothing for a node that does not have to serve."""
        self.waits: list[Wait] = []
        self._probes = probes
        self._send = send
        self._side_of = side_of
        self._starved_s = starved_s
        self._clock = clock
        self._waiting: set[str] = set()

    def is_waiting(self) -> bool:
        """Return whether a node has yet to serve, and still has time for it."""
        return bool(self._waiting)

    async def run(self, node: str, faults: Callable[[], Mapping[str, int]]) -> None:
        """Probe a node until cancelled."""

        def situation() -> Situation | None:
            side = self._side_of(node)
            return Situation(side, faults()) if side and EXCUSES.isdisjoint(faults()) else None

        before = None
        while True:
            now = situation()
            if now is not None and now != before:
                self._waiting.add(node)
                await self._until_served(node, now, situation)
            else:
                self._waiting.discard(node)
                await self._clock.sleep(INTERVAL_S)
            before = now

    async def _until_served(self, node: str, began: Situation, situation: Callable[[], Situation | None]) -> None:
        """Probe until all has succeeded, the situation has changed, or the time is over. Note a wait."""
        clock = self._clock
        start_ns, starved_before = clock.now_ns(), self._starved(began.side)
        left, wait = list(self._probes), None
        try:
            while left and (wait is None or wait.given_s <= WAIT_S_MAX):
                # One at a time: else the probes would outnumber the clients just when the cluster is in trouble.
                answer = await self._send(left[0], node)
                if answer.outcome == "ok":
                    del left[0]
                    continue
                stop_ns = clock.now_ns()
                # In this time the clock notices a stall, and the watch a process that has ended.
                await clock.sleep(INTERVAL_S)
                if situation() != began:
                    return
                error = f"{left[0].method} {left[0].path}: {answer.error}"
                starved_s = max(map(sub, self._starved(began.side), starved_before))
                wait = Wait(node, sorted(began.faults), start_ns, stop_ns, starved_s, error)
        finally:
            if wait is not None:
                self.waits.append(wait)

    def _starved(self, side: frozenset[str]) -> list[float]:
        """Return the withheld times: a busy machine can still run the harness, which needs little, and no node."""
        return [self._clock.starved_s, *map(self._starved_s, sorted(side))]
