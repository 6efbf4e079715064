"""`$median` and `$percentile`, computed exactly from all values. All methods except
`continuous` give the same result.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from raftdoc.document.tagged import double_value
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.accumulators.accumulator import Value
from raftdoc.query.accumulators.in_steps import SORT_RUN_LENGTH, sort_in_steps
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_float, is_nan, is_number
from raftdoc.query.values.type_names import type_name

METHODS: Final = frozenset({"approximate", "discrete", "continuous"})


def check_method(method: Value, pointer: str) -> str:
    """Validate and return the `method` argument.

    Raises:
        InvalidQuery: the method does not exist.
    """
    if not isinstance(method, str) or method not in METHODS:
        raise invalid_query_error(f"method must be one of {', '.join(sorted(METHODS))}", pointer, BAD_VALUE)
    return method


def check_percentile_fractions(shares: Value, pointer: str) -> list[float]:
    """Validate and return the `p` argument of `$percentile`.

    Raises:
        InvalidQuery: it is not an array of numbers from 0 to 1.
    """
    if not isinstance(shares, list) or not shares:
        raise wrong_type_error("p", "an array of at least one number", shares, pointer, 7750301)
    for share in shares:
        if not is_number(share):
            raise invalid_query_error(f"p must hold only numbers, not {type_name(share)}", pointer, 7750302)
        if not 0 <= as_float(share) <= 1:
            raise invalid_query_error(f"the numbers of p must be from 0 to 1, not {share}", pointer, 7750303)
    return [as_float(share) for share in shares]


def is_percentile_input(value: Value) -> bool:
    """Return whether a value counts for percentiles: a number other than NaN."""
    return is_number(value) and not is_nan(value)


def compute_percentiles(values: Sequence[float], shares: Sequence[float], method: str) -> list[Value]:
    """Return, for each fraction p in `shares`, the p-quantile of the values, or null if there are no values."""
    if not values:
        return [None] * len(shares)
    ordered = sorted(values)
    return [percentile_at(ordered, share, is_continuous=method == "continuous") for share in shares]


class SortedNumbers(Protocol):
    """Numbers in ascending order."""

    def __len__(self) -> int: ...

    def __getitem__(self, offset: int, /) -> float: ...


def percentile_at(ordered: SortedNumbers, share: float, *, is_continuous: bool) -> Value:
    """Return one percentile of a non-empty sorted sequence."""
    if not is_continuous:
        return double_value(ordered[max(0, math.ceil(share * len(ordered)) - 1)])
    rank = share * (len(ordered) - 1)
    low, high = ordered[math.floor(rank)], ordered[math.ceil(rank)]
    if low == high or math.isinf(low) or math.isinf(high):
        return double_value(low if low == high else low + high)
    return double_value(low + rank % 1 * (high - low))


class PercentileAccumulator:
    __slots__ = ("_is_single", "_method", "_shares", "_values")

    def __init__(self, shares: Sequence[float], method: str, *, is_single: bool) -> None:
        self._shares = shares
        self._method = method
        self._is_single = is_single
        self._values: list[float] = []

    def add(self, value: Value) -> None:
        if is_percentile_input(value):
            self._values.append(as_float(value))

    def sort_incrementally(self) -> Iterator[None]:
        """Sort a long list of values incrementally, so that `result` is fast."""
        if len(self._values) > SORT_RUN_LENGTH:
            self._values = yield from sort_in_steps(self._values)

    def partial_state(self) -> Value:
        return self._values

    def merge(self, partial: Value) -> None:
        self._values += partial

    def result(self) -> Value:
        found = compute_percentiles(self._values, self._shares, self._method)
        return found[0] if self._is_single else found
