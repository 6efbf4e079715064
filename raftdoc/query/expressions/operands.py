"""Builders for the common operator forms: a fixed or bounded number of operands, or named arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftdoc.document.path import MISSING, is_object
from raftdoc.errors import format_for_message
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.compile import compile_operand
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.literals import check_members, child_pointer, invalid_query_error
from raftdoc.query.values.type_names import type_name

WRONG_OPERAND_COUNT: Final = 16020
OPERAND_COUNT_OUT_OF_RANGE: Final = 28667


def compile_operands(spec: Value, scope: ExpressionScope, pointer: str) -> list[CompiledExpression]:
    """Compile the operands of an operator: the elements of an array, or a single operand that is not an array."""
    if not isinstance(spec, list):
        return [compile_operand(spec, scope, pointer)]
    return [compile_operand(element, scope, f"{pointer}/{position}") for position, element in enumerate(spec)]


def check_operand_count(spec: Value, least: int, most: int, pointer: str) -> None:
    """Check the number of operands.

    Raises:
        InvalidQuery: there are too few or too many.
    """
    count = len(spec) if isinstance(spec, list) else 1
    if least <= count <= most:
        return
    if least == most:
        raise invalid_query_error(
            f"this operator needs exactly {least} operands, not {count}", pointer, WRONG_OPERAND_COUNT
        )
    raise invalid_query_error(
        f"this operator needs {least} to {most} operands, not {count}", pointer, OPERAND_COUNT_OUT_OF_RANGE
    )


def unary_operator(function: Callable[[Value, str], Value]) -> OperatorBuilder:
    """Return the builder of an operator with one operand."""

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        check_operand_count(spec, 1, 1, pointer)
        (operand,) = compile_operands(spec, scope, pointer)
        run_operand = operand.run
        return fold_constants(lambda frame: function(run_operand(frame), pointer), [operand], scope)

    return build


def binary_operator(function: Callable[[Value, Value, str], Value]) -> OperatorBuilder:
    """Return the builder of an operator with two operands."""

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        check_operand_count(spec, 2, 2, pointer)
        left, right = compile_operands(spec, scope, pointer)
        run_left, run_right = left.run, right.run
        return fold_constants(lambda frame: function(run_left(frame), run_right(frame), pointer), [left, right], scope)

    return build


def variadic_operator(function: Callable[[list[Value], str], Value]) -> OperatorBuilder:
    """Return the builder of an operator with any number of operands."""
    return bounded_arity_operator(function, 0, 1 << 30)


def context_aware_operator(
    function: Callable[[list[Value], EvaluationContext, str], Value],
    least: int = 0,
    most: int = 1 << 30,
    *,
    is_commutative: bool = False,
) -> OperatorBuilder:
    """Return the builder for an operator that receives the Context, so that it can charge for its operands."""

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        check_operand_count(spec, least, most, pointer)
        codes = compile_operands(spec, scope, pointer)
        ordered = sorted(codes, key=lambda code: code.is_constant) if is_commutative else codes
        runs = [code.run for code in ordered]
        return fold_constants(
            lambda frame: function([run(frame) for run in runs], frame[CONTEXT_SLOT], pointer), codes, scope
        )

    return build


def collation_aware_operator(make: Callable[[Collation | None], OperatorBuilder]) -> OperatorBuilder:
    """Return a builder that delegates to `make(collation)`, using the collation of the expression."""
    simple = make(None)

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        collation = scope.reading.collation
        return (simple if collation is None else make(collation))(spec, scope, pointer)

    return build


def bounded_arity_operator(function: Callable[[list[Value], str], Value], least: int, most: int) -> OperatorBuilder:
    """Return the builder for an operator with between `least` and `most` operands."""

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        check_operand_count(spec, least, most, pointer)
        codes = compile_operands(spec, scope, pointer)
        runs = [code.run for code in codes]
        return fold_constants(lambda frame: function([run(frame) for run in runs], pointer), codes, scope)

    return build


def named_arguments_operator(
    function: Callable[[dict[str, Value], str], Value],
    *,
    names: Mapping[str, int | None],
    not_object: int,
    unknown: int,
) -> OperatorBuilder:
    """Return the builder for an operator with named arguments.

    `names` maps each argument to the error code for its absence, or to None if it is optional. `function` receives the
    value of every argument in the specification; a value may be MISSING.
    """

    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        codes = compile_named_arguments(spec, scope, pointer, names=names, not_object=not_object, unknown=unknown)
        runs = [(name, code.run) for name, code in codes.items()]

        def run(frame: Frame) -> Value:
            return function({name: run_member(frame) for name, run_member in runs}, pointer)

        return fold_constants(run, list(codes.values()), scope)

    return build


def compile_named_arguments(
    spec: Value,
    scope: ExpressionScope,
    pointer: str,
    *,
    names: Mapping[str, int | None],
    not_object: int,
    unknown: int,
) -> dict[str, CompiledExpression]:
    """Compile the named arguments of an operator.

    Raises:
        InvalidQuery: it is not an object, has an unknown member, or lacks a required one.
    """
    check_named_arguments(spec, pointer, names=names, not_object=not_object, unknown=unknown)
    return {name: compile_operand(member, scope, child_pointer(pointer, name)) for name, member in spec.items()}


def check_named_arguments(
    spec: Value, pointer: str, *, names: Mapping[str, int | None], not_object: int, unknown: int
) -> None:
    """Check the named arguments of an operator.

    Raises:
        InvalidQuery: it is not an object, has an unknown member, or lacks a required one.
    """
    if not is_object(spec):
        raise invalid_query_error(
            f"this operator needs an object of named members, not {type_name(spec)}", pointer, not_object
        )
    check_members("this operator", spec, names, pointer, unknown)
    for name, absent in names.items():
        if absent is not None and name not in spec:
            raise invalid_query_error(f"the member {format_for_message(name)} is missing", pointer, absent)


def is_nullish(value: Value) -> bool:
    """Return whether a value is null or missing."""
    return value is None or value is MISSING
