"""The sum of the numbers of each group, as `accumulators.totals.Total` makes it.

Each double is split into a high part, whose sums are exact in any order, and a rest that is a billion times smaller.
So the sum is nearly always the correctly rounded one, which the ordinary code gives too.

Source: Rump, Ogita and Oishi 2008, "Accurate floating-point summation", ExtractVector.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np

from raftdoc.columns.column import INTEGERS, NUMBERS, Column, Kind
from raftdoc.columns.encoding import integers, numbers, with_nulls
from raftdoc.columns.numbering import fold_at, totals_by
from raftdoc.columns.order import EXACT_MAX, beyond_doubles
from raftdoc.columns.steps import Mask, Numbers
from raftdoc.tags import LONG_TAG

WHOLE_SUM_MAX: Final = float(1 << 62)
DOUBLE_SUM_MAX: Final = 1e300


class Sums(NamedTuple):
    """Each array has one entry for each group."""

    counts: Numbers
    whole: Numbers
    is_long: Mask
    is_double: Mask
    high: Numbers
    """With `low`, the sum of all numbers of a group that has a double."""
    low: Numbers

    def totals(self) -> Column:
        return numbers(integers(self.whole, self.is_long), self.high + self.low, self.is_double)

    def means(self) -> Column:
        totals = np.where(self.is_double, self.high + self.low, self.whole.astype(np.float64))
        return with_nulls(Column.of_kind(Kind.DOUBLE, totals / np.maximum(self.counts, 1)), self.counts == 0)

    def partials(self, groups: slice) -> Iterator[list[Any]]:
        """Yield the `Total.partial` of some groups."""
        for count, whole, is_long, is_double, high, low in zip(*[each[groups].tolist() for each in self], strict=True):
            digits = str(0 if is_double else whole)
            yield [count, {LONG_TAG: digits} if is_long else digits, is_double, high, low, None]


def _any_in(groups: Numbers, mask: Mask, count: int) -> Mask:
    return totals_by(groups[mask], count) > 0


def sums_of(column: Column, groups: Numbers, count: int) -> Sums | None:
    """Return the sums of the plain numbers of `count` groups, given the group of each row. None: one may overflow."""
    if not column.has_only(*NUMBERS):
        is_number = column.among(*NUMBERS)
        column, groups = column.where(is_number), groups[is_number]
    counts, whole, zeros = totals_by(groups, count), np.zeros(count, np.int64), np.zeros(count)
    is_long = _any_in(groups, column.among(Kind.LONG), count)
    if column.has(*INTEGERS):
        terms = column.data * column.among(*INTEGERS) if column.has(Kind.DOUBLE) else column.data
        bound = max(int(terms.max()), -int(terms.min())) * int(counts.max())
        if bound >= EXACT_MAX and totals_by(groups, count, np.abs(terms.astype(np.float64))).max() >= WHOLE_SUM_MAX:
            return None
        fold_at(np.add, whole, groups, terms)
    if not column.has(Kind.DOUBLE):
        return Sums(counts, whole, is_long, np.zeros(count, bool), zeros, zeros)
    doubles = column.doubles()
    bounds = totals_by(groups, count, np.abs(doubles))
    if bounds.max() > DOUBLE_SUM_MAX or beyond_doubles(column).any():
        return None
    shifts = np.ldexp(1.0, np.frexp(bounds)[1] + 1)[groups]
    highs = (doubles + shifts) - shifts
    is_double = counts > 0 if column.has_only(Kind.DOUBLE) else _any_in(groups, column.among(Kind.DOUBLE), count)
    high, low = totals_by(groups, count, highs), totals_by(groups, count, doubles - highs)
    return Sums(counts, whole, is_long, is_double, high, low)
