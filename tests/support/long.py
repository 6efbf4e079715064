"""Marks for test cases that the default run skips. docs/internals/testing.md says when to use them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest
from hypothesis import settings


def extended_case(*values: object, id: str | None = None) -> object:
    """Return a case for `parametrize` that runs only with `--extended` or `--long`."""
    return pytest.param(*values, id=id, marks=pytest.mark.extended)


def long_case(*values: object, id: str | None = None) -> object:
    """Return a case for `parametrize` that runs only with `--long`."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)


def sample_cases(
    values: Iterable[object], *, every: int, others: Callable[[object], object] = long_case
) -> list[object]:
    """Return cases for `parametrize`. One in `every` runs by default, and the rest are marked by `others`."""
    return [others(value) if number % every else value for number, value in enumerate(values)]


def scale_example_count(count: int) -> int:
    """Scale a property test's example count to the active Hypothesis profile. `count` applies with `--long`."""
    return max(1, count * settings().max_examples // 100)
