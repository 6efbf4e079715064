"""A path that every branch of an `$or` restricts narrows the index scan, without changing any result."""

from __future__ import annotations

from itertools import combinations, product
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.requests import parse_count
from raftdoc.query.sharded.share import ShardRequestContext
from raftdoc.query.sharded.split import build_shard_request
from raftdoc.query.sort import parse_sort
from tests.query import some
from tests.statemachine.indexes.test_plans import check_every_plan, fetch_page, make_collection_reader
from tests.support.long import scale_example_count

CONDITIONS: list[Any] = [
    *(None, 1, "a", [], [1, 5], {"$gt": 1}, {"$lte": 1}, {"$gt": 4, "$lt": 2}, {"$in": []}, {"$ne": 1}),
    *({"$exists": True}, {"$exists": False}, {"$regex": "^a"}, {"$type": "null"}, {"$elemMatch": {"b": 1}}),
]
conditions = st.sampled_from(CONDITIONS) | some.scalars
branches = st.lists(some.paths, min_size=1, max_size=2).flatmap(
    lambda paths: st.lists(st.fixed_dictionaries(dict.fromkeys(paths, conditions)), min_size=1, max_size=3)
)


@settings(max_examples=scale_example_count(60), deadline=None)
@given(st.lists(some.documents, min_size=5, max_size=12), branches, branches, some.sorts)
def test_no_plan_misses_a_match_of_a_branch(documents: Any, one: Any, other: Any, sort: Any) -> None:
    reader = make_collection_reader(documents, some.INDEXES)
    check_every_plan(reader, {"$or": one}, sort, 2)
    check_every_plan(reader, {"$or": one + other}, sort, 2)
    check_every_plan(reader, {"$or": one, **other[0]}, sort, 2)
    check_every_plan(reader, {"$and": [{"$or": one}, {"$or": other}]}, sort, 2)


@settings(max_examples=scale_example_count(30), deadline=None)
@given(st.lists(some.documents, min_size=5, max_size=12), st.lists(some.scalars, min_size=2, max_size=4), some.sorts)
def test_no_plan_misses_a_match_of_a_list_of_compound_keys(documents: Any, values: list[Any], sort: Any) -> None:
    documents += [{"a": values[0], "b": b} for b in (*values, values)] + [{"a": values, "b": values[1]}]
    reader = make_collection_reader(documents, some.INDEXES)
    check_every_plan(reader, {"$or": [{"a": values[0], "b": value} for value in values[1:]]}, sort, 2)


@pytest.mark.parametrize("is_partial", [False, True])
def test_list_of_compound_keys_is_one_scan_of_their_index(is_partial: bool) -> None:
    filter = {"$or": [{"a": 1, "b": b} for b in (4, 7)]}
    index = {"fields": {"a": 1, "b": 1}, **({"partial": filter} if is_partial else {})}
    reader = make_collection_reader([{"a": number % 3, "b": number} for number in range(100)], [index])
    found = fetch_page(FindQuery(filter=parse_filter(filter), limit=5), reader)
    assert (len(found.documents), found.counters.documents_examined, found.counters.plan.branches) == (2, 2, ())


@pytest.mark.extended
@pytest.mark.parametrize("arrays", [[], [[], [1, 5], [None], [{"b": 1}]]])
def test_branches_that_overlap_or_touch_give_each_document_once(arrays: list[Any]) -> None:
    indexes = [{"fields": {"a": 1}, "sparse": True}, {"fields": {"a": -1, "b": 1}}]
    reader = make_collection_reader([{}, *({"a": value} for value in [None, 0, 1, 1, 5, "a", "ab", *arrays])], indexes)
    for one, other in combinations(CONDITIONS, 2):
        for sort in (None, {"a": 1}):
            check_every_plan(reader, {"$or": [{"a": one}, {"a": other}]}, sort, 2)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("filter", "sort"),
    [
        ({"$or": [{"_id": 3}, {"_id": "d500"}]}, None),
        ({"$or": [{"a": 500}]}, None),
        ({"b": 1, "$or": [{"c": None, "a": 3}, {"a": {"$in": [7, 500]}}]}, None),
        ({"$or": [{"a": {"$gt": 500}}, {"a": 500, "_id": {"$gt": "d500"}}]}, {"a": 1, "_id": 1}),
        ({"$or": [{"a": {"$lt": 500}}, {"a": 500, "_id": {"$lt": "d500"}}]}, {"a": -1, "_id": -1}),
        ({"$or": [dict.fromkeys("cdefghijk")], "a": {"$in": list(range(500, 509))}}, None),
    ],
)
def test_a_query_reads_only_the_ranges_of_its_branches(filter: Any, sort: Any) -> None:
    reader = make_collection_reader([{"a": number, "b": 1} for number in range(1000)], [{"fields": {"a": 1}}])
    found = fetch_page(FindQuery(filter=parse_filter(filter), sort=sort and parse_sort(sort, ""), limit=5), reader)
    assert found.documents
    assert found.counters.documents_examined < 10


def _keyset_filter(value: Any, id: Any, sort: dict[str, int]) -> dict[str, Any]:
    """Return the keyset pagination filter that an application uses to request the page after a document."""
    beyond = {1: "$gt", -1: "$lt"}
    return {"$or": [{"a": {beyond[sort["a"]]: value}}, {"a": value, "_id": {beyond[sort["_id"]]: id}}]}


@pytest.mark.parametrize("fields", [{"a": 1}, {"a": 1, "_id": 1}, {"b": 1, "a": 1}])
def test_keyset_page_reads_only_its_own_documents(fields: dict[str, int]) -> None:
    reader = make_collection_reader([{"a": number, "b": 1} for number in range(200)], [{"fields": fields}])
    for sort in ({"a": 1, "_id": 1}, {"a": -1, "_id": -1}):
        filter = _keyset_filter(100, "d100", sort) | ({"b": 1} if "b" in fields else {})
        found = fetch_page(FindQuery(filter=parse_filter(filter), sort=parse_sort(sort, ""), limit=20), reader)
        assert len(found.documents) == 20
        assert found.counters.documents_examined < 25


@pytest.mark.parametrize("more", [{"b": {"$gt": 194}}, {"_id": {"$in": ["d196", "d199"]}}])
def test_keyset_filter_does_not_displace_a_narrower_index_range(more: dict[str, Any]) -> None:
    reader = make_collection_reader(
        [{"a": n, "b": n} for n in range(200)], [{"fields": {"a": 1}}, {"fields": {"b": 1}}]
    )
    sort: Any = {"a": 1, "_id": 1}
    query = FindQuery(filter=parse_filter(_keyset_filter(1, "d1", sort) | more), sort=parse_sort(sort, ""), limit=1)
    assert fetch_page(query, reader).counters.documents_examined < 10


@settings(max_examples=scale_example_count(20), deadline=None)
@given(st.lists(st.integers(0, 2) | some.scalars, min_size=8, max_size=16), st.lists(some.documents, max_size=1))
def test_keyset_page_matches_a_full_scan(values: list[Any], others: list[Any]) -> None:
    indexes = [{"fields": {"a": 1}}, {"fields": {"a": -1, "_id": -1}}]
    reader = make_collection_reader([*({"a": value} for value in values), *others], indexes)
    for one, other in product((1, -1), repeat=2):
        sort = {"a": one, "_id": other}
        check_every_plan(reader, _keyset_filter(values[4], "d4", sort), sort, 2)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("filter", "sort"),
    [
        ({"tags": {"$in": [997, 998, 999]}, "$or": [{"tags": "all"}, {"tags": "team"}]}, None),
        ({"tags": {"$gt": 996}, "$or": [{"tags": "all"}, {"tags": "team"}]}, None),
        ({"a": {"$gt": 990}, "$or": [{"state": {"$in": [1, 2, 3, 4]}}, {"state": {"$gt": 5}}]}, None),
        ({"a": {"$gt": 990}, "$or": [{"_id": {"$in": [1, 2, 3, 4]}}, {"_id": {"$gt": "d"}}]}, None),
        ({"$or": [{"state": state} for state in range(10)]}, {"a": -1}),
        ({"$or": [{"state": 9, "b": None}, {"state": 9, "b": 1}]}, {"state": 1, "_id": 1}),
        ({"$or": [{"state": 9, "b": None}, {"state": 9, "b": 1}]}, {"state": -1, "_id": -1}),
    ],
)
def test_wide_branches_do_not_displace_a_plan_that_reads_little(filter: Any, sort: Any) -> None:
    documents = [{"a": number, "state": 9, "tags": ["all", number]} for number in range(1000)]
    reader = make_collection_reader(documents, [{"fields": {name: 1}} for name in documents[0]])
    found = fetch_page(FindQuery(filter=parse_filter(filter), sort=sort and parse_sort(sort, ""), limit=5), reader)
    assert found.documents
    assert found.counters.documents_examined < 10


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("fields", [{"a": 1}, {"a": -1}, {"a": 1, "b": -1}, {"c": 1, "a": 1}, {"a": 1, "c": 1}])
def test_the_ids_give_the_order_if_the_other_sort_key_has_one_value(fields: Any) -> None:
    reader = make_collection_reader([{"a": n % 2, "b": n % 3, "c": [1, n]} for n in range(20)], [{"fields": fields}])
    for one, other, more in product((1, -1), (1, -1), ({}, {"c": 1})):
        for sort in ({"a": one, "_id": other}, {"_id": one, "a": other}):
            check_every_plan(reader, {"$or": [{"a": 1, "b": 0}, {"a": 1, "b": 2}], **more}, sort, 2)


def test_shard_routing_does_not_encode_the_keys_of_long_or_branches(monkeypatch: pytest.MonkeyPatch) -> None:
    """The routing decision runs on the event loop, so it must be cheap."""
    reader = make_collection_reader([{"a": 1}], [{"fields": {"a": 1}}])
    body: Any = {"filter": {"$or": [{"a": {"$in": list(range(1000))}}, {"a": -1}]}}
    shared = build_shard_request("count", parse_count(body).query, body, ShardRequestContext(0, 0))
    monkeypatch.delattr("raftdoc.query.filters.ast.ascending_key")
    assert not shared.is_expensive(reader)


def test_the_branches_of_grants_are_not_encoded_for_each_query(monkeypatch: pytest.MonkeyPatch) -> None:
    """A short query is planned on the event loop, however long its user's row filters are."""
    reader = make_collection_reader([{"a": 1}, {"a": -2}], [{"fields": {"a": 1}}])
    grants = parse_filter({"$or": [{"a": {"$in": list(range(1000))}}, {"a": -1}]})
    monkeypatch.delattr("raftdoc.query.filters.ast.ascending_key")
    assert len(fetch_page(FindQuery(filter=parse_filter({}).restrict_to(grants), limit=5), reader).documents) == 1
