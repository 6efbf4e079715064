"""Splits the pipeline of a `$lookup` into the equality by which it selects documents, and the rest.

    {"$match": {"$expr": {"$and": [{"$eq": ["$user", "$$id"]}, {"$gt": ["$at", 5]}]}}}

The join looks up the values of `$$id` at the path `user`, like those of a `localField`, and then tests only `at`.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile
from typing import NamedTuple

from raftdoc.document.json_writer import encode_json
from raftdoc.document.path import Path
from raftdoc.query.expressions.expression import Expression, parse_expression
from raftdoc.query.expressions.fields_read import find_fields_read, is_field_path
from raftdoc.query.expressions.scope import SpecParseState, Value
from raftdoc.query.filters.ast import ExprMatch
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.stages.plain import Match, Project
from raftdoc.query.stages.stage import RunnablePipeline
from raftdoc.query.values.collation import Collation


class JoinCorrelation(NamedTuple):
    """An equality in a join's pipeline: between the value at a path and an expression over the join's variables."""

    path: Path
    value: Expression
    is_list: bool
    """Whether the value is an array, any element of which may match (`$in`)."""
    is_alone: bool
    """Whether the pipeline has no other condition, and only projects. Then it needs every match of the equality."""
    variable: str | None
    """The name of the `let` variable, if the equality is an `$eq` with a bare variable such as `$$id`."""
    rest: RunnablePipeline
    """The pipeline without the equality, for documents that are already known to satisfy it."""


def find_correlation(
    pipeline: RunnablePipeline, variables: frozenset[str], collation: Collation | None
) -> JoinCorrelation | None:
    """Return the first equality with a variable in the first `$match` of a pipeline."""
    # Give up if the `let` redefines `$$CURRENT`, because field paths would then no longer refer to the document.
    nodes = () if pipeline.filter is None or "CURRENT" in variables else iter_conjuncts(pipeline.filter.root)
    specs: list[Value] = [node.spec for node in nodes if isinstance(node, ExprMatch)]
    is_alone = len(nodes) == 1 and all(isinstance(stage, Project) for stage in pipeline.stages[1:])
    for spec in specs:
        pairs = []
        match spec:
            case {"$and": [*operands]}:
                specs += operands
                is_alone &= len(operands) == 1
            case {"$eq": [left, right]}:
                pairs = [(left, right), (right, left)]
            case {"$in": [left, right]}:
                pairs = [(left, right)]
        for field, operand in pairs:
            if is_field_path(field) and find_fields_read(operand) == set():
                value = parse_expression(operand, "", variables=variables, reading=SpecParseState(collation))
                if not value.is_constant:
                    rest = _remove_condition(pipeline, spec, variables, collation)
                    is_variable = "$eq" in spec and type(operand) is str and operand[2:] in variables
                    path, variable = tuple(field[1:].split(".")), operand[2:] if is_variable else None
                    return JoinCorrelation(path, value, "$in" in spec, is_alone, variable, rest)
    return None


def filters_use_let(pipeline: RunnablePipeline, let: Iterable[tuple[str, Expression]]) -> bool:
    """Return whether the leading filters of a pipeline may depend on the variables of a `let`."""
    filters = takewhile(lambda stage: isinstance(stage, Match), pipeline.stages)
    text = encode_json([stage.spec for stage in filters if isinstance(stage, Match)])
    return any(name == "CURRENT" or b'"$$' + name.encode() in text for name, _ in let)


def _remove_condition(
    pipeline: RunnablePipeline, condition: Value, variables: frozenset[str], collation: Collation | None
) -> RunnablePipeline:
    """Return the pipeline with `condition` removed from its first `$match`. A search stage is left unchanged."""
    first, *later = pipeline.stages
    assert isinstance(first, Match), first
    if first.fields is None or first.filter.text or first.filter.spatial or first.filter.has_vector_search:
        return pipeline
    spec = _replace_with_true(first.spec, condition)
    filter = parse_filter(spec, first.pointer, variables=variables, reading=SpecParseState(collation))
    if all(isinstance(node, ExprMatch) and node.expression.constant is True for node in iter_conjuncts(filter.root)):
        return pipeline.with_stages(later)
    return pipeline.with_stages([Match(filter, spec, first.pointer, filter.fields), *later])


def _replace_with_true(spec: Value, condition: Value) -> Value:
    """Return `spec` with `condition` replaced by an empty `$and`, which is always true.

    Removing the condition would shift the JSON pointers that errors report for the other conditions.
    """
    if spec is condition:
        return {"$and": []}
    if type(spec) is list:
        return [_replace_with_true(each, condition) for each in spec]
    if type(spec) is not dict:
        return spec
    return spec | {name: _replace_with_true(spec[name], condition) for name in spec.keys() & {"$and", "$expr"}}
