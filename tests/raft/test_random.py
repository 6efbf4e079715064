"""Random simulations. Each seed mixes sizes, speeds and faults, and invariants are checked at every step."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.long import sample_cases

from .world import RaftSimulation

SEEDS = 160
GROUPS = 2

RARE = (
    "elections",
    "crashes",
    "truncations",
    "transfers",
    "compactions",
    "stalls",
    "reads_by_lease",
    "reads_by_index",
    "changes",
    "joint",
    "installed",
)


def run_seeds(seeds: range) -> Counter[str]:
    """Run one simulation per seed. On failure, add the seed to the exception."""
    total: Counter[str] = Counter()
    for seed in seeds:
        try:
            total += RaftSimulation(seed).run()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return total


@pytest.mark.parametrize("group", sample_cases(range(GROUPS), every=2))
def test_random_simulations_keep_every_invariant_and_recover(group: int) -> None:
    size = SEEDS // GROUPS
    counts = run_seeds(range(group * size, (group + 1) * size))
    # The run proves nothing unless each of these rare events occurred at least once.
    assert [name for name in RARE if not counts[name]] == []
