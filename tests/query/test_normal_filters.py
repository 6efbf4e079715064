"""All spellings of a filter have one normal form, which means the same as each of them."""

from __future__ import annotations

from copy import deepcopy
from random import Random
from typing import Any

import pytest

from raftdoc.document.path import MISSING
from raftdoc.errors import InvalidQuery
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.filters.shapes import prepare_filter
from raftdoc.query.reads.requests import parse_aggregate
from raftdoc.query.updates.upsert import build_upsert_document
from raftdoc.query.values.collation import parse_collation
from tests.statemachine.drawn import ArrayQueryGenerator, RandomQueryGenerator

Body = dict[str, Any]
NO_ARRAY = {"$not": {"$type": "array"}}
OID = {"$oid": "a" * 24}


def respell(filter: Body, random: Random) -> Body:
    """Return a filter with the same meaning, as an object mapper might write it."""
    conditions: list[Body] = []
    for name, operand in filter.items():
        if name in ("$and", "$or", "$nor"):
            conditions.append({name: [respell(branch, random) for branch in operand]})
        elif type(operand) in (str, int, float, bool) and not name.startswith("$"):
            spellings = [
                {name: {"$eq": operand}},
                {name: {"$in": [operand]}},
                {name: {"$eq": operand, "$comment": "x"}},
            ]
            spellings += [{"$expr": {"$eq": ["$_id", {"$literal": operand}]}}] * (name == "_id")
            conditions.append(random.choice(spellings))
        else:
            conditions.append({name: operand})
    wrapped = [random.choice([each, {"$or": [each]}, {"$and": [each, {}]}]) for each in conditions]
    return {"$and": [*wrapped, {}], "$comment": f"request {random.random()}"}


def upsert_document(filter: Body) -> object:
    try:
        return repr(build_upsert_document(parse_filter(filter).root, id_only=False))
    except InvalidQuery as error:
        return error.mongo_code


@pytest.mark.parametrize("generator_class", [RandomQueryGenerator, ArrayQueryGenerator])
def test_respelled_filters_have_one_normal_form_with_the_same_meaning(generator_class: Any) -> None:
    for seed in range(150):
        generator = generator_class(seed)
        filter, documents = generator.filter(), generator.documents(12)
        other = respell(filter, generator.random)
        before, normal = deepcopy(other), normalize_filter(other)
        assert (other, repr(normal)) == (before, repr(normalize_filter(filter))), seed
        assert [*map(parse_filter(normal).matches, documents)] == [*map(parse_filter(filter).matches, documents)], seed
        assert upsert_document(normal) == upsert_document(filter), seed


@pytest.mark.parametrize(
    ("spec", "normal"),
    [
        ({"$and": [{"a": {"$gt": 1}}, {"b": 2}, {"a": {"$lt": 5}}]}, {"a": {"$gt": 1, "$lt": 5}, "b": 2}),
        ({"a": 1, "$and": [{"a": {"$eq": 2}}]}, {"$and": [{"a": 1}, {"a": 2}]}),
        ({"$expr": {"$eq": [OID, "$_id"]}}, {"_id": OID}),
        ({"$expr": {"$and": [{"$eq": ["$a", {"$literal": "$b"}]}]}}, {"a": {"$eq": "$b", **NO_ARRAY}}),
        ({"$expr": {"$in": ["$a", [1, "x"]]}}, {"a": {"$in": [1, "x"], **NO_ARRAY}}),
    ],
)
def test_spelling_is_rewritten(spec: Body, normal: Body) -> None:
    assert normalize_filter(spec) == normal
    for value in 1, 1.0, True, [1], [[1]], [], None, "x", "$b", ["$b"], OID, {"$numberLong": "1"}, 3:
        for document in {"_id": OID, "a": value, "b": 2}, {"_id": 1}:
            assert parse_filter(normal).matches(document) == parse_filter(spec).matches(document), document


@pytest.mark.parametrize(
    "spec",
    [
        {"a": {"$eq": {"$gt": 1}}},
        {"a": {"$eq": {"$regularExpression": {"pattern": "x", "options": ""}}}},
        {"a": {"b": 1, "$comment": "a field of the value"}},
        {"$expr": {"$eq": ["$a", None]}},
        {"$expr": {"$eq": ["$a.b", 1]}},
        {"$expr": {"$eq": ["$a", "$b"]}},
        {"$expr": {"$gt": ["$a", 1]}},
        {"$expr": {"$eq": ["$a", 1]}, "a": 1},
    ],
)
def test_spelling_with_another_meaning_is_kept(spec: Body) -> None:
    assert normalize_filter(spec) == spec


@pytest.mark.parametrize("plain", [{"a": 1}, {"a.b": 2}])
def test_upsert_prefers_a_plain_equality_to_an_expression_wherever_they_are(plain: Body) -> None:
    expression = {"$expr": {"$eq": ["$a", 1]}}
    for spec in {"$and": [expression, plain]}, {"$and": [plain, expression]}, {**expression, "$or": [plain]}:
        assert upsert_document(normalize_filter(spec)) == upsert_document(plain), spec


@pytest.mark.parametrize("condition", [{"$eq": ["$_id", 1]}, {"$in": ["$_id", [1, 3]]}])
def test_expression_does_not_match_the_elements_of_a_computed_id(condition: Body) -> None:
    pipeline = [{"$group": {"_id": "$tags"}}, {"$match": {"$expr": condition}}]
    match = parse_aggregate({"pipeline": pipeline}).query.pipeline.stages[1]
    assert [match.filter.matches({"_id": id}) for id in (1, [1, 2])] == [True, False]


@pytest.mark.parametrize(
    ("spec", "pointer"),
    [
        ({"$and": [{"a": 1}, {"b": {"$gt": {"$oid": "short"}}}]}, "/filter/$and/1/b/$gt"),
        ({"$or": [{"$and": []}]}, "/filter/$or/0/$and"),
        ({"a": {"$comment": "alone"}}, "/filter/a"),
    ],
)
def test_error_points_into_the_filter_as_it_is_written(spec: Body, pointer: str) -> None:
    with pytest.raises(InvalidQuery) as caught:
        prepare_filter(spec)
    assert caught.value.pointer == pointer


def test_only_an_equality_that_must_hold_fixes_a_value() -> None:
    spec = {"$expr": {"$eq": ["$a", "x"]}, "b": {"$gt": 1}, "$or": [{"c": 1}, {"d": 1}]}
    assert [prepare_filter(spec).fixed_value((name,)) for name in "abc"] == ["x", MISSING, MISSING]
    assert prepare_filter(spec, parse_collation({"locale": "en", "strength": 2}, "")).fixed_value(("a",)) is MISSING
