"""The usual run leaves out only what it is meant to leave out."""

from __future__ import annotations

from itertools import product

from tests.tiers import QUICK, TESTS, covering, is_quick, spread


def test_each_value_of_each_parameter_occurs_in_the_sample_of_a_grid() -> None:
    axes = ["abcd", "ab", "xyz"]
    grid = [list(case) for case in product(*axes)]
    chosen = [grid[number] for number in covering(grid)]
    assert [set(values) for values in zip(*chosen, strict=True)] == [set(axis) for axis in axes]
    assert len(chosen) == 4


def test_a_list_of_cases_stays_whole() -> None:
    assert covering([["a"], ["b"], ["c"]]) == [0, 1, 2]


def test_a_test_whose_only_parameter_is_a_hidden_event_loop_stays() -> None:
    assert covering([[]]) == [0]


def test_a_short_table_stays_whole_and_a_long_one_is_sampled_evenly() -> None:
    assert spread(3, 5) == [0, 1, 2]
    assert spread(100, 5) == [0, 20, 40, 60, 80]


def test_the_quick_run_names_only_what_exists() -> None:
    assert [name for name in QUICK if not (TESTS / name).exists()] == []


def test_the_quick_run_takes_whole_folders_and_no_others() -> None:
    assert is_quick(TESTS / "query" / "test_filter.py")
    assert not is_quick(TESTS / "integration")
