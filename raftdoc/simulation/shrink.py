"""Shrinks a failure to a small set of fault decisions, by omitting halves, quarters, and so on.

Source: A. Zeller and R. Hildebrandt, Simplifying and Isolating Failure-Inducing Input (2002): ddmin.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftdoc.simulation.levels import SeedRunner
from raftdoc.simulation.seed_result import SeedResult

RUNS_MAX: Final = 150
_RULE_PATTERN: Final = re.compile(r"^(\w+)(?:: (\w+\d*))?")


class ShrinkResult(NamedTuple):
    result: SeedResult
    """The result of the smallest run that still fails."""
    suppressed: frozenset[int]
    needed: tuple[int, ...]
    """The remaining decisions."""
    run_count: int


def shrink(failed: SeedResult, run_seed: SeedRunner) -> ShrinkResult:
    """Return a run of the same seed that violates the same invariant with fewer fault decisions."""
    search = _ShrinkSearch(failed, run_seed)
    needed: Sequence[int] = range(failed.decision_count)
    if search.fails_with(()):
        needed = ()
    parts = 2
    while len(needed) >= 2 and search.has_runs_left:
        size = max(1, len(needed) // parts)
        for start in range(0, len(needed), size):
            fewer = [*needed[:start], *needed[start + size :]]
            if search.fails_with(fewer):
                needed, parts = fewer, max(2, parts - 1)
                break
        else:
            if size == 1:
                break
            parts = min(len(needed), 2 * parts)
    return ShrinkResult(search.smallest, search.suppressed, tuple(needed), search.run_count)


class _ShrinkSearch:
    def __init__(self, failed: SeedResult, run_seed: SeedRunner) -> None:
        self.smallest = failed
        self.suppressed: frozenset[int] = frozenset()
        self.run_count = 0
        self._failed = failed
        self._run_seed = run_seed

    @property
    def has_runs_left(self) -> bool:
        return self.run_count < RUNS_MAX

    def fails_with(self, needed: Sequence[int]) -> bool:
        """Return whether the seed violates the same invariant with only these decisions."""
        if not self.has_runs_left:
            return False
        self.run_count += 1
        # A longer run may reach decisions that the first run never reached. Omit those too.
        left_out = frozenset(range(4 * self._failed.decision_count + 64)) - frozenset(needed)
        result = self._run_seed(self._failed.seed, suppressed=left_out)
        if result.is_ok or extract_rule(result.verdict) != extract_rule(self._failed.verdict):
            return False
        self.smallest, self.suppressed = result, left_out
        return True


def extract_rule(verdict: str) -> str:
    """Return the start of a verdict: the exception type and the name of the invariant."""
    match = _RULE_PATTERN.match(verdict)
    return "" if match is None else match[0]
