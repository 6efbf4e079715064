"""Shows the progress of long-running work on a terminal."""

from __future__ import annotations

import sys
import time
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

    def __exit__(self, *_: object) -> None:
        clear_line()

    def begin(self, unit: str, count: int = 0) -> None:
        """Start counting a new unit. `count` is the amount done by an earlier run, and is excluded from the speed."""
        self._unit, self._first_count, self._started_s = unit, count, time.monotonic()

    def show_status(self, text: str) -> None:
        """Show a status text, for work that has no count."""
        if self._is_shown:
            sys.stderr.write(f"\r\x1b[K{text}")
            sys.stderr.flush()

    def show(self, count: int, share: float | None = None) -> None:
        """Show the count so far, and the completed fraction (0 to 1) if it is known."""
        now_s = time.monotonic()
        if self._is_shown and now_s >= self._next_s:
            self._next_s = now_s + INTERVAL_S
            elapsed_s = (now_s - self._started_s) * max(1, count) / max(1, count - self._first_count)
            sys.stderr.write(f"\r\x1b[K{format_progress(self._unit, count, share, elapsed_s)}")
            sys.stderr.flush()


def clear_line() -> None:
    """Erase the progress line, so that a following message starts on a clean line."""
    if sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K")
        sys.stderr.flush()


def format_progress(unit: str, count: int, share: float | None, elapsed_s: float) -> str:
    """Format a progress line. If the completed fraction is known, include a bar and the estimated time left."""
    text = f"{count:,} {unit}, {count / max(elapsed_s, 0.001):,.0f}/s"
    if share is None:
        return text
    share = min(max(share, 0.0), 1.0)
    full = int(share * BAR_CHARACTERS)
    bar = f"[{'#' * full}{'.' * (BAR_CHARACTERS - full)}] {share:4.0%}  {text}"
    return bar + (f", {elapsed_s / share - elapsed_s:,.0f} s left" if share > 0 else "")
