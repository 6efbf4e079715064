"""Every mutant is caught by its directed test, and most are also caught by a few random simulations."""

from __future__ import annotations

import sys

import pytest

from raftdoc.raft import Raft
from tests.support.long import sample_cases
from tests.support.planting import StaleMutation

from .mutants import MUTANTS
from .planting import Mutant, directed_test_catches, mutant_applied, seed_that_catches

CHEAP = tuple(mutant for mutant in MUTANTS if mutant.first_seed is not None)
SEEDS_MAX = 400
"""Generous, because any change to the core alters the simulations, and a catch may then take more seeds."""


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_directed_test_catches_the_mutant(mutant: Mutant) -> None:
    assert directed_test_catches(mutant), mutant.test


@pytest.mark.extended
@pytest.mark.parametrize("mutant", sample_cases(CHEAP, every=3), ids=lambda mutant: mutant.name)
def test_random_simulations_catch_the_mutant(mutant: Mutant) -> None:
    assert seed_that_catches(mutant, range(mutant.first_seed or 0, SEEDS_MAX)) is not None


def test_at_least_ten_mutants_are_checked_by_random_simulations_in_ci() -> None:
    assert len(CHEAP[::3]) >= 10


def test_mutant_whose_source_text_does_not_occur_exactly_once_raises() -> None:
    for old in ("no such text", "self"):
        with pytest.raises(StaleMutation), mutant_applied(Mutant("stale", "lease", old, "", "")):
            pass


def test_original_modules_are_restored_after_a_mutant() -> None:
    before = sys.modules["raftdoc.raft.core"]
    with mutant_applied(MUTANTS[0]):
        assert sys.modules["raftdoc.raft.core"] is not before
    assert sys.modules["raftdoc.raft.core"] is before
    assert before.Raft is Raft
