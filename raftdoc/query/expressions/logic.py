"""Comparison, boolean and conditional operators, `$let` and `$literal`."""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from raftdoc.document.path import MISSING, is_object
from raftdoc.errors import escape_pointer_token
from raftdoc.query.expressions.branches import make_candidate_finder
from raftdoc.query.expressions.charges import order_key_with_charge
from raftdoc.query.expressions.collated import collate_operands
from raftdoc.query.expressions.compile import check_local_variable_name, compile_operand
from raftdoc.query.expressions.operands import (
    WRONG_OPERAND_COUNT,
    check_named_arguments,
    check_operand_count,
    compile_operands,
    unary_operator,
)
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    compile_constant,
    fold_constants,
)
from raftdoc.query.values.literals import check_members, invalid_query_error, unknown_member_error, wrong_type_error
from raftdoc.query.values.order import is_truthy
from raftdoc.query.values.type_names import type_name

_DIRECTLY_COMPARABLE_TYPES: Final = frozenset({int, float, str})


def _comparison_operator(holds: Callable[[Any, Any], bool]) -> OperatorBuilder:
    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        check_operand_count(spec, 2, 2, pointer)
        left, right = collate_operands(compile_operands(spec, scope, pointer), scope, pointer)
        run_left, run_right = left.run, right.run

        def run(frame: Frame) -> Value:
            first, second = run_left(frame), run_right(frame)
            if type(first) is type(second) and type(first) in _DIRECTLY_COMPARABLE_TYPES:
                return holds(first, second)
            context = frame[CONTEXT_SLOT]
            return holds(
                order_key_with_charge(first, context, pointer), order_key_with_charge(second, context, pointer)
            )

        return fold_constants(run, [left, right], scope)

    return build


def _build_cmp(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    check_operand_count(spec, 2, 2, pointer)
    left, right = collate_operands(compile_operands(spec, scope, pointer), scope, pointer)
    run_left, run_right = left.run, right.run

    def run(frame: Frame) -> Value:
        context = frame[CONTEXT_SLOT]
        first = order_key_with_charge(run_left(frame), context, pointer)
        second = order_key_with_charge(run_right(frame), context, pointer)
        return (first > second) - (first < second)

    return fold_constants(run, [left, right], scope)


def _build_and(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    codes = compile_operands(spec, scope, pointer)
    runs = [code.run for code in codes]

    def run(frame: Frame) -> Value:
        for run_operand in runs:  # noqa: SIM110 - a generator costs more than the operands
            if not is_truthy(run_operand(frame)):
                return False
        return True

    return (
        compile_constant(False)
        if _ends_with_deciding_constant(codes, is_wanted=False)
        else fold_constants(run, codes, scope)
    )


def _ends_with_deciding_constant(codes: list[CompiledExpression], *, is_wanted: bool) -> bool:
    """Return whether the last operand is a constant that decides the result, so that the
    others need not be evaluated.
    """
    return bool(codes) and codes[-1].is_constant and is_truthy(codes[-1].constant) is is_wanted


def _build_or(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    codes = compile_operands(spec, scope, pointer)
    runs = [code.run for code in codes]
    candidates = make_candidate_finder(spec if isinstance(spec, list) else [spec], scope, pointer)

    def run(frame: Frame) -> Value:
        if candidates is not None:
            return any(is_truthy(runs[position](frame)) for position in candidates(frame))
        for run_operand in runs:  # noqa: SIM110 - a generator costs more than the operands
            if is_truthy(run_operand(frame)):
                return True
        return False

    return (
        compile_constant(True)
        if _ends_with_deciding_constant(codes, is_wanted=True)
        else fold_constants(run, codes, scope)
    )


def _build_cond(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    if isinstance(spec, dict) and not (len(spec) == 1 and next(iter(spec))[:1] == "$"):
        absent = {"if": 17080, "then": 17081, "else": 17082}
        check_named_arguments(spec, pointer, names=absent, not_object=WRONG_OPERAND_COUNT, unknown=17083)
        parts = [compile_operand(spec[name], scope, f"{pointer}/{name}") for name in ("if", "then", "else")]
    else:
        check_operand_count(spec, 3, 3, pointer)
        parts = compile_operands(spec, scope, pointer)
    condition, then, otherwise = parts
    if condition.is_constant:
        return then if is_truthy(condition.constant) else otherwise
    run_condition, run_then, run_otherwise = condition.run, then.run, otherwise.run
    return CompiledExpression(
        lambda frame: run_then(frame) if is_truthy(run_condition(frame)) else run_otherwise(frame)
    )


def _build_if_null(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    if not isinstance(spec, list) or len(spec) < 2:
        raise invalid_query_error("$ifNull needs at least two operands", pointer, 1257300)
    codes = compile_operands(spec, scope, pointer)
    runs, run_last = [code.run for code in codes[:-1]], codes[-1].run

    def run(frame: Frame) -> Value:
        for run_operand in runs:
            value = run_operand(frame)
            if value is not None and value is not MISSING:
                return value
        return run_last(frame)

    return fold_constants(run, codes, scope)


def _build_switch(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    if not is_object(spec):
        raise invalid_query_error(f"$switch needs an object, not {type_name(spec)}", pointer, 40060)
    branches: list[tuple[CompiledExpression, CompiledExpression]] = []
    for name, member in spec.items():
        if name == "branches":
            branches = _compile_branches(member, scope, f"{pointer}/branches")
        elif name != "default":
            raise unknown_member_error("$switch", name, pointer, 40067)
    if not branches:
        raise invalid_query_error("$switch needs at least one branch", pointer, 40068)
    default = compile_operand(spec["default"], scope, f"{pointer}/default") if "default" in spec else None
    candidates = make_candidate_finder([branch["case"] for branch in spec["branches"]], scope, pointer)
    return _build_branch_selector(branches, default, candidates, pointer)


def _compile_branches(
    spec: Value, scope: ExpressionScope, pointer: str
) -> list[tuple[CompiledExpression, CompiledExpression]]:
    if not isinstance(spec, list):
        raise wrong_type_error("the branches of $switch", "an array", spec, pointer, 40061)
    branches, scope = [], scope.enter_branch()
    for offset, branch in enumerate(spec):
        below = f"{pointer}/{offset}"
        if not is_object(branch):
            raise wrong_type_error("a branch of $switch", "an object", branch, below, 40062)
        check_members("a branch of $switch", branch, ("case", "then"), below, 40063)
        if "case" not in branch:
            raise invalid_query_error("a branch of $switch needs the member case", below, 40064)
        if "then" not in branch:
            raise invalid_query_error("a branch of $switch needs the member then", below, 40065)
        case = compile_operand(branch["case"], scope, f"{below}/case")
        branches.append((case, compile_operand(branch["then"], scope, f"{below}/then")))
    return branches


def _build_branch_selector(
    branches: list[tuple[CompiledExpression, CompiledExpression]],
    default: CompiledExpression | None,
    candidates: Callable[[Frame], Sequence[int]] | None,
    pointer: str,
) -> CompiledExpression:
    kept = [(case, then) for case, then in branches if not case.is_constant or is_truthy(case.constant)]
    if kept and kept[0][0].is_constant:
        return kept[0][1]
    if not kept and default is not None:
        return default
    if not kept:
        raise invalid_query_error("no branch of $switch applies, and there is no default", pointer, 40069)
    runs = [(case.run, then.run) for case, then in branches]

    def run(frame: Frame) -> Value:
        for run_case, run_then in runs if candidates is None else map(runs.__getitem__, candidates(frame)):
            if is_truthy(run_case(frame)):
                return run_then(frame)
        if default is None:
            raise invalid_query_error("no branch of $switch applies, and there is no default", pointer, 40066)
        return default.run(frame)

    return CompiledExpression(run)


def _build_let(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    if not is_object(spec):
        raise invalid_query_error(f"$let needs an object, not {type_name(spec)}", pointer, 16874)
    check_members("$let", spec, ("vars", "in"), pointer, 16875)
    if "vars" not in spec:
        raise invalid_query_error("$let needs the member vars", pointer, 16876)
    if "in" not in spec:
        raise invalid_query_error("$let needs the member in", pointer, 16877)
    variables = spec["vars"]
    if isinstance(variables, list):
        variables = {str(offset): element for offset, element in enumerate(variables)}
    if not is_object(variables):
        raise wrong_type_error("the vars of $let", "an object", variables, f"{pointer}/vars", 10065)
    names = [check_local_variable_name(name, f"{pointer}/vars/{escape_pointer_token(name)}") for name in variables]
    codes = [
        compile_operand(value, scope, f"{pointer}/vars/{escape_pointer_token(name)}")
        for name, value in variables.items()
    ]
    inner, slots = scope.bind(*names)
    body = compile_operand(spec["in"], inner, f"{pointer}/in")
    runs, run_body = [(slot, code.run) for slot, code in zip(slots, codes, strict=True)], body.run

    def run(frame: Frame) -> Value:
        # Compute all values first: a variable cannot use others of the same $let.
        for slot, value in [(slot, run_value(frame)) for slot, run_value in runs]:
            frame[slot] = value
        return run_body(frame)

    return body if body.is_constant else CompiledExpression(run)


def _build_literal(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    return compile_constant(spec)


def _not(value: Value, pointer: str) -> bool:
    return not is_truthy(value)


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$eq": _comparison_operator(operator.eq),
    "$ne": _comparison_operator(operator.ne),
    "$gt": _comparison_operator(operator.gt),
    "$gte": _comparison_operator(operator.ge),
    "$lt": _comparison_operator(operator.lt),
    "$lte": _comparison_operator(operator.le),
    "$cmp": _build_cmp,
    "$and": _build_and,
    "$or": _build_or,
    "$not": unary_operator(_not),
    "$cond": _build_cond,
    "$ifNull": _build_if_null,
    "$switch": _build_switch,
    "$let": _build_let,
    "$literal": _build_literal,
    "$const": _build_literal,
    "$expr": compile_operand,
}
