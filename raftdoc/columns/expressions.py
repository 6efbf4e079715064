"""Evaluates an expression for each row. It works on the raw specification, which the parser has validated."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import numpy as np

from raftdoc.columns import arithmetic, arrays, conversions, dates, loops, strings
from raftdoc.columns.column import DATES, NULLISH, NUMBERS, Column, ValueKind
from raftdoc.columns.encoding import (
    ColumnPart,
    concatenate_columns,
    encode_column,
    field_column,
    merge_parts,
    null_for_missing,
    replace_rows,
    with_nulls,
)
from raftdoc.columns.needs import TYPE_ONLY_OPERATORS, NeededPaths, add_expression, split_field_path
from raftdoc.columns.numbering import Factorisation, factorise, map_distinct, representation_key
from raftdoc.columns.operations import PartialResult, VectorisedOperation, all_unresolved
from raftdoc.columns.order import COMPARISONS, compare_columns
from raftdoc.columns.steps import ColumnarUnsupported, Mask, NumberArray, Pausable
from raftdoc.document.field_names import is_operator_name
from raftdoc.document.path import Path, is_object
from raftdoc.limits import MIB
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.calendar import MS_PER_DAY
from raftdoc.query.expressions.date_arithmetic import MS_PER_FIXED_UNIT
from raftdoc.query.expressions.dates import parse_timezone_argument
from raftdoc.query.expressions.expression import Expression, evaluate, parse_expression
from raftdoc.query.expressions.fields_read import find_fields_read, is_field_path
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.order import is_truthy

OPERATIONS: Final = {**arithmetic.OPERATIONS, **arrays.OPERATIONS, **conversions.OPERATIONS, **strings.OPERATIONS}
EAGER_OPERATORS: Final = frozenset(
    {
        *OPERATIONS,
        *COMPARISONS,
        *TYPE_ONLY_OPERATORS,
        "$cmp",
        "$pow",
        "$sqrt",
        "$concat",
        "$toString",
        "$toBool",
        "$toDecimal",
    }
)
"""Operators whose result depends only on the values of their operands, which are evaluated first."""
BRANCHES_MAX: Final = 64
"""With more branches, the row engine is faster, because it looks them up in an index."""
ELEMENT_BYTES: Final = 9
"""The size of one array element: its kind (1 byte) and its data (8 bytes)."""
RESULT_BUFFER_BYTES: Final = 1 * MIB
"""How many bytes of string results may accumulate before they are encoded into a column."""


def at_path(column: Column, path: Path) -> Column:
    """Return the value at `path` for each row, with the array semantics of `evaluate_field_path`."""
    if not path:
        return column
    values = at_path(field_column(column, path[0]), path[1:])
    if not column.has_kind(ValueKind.ARRAY):
        return values
    is_array = column.kind_mask(ValueKind.ARRAY)
    elements, parents = column.where(is_array).flatten()
    is_object_ = elements.kind_mask(ValueKind.OBJECT)
    found = at_path(elements.where(is_object_), path)
    is_there = ~found.kind_mask(ValueKind.MISSING)
    lengths = np.bincount(parents[is_object_][is_there], minlength=np.count_nonzero(is_array))
    return replace_rows(values, is_array, Column.from_elements(found.where(is_there), lengths))


def truthy_mask(column: Column) -> Pausable[Mask]:
    """Return a mask of the rows whose value is truthy."""
    is_false = column.kind_mask(*NULLISH)
    if column.has_kind(ValueKind.BOOL, ValueKind.DECIMAL, *NUMBERS):
        is_false |= column.kind_mask(ValueKind.BOOL, ValueKind.DECIMAL, *NUMBERS) & (column.as_doubles() == 0)
    if column.has_kind(ValueKind.OTHER):
        is_other = column.kind_mask(ValueKind.OTHER)
        results, positions = yield from map_distinct(column.where(is_other), is_truthy)
        is_false[is_other] = ~np.array(results)[positions]
    return ~is_false


def _keep_needed_paths(column: Column, need: NeededPaths) -> Column:
    """Return the documents reduced to the paths in `need`."""
    if need.is_whole or column.is_whole or not column.has_kind(ValueKind.OBJECT):
        return column
    return column.with_fields(
        {name: _keep_needed_paths(field_column(column, name), each) for name, each in need.members.items()}
    )


def _is_constant(spec: Any) -> bool:
    return find_fields_read(spec) == set()


class ColumnEvaluator:
    """Evaluates expressions over columns. Any method may raise ColumnarUnsupported, or an error from the row engine."""

    def __init__(self, context: EvaluationContext, bytes_max: int, collation: Collation | None = None) -> None:
        """`bytes_max` limits the size of the row engine's results for one expression."""
        self.context = context
        self.bytes_max = bytes_max
        self._collation = collation

    def evaluate_expression(self, expression: Expression, documents: Column) -> Pausable[Column]:
        """Return the value of an expression for each document."""
        add_expression(NeededPaths(), expression.spec)
        return ColumnEvaluator(self.context, self.bytes_max, expression.collation)._evaluate(expression.spec, documents)

    def can_fit_arrays(self, count: int, length: int) -> bool:
        """Return whether `count` arrays of this length, built by `arrays.zip_to_arrays`, fit in the memory limit."""
        return length == 1 or count * length * ELEMENT_BYTES <= self.bytes_max

    def _evaluate(self, spec: Any, documents: Column) -> Pausable[Column]:
        if not len(documents):
            return Column.filled(ValueKind.MISSING, 0)
        if is_field_path(spec):
            return at_path(documents, split_field_path(spec))
        if _is_constant(spec):
            return encode_column([self._evaluate_constant(spec)]).repeated(len(documents))
        yield
        if isinstance(spec, list):
            if not self.can_fit_arrays(len(documents), len(spec)):
                return (yield from self._evaluate_in_row_engine(spec, documents))
            return arrays.zip_to_arrays((yield from self._evaluate_all(spec, documents)))
        if not is_operator_name(name := next(iter(spec))):
            members = {}
            for name, member in spec.items():
                members[name] = yield from self._evaluate(member, documents)
            self._check_size(members.values())
            return Column.from_fields(members, len(documents))
        column = yield from self._evaluate_operator(name, spec[name], documents)
        return (yield from self._evaluate_in_row_engine(spec, documents)) if column is None else column

    def _parse(self, spec: Any) -> Expression:
        return parse_expression(spec, "", variables=self.context.variables, reading=SpecParseState(self._collation))

    def _evaluate_constant(self, spec: Any) -> Any:
        return evaluate(self._parse(spec), {}, self.context)

    def _evaluate_all(self, specs: Sequence[Any], documents: Column) -> Pausable[list[Column]]:
        if len(specs) > BRANCHES_MAX:
            raise ColumnarUnsupported(f"an expression has more than {BRANCHES_MAX} operands")
        columns = []
        for spec in specs:
            columns.append((yield from self._evaluate(spec, documents)))
        self._check_size(columns)
        return columns

    def _check_size(self, columns: Iterable[Column]) -> None:
        """Raise ColumnarUnsupported if the values are too large to combine. Each stage could double the size of an
        array or object.
        """
        nested = [each for each in columns if each.elements is not None or each.field_names]
        if len(nested) > 1 and sum([each.byte_count for each in nested]) > self.bytes_max:
            raise ColumnarUnsupported("the values of an expression need too much memory")

    def _merge_checked(self, parts: Sequence[ColumnPart]) -> Column:
        self._check_size([column for _, column in parts])
        return merge_parts(parts)

    def _evaluate_operator(self, name: str, operand: Any, documents: Column) -> Pausable[Column | None]:
        """Evaluate an operator, or return None if it has no vectorised implementation."""
        specs = operand if isinstance(operand, list) else [operand]
        if name in EAGER_OPERATORS:
            return (yield from self._evaluate_eager_operator(name, specs, documents))
        if name in dates.DATE_OPERATORS:
            return (yield from self._evaluate_date_operator(name, specs[0], documents))
        match name:
            case "$cond":
                case, then, otherwise = (
                    operand if specs is operand else [operand[each] for each in ("if", "then", "else")]
                )
                return (yield from self._evaluate_branches([{"case": case, "then": then}], [otherwise], documents))
            case "$switch" if len(operand["branches"]) <= BRANCHES_MAX:
                default = [operand["default"]] if "default" in operand else []
                return (yield from self._evaluate_branches(operand["branches"], default, documents))
            case "$ifNull":
                return (yield from self._first_not_null(specs, documents))
            case "$and" | "$or" if len(specs) <= BRANCHES_MAX:
                return (yield from self._evaluate_and_or(specs, documents, by=name == "$or"))
            case "$not":
                return Column.from_kind(ValueKind.BOOL, ~(yield from self.evaluate_condition(specs[0], documents)))
            case "$map" | "$filter" if loops.is_vectorisable(name, operand):
                return (yield from self._evaluate_map_or_filter(name, operand, documents))
            case "$reduce" if loops.is_vectorisable(name, operand):
                return (yield from self._evaluate_reduce(operand, documents))
            case "$convert" if operand.keys() <= {"input", "to", "onError", "onNull"} and type(operand["to"]) is str:
                conversion = conversions.CONVERSIONS.get(operand["to"])
                return (yield from self._evaluate_named_operands(name, operand, "input", conversion, documents))
            case "$dateFromString" if operand.keys() <= {"dateString", "onError", "onNull"}:
                return (
                    yield from self._evaluate_named_operands(
                        name, operand, "dateString", conversions.parse_dates, documents
                    )
                )
            case "$dateDiff":
                return (yield from self._evaluate_date_diff(operand, documents))
        return None

    # Fallback to the row engine -------------------------------------------------------------------

    def _evaluate_in_row_engine(
        self, spec: Any, documents: Column, numbering: Factorisation | None = None
    ) -> Pausable[Column]:
        """Evaluate an expression in the row engine, once per group of `numbering` or else once per distinct input."""
        add_expression(need := NeededPaths(), spec)
        documents = _keep_needed_paths(documents, need)
        if numbering is None:
            numbering = factorise(representation_key(documents), len(documents))
        expression, context = self._parse(spec), self.context
        chunks, byte_count = list[Column](), 0
        for batch in documents.take(numbering.firsts).batches():
            results, text_bytes = [], 0
            for left, document in zip(range(len(batch) - 1, -1, -1), batch.values(), strict=True):
                results.append(result := evaluate(expression, document, context))
                text_bytes += len(result) if type(result) is str else 0
                if context.budget.start_next_document() or text_bytes > RESULT_BUFFER_BYTES or not left:
                    chunks.append(encode_column(results))
                    results, text_bytes, byte_count = [], 0, byte_count + chunks[-1].byte_count
                    if byte_count > self.bytes_max:
                        raise ColumnarUnsupported("the values of an expression need too much memory")
                    yield
        return concatenate_columns(chunks).take(numbering.numbers)

    def _resolve_remaining_rows(
        self, known: PartialResult, spec: Any, operands: Mapping[str, Column]
    ) -> Pausable[Column]:
        """Compute the unresolved rows of a partial result in the row engine. `spec` refers
        to the operands as fields.
        """
        column, is_open = known
        if not is_open.any():
            return column
        documents = Column.from_fields(operands, len(is_open)).where(is_open)
        return replace_rows(column, is_open, (yield from self._evaluate_in_row_engine(spec, documents)))

    def _evaluate_eager_operator(self, name: str, specs: list[Any], documents: Column) -> Pausable[Column]:
        if name in COMPARISONS and _is_constant(specs[1]):
            columns = [
                (yield from self._evaluate(specs[0], documents)),
                encode_column([self._evaluate_constant(specs[1])]),
            ]
        else:
            columns = yield from self._evaluate_all(specs, documents)
        operands = {f"o{place}": each for place, each in enumerate(columns) if not _is_constant(specs[place])}
        spec = {name: [f"$o{place}" if f"o{place}" in operands else each for place, each in enumerate(specs)]}
        if name not in TYPE_ONLY_OPERATORS:
            return (
                yield from self._resolve_remaining_rows(
                    self._apply_vectorised(name, columns, len(documents)), spec, operands
                )
            )
        by_type = factorise([columns[0].kinds, columns[0].data * columns[0].kind_mask(ValueKind.OTHER)], len(documents))
        return (yield from self._evaluate_in_row_engine(spec, Column.from_fields(operands, len(documents)), by_type))

    def _apply_vectorised(self, name: str, operands: list[Column], count: int) -> PartialResult:
        if self._collation is not None and (name in COMPARISONS or name in arrays.COLLATION_OPERATORS):
            return all_unresolved(count)
        if name in arrays.ACCUMULATOR_OPERATORS and not self.can_fit_arrays(count, len(operands)):
            return all_unresolved(count)
        if name in COMPARISONS:
            holds, is_open = compare_columns(name, *operands)
            return Column.from_kind(ValueKind.BOOL, holds), is_open
        return OPERATIONS[name](operands) if name in OPERATIONS else all_unresolved(count)

    def _evaluate_named_operands(
        self,
        name: str,
        members: Mapping[str, Any],
        varying: str,
        operation: VectorisedOperation | None,
        documents: Column,
    ) -> Pausable[Column | None]:
        """Evaluate an operator with named operands. Return None unless all operands except `varying` are constant."""
        if operation is None or self._constant_options(members, varying) is None:
            return None
        column = yield from self._evaluate(members[varying], documents)
        return (
            yield from self._resolve_remaining_rows(
                operation([column]), {name: {**members, varying: "$o"}}, {"o": column}
            )
        )

    # Conditions -----------------------------------------------------------------------------------

    def evaluate_condition(self, spec: Any, documents: Column) -> Pausable[Mask]:
        return (yield from truthy_mask((yield from self._evaluate(spec, documents))))

    def _evaluate_branches(
        self, branches: Sequence[Mapping[str, Any]], default: Sequence[Any], documents: Column
    ) -> Pausable[Column]:
        """Return the value of the first branch whose condition holds. Each branch sees only the rows that reach it."""
        left, parts = np.arange(len(documents)), list[ColumnPart]()
        for branch in branches:
            holds = yield from self.evaluate_condition(branch["case"], documents)
            parts.append((left[holds], (yield from self._evaluate(branch["then"], documents.where(holds)))))
            left, documents = left[~holds], documents.where(~holds)
        if len(left):
            if not default:
                raise ColumnarUnsupported("no branch of a $switch holds")
            parts.append((left, (yield from self._evaluate(default[0], documents))))
        return self._merge_checked(parts)

    def _first_not_null(self, specs: Sequence[Any], documents: Column) -> Pausable[Column]:
        left, parts = np.arange(len(documents)), list[ColumnPart]()
        for spec in specs[:-1]:
            column = yield from self._evaluate(spec, documents)
            is_null = column.kind_mask(*NULLISH)
            parts.append((left[~is_null], column.where(~is_null)))
            left, documents = left[is_null], documents.where(is_null)
        return self._merge_checked([*parts, (left, (yield from self._evaluate(specs[-1], documents)))])

    def _evaluate_and_or(self, specs: Sequence[Any], documents: Column, *, by: bool) -> Pausable[Column]:
        """Evaluate `$or` (`by` is True) or `$and` (`by` is False), skipping the rows that are already decided."""
        results, left = np.full(len(documents), by), np.arange(len(documents))
        for spec in specs:
            is_left = (yield from self.evaluate_condition(spec, documents)) != by
            left, documents = left[is_left], documents.where(is_left)
        results[left] = not by
        return Column.from_kind(ValueKind.BOOL, results)

    # Loops ----------------------------------------------------------------------------------------

    def _evaluate_loop_input(self, name: str, loop: Mapping[str, Any], documents: Column) -> Pausable[Column]:
        inputs = yield from self._evaluate(loop["input"], documents)
        if not inputs.has_only_kinds(ValueKind.ARRAY, *NULLISH):
            raise ColumnarUnsupported(f"the input of {name} is not always an array")
        return inputs

    def _evaluate_map_or_filter(self, name: str, loop: Mapping[str, Any], documents: Column) -> Pausable[Column]:
        inputs = yield from self._evaluate_loop_input(name, loop, documents)
        elements, parents = inputs.flatten()
        body, field = loops.bind_variable_to_field(loop[loops.BODY_OPERANDS[name]], loops.loop_variable(loop))
        each = documents.take(parents)
        each = each.with_fields({**each.field_columns(), field: elements})
        if name == "$map":
            elements = null_for_missing((yield from self._evaluate(body, each)))
        else:
            holds = yield from self.evaluate_condition(body, each)
            elements, parents = elements.where(holds), parents[holds]
        return with_nulls(
            Column.from_elements(elements, np.bincount(parents, minlength=len(inputs))), inputs.kind_mask(*NULLISH)
        )

    def _evaluate_reduce(self, loop: Mapping[str, Any], documents: Column) -> Pausable[Column | None]:
        """Evaluate `$reduce` with one step per array position.

        Return None if an array is too long, or if the accumulator is a string, array or object, which could keep
        growing.
        """
        inputs = yield from self._evaluate_loop_input("$reduce", loop, documents)
        if (step_count := int(inputs.array_lengths().max())) > BRANCHES_MAX:
            return None
        body, element_field = loops.bind_variable_to_field(loop["in"], "$$this")
        body, value_field = loops.bind_variable_to_field(body, "$$value")
        left, parts = np.arange(len(documents)), list[ColumnPart]()
        values = with_nulls((yield from self._evaluate(loop["initialValue"], documents)), inputs.kind_mask(*NULLISH))
        for position in range(step_count):
            goes_on = inputs.array_lengths() > position
            parts.append((left[~goes_on], values.where(~goes_on)))
            left, inputs, documents = left[goes_on], inputs.where(goes_on), documents.where(goes_on)
            bound = {
                element_field: arrays.element_at_position(position, [inputs])[0],
                value_field: values.where(goes_on),
            }
            values = yield from self._evaluate(body, documents.with_fields({**documents.field_columns(), **bound}))
            if values.has_kind(ValueKind.TEXT, ValueKind.ARRAY, ValueKind.OBJECT):
                return None
        return merge_parts([*parts, (left, values)])

    # Dates ----------------------------------------------------------------------------------------

    def _constant_options(self, members: Mapping[str, Any], *varying: str) -> dict[str, Any] | None:
        """Evaluate all named operands except `varying`. Return None if any of them is not a constant."""
        specs = {name: spec for name, spec in members.items() if name not in varying}
        return (
            {name: self._evaluate_constant(spec) for name, spec in specs.items()}
            if _is_constant([*specs.values()])
            else None
        )

    def _evaluate_date_operator(self, name: str, operand: Any, documents: Column) -> Pausable[Column | None]:
        members = operand if is_object(operand) and "date" in operand else {"date": operand}
        if (options := self._constant_options(members, "date")) is None or (
            zone := parse_timezone_argument(options, "")
        ) is None:
            return None
        column = yield from self._evaluate(members["date"], documents)
        moments = conversions.extract_dates(column) if column.has_kind(ValueKind.OBJECT_ID) else None
        spec, dated = {name: {**members, "date": "$date"}}, column if moments is None else moments[0]
        is_date = _in_range_date_mask(dated) if moments is None else _in_range_date_mask(dated) & ~moments[1]
        dated = dated.where(is_date)
        numbering = factorise((yield from dates.same_result_key(name, options, dated.data, zone)), len(dated))
        results = yield from self._evaluate_in_row_engine(
            spec, Column.from_fields({"date": dated}, len(dated)), numbering
        )
        if len(dated) == len(column):
            return results
        others = yield from self._evaluate_in_row_engine(
            spec, Column.from_fields({"date": column}, len(column)).where(~is_date)
        )
        return merge_parts([(np.flatnonzero(is_date), results), (np.flatnonzero(~is_date), others)])

    def _evaluate_date_diff(self, members: Mapping[str, Any], documents: Column) -> Pausable[Column | None]:
        if (options := self._constant_options(members, "startDate", "endDate")) is None or (
            zone := parse_timezone_argument(options, "")
        ) is None:
            return None
        if not isinstance(unit := options["unit"], str) or MS_PER_FIXED_UNIT.get(unit, dates.DATE_MS_MAX) > MS_PER_DAY:
            return None
        start, end = yield from self._evaluate_all([members["startDate"], members["endDate"]], documents)
        are_dates, is_null = (
            _in_range_date_mask(start) & _in_range_date_mask(end),
            start.kind_mask(*NULLISH) | end.kind_mask(*NULLISH),
        )
        counts: NumberArray = yield from dates.date_diff(start.data * are_dates, end.data * are_dates, unit, zone)
        known = with_nulls(Column.from_kind(ValueKind.LONG, counts), is_null), ~(are_dates | is_null)
        spec = {"$dateDiff": {**members, "startDate": "$start", "endDate": "$end"}}
        return (yield from self._resolve_remaining_rows(known, spec, {"start": start, "end": end}))


def _in_range_date_mask(column: Column) -> Mask:
    return column.kind_mask(*DATES) & (column.data > -dates.DATE_MS_MAX) & (column.data < dates.DATE_MS_MAX)
