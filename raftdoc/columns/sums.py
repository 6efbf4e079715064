"""Computes the sum of each group, with the same result as `accumulators.totals.SumAccumulator`.

Each double is split into a high part, whose sums are exact in any order, and a remainder that is a billion times
smaller. So the sum is almost always correctly rounded, like the row engine's.

Source: Rump, Ogita and Oishi 2008, "Accurate floating-point summation", ExtractVector.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np

from raftdoc.columns.column import INTEGERS, NUMBERS, POWERS_OF_TEN, Column, ValueKind
from raftdoc.columns.decimals import COEFFICIENT_LIMIT, build_decimal_column, coefficients_and_scales
from raftdoc.columns.encoding import integer_column, number_column, with_nulls
from raftdoc.columns.numbering import fold_by_group, totals_by_group
from raftdoc.columns.operations import PartialResult, with_resolved_rows
from raftdoc.columns.order import EXACT_INTEGER_MAX, inexact_long_mask
from raftdoc.columns.steps import Mask, NumberArray
from raftdoc.primitives.type_tags import LONG_TAG

INTEGER_SUM_MAX: Final = float(1 << 62)
DOUBLE_SUM_MAX: Final = 1e300


class GroupSums(NamedTuple):
    """The partial sums of all groups. Each array has one entry per group."""

    counts: NumberArray
    whole: NumberArray
    is_long: Mask
    is_double: Mask
    high: NumberArray
    """For a group that contains a double, `high + low` is the sum of all its non-decimal numbers."""
    low: NumberArray
    coefficients: NumberArray
    """Together with `scales`, the sum of the group's decimals. Of the other fields, only `counts` includes decimals."""
    scales: NumberArray
    """The scale of the decimal sum, or -1 if the group has no decimals."""

    def totals(self) -> PartialResult:
        """Return the sum of each group. The row engine must finish the unresolved groups from their `partials`."""
        has_decimal = self.scales >= 0
        known = (
            number_column(integer_column(self.whole, self.is_long), self.high + self.low, self.is_double),
            has_decimal,
        )
        if not has_decimal.any():
            return known
        scales = self.scales * has_decimal
        others = self.whole.astype(np.float64) * POWERS_OF_TEN[scales]
        results, is_short = build_decimal_column(self.coefficients + others, scales)
        return with_resolved_rows(
            known, results, has_decimal & is_short & ~self.is_double & (np.abs(others) < COEFFICIENT_LIMIT)
        )

    def means(self) -> PartialResult:
        totals = np.where(self.is_double, self.high + self.low, self.whole.astype(np.float64))
        means = Column.from_kind(ValueKind.DOUBLE, totals / np.maximum(self.counts, 1))
        return with_nulls(means, self.counts == 0), self.scales >= 0

    def partials(self, groups: slice) -> Iterator[list[Any]]:
        """Yield the partial state (`SumAccumulator.partial`) for a slice of the groups."""
        for sums in zip(*[each[groups].tolist() for each in self], strict=True):
            count, whole, is_long, is_double, high, low, coefficient, scale = sums
            digits, exact = str(0 if is_double else whole), None if scale < 0 else f"{coefficient}E-{scale}"
            yield [count, {LONG_TAG: digits} if is_long else digits, is_double, high, low, exact]


def _groups_with_any(groups: NumberArray, mask: Mask, count: int) -> Mask:
    return totals_by_group(groups[mask], count) > 0


def sum_by_group(column: Column, groups: NumberArray, count: int) -> GroupSums | None:
    """Sum a column by group, skipping values of kind OTHER. Return None if a sum may overflow.

    `groups` has the group number of each row, and `count` is the number of groups.
    """
    sums = _sum_non_decimals(column, groups, count)
    if sums is None or not column.has_kind(ValueKind.DECIMAL):
        return sums
    is_decimal = column.kind_mask(ValueKind.DECIMAL)
    (coefficients, scales), groups = coefficients_and_scales(column.where(is_decimal)), groups[is_decimal]
    totals, widest = np.zeros(count, np.int64), np.full(count, -1)
    fold_by_group(np.maximum, widest, groups, scales)
    factors = POWERS_OF_TEN[widest[groups] - scales]
    if totals_by_group(groups, count, np.abs(coefficients.astype(np.float64)) * factors).max() >= INTEGER_SUM_MAX:
        return None
    fold_by_group(np.add, totals, groups, coefficients * factors)
    return sums._replace(counts=sums.counts + totals_by_group(groups, count), coefficients=totals, scales=widest)


def _sum_non_decimals(column: Column, groups: NumberArray, count: int) -> GroupSums | None:
    if not column.has_only_kinds(*NUMBERS):
        is_number = column.kind_mask(*NUMBERS)
        column, groups = column.where(is_number), groups[is_number]
    counts, whole, zeros = totals_by_group(groups, count), np.zeros(count, np.int64), np.zeros(count)
    is_long, no_decimals = (
        _groups_with_any(groups, column.kind_mask(ValueKind.LONG), count),
        (np.zeros_like(whole), np.full(count, -1)),
    )
    if column.has_kind(*INTEGERS):
        terms = column.data * column.kind_mask(*INTEGERS) if column.has_kind(ValueKind.DOUBLE) else column.data
        bound = max(int(terms.max()), -int(terms.min())) * int(counts.max())
        if (
            bound >= EXACT_INTEGER_MAX
            and totals_by_group(groups, count, np.abs(terms.astype(np.float64))).max() >= INTEGER_SUM_MAX
        ):
            return None
        fold_by_group(np.add, whole, groups, terms)
    if not column.has_kind(ValueKind.DOUBLE):
        return GroupSums(counts, whole, is_long, np.zeros(count, bool), zeros, zeros, *no_decimals)
    doubles = column.as_doubles()
    bounds = totals_by_group(groups, count, np.abs(doubles))
    if bounds.max() > DOUBLE_SUM_MAX or inexact_long_mask(column).any():
        return None
    shifts = np.ldexp(1.0, np.frexp(bounds)[1] + 1)[groups]
    highs = (doubles + shifts) - shifts
    is_double = (
        counts > 0
        if column.has_only_kinds(ValueKind.DOUBLE)
        else _groups_with_any(groups, column.kind_mask(ValueKind.DOUBLE), count)
    )
    high, low = totals_by_group(groups, count, highs), totals_by_group(groups, count, doubles - highs)
    return GroupSums(counts, whole, is_long, is_double, high, low, *no_decimals)
