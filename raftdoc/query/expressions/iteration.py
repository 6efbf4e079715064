"""Operators that iterate over an array, either binding a variable to each element or sorting the elements."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import zip_longest
from typing import Any, Final

from raftdoc.document.path import MISSING, evaluate_field_path, is_object, parse_path
from raftdoc.query.expressions.arrays import require_int32
from raftdoc.query.expressions.charges import charge_comparison
from raftdoc.query.expressions.compile import check_local_variable_name, compile_operand
from raftdoc.query.expressions.operands import check_named_arguments, is_nullish
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
)
from raftdoc.query.values.collation import with_collation
from raftdoc.query.values.extent import TOO_LARGE_CODE, VALUES_MAX
from raftdoc.query.values.literals import check_members, child_pointer, invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_exact_integer, is_number
from raftdoc.query.values.order import bulk_sort_key, checked_bulk_sort_key, is_truthy
from raftdoc.query.values.type_names import type_name

_DEFAULT_LOOP_VARIABLES: Final = {"as": "this", "valueAs": "value", "arrayIndexAs": "IDX"}
"""The fields that name the loop variables, with the default variable names."""


def _require_array_or_null(value: Value, pointer: str, mongo_code: int) -> list[Value] | None:
    if isinstance(value, list):
        return value
    if is_nullish(value):
        return None
    raise wrong_type_error("input", "an array", value, f"{pointer}/input", mongo_code)


def _bind_loop_variables(
    spec: dict[str, Value], scope: ExpressionScope, pointer: str, same_name: int, *members: str
) -> tuple[ExpressionScope, list[int]]:
    """Bind the loop variables, using the names given in these fields or else the default names."""
    given = {
        member: check_local_variable_name(spec[member], f"{pointer}/{member}") for member in members if member in spec
    }
    if len(set(given.values())) < len(given):
        raise invalid_query_error(f"{' and '.join(given)} must have different names", pointer, same_name)
    names = [given.get(member, _DEFAULT_LOOP_VARIABLES[member]) for member in members]
    return scope.bind(*names)


def _build_map(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    names = {"input": 16880, "as": None, "arrayIndexAs": None, "in": 16882}
    check_named_arguments(spec, pointer, names=names, not_object=16878, unknown=16879)
    run_input = compile_operand(spec["input"], scope, f"{pointer}/input").run
    inner, (slot, index_slot) = _bind_loop_variables(spec, scope, pointer, 9375801, "as", "arrayIndexAs")
    run_element = compile_operand(spec["in"], inner, f"{pointer}/in").run

    def run(frame: Frame) -> Value:
        array = _require_array_or_null(run_input(frame), pointer, 16883)
        if array is None:
            return None
        frame[CONTEXT_SLOT].charge(len(array), pointer)
        made = []
        for frame[index_slot], frame[slot] in enumerate(array):
            value = run_element(frame)
            made.append(None if value is MISSING else value)
        return made

    return CompiledExpression(run)


def _build_filter(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    names = {"input": 28648, "as": None, "arrayIndexAs": None, "cond": 28650, "limit": None}
    check_named_arguments(spec, pointer, names=names, not_object=28646, unknown=28647)
    run_input = compile_operand(spec["input"], scope, f"{pointer}/input").run
    run_limit = compile_operand(spec.get("limit"), scope, f"{pointer}/limit").run
    inner, (slot, index_slot) = _bind_loop_variables(spec, scope, pointer, 9375802, "as", "arrayIndexAs")
    run_condition = compile_operand(spec["cond"], inner, f"{pointer}/cond").run

    def run(frame: Frame) -> Value:
        array = _require_array_or_null(run_input(frame), pointer, 28651)
        if array is None:
            return None
        limit = _parse_filter_limit(run_limit(frame), pointer)
        frame[CONTEXT_SLOT].charge(len(array), pointer)
        kept: list[Value] = []
        for frame[index_slot], element in enumerate(array):
            frame[slot] = element
            if is_truthy(run_condition(frame)):
                kept.append(element)
                if len(kept) == limit:
                    break
        return kept

    return CompiledExpression(run)


def _parse_filter_limit(value: Value, pointer: str) -> int | None:
    if is_nullish(value):
        return None
    limit = require_int32(value, f"{pointer}/limit", not_number=327391, not_whole=327391)
    if limit < 1:
        raise invalid_query_error(f"limit must be above 0, not {limit}", f"{pointer}/limit", 327392)
    return limit


def _build_reduce(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    names = {"input": 40077, "initialValue": 40078, "in": 40079, **dict.fromkeys(_DEFAULT_LOOP_VARIABLES)}
    check_named_arguments(spec, pointer, names=names, not_object=40075, unknown=40076)
    run_input = compile_operand(spec["input"], scope, f"{pointer}/input").run
    run_initial = compile_operand(spec["initialValue"], scope, f"{pointer}/initialValue").run
    inner, (this_slot, value_slot, index_slot) = _bind_loop_variables(
        spec, scope, pointer, 9298401, *_DEFAULT_LOOP_VARIABLES
    )
    run_step = compile_operand(spec["in"], inner, f"{pointer}/in").run

    def run(frame: Frame) -> Value:
        array = _require_array_or_null(run_input(frame), pointer, 40080)
        if array is None:
            return None
        frame[CONTEXT_SLOT].charge(len(array), pointer)
        value = run_initial(frame)
        for frame[index_slot], element in enumerate(array):
            frame[this_slot], frame[value_slot] = element, value
            value = run_step(frame)
        return value

    return CompiledExpression(run)


def _build_zip(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    if not is_object(spec):
        raise invalid_query_error(f"$zip needs an object, not {type_name(spec)}", pointer, 34460)
    check_members("$zip", spec, ("inputs", "useLongestLength", "defaults"), pointer, 34464)
    inputs, defaults = _parse_zip_arguments(spec, pointer)
    is_longest = spec.get("useLongestLength", False)
    if not isinstance(is_longest, bool):
        raise wrong_type_error("useLongestLength", "true or false", is_longest, f"{pointer}/useLongestLength", 34463)
    if not inputs:
        raise invalid_query_error("$zip needs inputs", pointer, 34465)
    if defaults and not is_longest:
        raise invalid_query_error("defaults can only be used with useLongestLength", f"{pointer}/defaults", 34466)
    if defaults and len(defaults) != len(inputs):
        raise invalid_query_error("defaults must have as many elements as inputs", f"{pointer}/defaults", 34467)
    run_inputs = compile_operand(inputs, scope, f"{pointer}/inputs").run
    run_defaults = compile_operand(defaults or [None] * len(inputs), scope, f"{pointer}/defaults").run

    def run(frame: Frame) -> Value:
        arrays = run_inputs(frame)
        for array in arrays:
            if not isinstance(array, list) and array is not None:
                raise wrong_type_error("the inputs of $zip", "arrays", array, f"{pointer}/inputs", 34468)
        if None in arrays:
            return None
        frame[CONTEXT_SLOT].charge(sum(map(len, arrays)), pointer)
        if is_longest and len(arrays) * max(map(len, arrays)) > VALUES_MAX:
            raise invalid_query_error(f"a value can have at most {VALUES_MAX} parts", pointer, TOO_LARGE_CODE)
        return (
            _zip_with_defaults(arrays, run_defaults(frame))
            if is_longest
            else [list(row) for row in zip(*arrays, strict=False)]
        )

    return CompiledExpression(run)


def _parse_zip_arguments(spec: dict[str, Value], pointer: str) -> tuple[list[Value], list[Value]]:
    inputs, defaults = spec.get("inputs", []), spec.get("defaults", [])
    if not isinstance(inputs, list):
        raise wrong_type_error("inputs", "an array", inputs, f"{pointer}/inputs", 34461)
    if not isinstance(defaults, list):
        raise wrong_type_error("defaults", "an array", defaults, f"{pointer}/defaults", 34462)
    return inputs, defaults


def _zip_with_defaults(arrays: list[list[Value]], defaults: list[Value]) -> list[list[Value]]:
    rows = zip_longest(*arrays, fillvalue=MISSING)
    return [
        [default if value is MISSING else value for value, default in zip(row, defaults, strict=True)] for row in rows
    ]


def _build_sort_array(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    names = {"input": 2942502, "sortBy": 2942503}
    check_named_arguments(spec, pointer, names=names, not_object=2942500, unknown=2942501)
    run_input = compile_operand(spec["input"], scope, f"{pointer}/input").run
    sorts, is_whole = parse_element_sorts(spec["sortBy"], f"{pointer}/sortBy"), is_number(spec["sortBy"])
    whole_key, part_key = (
        with_collation(scope.reading.collation, key) for key in (checked_bulk_sort_key, bulk_sort_key)
    )

    def run(frame: Frame) -> Value:
        array = _require_array_or_null(run_input(frame), pointer, 2942504)
        if array is None:
            return None
        context = frame[CONTEXT_SLOT]
        context.charge(len(array) * len(sorts), pointer)
        if is_whole:
            charge_comparison(array, context, pointer)
            return sort_elements(array, sorts, whole_key)

        def key_of(value: Value) -> tuple[Any, ...]:
            charge_comparison(value, context, pointer)
            return part_key(value)

        return sort_elements(array, sorts, key_of)

    return CompiledExpression(run)


def _top_bottom_operator(*, is_bottom: bool, is_single: bool, not_object: int, missing: int) -> OperatorBuilder:
    """Return the builder of an operator that takes one end of a sorted array."""
    names = {"sortBy": None, **({"input": missing} if is_single else {"n": missing, "input": missing + 1})}

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        check_named_arguments(spec, pointer, names=names, not_object=not_object, unknown=not_object + 1)
        run_sorted = _build_sort_array({"input": spec["input"], "sortBy": spec.get("sortBy", 1)}, scope, pointer).run
        run_count = compile_operand(spec.get("n", 1), scope, f"{pointer}/n").run

        def run(frame: Frame) -> Value:
            given, array = run_count(frame), run_sorted(frame)
            if is_nullish(given) or array is None:
                return None
            count = as_exact_integer(given)
            if count is None or count < 0:
                raise invalid_query_error(
                    "n must be a whole number of at least 0", f"{pointer}/n", 721210 if count is None else 721212
                )
            taken = array[max(0, len(array) - count) :] if is_bottom else array[:count]
            return next(iter(taken), None) if is_single else taken

        return CompiledExpression(run)

    return build


ElementSort = tuple[Callable[[Value], Value], bool]
"""A function that extracts the sort value from an element, and whether the order is descending."""


def parse_element_sorts(spec: Value, pointer: str) -> list[ElementSort]:
    """Return the sorts for array elements, the most significant first.

    Raises:
        InvalidQuery: it is neither 1 nor -1 nor an object of paths to 1 or -1.
    """
    if is_number(spec):
        return [(lambda element: element, _is_descending(spec, pointer, 2942506))]
    if not is_object(spec):
        raise wrong_type_error("sortBy", "1, -1, or an object of field paths", spec, pointer, 2942507)
    if not spec:
        raise invalid_query_error("sortBy must name at least one field path", pointer, 2942505)
    sorts = []
    for name, direction in spec.items():
        below = child_pointer(pointer, name)
        sorts.append((_make_path_getter(parse_path(name, below)), _is_descending(direction, below, 2942505)))
    return sorts


def _is_descending(direction: Value, pointer: str, mongo_code: int) -> bool:
    whole = as_exact_integer(direction)
    if whole not in (1, -1):
        raise invalid_query_error("the direction of a sort must be 1 or -1", pointer, mongo_code)
    return whole == -1


def _make_path_getter(path: tuple[str, ...]) -> Callable[[Value], Value]:
    def get_value(element: Value) -> Value:
        value = evaluate_field_path(element, path) if is_object(element) else MISSING
        return None if value is MISSING else value

    return get_value


def sort_elements(
    array: list[Value], sorts: list[ElementSort], key_of: Callable[[Value], Any] = checked_bulk_sort_key
) -> list[Value]:
    """Return the elements in the order of the sorts. Equal ones keep their order."""
    made = array
    for value_of, is_descending in reversed(sorts):
        made = sorted(made, key=lambda element: key_of(value_of(element)), reverse=is_descending)
    return made


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$map": _build_map,
    "$filter": _build_filter,
    "$reduce": _build_reduce,
    "$zip": _build_zip,
    "$sortArray": _build_sort_array,
    "$topN": _top_bottom_operator(is_bottom=False, is_single=False, not_object=721218, missing=7212110),
    "$top": _top_bottom_operator(is_bottom=False, is_single=True, not_object=7212113, missing=7212115),
    "$bottomN": _top_bottom_operator(is_bottom=True, is_single=False, not_object=7212117, missing=7212119),
    "$bottom": _top_bottom_operator(is_bottom=True, is_single=True, not_object=7212122, missing=7212124),
}
