"""Hashed and wildcard indexes find the same documents as a scan. The planner uses them, but not hidden indexes."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.errors import InvalidQuery, NotIndexable
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.plans.planner import find_best_plans
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reads.find import FindQuery
from tests.statemachine.indexes.test_plans import (
    check_every_plan,
    fetch_page,
    make_collection_reader,
    plan_hints,
    stored_documents,
)
from tests.support.long import scale_example_count

LONG = "a text that is longer than a hash"
WILDCARDS: list[dict[str, Any]] = [
    {"name": "all", "fields": {"$**": 1}},
    {"name": "below", "fields": {"a.$**": -1}},
    {"name": "with", "fields": {"$**": 1}, "projection": {"a.b": 1, "b": 1, "_id": 1}},
    {"name": "around", "fields": {"k": 1, "$**": 1, "m": -1}, "projection": {"k": 0, "m": 0, "a": {"b": 0}}},
    {"name": "some", "fields": {"$**": 1}, "partial": {"k": 1}},
]
HASHES: list[dict[str, Any]] = [
    {"name": "k", "fields": {"k": "hashed"}},
    {"name": "mk", "fields": {"m": -1, "k": "hashed"}},
    {"name": "km", "fields": {"k": "hashed", "m": 1}, "sparse": True},
]

scalars = st.sampled_from([None, 1, 1.0, 2, "x", LONG, {"$minKey": 1}, {"$maxKey": 1}, {"$numberDecimal": "1.0"}])
values = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["b", "0"]), inner, max_size=2),
    max_leaves=5,
)
plain = scalars | st.sampled_from([{"b": LONG}, {"b": [1.0, LONG]}, {"b": [1, LONG]}])
documents = st.fixed_dictionaries({}, optional={"a": values, "b": values, "k": plain, "m": plain})
comparisons = st.one_of(
    st.dictionaries(st.sampled_from(["$eq", "$ne", "$gt", "$lte"]), values | plain, min_size=1, max_size=2),
    st.dictionaries(st.sampled_from(["$in", "$nin", "$all"]), st.lists(values, max_size=3), min_size=1, max_size=1),
    st.sampled_from([{"$exists": True}, {"$exists": False}, {"$size": 1}, {"$regex": "^a"}, {"$mod": [2, 1]}]),
    st.sampled_from(["array", "object", "null", "number"]).map(lambda name: {"$type": name}),
)
conditions = st.one_of(
    comparisons,
    comparisons.map(lambda each: {"$elemMatch": each}),
    comparisons.map(lambda each: {"$elemMatch": {"b": each}}),
    comparisons.map(lambda each: {"$not": each}),
)
paths = st.sampled_from(["a", "a", "b", "a.b", "a.b", "a.0", "a.0.b", "a.b.0", "a.0.0", "a.b.b", "k", "k", "m"])
conjunctions = st.dictionaries(paths, conditions, min_size=1, max_size=2)
filters = conjunctions | st.lists(conjunctions, min_size=2, max_size=2).map(lambda each: {"$or": each})


@settings(max_examples=scale_example_count(25), deadline=None)
@given(
    st.lists(documents, min_size=4, max_size=12),
    st.lists(filters, min_size=2, max_size=4),
    st.sampled_from([None, {"a": 1}, {"_id": -1}]),
)
def test_every_plan_of_a_hashed_or_wildcard_index_finds_what_a_scan_finds(
    some: list[dict[str, Any]], asked: list[Any], sort: Any
) -> None:
    reader = make_collection_reader(some, WILDCARDS + HASHES)
    assert len(stored_documents(reader)) == len(some)
    for each in asked:
        check_every_plan(reader, each, sort, 4)


@pytest.fixture(scope="module")
def numbered() -> list[dict[str, Any]]:
    return [{"k": f"{LONG} {n}", "m": n % 2, "a": [{"b": n}], "b": n} for n in range(40)]


@pytest.mark.parametrize(
    ("index", "filter", "count"),
    [
        (HASHES[0], {"k": {"$in": [f"{LONG} 3", f"{LONG} 4"]}}, 2),
        (HASHES[1], {"m": 1, "k": f"{LONG} 3"}, 1),
        (WILDCARDS[0], {"m": 1, "a.b": 3}, 1),
        (WILDCARDS[0], {"$or": [{"b": 5}, {"a.0.b": 3}]}, 2),
        (WILDCARDS[1], {"a.b": {"$gte": 38}}, 2),
        (WILDCARDS[3], {"k": f"{LONG} 3"}, 1),
    ],
)
def test_the_planner_reads_only_the_matches(numbered: Any, index: Any, filter: Any, count: int) -> None:
    found = fetch_page(FindQuery(filter=parse_filter(filter), limit=10), make_collection_reader(numbered, [index]))
    assert (found.plan.index_name, len(found.documents), found.counters.keys_examined) == (index["name"], count, count)


@pytest.mark.parametrize("filter", [{}, {"a": 1}, {"b": None}, {"b": {"$exists": False}}, {"b": {"$ne": 1}}])
def test_a_wildcard_index_is_not_used_for_documents_that_it_may_lack(filter: Any) -> None:
    assert [*plan_hints(make_collection_reader([{"b": 1}], [WILDCARDS[2]]), filter)] == ["_id_"]


def test_a_hidden_index_is_neither_chosen_nor_hinted(numbered: Any) -> None:
    reader = make_collection_reader(numbered, [{"name": "b", "fields": {"b": 1}, "hidden": True}])
    wanted = PlanRequirements(parse_filter({"b": 3}))
    assert find_best_plans(wanted, reader)[0].is_full_scan
    with pytest.raises(InvalidQuery, match="no ready index"):
        find_best_plans(wanted._replace(hint="b"), reader)


@pytest.mark.parametrize(("index", "code"), [(HASHES[0], 16766), (WILDCARDS[3], 7246301)])
def test_index_field_that_needs_a_scalar_rejects_an_array(index: Any, code: int) -> None:
    with pytest.raises(NotIndexable) as refusal:
        parse_index_definition(index).create_key_maker().build_entries({"k": [1]})
    assert refusal.value.mongo_code == code


def test_the_stored_keys_never_change() -> None:
    hashed, wildcard = [parse_index_definition(each).create_key_maker() for each in (HASHES[0], WILDCARDS[1])]
    assert [key.hex() for key in hashed.build_entries({"k": LONG}).entries] == ["684c506510085a5e2d2e81d53f"]
    assert [*wildcard.build_entries({"a": [{"b": "x"}, [1]], "c": 1}).entries] == [
        b"0a\0@\0",
        b"0a\0P\0",
        b"0a.b\x000x\0",
    ]
