"""Accumulators as expressions: over the elements of one array, or over several operands."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftdoc.query.accumulators.accumulator import Accumulator
from raftdoc.query.accumulators.ends import Extreme, ExtremeN, FirstN, LastN
from raftdoc.query.accumulators.percentiles import check_method, check_shares, is_ranked, percentiles
from raftdoc.query.accumulators.totals import Deviation, Total
from raftdoc.query.context import Context
from raftdoc.query.expressions.arrays import end_of
from raftdoc.query.expressions.charges import charge_elements, charge_parts
from raftdoc.query.expressions.operands import comparing, compile_members, counted
from raftdoc.query.expressions.scope import CONTEXT_SLOT, Builder, Code, Frame, Scope, Value, fold
from raftdoc.query.values.literals import fault
from raftdoc.query.values.numbers import as_float, as_long, as_whole, is_number, untagged
from raftdoc.query.values.type_names import type_name


def _folding(make: Callable[[], Accumulator], *, compares: bool = False) -> Builder:
    def run(values: list[Value], context: Context, pointer: str) -> Value:
        state = make()
        for value in _elements(values, context, pointer):
            if compares:
                charge_parts(value, context, pointer)
            state.add(value)
        return state.result()

    return counted(run)


def _totalling(result_of: Callable[[Total], Value]) -> Builder:
    def run(values: list[Value], context: Context, pointer: str) -> Value:
        total = Total()
        total.add_all(_elements(values, context, pointer))
        return result_of(total)

    return counted(run)


def _elements(values: list[Value], context: Context, pointer: str) -> list[Value]:
    """Return the elements of the only operand if it is an array, or else the operands."""
    elements = values[0] if len(values) == 1 and isinstance(values[0], list) else values
    charge_elements(elements, context, pointer)
    return elements


def _counted(make: Callable[[int], Accumulator], *, not_object: int = 5787900) -> Builder:
    names = {"n": 5787906, "input": 5787907}

    def build(spec: Value, scope: Scope, pointer: str) -> Code:
        codes = compile_members(spec, scope, pointer, names=names, not_object=not_object, unknown=5787901)
        run_n, run_input = codes["n"].run, codes["input"].run

        def run(frame: Frame) -> Value:
            count, array = count_of(run_n(frame), f"{pointer}/n"), run_input(frame)
            if not isinstance(array, list):
                raise fault(f"input must be an array, not {type_name(array)}", f"{pointer}/input", 5788200)
            state, context = make(count), frame[CONTEXT_SLOT]
            charge_elements(array, context, pointer)
            for element in array:
                charge_parts(element, context, pointer)
                state.add(element)
            return state.result()

        return fold(run, list(codes.values()), scope)

    return build


def _extreme(*, is_greatest: bool) -> Builder:
    return comparing(lambda by: _folding(lambda: Extreme(is_greatest=is_greatest, collation=by), compares=True))


def _extremes(*, is_greatest: bool) -> Builder:
    return comparing(lambda by: _counted(lambda count: ExtremeN(count, is_greatest=is_greatest, collation=by)))


def count_of(value: Value, pointer: str) -> int:
    """Return the `n` of an operator such as `$firstN`.

    Raises:
        InvalidQuery: it is not a whole number above 0.
    """
    if not is_number(value):
        raise fault(f"n must be a number, not {type_name(value)}", pointer, 5787902)
    if as_long(value) is None:
        raise fault("n is outside the range of 64 bits", pointer, 31109)
    whole = as_whole(value)
    if whole is None:
        raise fault(f"n must be a whole number, not {untagged(value)}", pointer, 5787903)
    if whole < 1:
        raise fault(f"n must be above 0, not {whole}", pointer, 5787908)
    return whole


def _percentile(*, is_single: bool) -> Builder:
    names = {"input": 40414, "method": 40414, **({} if is_single else {"p": 40414})}
    not_object = 7436201 if is_single else 7436200

    def build(spec: Value, scope: Scope, pointer: str) -> Code:
        codes = compile_members(spec, scope, pointer, names=names, not_object=not_object, unknown=40415)
        method = check_method(spec["method"], f"{pointer}/method")
        shares = [0.5]
        if not is_single:
            if not codes["p"].is_constant:
                raise fault("p must be a constant: it cannot depend on the document", f"{pointer}/p", 7750300)
            shares = check_shares(codes["p"].constant, f"{pointer}/p")
        run_input = codes["input"].run

        def run(frame: Frame) -> Value:
            given = run_input(frame)
            values = given if isinstance(given, list) else [given]
            numbers = [as_float(value) for value in values if is_ranked(value)]
            found = percentiles(numbers, shares, method)
            return found[0] if is_single else found

        return fold(run, [codes["input"]], scope)

    return build


OPERATORS: Final[Mapping[str, Builder]] = {
    "$sum": _totalling(Total.result),
    "$avg": _totalling(Total.mean),
    "$min": _extreme(is_greatest=False),
    "$max": _extreme(is_greatest=True),
    "$stdDevPop": _folding(lambda: Deviation(is_sample=False)),
    "$stdDevSamp": _folding(lambda: Deviation(is_sample=True)),
    "$first": end_of(0),
    "$last": end_of(-1),
    "$firstN": _counted(FirstN, not_object=5787801),
    "$lastN": _counted(LastN, not_object=5787801),
    "$minN": _extremes(is_greatest=False),
    "$maxN": _extremes(is_greatest=True),
    "$median": _percentile(is_single=True),
    "$percentile": _percentile(is_single=False),
}
