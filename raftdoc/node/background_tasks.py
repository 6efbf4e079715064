"""Decides what an error in the background work of a node ends: one attempt, or the node.

    with background_tasks.attempt("deleting chunks of files", group):
        await tidy(database)

What a background task does follows from the replicated state, so the next leader would meet the same bug. If that
stopped the node, one database would stop all nodes, one after the other. A background task changes the state only by
commands, and finds its work again in each round. So it can continue after any error.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import walk_tb
from typing import Final

from raftdoc.errors import NOT_NOW, Fatal, NotFound
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S
from raftdoc.telemetry.log import RepeatGate
from raftdoc.telemetry.metrics import Registry

log = logging.getLogger("raftdoc.database")

FAILING_NS: Final = 300 * NS_PER_S
"""How long work counts as failing after it has met a bug. The slowest rounds take some minutes."""

Failing = tuple[GroupId, str]
"""A group, and the work for it that has met a bug."""


class BackgroundTasks:
    def __init__(self, now_ns: Callable[[], int], registry: Registry, on_bug: Callable[[Exception], None]) -> None:
        self._now_ns = now_ns
        self._on_bug = on_bug
        self._gate = RepeatGate()
        self._failed_ns: dict[Failing, int] = {}
        self._failures = registry.counter(
            "raftdoc_background_failures_total", "Runs of background tasks that failed because of a bug."
        )

    @contextmanager
    def attempt(self, work: str, group: GroupId) -> Iterator[None]:
        """Log and suppress a failure of the block. `work` describes to an operator what the block does for the group.

        Raises:
            AssertionError, Fatal: the node cannot trust its state, or must not continue.
        """
        try:
            yield
        except (*NOT_NOW, NotFound) as error:
            # NotFound: a database was dropped in the meantime.
            log.debug("background work waits for a later round work=%s group=%d reason=%s", work, group, error)
        except Exception as error:  # Edge: a bug in the work for one database ends that attempt.
            if BaseExceptionGroup("", [error]).subgroup((AssertionError, Fatal)) is not None:
                raise
            self._note(work, group, error)

    def failing(self) -> list[Failing]:
        """Return the work that has met a bug recently."""
        since_ns = self._now_ns() - FAILING_NS
        self._failed_ns = {each: at_ns for each, at_ns in self._failed_ns.items() if at_ns > since_ns}
        return sorted(self._failed_ns)

    def _note(self, work: str, group: GroupId, error: Exception) -> None:
        now_ns = self._failed_ns[group, work] = self._now_ns()
        self._failures.value += 1
        # The same bug comes again in each round, and perhaps in each of hundreds of groups.
        way = tuple([(frame.f_code, line) for frame, line in walk_tb(error.__traceback__)])
        if self._gate.opens(type(error).__name__, way, now_ns):
            log.error("background work failed: a bug, please report it work=%s group=%d", work, group, exc_info=error)
        self._on_bug(error)
