"""The default test run omits only the cases that it is meant to omit."""

from __future__ import annotations

import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from tests.support.tiers import QUICK, TESTS, is_quick, sample_evenly, select_covering_cases


def test_each_value_of_each_parameter_occurs_in_the_sample_of_a_grid() -> None:
    axes = ["abcd", "ab", "xyz"]
    grid = [list(case) for case in product(*axes)]
    chosen = [grid[number] for number in select_covering_cases(grid)]
    assert [set(values) for values in zip(*chosen, strict=True)] == [set(axis) for axis in axes]
    assert len(chosen) == 4


def test_covering_keeps_all_cases_of_a_single_parameter() -> None:
    assert select_covering_cases([["a"], ["b"], ["c"]]) == [0, 1, 2]


def test_covering_keeps_a_case_without_visible_parameters() -> None:
    assert select_covering_cases([[]]) == [0]


def test_a_short_table_stays_whole_and_a_long_one_is_sampled_evenly() -> None:
    assert sample_evenly(3, 5) == [0, 1, 2]
    assert sample_evenly(100, 5) == [0, 20, 40, 60, 80]


def test_all_quick_run_paths_exist() -> None:
    assert [name for name in QUICK if not (TESTS / name).exists()] == []


def test_quick_run_includes_only_the_listed_folders() -> None:
    assert is_quick(TESTS / "query" / "test_filter.py")
    assert not is_quick(TESTS / "integration")


@pytest.mark.extended
def test_cases_beyond_the_extended_limit_are_long(tmp_path: Path) -> None:
    module = tmp_path / "test_table.py"
    marks = "@pytest.mark.usual_cases(2)\n@pytest.mark.extended_cases(3)\n@pytest.mark.parametrize('n', range(9))"
    module.write_text(f"import pytest\n{marks}\ndef test_case(n): pass\n")
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider", "-n", "0", "--extended"]
    output = subprocess.check_output([sys.executable, "-m", "pytest", *options, module], cwd=TESTS.parent, text=True)
    assert output.splitlines()[-1].startswith("5 passed, 4 skipped")


@pytest.mark.extended
@pytest.mark.parametrize("workers", ["0", "2"])
def test_summary_reports_how_many_cases_need_the_extended_run(tmp_path: Path, workers: str) -> None:
    module = tmp_path / "test_table.py"
    module.write_text("import pytest\n@pytest.mark.parametrize('n', range(8))\ndef test_case(n): pass\n")
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider", "-n", workers]
    output = subprocess.check_output([sys.executable, "-m", "pytest", *options, module], cwd=TESTS.parent, text=True)
    *_, note, summary = output.splitlines()
    assert note == "3 more cases were not run: add --extended to run them"
    assert summary.startswith("5 passed")
