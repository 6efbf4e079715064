"""Accumulators as expressions: over the elements of one array, or over several operands."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftdoc.query.accumulators.accumulator import Accumulator
from raftdoc.query.accumulators.ends import FirstNAccumulator, LastNAccumulator, MinMaxAccumulator, MinMaxNAccumulator
from raftdoc.query.accumulators.percentiles import (
    check_method,
    check_percentile_fractions,
    compute_percentiles,
    is_percentile_input,
)
from raftdoc.query.accumulators.totals import StdDevAccumulator, SumAccumulator
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.arrays import array_end_operator
from raftdoc.query.expressions.charges import charge_array_scan, charge_comparison
from raftdoc.query.expressions.operands import collation_aware_operator, compile_named_arguments, context_aware_operator
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_exact_integer, as_float, as_long, is_number, untag_number


def _accumulator_operator(make: Callable[[], Accumulator], *, compares: bool = False) -> OperatorBuilder:
    def run(values: list[Value], context: EvaluationContext, pointer: str) -> Value:
        state = make()
        for value in _get_input_values(values, context, pointer):
            if compares:
                charge_comparison(value, context, pointer)
            state.add(value)
        return state.result()

    return context_aware_operator(run)


def _sum_based_operator(result_of: Callable[[SumAccumulator], Value]) -> OperatorBuilder:
    def run(values: list[Value], context: EvaluationContext, pointer: str) -> Value:
        total = SumAccumulator()
        total.add_all(_get_input_values(values, context, pointer))
        return result_of(total)

    return context_aware_operator(run)


def _get_input_values(values: list[Value], context: EvaluationContext, pointer: str) -> list[Value]:
    """Return the elements of the only operand if it is an array, or else the operands."""
    elements = values[0] if len(values) == 1 and isinstance(values[0], list) else values
    charge_array_scan(elements, context, pointer)
    return elements


def _n_accumulator_operator(make: Callable[[int], Accumulator], *, not_object: int = 5787900) -> OperatorBuilder:
    names = {"n": 5787906, "input": 5787907}

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        codes = compile_named_arguments(spec, scope, pointer, names=names, not_object=not_object, unknown=5787901)
        run_n, run_input = codes["n"].run, codes["input"].run

        def run(frame: Frame) -> Value:
            count, array = parse_n_argument(run_n(frame), f"{pointer}/n"), run_input(frame)
            if not isinstance(array, list):
                raise wrong_type_error("input", "an array", array, f"{pointer}/input", 5788200)
            state, context = make(count), frame[CONTEXT_SLOT]
            charge_array_scan(array, context, pointer)
            for element in array:
                charge_comparison(element, context, pointer)
                state.add(element)
            return state.result()

        return fold_constants(run, list(codes.values()), scope)

    return build


def _min_max_operator(*, is_greatest: bool) -> OperatorBuilder:
    return collation_aware_operator(
        lambda by: _accumulator_operator(
            lambda: MinMaxAccumulator(is_greatest=is_greatest, collation=by), compares=True
        )
    )


def _min_max_n_operator(*, is_greatest: bool) -> OperatorBuilder:
    return collation_aware_operator(
        lambda by: _n_accumulator_operator(
            lambda count: MinMaxNAccumulator(count, is_greatest=is_greatest, collation=by)
        )
    )


def parse_n_argument(value: Value, pointer: str) -> int:
    """Return the `n` of an operator such as `$firstN`.

    Raises:
        InvalidQuery: it is not a whole number above 0.
    """
    if not is_number(value):
        raise wrong_type_error("n", "a number", value, pointer, 5787902)
    if as_long(value) is None:
        raise invalid_query_error("n is outside the range of 64 bits", pointer, 31109)
    whole = as_exact_integer(value)
    if whole is None:
        raise invalid_query_error(f"n must be a whole number, not {untag_number(value)}", pointer, 5787903)
    if whole < 1:
        raise invalid_query_error(f"n must be above 0, not {whole}", pointer, 5787908)
    return whole


def _percentile_operator(*, is_single: bool) -> OperatorBuilder:
    names = {"input": 40414, "method": 40414, **({} if is_single else {"p": 40414})}
    not_object = 7436201 if is_single else 7436200

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        codes = compile_named_arguments(spec, scope, pointer, names=names, not_object=not_object, unknown=40415)
        method = check_method(spec["method"], f"{pointer}/method")
        shares = [0.5]
        if not is_single:
            if not codes["p"].is_constant:
                raise invalid_query_error(
                    "p must be a constant: it cannot depend on the document", f"{pointer}/p", 7750300
                )
            shares = check_percentile_fractions(codes["p"].constant, f"{pointer}/p")
        run_input = codes["input"].run

        def run(frame: Frame) -> Value:
            given = run_input(frame)
            values = given if isinstance(given, list) else [given]
            numbers = [as_float(value) for value in values if is_percentile_input(value)]
            found = compute_percentiles(numbers, shares, method)
            return found[0] if is_single else found

        return fold_constants(run, [codes["input"]], scope)

    return build


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$sum": _sum_based_operator(SumAccumulator.result),
    "$avg": _sum_based_operator(SumAccumulator.mean),
    "$min": _min_max_operator(is_greatest=False),
    "$max": _min_max_operator(is_greatest=True),
    "$stdDevPop": _accumulator_operator(lambda: StdDevAccumulator(is_sample=False)),
    "$stdDevSamp": _accumulator_operator(lambda: StdDevAccumulator(is_sample=True)),
    "$first": array_end_operator(0),
    "$last": array_end_operator(-1),
    "$firstN": _n_accumulator_operator(FirstNAccumulator, not_object=5787801),
    "$lastN": _n_accumulator_operator(LastNAccumulator, not_object=5787801),
    "$minN": _min_max_n_operator(is_greatest=False),
    "$maxN": _min_max_n_operator(is_greatest=True),
    "$median": _percentile_operator(is_single=True),
    "$percentile": _percentile_operator(is_single=False),
}
