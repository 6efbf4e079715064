"""The mutation tool distinguishes caught from surviving mutants, and its lists match the current code."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutation import scope
from tests.mutation.mutants import mutants_of, sample_mutants

REPOSITORY = Path(__file__).parents[2]
SHOP = '''
import logging

log = logging.getLogger("shop")


class Cart:
    @staticmethod
    def is_free(total):
        """Shipping."""
        assert total >= 0
        log.debug("total=%d", total + 1)
        if total is None:
            raise ValueError(f"{total - 1}", 2)
        return total >= 50


def drain(items):
    while items:
        items.pop()


def unused(items):
    return any(items)


def noting(notes):
    def note(item):
        notes.append(item)

    return note


def rounded(function):
    return lambda price: round(function(price))


@rounded
def with_fee(price):
    return price + 5


NOTES = []
note = noting(NOTES)
'''
TESTS = """
from shop import NOTES, Cart, drain, note, with_fee

def test_small_orders_pay():
    assert not Cart.is_free(10)

def test_large_orders_do_not():
    assert Cart.is_free(90)

def test_that_always_fails():
    assert Cart.is_free(49)

def test_drain():
    drain([1])

def test_fee():
    assert with_fee(1.2) == 6

def test_note():
    note(1)
    assert NOTES == [1]
"""


@pytest.mark.extended
def test_a_mutant_is_caught_only_by_a_test_that_fails_or_hangs_because_of_it(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "test_shop.py").write_text(TESTS)
    options = ["--modules", "shop", "--tests", "test_shop.py", "--test-cpu-seconds", "0.3", "--jobs", "2"]
    run = subprocess.run(
        [sys.executable, "-m", "tests.mutation", *options],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    rows = [line.split("\t") for line in run.stdout.splitlines() if "\t" in line]
    assert {key: detail if outcome == "survived" else outcome for outcome, key, _, detail in rows} == {
        "shop :: Cart.is_free :: if total is None => if False": "faced 2 of 2 tests",
        "shop :: Cart.is_free :: total is None => total is not None": "caught",
        "shop :: Cart.is_free :: total >= 50 => total > 50": "faced 2 of 2 tests",
        "shop :: Cart.is_free :: 50 => 51 in total >= 50": "faced 2 of 2 tests",
        "shop :: drain :: items.pop() => pass": "caught",
        "shop :: unused :: any(items) => all(items)": "faced 0 of 0 tests",
        "shop :: noting :: notes.append(item) => pass": "caught",
        "shop :: with_fee :: price + 5 => price - 5": "caught",
        "shop :: with_fee :: 5 => 6 in price + 5": "caught",
    }, run.stdout + run.stderr
    assert "5 caught, 0 equivalent, 4 survived" in run.stdout
    assert run.returncode == 1


def test_seed_samples_the_same_mutants_after_others_are_removed() -> None:
    mutants = mutants_of("tests.mutation.mutants")
    drawn = sample_mutants(mutants, 1, 10)
    assert sample_mutants([*mutants[::-2], *(each for each in drawn if each not in mutants[::-2])], 1, 10) == drawn
    assert sample_mutants(mutants, 2, 10) != drawn


@pytest.mark.extended
def test_the_lists_name_only_tests_and_mutants_that_exist() -> None:
    assert [path for path in scope.TESTS if not (REPOSITORY / path).exists()] == []
    keys = {mutant.key for module in scope.MODULES for mutant in mutants_of(module)}
    assert scope.read_equivalent_mutants().keys() - keys == set()
