"""Health rules about one node's clock, disk, CPU and background work."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftdoc.cluster.diagnostics.findings.facts import GIB, ClusterFacts, Finding, GroupFacts, format_age, join_names
from raftdoc.ids import CATALOG_GROUP
from raftdoc.limits import WALL_CLOCK_SKEW_MS_MAX

SKEW_MS_MIN: Final = WALL_CLOCK_SKEW_MS_MAX // 2
DISK_FREE_FRACTION_MIN: Final = 0.1
"""A disk with a smaller fraction of free space is reported as nearly full."""
FSYNC_MS_MIN: Final = 50
LOOP_LAG_MS_MIN: Final = 50


def check_clock_skew(cluster: ClusterFacts) -> Iterator[Finding]:
    for node, report in cluster.reports.items():
        skew_ms = abs(report.clock_skew_ms)
        if skew_ms > SKEW_MS_MIN:
            may_lead = skew_ms <= WALL_CLOCK_SKEW_MS_MAX
            yield Finding(
                "warning" if may_lead else "critical",
                "clock_wrong",
                f"The clock of {node} is {skew_ms / 1000:.1f} s {'ahead' if report.clock_skew_ms > 0 else 'behind'}"
                f"{'.' if may_lead else ': it avoids leading.'}",
                "Look at its time service (chrony, systemd-timesyncd).",
                node,
            )


def check_failing_tasks(cluster: ClusterFacts) -> Iterator[Finding]:
    groups = {group.id: group for group in cluster.groups}
    for node, report in cluster.reports.items():
        for id, work in report.failing:
            if (group := groups.get(id)) is not None:
                yield group.build_finding(
                    "warning",
                    "work_fails",
                    f"{group.name} has background work that failed on {node} in the last minutes: {work}.",
                    f"That is a bug: please report it with the traceback in the log of {node}. The node tries again.",
                    node,
                )


def check_log_time_ahead(cluster: ClusterFacts) -> Iterator[Finding]:
    """Report groups whose log time is ahead of the clocks.

    Log time never goes back. So if a majority's clocks ran ahead and were then corrected, log time stands still.
    """
    groups = {group.id: group for group in cluster.groups}
    for report in cluster.reports.values():
        for id, ahead_ms in report.ahead:
            group = groups.get(id, GroupFacts(id, ()))
            yield group.build_finding(
                "warning",
                "time_ahead",
                f"{group.name} is {format_age(ahead_ms)} ahead of the clocks: they were wrong when it was written to. "
                "Until "
                "they get there, all its changes have the same time.",
                "Nothing else depends on this time: it ends by itself."
                if id == CATALOG_GROUP
                else "Backups cannot tell these changes apart by their time. A copy has the right time: raftdoc copy.",
            )


def check_disk_space(cluster: ClusterFacts) -> Iterator[Finding]:
    help = "Enlarge the volume, or delete documents or databases."
    help_if_full = (
        "Enlarge the volume, or delete documents or databases: it continues when twice disk_reserve_bytes are free. "
        "If deletes fail too, start it with a smaller disk_reserve_bytes."
    )
    for node, report in cluster.reports.items():
        free, size = report.disk_free_bytes, report.disk_size_bytes
        if report.is_disk_full:
            yield Finding(
                "critical", "disk_full", f"The disk of {node} is full: it refuses writes.", help_if_full, node
            )
        elif free is not None and size and free < size * DISK_FREE_FRACTION_MIN:
            text = f"The disk of {node} is nearly full: {free / GIB:.1f} GiB of {size / GIB:.0f} GiB are free."
            yield Finding("warning", "disk_nearly_full", text, help, node)


def check_hung_disks(cluster: ClusterFacts) -> Iterator[Finding]:
    """Report hung disks. A write that never completes does not show up in `fsync_ms`."""
    for node, report in cluster.reports.items():
        if report.is_disk_hung:
            yield Finding(
                "critical",
                "disk_hangs",
                f"The disk of {node} has not finished a write for seconds: the node stores nothing new.",
                "Look at its volume, and at the log of its kernel. The node continues when the disk does.",
                node,
            )


def check_slow_disks(cluster: ClusterFacts) -> Iterator[Finding]:
    for node, report in cluster.reports.items():
        if report.fsync_ms is not None and report.fsync_ms > FSYNC_MS_MIN:
            yield Finding(
                "warning",
                "disk_slow",
                f"{node} waits {report.fsync_ms:.0f} ms for each write to its disk.",
                "Every write of a client waits for the disks of a majority. Use a disk with a faster fsync.",
                node,
            )


def check_event_loop_lag(cluster: ClusterFacts) -> Iterator[Finding]:
    for node, report in cluster.reports.items():
        if report.loop_lag_ms is not None and report.loop_lag_ms > LOOP_LAG_MS_MIN:
            yield Finding(
                "warning",
                "node_busy",
                f"{node} is overloaded: its loop is {report.loop_lag_ms:.0f} ms late.",
                "Look for heavy requests (raftdoc diagnostics slow), or for something else that uses the machine.",
                node,
            )


def check_slow_interpreter(cluster: ClusterFacts) -> Iterator[Finding]:
    slow = [node for node, report in cluster.reports.items() if report.is_unoptimised]
    if slow:
        yield Finding(
            "notice",
            "interpreter_slow",
            f"The Python of {join_names(slow)} was built without optimisation: raftdoc is 10 to 20 % slower.",
            "Use the Python of your distribution, or one built with --enable-optimizations.",
            slow[0] if len(slow) == 1 else None,
        )
