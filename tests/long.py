"""Cases of a test that the usual run leaves out. docs/internals/testing.md says which ones may be such."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest
from hypothesis import settings


def extended(*values: object, id: str | None = None) -> object:
    """Return a case for `parametrize` that runs only with `--extended` or `--long`."""
    return pytest.param(*values, id=id, marks=pytest.mark.extended)


def long(*values: object, id: str | None = None) -> object:
    """Return a case for `parametrize` that runs only with `--long`."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)


def sampled(values: Iterable[object], *, every: int, others: Callable[[object], object] = long) -> list[object]:
    """Return cases for `parametrize`. One in `every` is unmarked, and the `others` are `long` or `extended`."""
    return [others(value) if number % every else value for number, value in enumerate(values)]


def examples(count: int) -> int:
    """Return the examples of a property test that takes `count` with `--long`. The profile says how many of 100 run."""
    return max(1, count * settings().max_examples // 100)
