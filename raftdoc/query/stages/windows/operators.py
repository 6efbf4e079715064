"""The operators of `$setWindowFields`, parsed into Outputs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from raftdoc.document.path import MISSING, is_object
from raftdoc.errors import escape_pointer_token, format_for_message
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.query.accumulators.percentiles import check_method, check_percentile_fractions
from raftdoc.query.accumulators.totals import (
    AverageAccumulator,
    CovarianceAccumulator,
    MovingStdDevAccumulator,
    MovingSumAccumulator,
    StdDevAccumulator,
    SumAccumulator,
)
from raftdoc.query.expressions.date_arithmetic import MS_PER_FIXED_UNIT, parse_time_unit
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.operands import check_named_arguments
from raftdoc.query.expressions.scope import NOT_CONSTANT, Frame, Value
from raftdoc.query.expressions.statistics import parse_n_argument
from raftdoc.query.sort import Sort, parse_sort
from raftdoc.query.stages.stage import StageParseContext
from raftdoc.query.stages.windows import calculus, ordered, sequential, sliding
from raftdoc.query.stages.windows.bounds import Window, parse_integer_offset, parse_window
from raftdoc.query.stages.windows.series import WindowFunction
from raftdoc.query.values.literals import invalid_query_error
from raftdoc.query.values.numbers import DECIMAL128, as_comparable, as_decimal, as_exact_integer, is_number
from raftdoc.query.values.type_names import type_name


class WindowOutput(NamedTuple):
    """One field that the stage computes."""

    operand: Expression
    function: WindowFunction
    window: Window
    pointer: str


class _WindowOperatorCall(NamedTuple):
    """An unparsed call of a window operator."""

    name: str
    operand: Value
    window: Window | None
    """None if the call has no `window` field."""
    sort: Sort
    pointer: str
    setting: StageParseContext

    def build_output(self, function: WindowFunction, member: str | None = None) -> WindowOutput:
        """Return the output of a function over the operand, or over one of its members."""
        operand = (
            self.setting.compile_expression(self.operand, self.pointer)
            if member is None
            else self.compile_argument(member)
        )
        return WindowOutput(operand, function, self.window or Window(), self.pointer)

    def compile_argument(self, member: str) -> Expression:
        return self.setting.compile_expression(self.operand[member], f"{self.pointer}/{member}")

    def constant_argument(self, member: str, mongo_code: int = FAILED_TO_PARSE) -> Value:
        expression = self.compile_argument(member)
        if not expression.is_constant:
            raise invalid_query_error(f"{member} must be a constant", f"{self.pointer}/{member}", mongo_code)
        return expression.constant

    def check_arguments(self, *required: str, optional: tuple[str, ...] = ()) -> None:
        names = dict.fromkeys(required, FAILED_TO_PARSE) | dict.fromkeys(optional)
        check_named_arguments(
            self.operand, self.pointer, names=names, not_object=FAILED_TO_PARSE, unknown=FAILED_TO_PARSE
        )

    def require(self, condition: object, need: str, mongo_code: int = FAILED_TO_PARSE) -> None:
        if not condition:
            raise invalid_query_error(f"{self.name} {need}", self.pointer, mongo_code)


def parse_output(spec: Value, pointer: str, sort: Sort, setting: StageParseContext) -> WindowOutput:
    """Parse one field of `output`.

    Raises:
        InvalidQuery: it is not one window operator with an optional window, or needs another `sortBy`.
    """
    names = [name for name in spec if name != "window"] if is_object(spec) else []
    if not names:
        raise invalid_query_error(
            'an output must be an object with a window operator, such as {"$sum": 1}', pointer, FAILED_TO_PARSE
        )
    name, below = names[0], f"{pointer}/{escape_pointer_token(names[0])}"
    if name not in _PARSERS:
        raise invalid_query_error(f"there is no window operator {format_for_message(name)}", below, FAILED_TO_PARSE)
    if name in _RANK_OPERATORS and len(spec) > 1:
        raise invalid_query_error(f"{name} cannot have a window or other members", pointer, 5371601)
    if len(names) > 1:
        detail = f"an output can only have one operator and a window, not also {format_for_message(names[1])}"
        raise invalid_query_error(detail, pointer, FAILED_TO_PARSE)
    window = parse_window(spec["window"], f"{pointer}/window", sort, setting) if "window" in spec else None
    return _PARSERS[name](_WindowOperatorCall(name, spec[name], window, sort, below, setting))


def _parse_simple_operator(call: _WindowOperatorCall) -> WindowOutput:
    is_moving = call.window is not None and call.window.lower is not None
    return call.build_output(
        _MOVING_WINDOW_OPERATORS[call.name]
        if is_moving and call.name in _MOVING_WINDOW_OPERATORS
        else _SIMPLE_OPERATORS[call.name]
    )


def _parse_count(call: _WindowOperatorCall) -> WindowOutput:
    call.require(call.operand == {}, "needs an empty object")
    return call._replace(operand=None).build_output(sliding.window_count)


def _parse_merge_objects(call: _WindowOperatorCall) -> WindowOutput:
    call.require(call.window is None or call.window.lower is None, 'needs the lower bound "unbounded"', 5461500)
    return call.build_output(sliding.window_merge_objects)


def _parse_n_operator(call: _WindowOperatorCall) -> WindowOutput:
    not_object = 5787801 if call.name in ("$firstN", "$lastN") else 5787900
    names = {"n": 5787906, "input": 5787907}
    check_named_arguments(call.operand, call.pointer, names=names, not_object=not_object, unknown=5787901)
    count = parse_n_argument(call.constant_argument("n", 5787902), f"{call.pointer}/n")
    if call.name in ("$firstN", "$lastN"):
        return call.build_output(partial(sliding.window_first_or_last, count, is_last=call.name == "$lastN"), "input")
    return call.build_output(partial(ordered.window_min_max_n, count, is_greatest=call.name == "$maxN"), "input")


def _parse_top_bottom(call: _WindowOperatorCall) -> WindowOutput:
    is_single = not call.name.endswith("N")
    names = {"sortBy": 5788005, "output": 5788004, **({} if is_single else {"n": 5788003})}
    check_named_arguments(call.operand, call.pointer, names=names, not_object=5788001, unknown=5788002)
    call.require(is_object(call.operand["sortBy"]), 'needs a sortBy such as {"score": -1}', 5788604)
    sort = parse_sort(call.operand["sortBy"], f"{call.pointer}/sortBy", call.setting.collation)
    count = 1 if is_single else parse_n_argument(call.constant_argument("n", 5787902), f"{call.pointer}/n")
    function = partial(ordered.window_top_bottom, count, is_bottom=call.name.startswith("$bottom"), is_single=is_single)
    output = call.build_output(function, "output")
    run_output = output.operand.run

    def run(frame: Frame) -> Value:
        # The pair is made of JSON values, so that the stage can measure it.
        value = run_output(frame)
        return [sort.key(frame[0]).hex(), None if value is MISSING else value]

    return output._replace(operand=output.operand._replace(run=run, constant=NOT_CONSTANT))


def _parse_percentile(call: _WindowOperatorCall) -> WindowOutput:
    is_single = call.name == "$median"
    names = {"input": 40414, "method": 40414, **({} if is_single else {"p": 40414})}
    check_named_arguments(
        call.operand, call.pointer, names=names, not_object=7436100 if is_single else 7429703, unknown=40415
    )
    method = check_method(call.operand["method"], f"{call.pointer}/method")
    shares = (
        [0.5] if is_single else check_percentile_fractions(call.constant_argument("p", 7750300), f"{call.pointer}/p")
    )
    return call.build_output(partial(ordered.window_percentiles, shares, method, is_single=is_single), "input")


def _parse_rank(call: _WindowOperatorCall) -> WindowOutput:
    call.require(call.operand == {}, "needs an empty object", 5371603)
    call.require(len(call.sort.fields) == 1, "needs a sortBy with exactly one field", 5371602)
    return call._replace(operand=None).build_output(_RANK_OPERATORS[call.name])


def _parse_shift(call: _WindowOperatorCall) -> WindowOutput:
    call.check_arguments("output", "by", optional=("default",))
    call.require(call.window is None, "cannot have a window")
    call.require(call.sort.fields, "needs a sortBy")
    distance = parse_integer_offset(call.operand["by"], f"{call.pointer}/by")
    default = call.constant_argument("default") if "default" in call.operand else None
    return call.build_output(partial(sequential.shift_values, distance, default), "output")


def _parse_calculus(call: _WindowOperatorCall) -> WindowOutput:
    call.check_arguments("input", optional=("unit",))
    unit = parse_time_unit(call.operand["unit"], call.pointer, FAILED_TO_PARSE) if "unit" in call.operand else None
    call.require(unit is None or unit in MS_PER_FIXED_UNIT, "needs a unit of a week or less", 5490710)
    call.require(len(call.sort.fields) == 1, "needs a sortBy with exactly one field")
    call.require(call.window is not None or call.name == "$integral", "needs a window")
    function = calculus.integral if call.name == "$integral" else calculus.derivative
    return call.build_output(partial(function, None if unit is None else MS_PER_FIXED_UNIT[unit]), "input")


def _parse_moving_average(call: _WindowOperatorCall) -> WindowOutput:
    call.check_arguments("input", optional=("N", "alpha"))
    call.require(len(call.operand) == 2, "needs either N or alpha")
    call.require(call.window is None, "cannot have a window")
    call.require(call.sort.fields, "needs a sortBy")
    if "N" in call.operand:
        count = as_exact_integer(call.operand["N"]) or 0
        call.require(count > 0, "needs a whole number above 0 as N")
        alpha = DECIMAL128.divide(2, count + 1)
    else:
        given = call.operand["alpha"]
        call.require(is_number(given) and 0 < as_comparable(given) < 1, "needs a number between 0 and 1 as alpha")
        alpha = as_decimal(given)
    return call.build_output(partial(sequential.moving_average, alpha), "input")


def _parse_locf(call: _WindowOperatorCall) -> WindowOutput:
    call.require(call.window is None, "cannot have a window")
    return call.build_output(sequential.carry_forward)


def _parse_linear_fill(call: _WindowOperatorCall) -> WindowOutput:
    call.require(call.window is None, "cannot have a window")
    call.require(len(call.sort.fields) == 1, "needs a sortBy with exactly one field", 605001)
    return call.build_output(sequential.interpolate_gaps)


def _parse_min_max_scaler(call: _WindowOperatorCall) -> WindowOutput:
    names = {"input": 40414, "min": None, "max": None}
    check_named_arguments(call.operand, call.pointer, names=names, not_object=TYPE_MISMATCH, unknown=40415)
    call.require(("min" in call.operand) == ("max" in call.operand), "needs both min and max, or neither")
    low, high = (call.constant_argument("min"), call.constant_argument("max")) if "min" in call.operand else (0, 1)
    for value in low, high:
        call.require(is_number(value), f"needs numbers as min and max, not {type_name(value)}")
    call.require(as_comparable(low) < as_comparable(high), "needs a max above its min")
    lower, upper, *_ = call.window or Window()
    is_inside = (lower is None or as_comparable(lower.offset) <= 0) and (
        upper is None or as_comparable(upper.offset) >= 0
    )
    call.require(is_inside, "needs a window that contains the current document")
    return call.build_output(partial(sliding.window_min_max_scale, low, high), "input")


_SIMPLE_OPERATORS: Final[Mapping[str, WindowFunction]] = {
    "$sum": partial(sliding.accumulate_windows, SumAccumulator),
    "$avg": partial(sliding.accumulate_windows, AverageAccumulator),
    "$min": sliding.window_min,
    "$max": sliding.window_max,
    "$stdDevPop": partial(sliding.accumulate_windows, partial(StdDevAccumulator, is_sample=False)),
    "$stdDevSamp": partial(sliding.accumulate_windows, partial(StdDevAccumulator, is_sample=True)),
    "$covariancePop": partial(sliding.accumulate_windows, partial(CovarianceAccumulator, is_sample=False)),
    "$covarianceSamp": partial(sliding.accumulate_windows, partial(CovarianceAccumulator, is_sample=True)),
    "$first": partial(sliding.window_first_or_last, None, is_last=False),
    "$last": partial(sliding.window_first_or_last, None, is_last=True),
    "$push": partial(sliding.window_values, joins_arrays=False),
    "$concatArrays": partial(sliding.window_values, joins_arrays=True),
    "$addToSet": partial(sliding.window_distinct_values, joins_arrays=False),
    "$setUnion": partial(sliding.window_distinct_values, joins_arrays=True),
}
"""Operators that take any expression and any window."""

_MOVING_WINDOW_OPERATORS: Final[Mapping[str, WindowFunction]] = {
    "$sum": partial(sliding.accumulate_windows, MovingSumAccumulator),
    "$stdDevPop": partial(sliding.accumulate_windows, partial(MovingStdDevAccumulator, is_sample=False)),
    "$stdDevSamp": partial(sliding.accumulate_windows, partial(MovingStdDevAccumulator, is_sample=True)),
}
"""Variants of those operators for windows with a lower bound, where MongoDB's results differ."""

_RANK_OPERATORS: Final[Mapping[str, WindowFunction]] = {
    "$rank": partial(sequential.rank_documents, is_dense=False),
    "$denseRank": partial(sequential.rank_documents, is_dense=True),
    "$documentNumber": sequential.number_documents,
}

_PARSERS: Final[Mapping[str, Callable[[_WindowOperatorCall], WindowOutput]]] = {
    **dict.fromkeys(_SIMPLE_OPERATORS, _parse_simple_operator),
    **dict.fromkeys(_RANK_OPERATORS, _parse_rank),
    **dict.fromkeys(["$firstN", "$lastN", "$minN", "$maxN"], _parse_n_operator),
    **dict.fromkeys(["$top", "$topN", "$bottom", "$bottomN"], _parse_top_bottom),
    **dict.fromkeys(["$median", "$percentile"], _parse_percentile),
    **dict.fromkeys(["$derivative", "$integral"], _parse_calculus),
    "$count": _parse_count,
    "$mergeObjects": _parse_merge_objects,
    "$shift": _parse_shift,
    "$expMovingAvg": _parse_moving_average,
    "$locf": _parse_locf,
    "$linearFill": _parse_linear_fill,
    "$minMaxScaler": _parse_min_max_scaler,
}
