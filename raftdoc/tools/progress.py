"""Shows the progress of long work on a terminal."""

from __future__ import annotations

import sys
import time
from types import TracebackType
from typing import Final

INTERVAL_S: Final = 0.2
BAR_CHARACTERS: Final = 24


class Progress:
    """A progress line that is redrawn on standard error, if that is a terminal."""

    def __init__(self, unit: str) -> None:
        self._unit = unit
        self._is_shown = sys.stderr.isatty()
        self._started_s = time.monotonic()
        self._next_s = self._started_s
        self._first_count = 0

    def __enter__(self) -> Progress:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        clear_line()

    def begin(self, unit: str, count: int = 0) -> None:
        """Start to count something else. An earlier run has done `count` of it, which says nothing about the speed."""
        self._unit, self._first_count, self._started_s = unit, count, time.monotonic()

    def say(self, text: str) -> None:
        """Show what is done now, where that has no number."""
        if self._is_shown:
            sys.stderr.write(f"\r\x1b[K{text}")
            sys.stderr.flush()

    def show(self, count: int, share: float | None = None) -> None:
        """Show the number so far, and its share of the total (0 to 1) if it is known."""
        now_s = time.monotonic()
        if self._is_shown and now_s >= self._next_s:
            self._next_s = now_s + INTERVAL_S
            elapsed_s = (now_s - self._started_s) * max(1, count) / max(1, count - self._first_count)
            sys.stderr.write(f"\r\x1b[K{line(self._unit, count, share, elapsed_s)}")
            sys.stderr.flush()


def clear_line() -> None:
    """Take the progress off the terminal, so that a message does not stand behind it."""
    if sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K")
        sys.stderr.flush()


def line(unit: str, count: int, share: float | None, elapsed_s: float) -> str:
    """Return how far it is: with a bar and the time that is left, where the share is known."""
    text = f"{count:,} {unit}, {count / max(elapsed_s, 0.001):,.0f}/s"
    if share is None:
        return text
    share = min(max(share, 0.0), 1.0)
    full = int(share * BAR_CHARACTERS)
    bar = f"[{'#' * full}{'.' * (BAR_CHARACTERS - full)}] {share:4.0%}  {text}"
    return bar + (f", {elapsed_s / share - elapsed_s:,.0f} s left" if share > 0 else "")
