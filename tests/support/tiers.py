"""Selects the tests that `--quick` runs, and the cases that are left to `--extended` and `--long`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
QUICK = (
    "api",
    "architecture/test_floors.py",
    "database/test_database.py",
    "document",
    "gateway/test_commands.py",
    "http",
    "query",
    "raft",
    "routing",
    "statemachine/test_database_machine.py",
    "storage",
    "wire",
)
"""The folders and files of `--quick`: the lowest packages, and requests through the layers above them."""
CASES_MAX = 5
ASYNC_CASES_MAX = 2


def is_quick(path: Path) -> bool:
    """Return whether the path is inside an entry of `QUICK`, or is a parent folder of one."""
    return any(path.is_relative_to(TESTS / name) or (TESTS / name).is_relative_to(path) for name in QUICK)


def mark_repetitions(items: Iterable[pytest.Item]) -> None:
    """Mark each test's cases beyond its `usual_cases` limit, or beyond the default limit, as extended.

    Most `async` tests start nodes, so each case of their parameters, event loops and cluster sizes is expensive.
    """
    tests: dict[str, list[pytest.Function]] = defaultdict(list)
    for item in items:
        is_usual = not item.get_closest_marker("long") and not item.get_closest_marker("extended")
        if is_usual and isinstance(item, pytest.Function) and hasattr(item, "callspec"):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        limit = cases[0].get_closest_marker("usual_cases")
        if limit or cases[0].get_closest_marker("asyncio"):
            usual = select_covering_cases([case.callspec._idlist for case in cases])[
                : limit.args[0] if limit else ASYNC_CASES_MAX
            ]
        else:
            usual = sample_evenly(len(cases), CASES_MAX)
        for number, case in enumerate(cases):
            if number not in usual:
                case.add_marker(pytest.mark.extended)


def mark_long_repetitions(items: Iterable[pytest.Item]) -> None:
    """Mark each test's extended cases beyond its `extended_cases` limit as long."""
    tests: dict[tuple[str, int], list[pytest.Item]] = defaultdict(list)
    for item in items:
        limit = item.get_closest_marker("extended_cases")
        if limit and item.get_closest_marker("extended") and not item.get_closest_marker("long"):
            tests[item.nodeid.partition("[")[0], limit.args[0]].append(item)
    for (_, count_max), cases in tests.items():
        for number in set(range(len(cases))) - set(sample_evenly(len(cases), count_max)):
            cases[number].add_marker(pytest.mark.long)


def mark_long_combinations(items: Iterable[pytest.Item]) -> None:
    """Mark the extended cases of `async` tests as long if they only recombine values that other cases have."""
    tests: dict[str, list[pytest.Function]] = defaultdict(list)
    for item in items:
        is_case = isinstance(item, pytest.Function) and hasattr(item, "callspec")
        if is_case and item.get_closest_marker("asyncio") and not item.get_closest_marker("long"):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        # The usual cases come first, so that they are chosen first.
        cases.sort(key=lambda case: bool(case.get_closest_marker("extended")))
        covering = select_covering_cases([case.callspec._idlist for case in cases])
        for number, case in enumerate(cases):
            if number not in covering and case.get_closest_marker("extended"):
                case.add_marker(pytest.mark.long)


def sample_evenly(count: int, count_max: int) -> list[int]:
    """Return at most `count_max` of the numbers below `count`, evenly spaced."""
    return sorted({number * count // count_max for number in range(count_max)})


def select_covering_cases(cases: list[list[str]]) -> list[int]:
    """Return the indexes of a few cases that cover each value of each parameter. The most varied come first."""
    unseen = [set(enumerate(case)) for case in cases]
    chosen: list[int] = []
    while not chosen or any(unseen):
        values = max(unseen, key=len)
        chosen.append(unseen.index(values))
        unseen = [each - values for each in unseen]
    return chosen
