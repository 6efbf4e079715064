"""Decides what `raftdoc dev` says while its nodes start, and when it gives up. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

FIRST_TOLD_S: Final = 10.0
STUCK_S: Final = 60.0
"""Elections are over much sooner, also on a machine with other work."""


class Missing(NamedTuple):
    """Why a node is not ready."""

    node: str
    reason: str
    """As the node says it; empty: it does not answer yet."""

    def __str__(self) -> str:
        return f"{self.node} ({self.reason or 'starting'})"


class Waiting:
    """The time until all nodes are ready. It has no limit while something changes, or while a node is still starting:
    after a crash, a node first applies the end of its log again."""

    def __init__(self, now_s: float) -> None:
        self._started_s = now_s
        self._next_s = now_s + FIRST_TOLD_S
        self._changed_s = now_s
        self._missing: Sequence[Missing] = ()

    def is_stuck(self, now_s: float, missing: Sequence[Missing]) -> bool:
        """Return whether all nodes answer, and have lacked the same things for a long time."""
        if missing != self._missing or not all(each.reason for each in missing):
            self._changed_s = now_s
        self._missing = missing
        return now_s - self._changed_s >= STUCK_S

    def news(self, now_s: float) -> str:
        """Return a line for the user, at ever longer intervals; else an empty text."""
        if now_s < self._next_s:
            return ""
        elapsed_s = now_s - self._started_s
        self._next_s = now_s + elapsed_s
        return f"not ready after {elapsed_s:.0f} s: {', '.join(map(str, self._missing))}"
