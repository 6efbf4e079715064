"""An equality in `$expr` narrows query plans and transaction checks, without changing any result."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.portable import extract_portable_conditions
from raftdoc.query.reads.count import execute_count
from raftdoc.query.reads.selection import Selection
from raftdoc.query.spec_size import PORTABLE_QUERY_LIMITS, is_within_size_limits
from tests.query import some
from tests.statemachine.indexes.test_plans import check_every_plan, make_collection_reader, stored_documents
from tests.support.long import scale_example_count

fields = some.paths.map(lambda path: f"${path}")
operands = some.scalars | some.dates | some.values.map(lambda value: {"$literal": value}) | fields | st.just("$$REMOVE")
comparisons = st.one_of(
    st.builds(lambda op, a, b: {op: [a, b]}, st.sampled_from(["$eq", "$ne", "$lt"]), fields, operands),
    st.builds(lambda a, b: {"$eq": [a, b]}, operands, fields),
    st.builds(lambda a, b: {"$in": [a, b]}, fields, st.lists(operands, max_size=4)),
)
expressions = st.recursive(
    comparisons,
    lambda inner: (
        st.builds(lambda op, each: {op: each}, st.sampled_from(["$and", "$or"]), st.lists(inner, max_size=3))
        | inner.map(lambda each: {"$not": [each]})
    ),
    max_leaves=4,
)
ALIKE: list[Any] = [
    *(None, 0, -0.0, False, 1, 1.0, True, 0.1, 2**53 + 1, 2.0**53, "$a", [], [1], [None], {"b": 1}, {"0": 1}),
    *({"$numberDecimal": text} for text in ("0.1", "1.00", "-0", str(2**53 + 1))),
    *({"$date": "1970-01-01T00:00:01Z"}, {"$date": {"$numberLong": "1000"}}, {"$oid": "ab" * 12}, [{"b": 1}]),
]


def check_no_match_is_missed(reader: Any, expression: Any, sort: Any = None) -> None:
    filter = {"$expr": expression}
    check_every_plan(reader, filter, sort, 3)
    judge, checked = parse_filter(filter), parse_filter(extract_portable_conditions(filter) or {})
    assert all(checked.matches(document) for document in stored_documents(reader) if judge.matches(document))


@settings(max_examples=scale_example_count(60), deadline=None)
@given(st.lists(some.documents, min_size=5, max_size=12), st.lists(expressions, min_size=3, max_size=6), some.sorts)
def test_no_plan_and_no_check_misses_a_match_of_an_expression(documents: Any, asked: Any, sort: Any) -> None:
    reader = make_collection_reader(documents, some.INDEXES)
    for expression in asked:
        check_no_match_is_missed(reader, expression, sort)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("field", ["$a", "$a.b", "$a.0", "$b", "$$ROOT.a"])
def test_index_and_expr_agree_on_which_values_are_equal(field: str) -> None:
    indexes = [{"fields": {"a": 1}}, {"fields": {"a.b": 1}}, {"fields": {"b": 1}, "sparse": True}]
    reader = make_collection_reader([{}, *({"a": value, "b": value} for value in ALIKE)], indexes)
    for value in ALIKE:
        check_no_match_is_missed(reader, {"$eq": [field, {"$literal": value}]})


@pytest.mark.parametrize(
    ("expression", "matches"),
    [
        ({"$eq": ["$_id", 3]}, 1),
        ({"$eq": [3, "$a"]}, 1),
        ({"$and": [{"$and": [{"$eq": ["$a", {"$literal": 3}]}, {"$ne": ["$a", "$$REMOVE"]}]}]}, 1),
        ({"$in": ["$a", [3, {"$literal": 50}]]}, 2),
        ({"$or": [{"$eq": ["$a", 3]}, {"$eq": ["$a", 50]}]}, 2),
    ],
)
def test_an_equality_in_an_expression_reads_only_its_documents(expression: Any, matches: int) -> None:
    reader = make_collection_reader([{"a": number} for number in range(100)], [{"fields": {"a": 1}}])
    *_, counted = execute_count(Selection(filter=parse_filter({"$expr": expression})), reader, EvaluationContext())
    assert counted is not None
    assert (counted[0], counted[2].keys_examined) == (matches, matches)
    assert counted[2].documents_examined <= matches


@pytest.mark.parametrize("values", [list(range(5000)), [{"$binary": {"base64": "AA==", "subType": "00"}}] * 900])
def test_expr_equalities_never_make_a_read_check_too_large(values: list[Any]) -> None:
    listed = [{"$literal": each} if isinstance(each, dict) else each for each in values]
    checked = extract_portable_conditions({"b": 1, "$expr": {"$in": ["$a", listed]}})
    assert is_within_size_limits(checked, PORTABLE_QUERY_LIMITS)
    assert not parse_filter(checked).matches({"a": values[0], "b": 2})
