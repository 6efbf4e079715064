"""The last hour of a node's metrics, in memory with one row per step, so that plots need no other server.

history = MetricsHistory()
history.add(("requests_per_s",), rate(lambda: requests.value))
history.take(now_ms)                       once in each step
history.since(0)                           {"times_ms": [...], "series": {"requests_per_s": [...]}}
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from math import isnan, nan
from typing import Any, Final, TypeAlias

from raftdoc.telemetry.metrics import Histogram

STEP_MS: Final = 10_000
STEP_COUNT: Final = 360
SUSTAINED_STEPS: Final = 6
"""One minute. Shorter spikes do not justify an alert."""
SIGNIFICANT_DIGITS: Final = 4
"""The significant digits that are kept of each sample."""

SeriesSource: TypeAlias = Callable[[float], Sequence[float]]
"""Called once per step with the seconds since the last step. Returns a number, or `nan`, for each of its series."""


class MetricsHistory:
    def __init__(self) -> None:
        self._names: list[str] = []
        self._sources: list[SeriesSource] = []
        self._rows: deque[tuple[int, array[float]]] = deque(maxlen=STEP_COUNT)
        self._taken_ms: int | None = None

    def add_series(self, names: Iterable[str], source: SeriesSource) -> None:
        """Add series and their source. All series must be added before the first step."""
        assert not self._rows, names
        self._names += names
        self._sources.append(source)

    def record_step(self, now_ms: int) -> None:
        """Record a step that ends now. The first step only sets the baseline of the rates."""
        before_ms, self._taken_ms = self._taken_ms, now_ms
        elapsed_s = STEP_MS / 1000 if before_ms is None or now_ms <= before_ms else (now_ms - before_ms) / 1000
        row = array("d", [_round_sample(number) for source in self._sources for number in source(elapsed_s)])
        assert len(row) == len(self._names), (len(row), self._names)
        if before_ms is not None:
            self._rows.append((now_ms, row))

    def series_since(self, time_ms: int) -> dict[str, Any]:
        """Return the steps that ended after a time, as one list per series. Unknown values are `nan`."""
        rows = [row for row in self._rows if row[0] > time_ms]
        columns = zip(*[row for _, row in rows], strict=True) if rows else [()] * len(self._names)
        series = {name: list(column) for name, column in zip(self._names, columns, strict=True)}
        return {"times_ms": [time for time, _ in rows], "series": series}

    def sustained_minimum(self, name: str) -> float | None:
        """Return the minimum of a series over the last minute, or None if any of those steps is unknown."""
        if len(self._rows) < SUSTAINED_STEPS:
            return None
        column = self._names.index(name)
        numbers = [self._rows[-back][1][column] for back in range(1, SUSTAINED_STEPS + 1)]
        return None if any(map(isnan, numbers)) else min(numbers)


def build_rate_source(total: Callable[[], float]) -> SeriesSource:
    """Return a source that reports the per-second growth of a running total."""
    before = total()

    def read(elapsed_s: float) -> tuple[float]:
        nonlocal before
        now = total()
        grown, before = now - before, now
        return (grown / elapsed_s,)

    return read


class HistogramWindow:
    """Tracks the observations that some histograms have received since they were last read."""

    def __init__(self) -> None:
        self._before: list[int] = []

    def take_new_counts(self, histograms: Sequence[Histogram]) -> list[int]:
        """Return the new observations per bucket, summed over the histograms, which must have the same bounds."""
        counts = [sum(column) for column in zip(*[histogram.counts for histogram in histograms], strict=True)]
        before, self._before = self._before or [0] * len(counts), counts
        return [now - then for now, then in zip(counts, before, strict=True)]


def quantile(share: float, bounds: Sequence[float], counts: Sequence[int]) -> float:
    """Return a quantile of the observations, estimated from their buckets, or `nan` if there are none.

    Observations are assumed to be uniform within a bucket. If the quantile is above all bounds, the last bound is
    returned.
    """
    wanted = share * sum(counts)
    if not wanted:
        return nan
    below, seen = 0.0, 0
    for bound, count in zip(bounds, counts, strict=False):
        if seen + count >= wanted:
            return below + (bound - below) * (wanted - seen) / count
        below, seen = bound, seen + count
    return below


def _round_sample(number: float) -> float:
    return float(f"{number:.{SIGNIFICANT_DIGITS}g}")
