"""Decides whether an error in a node's background work ends just that attempt, or stops the node.

    with background_tasks.suppress_failure("deleting chunks of files", group):
        ...

A background task's work is determined by the replicated state, so the next leader would hit the same bug. If that
stopped the node, one database would bring down all nodes in turn. A background task changes the state only through
commands, and rediscovers its work in each round. So it can safely continue after any error.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import walk_tb
from typing import Final

from raftdoc.errors import TRANSIENT_ERRORS, Fatal, NotFound
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S
from raftdoc.telemetry.log import RepeatSuppressor
from raftdoc.telemetry.metrics import Registry

log = logging.getLogger("raftdoc.database")

FAILURE_REPORT_WINDOW_NS: Final = 300 * NS_PER_S
"""How long work is reported as failing after it hit a bug. The slowest tasks run only every few minutes."""

FailingTask = tuple[GroupId, str]
"""A group, and a description of its background work that hit a bug."""


class BackgroundTasks:
    def __init__(self, now_ns: Callable[[], int], registry: Registry, on_bug: Callable[[Exception], None]) -> None:
        self._now_ns = now_ns
        self._on_bug = on_bug
        self._gate = RepeatSuppressor()
        self._failed_ns: dict[FailingTask, int] = {}
        self._failures = registry.counter(
            "raftdoc_background_failures_total", "Runs of background tasks that failed because of a bug."
        )

    @contextmanager
    def suppress_failure(self, work: str, group: GroupId) -> Iterator[None]:
        """Log and suppress a failure of the block. `work` describes to an operator what the block does for the group.

        Raises:
            AssertionError, Fatal: these are not suppressed, because the node cannot trust its state or must stop.
        """
        try:
            yield
        except (*TRANSIENT_ERRORS, NotFound) as error:
            # NotFound: a database was dropped in the meantime.
            log.debug("background work waits for a later round work=%s group=%d reason=%s", work, group, error)
        except Exception as error:  # Edge: a bug in the work for one database ends only that attempt.
            if BaseExceptionGroup("", [error]).subgroup((AssertionError, Fatal)) is not None:
                raise
            self._record_failure(work, group, error)

    def list_failing_tasks(self) -> list[FailingTask]:
        """Return the work that has recently hit a bug."""
        since_ns = self._now_ns() - FAILURE_REPORT_WINDOW_NS
        self._failed_ns = {each: at_ns for each, at_ns in self._failed_ns.items() if at_ns > since_ns}
        return sorted(self._failed_ns)

    def _record_failure(self, work: str, group: GroupId, error: Exception) -> None:
        now_ns = self._failed_ns[group, work] = self._now_ns()
        self._failures.value += 1
        # Rate-limit by traceback: the same bug recurs in every round, and perhaps in hundreds of groups.
        way = tuple([(frame.f_code, line) for frame, line in walk_tb(error.__traceback__)])
        if self._gate.should_log(type(error).__name__, way, now_ns):
            log.error("background work failed: a bug, please report it work=%s group=%d", work, group, exc_info=error)
        self._on_bug(error)
