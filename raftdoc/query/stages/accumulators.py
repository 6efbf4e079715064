"""Accumulators of `$group`, `$bucket` and `$bucketAuto`, parsed into Fields."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from raftdoc.document.path import is_object
from raftdoc.errors import escape_pointer_token, format_for_message
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.limits import INTEGER_MAX
from raftdoc.query.accumulators.accumulator import Accumulator, AccumulatorMemoryBudget, Value
from raftdoc.query.accumulators.ends import (
    AddToSetAccumulator,
    ConcatArraysAccumulator,
    FirstAccumulator,
    FirstNAccumulator,
    LastAccumulator,
    LastNAccumulator,
    MergeObjectsAccumulator,
    MinMaxAccumulator,
    MinMaxNAccumulator,
    PushAccumulator,
    SetUnionAccumulator,
    TopBottomNAccumulator,
)
from raftdoc.query.accumulators.percentiles import PercentileAccumulator, check_method, check_percentile_fractions
from raftdoc.query.accumulators.totals import AverageAccumulator, CountAccumulator, StdDevAccumulator, SumAccumulator
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression, compile_in_scope, evaluate, new_scope
from raftdoc.query.expressions.operands import check_named_arguments
from raftdoc.query.expressions.scope import NOT_CONSTANT, ExpressionScope, Frame
from raftdoc.query.sort import Sort, parse_sort
from raftdoc.query.stages.stage import StageParseContext
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_exact_integer
from raftdoc.query.values.type_names import type_name

AccumulatorFactory: TypeAlias = Callable[[Value, EvaluationContext, AccumulatorMemoryBudget], Accumulator]
"""Makes the accumulator of a group, given the group's `_id`."""


class TopBottomSpec(NamedTuple):
    """Which documents of a group `$top` and its siblings keep."""

    sort: Sort
    count_spec: Value
    is_bottom: bool


class PercentileSpec(NamedTuple):
    """Which values of a group `$percentile` and `$median` return."""

    shares: Sequence[float]
    is_continuous: bool


class AccumulatedField(NamedTuple):
    """One accumulated field of a stage."""

    name: str
    expression: Expression
    make: AccumulatorFactory
    grows: bool
    """Whether its state grows with the documents, and has to be measured."""
    holds_numbers: bool = False
    """Whether it keeps only a number for each value."""
    keeps_all: bool = False
    """Whether it keeps each value until the end."""
    measures_itself: bool = False
    """Whether the accumulator tracks its own memory use, so that its inputs need not be measured."""
    operator: str = ""
    ranking: TopBottomSpec | None = None
    shares: PercentileSpec | None = None


_SIMPLE_ACCUMULATORS: Final[Mapping[str, tuple[Callable[[str], Accumulator], bool]]] = {
    "$sum": (lambda _: SumAccumulator(), False),
    "$avg": (lambda _: AverageAccumulator(), False),
    "$push": (lambda _: PushAccumulator(), True),
    "$concatArrays": (ConcatArraysAccumulator, True),
    "$mergeObjects": (MergeObjectsAccumulator, True),
    "$stdDevPop": (lambda _: StdDevAccumulator(is_sample=False), False),
    "$stdDevSamp": (lambda _: StdDevAccumulator(is_sample=True), False),
}
"""Accumulators with one operand: the function that makes one for a pointer, and whether it grows."""

_SET_ACCUMULATORS: Final[Mapping[str, Callable[[str, Collation | None], Accumulator]]] = {
    "$addToSet": lambda _, collation: AddToSetAccumulator(collation),
    "$setUnion": SetUnionAccumulator,
}
"""Accumulators that keep each value once."""

_SINGLE_VALUE_ACCUMULATORS: Final[Mapping[str, Callable[[AccumulatorMemoryBudget, Collation | None], Accumulator]]] = {
    "$min": lambda room, collation: MinMaxAccumulator(room, is_greatest=False, collation=collation),
    "$max": lambda room, collation: MinMaxAccumulator(room, is_greatest=True, collation=collation),
    "$first": lambda room, _: FirstAccumulator(room),
    "$last": lambda room, _: LastAccumulator(room),
}
"""Accumulators that keep one value of their operand, and count its size."""

_N_VALUE_ACCUMULATORS: Final[Mapping[str, Callable[[int, Collation | None], Accumulator]]] = {
    "$firstN": lambda count, _: FirstNAccumulator(count),
    "$lastN": lambda count, _: LastNAccumulator(count),
    "$minN": lambda count, collation: MinMaxNAccumulator(count, is_greatest=False, collation=collation),
    "$maxN": lambda count, collation: MinMaxNAccumulator(count, is_greatest=True, collation=collation),
}
"""Accumulators with input and n."""

_TOP_BOTTOM_ACCUMULATORS: Final[Mapping[str, bool]] = {"$top": False, "$topN": False, "$bottom": True, "$bottomN": True}
"""Accumulators with a sort order, each mapped to whether it keeps the last values rather than the first."""


INVALID_N_CODE: Final = 7548606
SORTING_ACCUMULATORS: Final = (MinMaxNAccumulator, TopBottomNAccumulator, PercentileAccumulator)
"""Accumulators with `sort_incrementally`. Call it before `result`, and whenever `add` returns True."""
ACCUMULATORS: Final = frozenset(
    {
        *_SIMPLE_ACCUMULATORS,
        *_SET_ACCUMULATORS,
        *_SINGLE_VALUE_ACCUMULATORS,
        *_N_VALUE_ACCUMULATORS,
        *_TOP_BOTTOM_ACCUMULATORS,
        "$count",
        "$median",
        "$percentile",
    }
)


def parse_accumulated_field(
    name: str, spec: Value, pointer: str, setting: StageParseContext, *, is_group: bool = True
) -> AccumulatedField:
    """Return an accumulated field. pointer is that of its specification.

    Raises:
        InvalidQuery: the specification is not a valid field of a group.
    """
    if "." in name:
        raise invalid_query_error(f"the field name {format_for_message(name)} cannot contain a '.'", pointer, 40235)
    if name[:1] == "$":
        raise invalid_query_error(f"the field name {format_for_message(name)} cannot begin with '$'", pointer, 40236)
    if not is_object(spec) or not spec or next(iter(spec))[:1] != "$":
        raise invalid_query_error(
            'a field of a group must be an object with one accumulator, such as {"$sum": 1}', pointer, 40234
        )
    if len(spec) > 1:
        raise invalid_query_error(
            f"a field of a group must have exactly one accumulator, not {len(spec)}", pointer, 40238
        )
    ((operator, operand),) = spec.items()
    below = f"{pointer}/{escape_pointer_token(operator)}"
    if isinstance(operand, list):
        raise invalid_query_error(f"{operator} needs one operand here, not an array", below, 40237)
    if operator == "$accumulator":
        raise invalid_query_error("the server runs no JavaScript: use $push, and then $reduce", below, 15952)
    if operator not in ACCUMULATORS:
        raise invalid_query_error(f"there is no accumulator {format_for_message(operator)}", below, 15952)
    scope = new_scope(setting.variables, is_group=is_group, reading=setting.reading)
    return _parse_operand(name, operator, operand, scope, below)._replace(operator=operator)


def _parse_operand(name: str, operator: str, operand: Value, scope: ExpressionScope, below: str) -> AccumulatedField:
    reading = scope.reading
    if operator in _SIMPLE_ACCUMULATORS:
        make, grows = _SIMPLE_ACCUMULATORS[operator]
        return AccumulatedField(
            name, compile_in_scope(scope, operand, below), lambda *_: make(below), grows, keeps_all=operator == "$push"
        )
    if operator in _SET_ACCUMULATORS:
        make_set, expression = _SET_ACCUMULATORS[operator], compile_in_scope(scope, operand, below)
        return AccumulatedField(name, expression, lambda *_: make_set(below, reading.collation), grows=True)
    if operator in _SINGLE_VALUE_ACCUMULATORS:
        make_one, expression = _SINGLE_VALUE_ACCUMULATORS[operator], compile_in_scope(scope, operand, below)
        return AccumulatedField(name, expression, lambda _, __, room: make_one(room, reading.collation), grows=False)
    if operator == "$count":
        return _parse_count(name, operand, scope, below)
    if operator in _N_VALUE_ACCUMULATORS:
        return _parse_n_accumulator(name, operator, operand, scope, below)
    if operator in _TOP_BOTTOM_ACCUMULATORS:
        return _parse_top_bottom(name, operator, operand, scope, below)
    return _parse_percentile(name, operator, operand, scope, below)


def _parse_count(name: str, operand: Value, scope: ExpressionScope, pointer: str) -> AccumulatedField:
    if not is_object(operand):
        raise invalid_query_error(f"$count needs an empty object, not {type_name(operand)}", pointer, TYPE_MISMATCH)
    if operand:
        raise invalid_query_error("$count needs an empty object: it has no operands", pointer, 4842501)
    return AccumulatedField(name, compile_in_scope(scope, None, pointer), lambda *_: CountAccumulator(), grows=False)


def _parse_n_accumulator(
    name: str, operator: str, operand: Value, scope: ExpressionScope, pointer: str
) -> AccumulatedField:
    names = {"n": 5787906, "input": 5787907}
    not_object = 5787801 if operator in ("$firstN", "$lastN") else 5787900
    check_named_arguments(operand, pointer, names=names, not_object=not_object, unknown=5787901)
    count_of = _compile_n_argument(operand["n"], scope, f"{pointer}/n")
    expression = compile_in_scope(scope, operand["input"], f"{pointer}/input")
    make, collation = _N_VALUE_ACCUMULATORS[operator], scope.reading.collation
    return AccumulatedField(
        name, expression, lambda group, context, _: make(count_of(group, context), collation), grows=True
    )


def _compile_n_argument(spec: Value, scope: ExpressionScope, pointer: str) -> Callable[[Value, EvaluationContext], int]:
    """Return a function that computes `n` for a group. `n` is a constant, or an expression on the group's `_id`."""
    expression = compile_in_scope(scope, spec, pointer)
    if expression.is_constant:
        count = validate_n_argument(expression.constant, pointer)
        return lambda _, __: count
    return lambda group, context: validate_n_argument(
        evaluate(expression, group if is_object(group) else {"_id": group}, context), pointer
    )


def validate_n_argument(value: Value, pointer: str) -> int:
    """Validate and return the `n` of an accumulator.

    Raises:
        InvalidQuery: it is not a positive whole number.
    """
    whole = as_exact_integer(value)
    if whole is None:
        raise invalid_query_error("n must be a whole number above 0", pointer, INVALID_N_CODE)
    if not 0 < whole <= INTEGER_MAX:
        raise invalid_query_error(f"n must be a whole number above 0, not {whole}", pointer, INVALID_N_CODE)
    return whole


def _parse_top_bottom(
    name: str, operator: str, operand: Value, scope: ExpressionScope, pointer: str
) -> AccumulatedField:
    is_single = not operator.endswith("N")
    names = {"sortBy": 5788005, "output": 5788004, **({} if is_single else {"n": 5788003})}
    check_named_arguments(operand, pointer, names=names, not_object=5788001, unknown=5788002)
    if not is_object(operand["sortBy"]):
        raise wrong_type_error(
            "sortBy", 'an object such as {"score": -1}', operand["sortBy"], f"{pointer}/sortBy", 5788604
        )
    sort = parse_sort(operand["sortBy"], f"{pointer}/sortBy", scope.reading.collation)
    output = compile_in_scope(scope, operand["output"], f"{pointer}/output")
    run_output = output.run

    def run(frame: Frame) -> Value:
        return sort.key(frame[0]), run_output(frame)

    count_of = _compile_n_argument(1 if is_single else operand["n"], scope, f"{pointer}/n")
    is_bottom = _TOP_BOTTOM_ACCUMULATORS[operator]

    def create_accumulator(group: Value, context: EvaluationContext, room: AccumulatorMemoryBudget) -> Accumulator:
        return TopBottomNAccumulator(count_of(group, context), room, is_bottom=is_bottom, is_single=is_single)

    expression, ranking = (
        output._replace(run=run, constant=NOT_CONSTANT),
        TopBottomSpec(sort, operand.get("n", 1), is_bottom),
    )
    return AccumulatedField(
        name, expression, create_accumulator, grows=not is_single, measures_itself=True, ranking=ranking
    )


def _parse_percentile(
    name: str, operator: str, operand: Value, scope: ExpressionScope, pointer: str
) -> AccumulatedField:
    is_single = operator == "$median"
    names = {"input": 40414, "method": 40414, **({} if is_single else {"p": 40414})}
    check_named_arguments(operand, pointer, names=names, not_object=7436100 if is_single else 7429703, unknown=40415)
    expression = compile_in_scope(scope, operand["input"], f"{pointer}/input")
    method = check_method(operand["method"], f"{pointer}/method")
    shares = (
        [0.5]
        if is_single
        else check_percentile_fractions(_evaluate_constant(operand["p"], scope, f"{pointer}/p"), f"{pointer}/p")
    )

    def create_accumulator(_group: Value, _context: EvaluationContext, _room: AccumulatorMemoryBudget) -> Accumulator:
        return PercentileAccumulator(shares, method, is_single=is_single)

    return AccumulatedField(
        name,
        expression,
        create_accumulator,
        grows=True,
        holds_numbers=True,
        shares=PercentileSpec(shares, method == "continuous"),
    )


def _evaluate_constant(spec: Value, scope: ExpressionScope, pointer: str) -> Value:
    expression: Expression = compile_in_scope(scope, spec, pointer)
    if not expression.is_constant:
        raise invalid_query_error("p must be a constant: it cannot depend on the document", pointer, 7750300)
    return expression.constant


def finish_pending_sort(state: Accumulator) -> Iterator[None]:
    return state.sort_incrementally() if isinstance(state, SORTING_ACCUMULATORS) else iter(())
