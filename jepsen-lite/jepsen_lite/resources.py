"""Samples the memory, descriptors, disk use, CPU time and writes of the nodes, and checks that they level off."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from jepsen_lite.clock import Clock
from jepsen_lite.cluster import Cluster, process_tree
from raftdoc.limits import KIB, MIB, NS_PER_S
from raftdoc.simulation.checkers.verdict import CheckReport, build_report

MONTH_SETTINGS: Final = {
    "flush-bytes": "512KiB",
    "log-bytes-max": "16MiB",
    "block-cache-bytes": "4MiB",
    "log-cache-bytes": "1MiB",
}
"""With the defaults, the log, the write buffers and the caches would fill for hours."""
SOAK_SETTINGS: Final = MONTH_SETTINGS | {"idempotency-retention-ms": "2m"}
"""In real time, the idempotency records would accumulate for a day."""
SOAK_SPLIT_INTERVAL_S: Final = 30.0
"""Retired shards are empty, but stay for a day. At this interval their memory is well within the tolerance."""
INTERVAL_S: Final = 2.0
WARM_UP_S: Final = 15 * 60.0
"""Data may accumulate until then: replaced files are retained for ten minutes, and the records of their deletion for
three more.
"""
WINDOW_S_MIN: Final = 5 * 60.0
"""Each of the two compared windows has to span several flushes, compactions, splits and backups."""
MONTH_WARM_UP_SHARE: Final = 1 / 3
MONTH_DAYS_MIN: Final = 9
"""With an advancing clock, the first third of a run is the warm-up. It must outlast the retentions of three days."""
MONTH_S_MIN: Final = 9 * 60.0
"""Memory rises for the first three minutes, and each window needs several backups and flushes."""
CLUSTER: Final = "the cluster"
BLOCK_BYTES: Final = 512
"""The unit of `st_blocks`."""


class ResourceSample(NamedTuple):
    """The resources of one node with all its processes."""

    time_s: float
    node: str
    pid: int
    memory_bytes: int
    descriptors: int
    disk_bytes: int
    cpu_us: int = 0
    written_bytes: int = 0
    """The bytes written to files and sockets. Like the CPU time, they count from the start of the process.

    Linux's count for the disk alone charges a whole cached folio, up to a megabyte, for each small write to the log.
    """
    operation_count: int = 0
    """The operations that all clients have completed so far."""


class Tolerance(NamedTuple):
    """How much a resource may rise from one window to the next."""

    share: float
    amount: int
    is_reset_by_restart: bool = False


TOLERANCES: Final[Mapping[str, Tolerance]] = {
    "memory_bytes": Tolerance(0.05, 4 * MIB, is_reset_by_restart=True),
    "descriptors": Tolerance(0.10, 5, is_reset_by_restart=True),
    "disk_bytes": Tolerance(0.15, 2 * MIB, is_reset_by_restart=False),
}
"""In a 30-minute run, anything that grows steadily from zero rises by 40 % between the windows. Memory has the smallest
tolerance, because most of it is the interpreter and its libraries, which do not grow.
"""
COST_TOLERANCES: Final[Mapping[str, Tolerance]] = {"cpu_us": Tolerance(0.25, 0), "written_bytes": Tolerance(0.25, KIB)}
"""For the cost of one operation. The mix of operations is fixed, but the windows differ in their faults and backups."""


class Trend(NamedTuple):
    """A resource in the two windows: the median of a level, or the mean of a cost."""

    resource: str
    subject: str
    tolerance: Tolerance
    early: float
    late: float

    @property
    def is_growing(self) -> bool:
        return self.late > self.early * (1 + self.tolerance.share) + self.tolerance.amount

    def __str__(self) -> str:
        return f"{self.resource} of {self.subject}: {self.early:,.0f}, then {self.late:,.0f}"


class ResourceSampler:
    def __init__(self, cluster: Cluster, clock: Clock, count_operations: Callable[[], int]) -> None:
        self.samples: list[ResourceSample] = []
        self._cluster = cluster
        self._clock = clock
        self._count_operations = count_operations

    async def run(self) -> None:
        """Sample the running founders until cancelled."""
        while True:
            for node in self._cluster.founders:
                if (pid := self._cluster.pid(node)) is not None:
                    usage = await asyncio.to_thread(measure_resources, pid, self._cluster.data_directory(node))
                    if usage is not None:
                        time_s = self._clock.now_ns() / NS_PER_S
                        self.samples.append(ResourceSample(time_s, node, pid, *usage, self._count_operations()))
            await asyncio.sleep(INTERVAL_S)


def measure_resources(pid: int, data: Path) -> tuple[int, int, int, int, int] | None:
    """Return the five measured fields of a `ResourceSample`, for a process with its descendants, and a directory.

    Return None if one of the processes has just ended, or if the system has no /proc.
    """
    try:
        processes = [Path(f"/proc/{one}") for one in process_tree(pid)]
        pages = sum(int((process / "statm").read_text().split()[1]) for process in processes)
        descriptors = sum(len(list((process / "fd").iterdir())) for process in processes)
        # These fields of `stat` are the user and system time of the process, and of its children that have ended.
        stats = [(process / "stat").read_text().rpartition(")")[2].split() for process in processes]
        ticks = sum(int(field) for fields in stats for field in fields[11:15])
        counters = [(process / "io").read_text().split() for process in processes]
        written_bytes = sum(int(words[words.index("wchar:") + 1]) for words in counters)
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return None
    cpu_us = ticks * 1_000_000 // os.sysconf("SC_CLK_TCK")
    return pages * os.sysconf("SC_PAGE_SIZE"), descriptors, sum(_file_sizes(data)), cpu_us, written_bytes


def _file_sizes(directory: Path) -> Iterator[int]:
    for folder, _, names in os.walk(directory):
        for name in names:
            # Log segments and tables are deleted all the time.
            with suppress(FileNotFoundError):
                yield Path(folder, name).stat().st_blocks * BLOCK_BYTES


def check_resources(samples: Sequence[ResourceSample], days: int = 0) -> CheckReport:
    """Check that no resource rises by more than its tolerance. `days` is the time that passed on the nodes' clock."""
    end_s = max((sample.time_s for sample in samples), default=0.0)
    if end_s < (needed_s := MONTH_S_MIN if days else WARM_UP_S + 2 * WINDOW_S_MIN):
        return build_report("resources", [], [f"the samples cover {end_s:.0f} s, and a verdict needs {needed_s:.0f} s"])
    if 0 < days < MONTH_DAYS_MIN:
        return build_report("resources", [], [f"{days} days have passed, and a verdict needs {MONTH_DAYS_MIN}"])
    trends = measure_trends(samples, days)
    illegal = [
        f"{one.resource} of {one.subject} does not level off: it rose from {one.early:.0f} to {one.late:.0f}"
        for one in trends
        if one.is_growing
    ]
    subjects, resources = {one.subject for one in trends}, {one.resource for one in trends}
    unknown = [f"{node} was not sampled in both windows" for node in sorted({one.node for one in samples} - subjects)]
    if "memory_bytes" not in resources:
        unknown.append("every node was restarted, which hides leaks of memory and descriptors")
    if CLUSTER not in subjects:
        unknown.append("the clients completed no operations in a window")
    return build_report("resources", illegal, unknown)


def measure_trends(samples: Sequence[ResourceSample], days: int = 0) -> list[Trend]:
    """Compare the two halves of the time after the warm-up.

    A restart hides a memory or descriptor leak, so these are measured only on nodes that ran from start to end. Costs
    are summed over the nodes, because they move with the leaders.
    """
    end_s = max((sample.time_s for sample in samples), default=0.0)
    start_s = end_s * MONTH_WARM_UP_SHARE if days else WARM_UP_S
    middle_s = (start_s + end_s) / 2
    early = [one for one in samples if start_s <= one.time_s < middle_s]
    late = [one for one in samples if one.time_s >= max(start_s, middle_s)]
    trends = []
    for node in sorted({one.node for one in early} & {one.node for one in late}):
        was_restarted = len({one.pid for one in samples if one.node == node}) > 1
        for resource, tolerance in TOLERANCES.items():
            if not (was_restarted and tolerance.is_reset_by_restart):
                levels = (median(getattr(one, resource) for one in each if one.node == node) for each in (early, late))
                trends.append(Trend(resource, node, tolerance, *levels))
    if all(each and _count_operations(each) for each in (early, late)):
        for counter, tolerance in COST_TOLERANCES.items():
            costs = (_sum_increases(each, counter) / _count_operations(each) for each in (early, late))
            trends.append(Trend(f"{counter} per operation", CLUSTER, tolerance, *costs))
    return trends


def _count_operations(window: Sequence[ResourceSample]) -> int:
    return max(one.operation_count for one in window) - min(one.operation_count for one in window)


def _sum_increases(window: Sequence[ResourceSample], counter: str) -> int:
    """Return how much a counter has risen in all processes. Each start of a node counts from its first sample."""
    values: dict[tuple[str, int], list[int]] = defaultdict(list)
    for one in window:
        values[one.node, one.pid].append(getattr(one, counter))
    return sum(max(each) - each[0] for each in values.values())
