"""Computes one accumulator field of a `$group` for all groups in one pass.

The results are returned as a column. On a shard, the output is instead the partial states that `query.sharded.groups`
merges.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from raftdoc.columns.arrays import zip_to_arrays
from raftdoc.columns.column import BATCH_ROWS, NULLISH, NUMBERS, Column, ValueKind
from raftdoc.columns.encoding import (
    concatenate_columns,
    encode_column,
    integer_column,
    null_for_missing,
    replace_rows,
    with_nulls,
)
from raftdoc.columns.expressions import ColumnEvaluator
from raftdoc.columns.needs import keeps_whole_documents
from raftdoc.columns.numbering import (
    Factorisation,
    equality_key,
    factorise,
    fold_by_group,
    sort_rows_by_group,
    totals_by_group,
)
from raftdoc.columns.order import min_or_max_rows, non_plain_mask, sort_key
from raftdoc.columns.steps import ColumnarUnsupported, Mask, NumberArray, Pausable
from raftdoc.columns.sums import DOUBLE_SUM_MAX, sum_by_group
from raftdoc.query.accumulators.accumulator import Accumulator
from raftdoc.query.stages.accumulators import AccumulatedField, PercentileSpec, finish_pending_sort
from raftdoc.query.stages.stage import StageMemoryMeter, build_evaluator

DocumentFetcher: TypeAlias = Callable[[Column], Pausable[Column]]
"""Fetches the full documents for some rows, including the fields that have no column."""

GROUP_VALUES_MAX: Final = 100_000
"""The maximum number of values per group. Building or reading a longer array would hold the GIL for too long."""
SQUARABLE_VALUE_MAX: Final = 1e150
PERCENTILES_MAX: Final = 64


class GroupedRows(NamedTuple):
    documents: Column
    numbering: Factorisation
    ids: Column
    id_keys: Callable[[NumberArray], list[bytes]] | None
    """Set only on a shard: returns the id keys for some rows of `documents`. The merge
    orders partial states by them.
    """
    completed: DocumentFetcher


class AccumulatorResult(NamedTuple):
    results: Column | None = None
    partials: Callable[[slice], Iterable[Any]] | None = None
    """Returns the partial states for a slice of the groups. A shard uses these; other callers use `results`."""


def accumulate(field: AccumulatedField, groups: GroupedRows, values: ColumnEvaluator) -> Pausable[AccumulatorResult]:
    """Compute one accumulator field for all groups. Raises ColumnarUnsupported, or an error from the row engine."""
    numbers, count = groups.numbering.numbers, groups.numbering.group_count
    if field.ranking is not None:
        return (yield from _accumulate_top_or_bottom(field, groups, values))
    if field.operator == "$count":
        counts = totals_by_group(numbers, count)
        return AccumulatorResult(integer_column(counts), lambda some: counts[some].tolist())
    if field.operator in ("$first", "$last"):
        return (yield from _accumulate_first_or_last(field, groups, values))
    column = yield from values.evaluate_expression(field.expression, groups.documents)
    match field.operator:
        case "$sum" | "$avg":
            return (yield from _accumulate_sum(field, groups, values, column))
        case "$min" | "$max":
            return (yield from _accumulate_min_or_max(field, groups, values, column))
        case "$stdDevPop" | "$stdDevSamp" if (
            not column.has_kind(ValueKind.OTHER) and np.abs(column.as_doubles()).max() < SQUARABLE_VALUE_MAX
        ):
            return _accumulate_std_dev(column, groups, is_sample=field.operator == "$stdDevSamp")
        case "$median" | "$percentile" if not column.has_kind(ValueKind.OTHER):
            assert field.shares is not None, field.name
            if not values.can_fit_arrays(count, len(field.shares.shares)):
                raise ColumnarUnsupported(f"the results of {field.operator} need too much memory")
            ordered = SortedGroupValues.from_column(column, numbers, count)
            if (results := ordered.percentiles(field.shares, is_single=field.operator == "$median")) is not None:
                return AccumulatorResult(results, ordered.partials)
        case "$push":
            return _collect_arrays(field, groups, values, column, ~column.kind_mask(ValueKind.MISSING))
        case "$addToSet":
            is_new, key = np.zeros(len(column), bool), (yield from equality_key(column, field.expression.collation))
            is_new[factorise([numbers, *key], len(column)).firsts] = True
            return _collect_arrays(field, groups, values, column, is_new & ~column.kind_mask(ValueKind.MISSING))
    return (yield from _accumulate_in_row_engine(field, groups, values, column, np.ones(len(column), bool)))


def _accumulate_sum(
    field: AccumulatedField, groups: GroupedRows, values: ColumnEvaluator, column: Column
) -> Pausable[AccumulatorResult]:
    numbers, count, is_rare = groups.numbering.numbers, groups.numbering.group_count, column.kind_mask(ValueKind.OTHER)
    usual = column
    if column.has_kind(ValueKind.OTHER) and column.has_kind(ValueKind.DECIMAL):
        # A sum that includes a long decimal may be rounded, so the order of its terms matters.
        is_rare |= column.kind_mask(ValueKind.DECIMAL) & (totals_by_group(numbers[is_rare], count) > 0)[numbers]
        usual = with_nulls(column, is_rare)
    if (sums := sum_by_group(usual, numbers, count)) is None:
        return (yield from _accumulate_in_row_engine(field, groups, values, column, np.ones(len(column), bool)))
    results, is_open = sums.totals() if field.operator == "$sum" else sums.means()
    if is_open.any() or is_rare.any():
        return (yield from _accumulate_in_row_engine(field, groups, values, column, is_rare, sums.partials))
    return AccumulatorResult(results, sums.partials)


def _accumulate_first_or_last(
    field: AccumulatedField, groups: GroupedRows, values: ColumnEvaluator
) -> Pausable[AccumulatorResult]:
    rows, documents = groups.numbering.firsts, groups.documents
    if field.operator == "$last":
        rows = rows.copy()
        fold_by_group(np.maximum, rows, groups.numbering.numbers, np.arange(len(documents)))
    if keeps_whole_documents(field):
        results = yield from groups.completed(documents.take(rows))
    else:
        results = null_for_missing((yield from values.evaluate_expression(field.expression, documents)).take(rows))
    return _result_from_rows(results, rows, groups, lambda value: [value])


def _accumulate_min_or_max(
    field: AccumulatedField, groups: GroupedRows, values: ColumnEvaluator, column: Column
) -> Pausable[AccumulatorResult]:
    """Return the minimum or maximum of each group, or null. Among equal values, the first one wins."""
    is_open = non_plain_mask(column, is_collated=field.expression.collation is not None)
    if groups.id_keys is not None and is_open.any():
        raise ColumnarUnsupported(f"{field.operator} meets values that only the ordinary code compares")
    is_plain, (numbers, firsts) = ~(column.kind_mask(*NULLISH) | is_open), groups.numbering
    chosen = min_or_max_rows(column, is_plain, numbers, len(firsts), is_greatest=field.operator == "$max")
    if is_open.any():
        is_open[chosen[chosen < len(column)]] = True
        return (yield from _accumulate_in_row_engine(field, groups, values, column, is_open))
    chosen = np.where(chosen < len(column), chosen, firsts)
    return _result_from_rows(null_for_missing(column.take(chosen)), chosen, groups, lambda value: value)


def _order_by_group(
    field: AccumulatedField, groups: GroupedRows, column: Column, is_added: Mask
) -> tuple[Column, NumberArray]:
    """Return the values selected by `is_added`, ordered by group, and the number of values in each group."""
    rows, count = np.flatnonzero(is_added), groups.numbering.group_count
    numbers = groups.numbering.numbers[rows]
    counts = totals_by_group(numbers, count)
    if field.grows and not field.holds_numbers and counts.max() > GROUP_VALUES_MAX:
        raise ColumnarUnsupported(f"{field.operator} keeps more than {GROUP_VALUES_MAX} values of one group")
    return column.take(rows[sort_rows_by_group(numbers, count)]), counts


def _collect_arrays(
    field: AccumulatedField, groups: GroupedRows, values: ColumnEvaluator, column: Column, is_added: Mask
) -> AccumulatorResult:
    """Return, for each group, an array of its values that `is_added` selects."""
    elements, counts = _order_by_group(field, groups, column, is_added)
    if elements.estimate_json_bytes() > values.bytes_max:
        raise ColumnarUnsupported(f"the results of {field.operator} need too much memory")
    return AccumulatorResult(Column.from_elements(elements, counts))


def _result_from_rows(
    results: Column, rows: NumberArray, groups: GroupedRows, partial_of: Callable[[Any], Any]
) -> AccumulatorResult:
    """Build the output of an accumulator whose result for each group is the value of one row."""

    def partials(some: slice) -> Iterator[list[Any]]:
        assert groups.id_keys is not None
        values = results.take(np.arange(*some.indices(len(results)))).values()
        return ([key, partial_of(value)] for key, value in zip(groups.id_keys(rows[some]), values, strict=True))

    return AccumulatorResult(results, partials)


def _accumulate_std_dev(column: Column, groups: GroupedRows, *, is_sample: bool) -> AccumulatorResult:
    is_number, count = column.kind_mask(*NUMBERS, ValueKind.DECIMAL), groups.numbering.group_count
    doubles, numbers = column.as_doubles()[is_number], groups.numbering.numbers[is_number]
    counts = totals_by_group(numbers, count)
    means = totals_by_group(numbers, count, doubles) / np.maximum(counts, 1)
    # A second pass makes the mean of equal values exact, so that their deviation is exactly zero.
    means += totals_by_group(numbers, count, doubles - means[numbers]) / np.maximum(counts, 1)
    squares = totals_by_group(numbers, count, (doubles - means[numbers]) ** 2)
    deviations = Column.from_kind(ValueKind.DOUBLE, np.sqrt(squares / np.maximum(counts - is_sample, 1)))

    def partials(some: slice) -> Iterator[list[Any]]:
        return map(list, zip(counts[some].tolist(), means[some].tolist(), squares[some].tolist(), strict=True))

    return AccumulatorResult(with_nulls(deviations, counts <= is_sample), partials)


def _accumulate_top_or_bottom(
    field: AccumulatedField, groups: GroupedRows, values: ColumnEvaluator
) -> Pausable[AccumulatorResult]:
    """Compute `$top`, `$bottom`, `$topN` or `$bottomN`.

    Only the documents that can rank high enough are passed to the row engine's accumulator.
    """
    assert field.ranking is not None, field.name
    sort, wanted, is_bottom = field.ranking
    if type(wanted) is not int or groups.id_keys is not None:
        raise ColumnarUnsupported(f"{field.operator} runs on a shard, or its n is not a plain number")
    documents, numbers = groups.documents, groups.numbering.numbers
    if not keeps_whole_documents(field):
        # Evaluate the output for every document, because any of them may raise an error.
        yield from values.evaluate_expression(field.expression, documents)
    key = [~part if is_bottom else part for part in (yield from sort_key(documents, sort))]
    order, counts = np.lexsort([*key[::-1], numbers]), np.bincount(numbers)
    lasts = order[np.cumsum(counts) - counts + np.minimum(counts, min(wanted, len(order))) - 1][numbers]
    is_before, is_tied = np.zeros(len(order), bool), np.ones(len(order), bool)
    for part in key:
        is_before, is_tied = is_before | is_tied & (part < part[lasts]), is_tied & (part == part[lasts])
    is_added, value_of = is_before | is_tied, build_evaluator(field.expression, values.context)
    if keeps_whole_documents(field):
        completed = yield from groups.completed(documents.where(is_added))
        documents = replace_rows(Column.filled(ValueKind.MISSING, len(documents)), is_added, completed)
    return (yield from _accumulate_in_row_engine(field, groups, values, documents, is_added, value_of=value_of))


def _accumulate_in_row_engine(
    field: AccumulatedField,
    groups: GroupedRows,
    values: ColumnEvaluator,
    column: Column,
    is_added: Mask,
    starts: Callable[[slice], Iterable[Any]] | None = None,
    value_of: Callable[[Any], Any] | None = None,
) -> Pausable[AccumulatorResult]:
    """Run the row engine's accumulator over the rows in `is_added`. `starts` gives each group's initial state."""
    (in_order, counts), count = _order_by_group(field, groups, column, is_added), groups.numbering.group_count
    feed, partials, chunks = _AccumulatorFeeder(in_order, value_of, values), list[Any](), list[Column]()
    byte_count = 0
    for start, ids in zip(range(0, count, BATCH_ROWS), groups.ids.batches(), strict=True):
        some, results = slice(start, start + BATCH_ROWS), list[Any]()
        befores, value_count = iter(() if starts is None else starts(some)), 0
        for left, id_, size in zip(range(len(ids) - 1, -1, -1), ids.values(), counts[some].tolist(), strict=True):
            state = field.make(id_, values.context, StageMemoryMeter(""))
            if starts is not None:
                state.merge(next(befores))
            yield from feed.feed_next(state, size)
            if groups.id_keys is not None:
                partials.append(state.partial_state())
                continue
            results.append(state.result())
            if (value_count := value_count + size) >= GROUP_VALUES_MAX // 10 or not left:
                chunks.append(encode_column(results))
                results, value_count, byte_count = [], 0, byte_count + chunks[-1].byte_count
                if byte_count > values.bytes_max:
                    raise ColumnarUnsupported(f"the results of {field.operator} need too much memory")
        yield
    return AccumulatorResult(concatenate_columns(chunks), partials.__getitem__)


class _AccumulatorFeeder:
    """Feeds consecutive runs of a column's values to one accumulator after another."""

    def __init__(self, column: Column, value_of: Callable[[Any], Any] | None, values: ColumnEvaluator) -> None:
        self._batches = column.batches()
        self._value_of = value_of
        self._budget = values.context.budget
        self._waiting: list[Any] = []

    def feed_next(self, state: Accumulator, count: int) -> Iterator[None]:
        """Add the next `count` values to an accumulator. Yields at points where the query may pause."""
        while count:
            if not self._waiting:
                self._waiting = next(self._batches).values()
                yield
            taken, self._waiting = self._waiting[:count], self._waiting[count:]
            for value in taken if self._value_of is None else map(self._evaluate, taken):
                if state.add(value):
                    yield from finish_pending_sort(state)
            count -= len(taken)
        yield from finish_pending_sort(state)

    def _evaluate(self, document: Any) -> Any:
        assert self._value_of is not None
        self._budget.start_next_document()
        return self._value_of(document)


class SortedGroupValues(NamedTuple):
    """The numeric values of all groups, stored group after group and sorted within each group."""

    doubles: NumberArray
    starts: NumberArray
    counts: NumberArray

    @classmethod
    def from_column(cls, column: Column, groups: NumberArray, count: int) -> SortedGroupValues:
        """Sort the numbers of `count` groups. `groups` has the group of each row. Values of kind OTHER are skipped."""
        is_number = column.kind_mask(*NUMBERS, ValueKind.DECIMAL)
        doubles, groups = column.as_doubles()[is_number], groups[is_number]
        # Stability matters only for 0.0 and -0.0, which are equal but distinct. An unstable sort is five times faster.
        order = np.argsort(doubles, kind="stable" if np.signbit(doubles[doubles == 0]).any() else None)
        counts = totals_by_group(groups, count)
        return cls(doubles[order[sort_rows_by_group(groups[order], count)]], np.cumsum(counts) - counts, counts)

    def percentiles(self, wanted: PercentileSpec, *, is_single: bool) -> Column | None:
        """Return the result for each group, or None if the row engine must compute it."""
        if len(wanted.shares) > PERCENTILES_MAX or not len(self.doubles) or np.abs(self.doubles).max() > DOUBLE_SUM_MAX:
            return None
        find = self._interpolated_percentile if wanted.is_continuous else self._discrete_percentile
        found = [
            with_nulls(Column.from_kind(ValueKind.DOUBLE, find(share)), self.counts == 0) for share in wanted.shares
        ]
        return found[0] if is_single else zip_to_arrays(found)

    def partials(self, groups: slice) -> Iterator[list[float]]:
        """Yield the partial state (`PercentileAccumulator.partial_state`) for a slice of the groups."""
        for start, count in zip(self.starts[groups].tolist(), self.counts[groups].tolist(), strict=True):
            yield self.doubles[start : start + count].tolist()

    def _values_at(self, offsets: NumberArray) -> NumberArray:
        doubles: NumberArray = self.doubles[(self.starts + offsets.astype(np.int64)) * (self.counts > 0)]
        return doubles

    def _discrete_percentile(self, share: float) -> NumberArray:
        return self._values_at(np.maximum(np.ceil(share * self.counts) - 1, 0))

    def _interpolated_percentile(self, share: float) -> NumberArray:
        ranks = share * (self.counts - 1)
        low, high = self._values_at(np.floor(ranks)), self._values_at(np.ceil(ranks))
        return np.where(low == high, low, low + ranks % 1 * (high - low))
