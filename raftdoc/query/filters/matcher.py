"""Compiles the nodes of a filter to one closure over a document.

A subject is the document, or inside `$elemMatch` one element. A leaf follows its path into a subject that is an object.
With the empty path, it tests the subject itself.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final, TypeAlias, cast

from raftdoc.document.path import MISSING, Path, ValueOrMissing, is_object, values_at
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.limits import FILTER_TESTS_MAX
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression, evaluate
from raftdoc.query.filters.allowance import (
    KEY_BYTES_PER_TEST,
    PATH_VALUE_COST,
    MatchBudget,
    condition_count,
    json_size,
    value_count,
)
from raftdoc.query.filters.ast import (
    All,
    Always,
    And,
    ArraySize,
    BitTest,
    CollatedComparison,
    Compare,
    ElemMatch,
    Exists,
    ExprMatch,
    FilterNode,
    GeoNear,
    In,
    InRegion,
    LeafNode,
    Mod,
    Nor,
    Not,
    Or,
    Regex,
    SchemaMatch,
    TextCondition,
    TypeIs,
    VectorSearchMatch,
)
from raftdoc.query.filters.normal import SCALAR_TYPES
from raftdoc.query.filters.predicates import (
    COMPARATORS,
    ValueTest,
    is_present,
    make_bits_test,
    make_collated_test,
    make_compare_test,
    make_in_test,
    make_mod_test,
    make_regex_test,
    make_type_test,
)
from raftdoc.query.filters.schema import Schema
from raftdoc.query.filters.schema_match import make_schema_test
from raftdoc.query.filters.spatial import make_near_test, make_region_test
from raftdoc.query.metadata import without_metadata
from raftdoc.query.values.order import flood_resistant_key, is_truthy

Predicate: TypeAlias = Callable[[JsonValue], bool]


UNCHARGED_SCHEMA_WEIGHT_MAX: Final = 16
"""A schema of up to this weight is not charged, because its work is proportional to the document."""


def compile_filter(root: FilterNode, context: EvaluationContext | None, allowance: MatchBudget) -> Predicate:
    """Return the predicate of a whole filter. The predicate resets the allowance for each document."""
    if isinstance(root, Compare | In | ElemMatch) and len(root.path) == 1:
        return _compile_single_condition(root, context, allowance)
    nodes = root.children if isinstance(root, And) else (root,)
    return _combine_with_budget_reset([compile_node(node, context, allowance) for node in nodes], allowance)


def _combine_with_budget_reset(predicates: list[Predicate], allowance: MatchBudget) -> Predicate:
    """Return the conjunction of the predicates, resetting the allowance for each document."""
    first, rest = predicates[0], _all_of(predicates[1:]) if len(predicates) > 1 else None

    def match_document(subject: JsonValue) -> bool:
        allowance.document = subject
        allowance.left = FILTER_TESTS_MAX
        if allowance.is_used:
            allowance.reset()
        return first(subject) and (rest is None or rest(subject))

    return match_document


def _compile_single_condition(
    node: Compare | In | ElemMatch, context: EvaluationContext | None, allowance: MatchBudget
) -> Predicate:
    """Fast path for a filter with one condition on a top-level field. A scalar value needs no accounting."""
    test, expands = make_leaf_test(node, context, allowance)
    (name,) = node.path

    def predicate(subject: JsonValue) -> bool:
        value: ValueOrMissing = subject.get(name, MISSING)  # type: ignore[union-attr]
        kind = type(value)
        if kind is list or kind is dict:
            allowance.document = subject
            allowance.left = FILTER_TESTS_MAX
            if allowance.is_used:
                allowance.reset()
            if expands and kind is list:
                return _array_passes_test(value, test, allowance)  # type: ignore[arg-type]
        return test(value)

    return predicate


def _array_passes_test(array: list[JsonValue], test: ValueTest, allowance: MatchBudget) -> bool:
    """Return whether any element, or the array itself, passes the test."""
    allowance.left -= len(array)
    if allowance.left < 0:
        allowance.on_exhausted()
    return any(map(test, array)) or test(array)


def compile_node(node: FilterNode, context: EvaluationContext | None, allowance: MatchBudget) -> Predicate:
    """Return the predicate of a node. `$expr` uses the context besides the document."""
    match node:
        case Compare() if type(node.value) in SCALAR_TYPES and len(node.path) == 1:
            return _compile_scalar_comparison(node, allowance)
        case Always(result):
            return lambda _subject: result
        case And(children) | All(_, children):
            return _all_of([compile_node(child, context, allowance) for child in children])
        case Or() | Nor():
            matches_any = _compile_any_branch(node, context, allowance)
            return matches_any if isinstance(node, Or) else _negate(matches_any)
        case Not(child):
            return _negate(compile_node(child, context, allowance))
        case ExprMatch(expression):
            return _compile_expression_predicate(expression, context)
        case SchemaMatch(schema, weight, True):
            of_members = compile_node(SchemaMatch(schema, weight), context, allowance)
            return lambda subject: of_members(without_metadata(cast(dict[str, JsonValue], subject)))
        case VectorSearchMatch():
            return _raise_vector_index_required
        case GeoNear():
            return make_near_test(node, allowance)
        case TextCondition(test=test):
            return cast(Predicate, test or _raise_text_index_required)
        case SchemaMatch(schema, weight):
            return (
                make_schema_test(schema)
                if weight <= UNCHARGED_SCHEMA_WEIGHT_MAX
                else _compile_schema_predicate(schema, weight, allowance)
            )
        case _:
            return _compile_leaf(node, context, allowance)


def _raise_text_index_required(_subject: JsonValue) -> bool:
    raise InvalidQuery("$text needs a text index, and cannot be used here", pointer="", mongo_code=BAD_VALUE)


def _raise_vector_index_required(_subject: JsonValue) -> bool:
    raise InvalidQuery("$vectorSearch needs a vector index, and cannot be used here", pointer="", mongo_code=BAD_VALUE)


def _all_of(predicates: list[Predicate]) -> Predicate:
    if len(predicates) == 1:
        return predicates[0]
    if len(predicates) == 2:
        first, second = predicates
        return lambda subject: first(subject) and second(subject)

    def are_all_true(subject: JsonValue) -> bool:
        for predicate in predicates:  # noqa: SIM110  # `all` with a generator takes twice as long.
            if not predicate(subject):
                return False
        return True

    return are_all_true


def _any_of(predicates: list[Predicate]) -> Predicate:
    if len(predicates) == 1:
        return predicates[0]
    if len(predicates) == 2:
        first, second = predicates
        return lambda subject: first(subject) or second(subject)
    return lambda subject: any(predicate(subject) for predicate in predicates)


def _compile_any_branch(node: Or | Nor, context: EvaluationContext | None, allowance: MatchBudget) -> Predicate:
    """Return a predicate for whether any child matches. With many children, only those whose equalities hold are
    compiled and tested.
    """
    children, index = node.children, None if allowance.is_at_apply else node.index
    if index is None:
        return _any_of([compile_node(child, context, allowance) for child in children])
    compiled: dict[int, Predicate] = {}

    def predicate(subject: JsonValue) -> bool:
        for position in index.candidates(lambda path: equality_keys_at(subject, path, allowance)):
            if position not in compiled:
                compiled[position] = compile_node(children[position], context, allowance)
            if compiled[position](subject):
                return True
        return False

    return predicate


def equality_keys_at(subject: JsonValue, path: Path, allowance: MatchBudget) -> set[Hashable]:
    """Return the keys of the values at a path, other than arrays. A missing value equals null."""
    keys = set()
    for reached in values_at(subject, path, spend=allowance.spend):  # type: ignore[arg-type]
        if isinstance(reached, dict):
            allowance.spend(json_size(reached) // KEY_BYTES_PER_TEST)
        if not isinstance(reached, list):
            keys.add(flood_resistant_key(None if reached is MISSING else reached))
    return keys


def _negate(predicate: Predicate) -> Predicate:
    return lambda subject: not predicate(subject)


def _compile_schema_predicate(schema: Schema, weight: int, allowance: MatchBudget) -> Predicate:
    meets = make_schema_test(schema)

    def predicate(subject: JsonValue) -> bool:
        allowance.spend(weight * value_count(subject))
        return meets(subject)

    return predicate


def _compile_expression_predicate(expression: Expression, context: EvaluationContext | None) -> Predicate:
    def predicate(subject: JsonValue) -> bool:
        # Without a context, each document has its own budget.
        value = evaluate(expression, subject, EvaluationContext() if context is None else context)
        return value is not MISSING and is_truthy(value)

    return predicate


def make_leaf_test(node: LeafNode, context: EvaluationContext | None, allowance: MatchBudget) -> tuple[ValueTest, bool]:
    """Return the test of a leaf, and whether it also tests the elements of an array at the end of its path."""
    match node:
        case Compare():
            return make_compare_test(node, allowance), True
        case In():
            return make_in_test(node, allowance), True
        case CollatedComparison():
            return make_collated_test(node, allowance), True
        case Exists():
            return is_present, True
        case TypeIs():
            return make_type_test(node), True
        case Regex():
            return make_regex_test(node, allowance), True
        case Mod():
            return make_mod_test(node, allowance), True
        case BitTest():
            return make_bits_test(node, allowance), True
        case InRegion():
            return make_region_test(node, allowance), True
        case ArraySize(_, size):
            return lambda reached: isinstance(reached, list) and len(reached) == size, False
        case ElemMatch():
            return _make_elem_match_test(node, context, allowance), False


def _make_elem_match_test(node: ElemMatch, context: EvaluationContext | None, allowance: MatchBudget) -> ValueTest:
    find_element = make_element_finder(node, context, allowance)
    return lambda reached: isinstance(reached, list) and find_element(reached) is not None


def make_element_finder(
    node: ElemMatch, context: EvaluationContext | None, allowance: MatchBudget
) -> Callable[[list[JsonValue]], int | None]:
    """Return a function that finds the position of the first element that matches the child of `$elemMatch`."""
    predicate, is_value = compile_node(node.child, context, allowance), node.is_value
    weight = max(1, condition_count(node.child))

    def find(array: list[JsonValue]) -> int | None:
        allowance.left -= weight * len(array)
        if allowance.left < 0:
            allowance.on_exhausted()
        for offset, element in enumerate(array):
            subject = element
            if not is_value:
                if isinstance(element, list):
                    allowance.spend(len(element))
                    # An array is treated like an object whose names are its indices.
                    subject = {str(index): member for index, member in enumerate(element)}
                elif not is_object(element):
                    continue
            if predicate(subject):
                return offset
        return None

    return find


def _compile_scalar_comparison(node: Compare, allowance: MatchBudget) -> Predicate:
    """Compare a top-level field of the same type directly. The test for all other types is compiled on demand."""
    (name,), value, compare = node.path, node.value, COMPARATORS[node.op]
    kind = type(value)
    general: Predicate | None = None

    def predicate(subject: JsonValue) -> bool:
        nonlocal general
        if type(found := subject.get(name)) is kind:  # type: ignore[union-attr]
            return compare(found, value)
        return found is not None and (general := general or _compile_leaf(node, None, allowance))(subject)

    return predicate


def _compile_leaf(node: LeafNode, context: EvaluationContext | None, allowance: MatchBudget) -> Predicate:
    test, expands = make_leaf_test(node, context, allowance)
    path = node.path
    if not path:
        return test
    if len(path) == 1:
        return _compile_field_predicate(path[0], test, allowance, expands=expands)
    return _compile_path_predicate(path, test, allowance, expands=expands)


def _compile_field_predicate(name: str, test: ValueTest, allowance: MatchBudget, *, expands: bool) -> Predicate:
    def predicate(subject: JsonValue) -> bool:
        value: ValueOrMissing = subject.get(name, MISSING)  # type: ignore[union-attr]
        return _array_passes_test(value, test, allowance) if expands and type(value) is list else test(value)

    return predicate


def _compile_path_predicate(path: Path, test: ValueTest, allowance: MatchBudget, *, expands: bool) -> Predicate:
    *parents, last = path
    spend = allowance.spend

    def predicate(subject: JsonValue) -> bool:
        value: ValueOrMissing = subject
        for name in parents:
            if type(value) is not dict:
                break
            value = value.get(name, MISSING)
        if type(value) is dict:
            value = value.get(last, MISSING)
            if type(value) is not list or not expands:
                return test(value)
        return match_through_arrays(subject)

    def match_through_arrays(subject: JsonValue) -> bool:
        reached = values_at(subject, path, expand_leaf=expands, spend=spend)  # type: ignore[arg-type]
        allowance.left -= PATH_VALUE_COST * len(reached)
        if allowance.left < 0:
            allowance.on_exhausted()
        return any(map(test, reached))

    # A name that begins with `$` must not lead into a tagged scalar. Only values_at checks that.
    return match_through_arrays if any(name.startswith("$") for name in path) else predicate
