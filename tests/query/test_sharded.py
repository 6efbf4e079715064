"""A query over many shards returns the same as over a single shard with all the documents."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import id_key
from raftdoc.document.shard_hash import shard_of_place
from raftdoc.errors import DuplicateKey, QueryOverBudget, RaftdocError
from raftdoc.limits import DOCUMENT_ROOM_BYTES, INTEGER_MAX
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.shapes import prepare_filter
from raftdoc.query.reads.prepared import READ_KINDS
from raftdoc.query.reads.requests import parse_find, parse_violations, resume_query_after, with_page_bytes
from raftdoc.query.sharded.share import ShardRequestContext
from raftdoc.query.sharded.split import build_shard_request
from raftdoc.query.sharded.targets import find_fixed_place, target_shards
from raftdoc.routing.placement import to_query_shards
from raftdoc.statemachine import commands
from raftdoc.statemachine.shards.service import Distribution
from tests.conformance.database import NOW, InProcessDatabase
from tests.conformance.parts import InProcessShardedDatabase
from tests.support.long import scale_example_count

from . import some

Body = dict[str, Any]
SOME_INDEXES = st.lists(st.sampled_from(some.INDEXES), max_size=3, unique_by=lambda each: each["name"])


class DatabasePair:
    """Two databases with the same documents: one unsharded, and one with several shards."""

    def __init__(self, documents: list[Body], indexes: list[Body] = [], shard_count: int = 3) -> None:  # noqa: B006
        self.one, self.many = InProcessDatabase(), InProcessShardedDatabase(shard_count)
        for database in (self.one, self.many):
            database.create_collection("c")
            for specification in indexes:
                database.add_index("c", specification)
            for number, document in enumerate(documents):
                # Skip documents that an index rejects because they have parallel arrays.
                with suppress(DuplicateKey):
                    database.insert("c", [{"_id": f"d{number}" if number % 3 else number, **document}])

    def check(self, kind: str, body: Body) -> Any:
        """Assert that the sharded and unsharded results are equal, and return the result."""
        one, many = (result_or_error(database, kind, body) for database in (self.one, self.many))
        assert many == one, (kind, body)
        return many


def run_read(database: InProcessDatabase, kind: str, body: Body, query: Any = None) -> Any:
    query = READ_KINDS[kind][0](body).query if query is None else query
    return database.read(kind, query, body, "c", EvaluationContext(now=NOW, seed=7))


def result_or_error(database: InProcessDatabase, kind: str, body: Body) -> Any:
    """Return the result of a read in a comparable form, or the details of the error that it raises."""
    try:
        if kind == "find":
            return [[canonical_json(document) for document in page] for page in pages(database, body)]
        answer = run_read(database, kind, body)
    except RaftdocError as error:
        return type(error), getattr(error, "pointer", None), getattr(error, "mongo_code", None)
    return (
        [canonical_json(document) for document in answer.documents]
        if hasattr(answer, "documents")
        else canonical_json(answer.members)
    )


def canonical_json(value: Any) -> str:
    """Serialize a value so that 1 and 1.0 differ.

    Keys are sorted, because a covering index returns fields in its own order.
    """
    value = orjson.loads(value) if isinstance(value, bytes) else value
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS).decode()


def pages(database: InProcessDatabase, body: Body) -> Iterator[list[bytes]]:
    query = parse_find(body).query
    while True:
        page = run_read(database, "find", body, query)
        yield page.documents
        if page.after is None:
            return
        query = resume_query_after(query, page.after)


@settings(max_examples=scale_example_count(180), deadline=None)
@given(
    st.lists(some.documents, max_size=14),
    SOME_INDEXES,
    st.fixed_dictionaries(
        {"filter": some.filters, "sort": some.sorts, "projection": some.projections, "limit": st.integers(1, 6)},
        optional={"skip": st.integers(0, 12), "max_docs_examined": st.just(1000)},
    ),
)
def test_sharded_find_returns_the_same_pages_as_unsharded(
    documents: list[Body], indexes: list[Body], body: Body
) -> None:
    DatabasePair(documents, indexes).check("find", body)


@settings(max_examples=scale_example_count(180), deadline=None)
@given(st.lists(some.documents, max_size=14), SOME_INDEXES, some.filters, st.sampled_from(["a", "b", "a.b", "_id"]))
def test_sharded_count_and_distinct_match_unsharded(
    documents: list[Body], indexes: list[Body], filter: Any, field: str
) -> None:
    pair = DatabasePair(documents, indexes)
    pair.check("count", {"filter": filter})
    pair.check("distinct", {"filter": filter, "field": field})


@pytest.mark.parametrize("indexes", [[], [{"fields": {"a": 1, "b": -1}}]], ids=["scan", "index"])
def test_collated_distinct_returns_the_spelling_from_the_lowest_id(indexes: list[Body]) -> None:
    spellings = ["{}é", "{}e", "{}E", "{}É"]
    documents = [{"_id": n, "a": spellings[n // 5].format(n % 5), "b": n} for n in range(20)]
    pair, body = DatabasePair(documents, indexes), {"field": "a", "collation": {"locale": "en", "strength": 1}}
    pair.check("distinct", body)
    assert run_read(pair.many, "distinct", body).members == {"values": [f"{n}é" for n in range(5)]}


def test_collated_distinct_works_with_a_sparse_index() -> None:
    index = {"name": "sparse", "fields": {"a": 1}, "sparse": True}
    pair = DatabasePair([{"_id": 1, "a": "x"}, {"_id": 2, "a": "X"}, {"_id": 3}], [index])
    body = {"field": "a", "hint": "sparse", "collation": {"locale": "en", "strength": 1}}
    assert pair.check("distinct", body) == canonical_json({"values": ["x"]})


_operands = st.sampled_from(["$a", "$b", "$a.b", 1, None, {"$ifNull": ["$c", 2.5]}, {"$add": ["$a", 1]}])
_keys = st.sampled_from([None, "$a", "$b", "$a.b", {"x": "$a"}, {"x": "$a", "y": "$b"}])
_accumulated = st.one_of(
    st.builds(
        lambda name, operand: {name: operand},
        st.sampled_from(
            ["$sum", "$avg", "$min", "$max", "$first", "$last", "$push", "$addToSet", "$mergeObjects", "$concatArrays"]
        ),
        _operands,
    ),
    st.builds(
        lambda name, by: {name: {"sortBy": by, "output": ["$_id", "$c"]}},
        st.sampled_from(["$top", "$bottom"]),
        st.sampled_from([{"a": 1}, {"b": -1}]),
    ),
    st.builds(lambda by: {"$topN": {"sortBy": by, "output": "$c", "n": 2}}, st.sampled_from([{"a": 1}, {"b": -1}])),
    st.builds(
        lambda name, operand: {name: {"input": operand, "n": 2}},
        st.sampled_from(["$firstN", "$lastN", "$minN", "$maxN"]),
        _operands,
    ),
    st.just({"$count": {}}),
    st.builds(lambda operand: {"$median": {"input": operand, "method": "approximate"}}, _operands),
)
_fields = st.dictionaries(st.sampled_from("xyz"), _accumulated, max_size=3)
_SAME_AS_X = {"$expr": {"$eq": ["$b", "$$x"]}}
_orders = st.dictionaries(st.sampled_from(["a", "b", "a.b", "_id"]), st.sampled_from([1, -1]), min_size=1, max_size=2)
_stages: st.SearchStrategy[Body] = st.one_of(
    st.builds(lambda filter: {"$match": filter}, some.filters),
    st.sampled_from(
        [
            {"$project": {"a": 1, "b": 1}},
            {"$set": {"x": {"$add": [{"$ifNull": ["$y", 0]}, 1]}}},
            {"$unset": "c"},
            {"$replaceWith": {"a": "$b", "b": "$a"}},
            {"$unwind": "$a"},
            {"$unwind": {"path": "$b", "includeArrayIndex": "n", "preserveNullAndEmptyArrays": True}},
            {"$sortByCount": "$a"},
            {"$count": "n"},
            {"$unionWith": "c"},
            {"$unionWith": {"coll": "c", "pipeline": [{"$match": {"a": 1}}, {"$limit": 3}]}},
            {"$lookup": {"from": "c", "let": {"x": "$a"}, "pipeline": [{"$match": _SAME_AS_X}], "as": "j"}},
            {"$facet": {"n": [{"$count": "n"}], "first": [{"$sort": {"b": 1}}, {"$limit": 2}]}},
            {"$bucketAuto": {"groupBy": "$a", "buckets": 3}},
            {"$setWindowFields": {"sortBy": {"a": 1}, "output": {"r": {"$rank": {}}, "b": {"$locf": "$b"}}}},
            {"$bucket": {"groupBy": "$a", "boundaries": [0, 2, 4], "default": "x", "output": {"l": {"$last": "$b"}}}},
        ]
    ),
    st.builds(
        lambda local, foreign: {"$lookup": {"from": "c", "localField": local, "foreignField": foreign, "as": "j"}},
        st.sampled_from(["a", "b", "a.b", "_id", "j._id"]),
        st.sampled_from(["a", "b", "a.b", "a.0", "_id"]),
    ),
    st.builds(lambda count: {"$limit": count}, st.integers(1, 8)),
    st.builds(lambda count: {"$skip": count}, st.integers(0, 5)),
    st.builds(lambda sort: {"$sort": sort}, _orders),
    st.builds(lambda key, fields: {"$group": {"_id": key, **fields}}, _keys, _fields),
)


@settings(max_examples=scale_example_count(150), deadline=None)
@given(st.lists(some.documents, max_size=14), SOME_INDEXES, st.lists(_stages, max_size=4))
def test_sharded_pipeline_matches_unsharded(documents: list[Body], indexes: list[Body], pipeline: list[Body]) -> None:
    DatabasePair(documents, indexes).check("aggregate", {"pipeline": pipeline})


# Requests sent to the shards ----------------------------------------------------------------------

NUMBERS: list[Body] = [{"a": n, "b": n % 7, "text": "x" * 50} for n in range(800)]
OF_ONE_PART = 1
"""The shard that holds every document, in tests that put a whole collection on one shard."""


@pytest.fixture(scope="module")
def numbers() -> DatabasePair:
    return DatabasePair(NUMBERS, [{"name": "b", "fields": {"b": 1}}], shard_count=8)


@pytest.mark.extended
def test_a_page_reads_little_more_than_its_documents(numbers: DatabasePair) -> None:
    numbers.many.asked_count = 0
    page = run_read(numbers.many, "find", {"sort": {"_id": 1}, "limit": 100})
    assert len(page.documents) == 100
    assert page.stats.documents_examined < 250
    assert numbers.many.asked_count == 8


def test_shards_do_not_send_skipped_documents(numbers: DatabasePair) -> None:
    body = {"sort": {"a": 1}, "skip": 700, "limit": 10}
    numbers.many.sent_bytes = 0
    assert numbers.check("find", {**body, "limit": 100})
    assert numbers.many.sent_bytes < 300 * 200


@pytest.mark.parametrize("skip", [0, 1, 20, 700])
@pytest.mark.parametrize("sort", [None, {"b": 1}])
def test_shards_send_little_more_than_a_page_of_large_documents(numbers: DatabasePair, skip: int, sort: Any) -> None:
    """Otherwise they would exceed the transfer limit, and a page that works unsharded would be rejected."""
    body = {"sort": sort, "skip": skip, "limit": 500}
    query = with_page_bytes(parse_find(body).query, 1000)
    numbers.many.sent_bytes = 0
    one, many = (run_read(database, "find", body, query) for database in (numbers.one, numbers.many))
    assert many.documents == one.documents
    assert 0 < len(one.documents) < 20
    assert numbers.many.sent_bytes < 50_000


@pytest.mark.extended
def test_shard_sends_about_its_share_of_a_page_limited_by_bytes() -> None:
    pair = DatabasePair([{"text": "x" * 1000}] * 1600, shard_count=4)
    body = {"limit": 10_000}
    query = with_page_bytes(parse_find(body).query, 400_000)
    assert run_read(pair.many, "find", body, query).documents == run_read(pair.one, "find", body, query).documents
    assert pair.many.sent_bytes < 600_000
    assert pair.many.asked_count == 4


@pytest.mark.parametrize("skip", [0, 3, 100])
def test_shard_with_more_than_its_share_of_the_bytes_is_queried_again(skip: int) -> None:
    pair = DatabasePair([])
    pair.many.shard_number = lambda key: OF_ONE_PART  # type: ignore[method-assign]
    for database in (pair.one, pair.many):
        database.insert("c", [{"_id": number, "text": "x" * (number % 50)} for number in range(300)])
    body = {"skip": skip, "limit": 10_000}
    query = with_page_bytes(parse_find(body).query, 5000)
    assert run_read(pair.many, "find", body, query).documents == run_read(pair.one, "find", body, query).documents
    assert pair.many.asked_count == 3 + 1


@pytest.mark.parametrize("body", [{"limit": 30}, {"limit": 30, "skip": 100}, {"sort": {"a": -1}, "skip": 50}])
def test_shard_with_more_than_its_share_of_the_documents_is_queried_again(body: Body) -> None:
    pair = DatabasePair([])
    pair.many.shard_number = lambda key: OF_ONE_PART  # type: ignore[method-assign]
    for database in (pair.one, pair.many):
        database.insert("c", [{"_id": number, "a": number % 13} for number in range(200)])
    pair.many.asked_count = 0
    query = parse_find(body).query
    assert run_read(pair.many, "find", body, query).documents == run_read(pair.one, "find", body, query).documents
    assert pair.many.asked_count == 3 + 1


@pytest.mark.parametrize(
    ("filter", "shard_count"),
    [
        ({"_id": 3}, 1),
        ({"_id": 3, "a": 1}, 1),
        ({"_id": {"$in": [3, 3.0]}}, 1),
        ({"_id": {"$gt": 3}}, 8),
        ({"_id": {"$regex": "^d1"}}, 8),
        ({"_id": {"$in": []}}, 1),
    ],
)
@pytest.mark.parametrize("kind", ["find", "count", "distinct", "aggregate"])
def test_filter_on_exact_ids_queries_only_their_shards(
    numbers: DatabasePair, kind: str, filter: Body, shard_count: int
) -> None:
    bodies = {
        "find": {"filter": filter},
        "count": {"filter": filter},
        "distinct": {"filter": filter, "field": "a"},
        "aggregate": {"pipeline": [{"$match": filter}]},
    }
    numbers.many.asked_count = 0
    numbers.check(kind, bodies[kind])
    assert numbers.many.asked_count >= shard_count
    assert (numbers.many.asked_count == 1) == (shard_count == 1)


def test_get_many_returns_documents_in_the_order_of_the_requested_ids(numbers: DatabasePair) -> None:
    ids = [3, "d4", "none", 0, 3, "d1", 792]
    assert len(numbers.check("get_many", {"ids": ids, "projection": {"a": 1}})) == 6
    assert numbers.check("get_many", {"ids": []}) == []


def test_get_many_of_a_single_document_ignores_the_response_size_limit(
    monkeypatch: pytest.MonkeyPatch, numbers: DatabasePair
) -> None:
    """Transactions and imports read single documents this way, and cannot request less."""
    monkeypatch.setattr("raftdoc.query.reads.answers.LIST_BYTES_MAX", 1)
    for database in (numbers.one, numbers.many):
        assert len(run_read(database, "get_many", {"ids": [3, "none"]}).documents) == 1
        with pytest.raises(QueryOverBudget, match="ask for fewer"):
            run_read(database, "get_many", {"ids": [3, 0]})


@pytest.mark.parametrize("rest", [[], [{"$limit": 2}], [{"$sort": {"a": 1}}], [{"$project": {"a": 1}}]])
def test_pipeline_response_limit_allows_one_maximal_document_with_its_id(
    monkeypatch: pytest.MonkeyPatch, numbers: DatabasePair, rest: list[Body]
) -> None:
    monkeypatch.setattr("raftdoc.query.reads.answers.LIST_BYTES_MAX", 1)
    one, two = ({"$match": {"_id": {"$in": ids}}} for ids in ([3], [3, 0]))
    for database in (numbers.one, numbers.many):
        assert len(run_read(database, "aggregate", {"pipeline": [one, *rest]}).documents) == 1
        for pipeline in ([two, *rest], [one, {"$set": {"a": "x" * DOCUMENT_ROOM_BYTES}}, *rest]):
            with pytest.raises(QueryOverBudget, match="the answer is more"):
                run_read(database, "aggregate", {"pipeline": pipeline})


def test_paginated_schema_violations_are_complete() -> None:
    pair = DatabasePair([{"a": number if number % 3 else "text"} for number in range(40)])
    for database in (pair.one, pair.many):
        database.apply(commands.set_collection("c", {"schema": {"properties": {"a": {"type": "integer"}}}}))
    found = list[bytes]()
    for database in (pair.one, pair.many):
        body: Body = {"limit": 5}
        query = parse_violations(body).query
        listed = list[bytes]()
        while True:
            page = run_read(database, "violations", body, query)
            assert len(page.documents) <= 5
            listed += page.documents
            if page.after is None:
                break
            query = query._replace(after=page.after)
        assert len(listed) == 14
        assert not found or found == listed
        found = listed


def test_sample_draws_from_all_shards_and_has_the_requested_size(numbers: DatabasePair) -> None:
    page = run_read(numbers.many, "aggregate", {"pipeline": [{"$sample": {"size": 200}}]})
    ids = [orjson.loads(document)["_id"] for document in page.documents]
    assert len(set(map(str, ids))) == 200
    assert len({numbers.many.shard_number(id_key(id)) for id in ids}) == 8
    assert sorted(map(str, ids)) != list(map(str, ids))


def test_max_docs_examined_applies_to_the_total_over_all_shards(numbers: DatabasePair) -> None:
    for kind, body in [("count", {"filter": {"a": {"$gte": 0}}}), ("distinct", {"field": "a"})]:
        with pytest.raises(QueryOverBudget):
            run_read(numbers.many, kind, {**body, "max_docs_examined": 799})
        assert run_read(numbers.many, kind, {**body, "max_docs_examined": 800})
    assert len(run_read(numbers.many, "find", {"limit": 100, "max_docs_examined": 100}).documents) == 100


def test_explain_describes_both_the_shard_plans_and_the_merge(numbers: DatabasePair) -> None:
    told = run_read(
        numbers.many, "explain", {"pipeline": [{"$match": {"b": 3}}, {"$group": {"_id": "$a"}}, {"$limit": 5}]}
    ).members
    assert told["merge"] == {"parts_send": "groups", "stages_before": 1, "stages_after": 1}
    assert [part["plan"]["index"] for part in told["parts"]] == ["b"] * 8
    assert (told["plan"]["index"], told["returned"]) == ("b", 5)
    told = run_read(numbers.many, "explain", {"filter": {"b": 3}, "sort": {"a": 1}, "limit": 7}).members
    assert (told["merge"], told["returned"]) == ({"parts_send": "documents", "order": "sort"}, 7)


def test_sharded_explain_recommends_the_same_index_as_unsharded(numbers: DatabasePair) -> None:
    body = {"filter": {"a": 3}, "limit": 1000}
    told, alone = (run_read(one, "explain", body).members["advice"] for one in (numbers.many, numbers.one))
    assert told["index"] == alone["index"] == {"fields": {"a": 1}}
    assert told["docs_examined"] == alone["docs_examined"] == 800
    assert told["docs_expected"] * 3 <= 800
    assert run_read(numbers.many, "explain", {"filter": {"b": 3}, "limit": 1000}).members["advice"] is None


def test_bytes_sent_by_shards_are_limited(monkeypatch: pytest.MonkeyPatch, numbers: DatabasePair) -> None:
    monkeypatch.setattr("raftdoc.query.sharded.rows.PIPELINE_BYTES_MAX", 20_000)
    with pytest.raises(QueryOverBudget) as caught:
        run_read(numbers.many, "aggregate", {"pipeline": [{"$set": {"c": 1}}, {"$facet": {"n": [{"$count": "n"}]}}]})
    assert (caught.value.pointer, caught.value.mongo_code) == ("/pipeline/1", 292)


def test_join_is_bounded_by_the_shard_transfer_limit_not_the_response_limit(
    monkeypatch: pytest.MonkeyPatch, numbers: DatabasePair
) -> None:
    body: Body = {"pipeline": [{"$match": {"_id": 3}}, {"$unionWith": "c"}, {"$count": "n"}]}
    monkeypatch.setattr("raftdoc.query.reads.answers.LIST_BYTES_MAX", 1000)
    assert numbers.check("aggregate", body) == ['{"n":801}']
    monkeypatch.setattr("raftdoc.query.sharded.rows.PIPELINE_BYTES_MAX", 20_000)
    with pytest.raises(QueryOverBudget, match="would send more"):
        run_read(numbers.many, "aggregate", body)


@pytest.mark.parametrize("before", [[], [{"$sort": {"b": 1}}]])
@pytest.mark.parametrize(("skips", "count"), [([5], 795), ([INTEGER_MAX] * 9, 0)])
def test_the_largest_limit_can_follow_a_skip(
    numbers: DatabasePair, before: list[Body], skips: list[int], count: int
) -> None:
    pipeline = [*before, *({"$skip": skip} for skip in skips), {"$limit": INTEGER_MAX}]
    assert len(numbers.check("aggregate", {"pipeline": pipeline})) == count


def test_a_pipeline_with_a_limit_reads_little_more_than_it_needs(numbers: DatabasePair) -> None:
    pipeline = [{"$skip": 20}, {"$limit": 80}, {"$set": {"c": 1}}]
    assert len(numbers.check("aggregate", {"pipeline": pipeline})) == 80
    assert run_read(numbers.many, "aggregate", {"pipeline": pipeline}).stats.documents_examined < 250


@pytest.mark.parametrize(
    "stages", [[{"$sort": {"a": -1}}, {"$limit": 100}], [{"$sample": {"size": 100}}]], ids=["sort", "sample"]
)
def test_a_shard_sends_about_its_share_of_a_limited_sort_or_a_sample(
    monkeypatch: pytest.MonkeyPatch, numbers: DatabasePair, stages: list[Body]
) -> None:
    monkeypatch.setattr("raftdoc.query.sharded.rows.PIPELINE_BYTES_MAX", 400_000)
    body = {"pipeline": [{"$set": {"text": "x" * 1000}}, *stages]}
    assert len(set(run_read(numbers.many, "aggregate", body).documents)) == 100
    with pytest.raises(QueryOverBudget, match="799"):
        run_read(numbers.many, "aggregate", body | {"max_docs_examined": 799})


@pytest.mark.parametrize(
    "stages",
    [[{"$sort": {"a": 1}}, {"$skip": 10}, {"$limit": 50}], [{"$match": {"a": 3}}, {"$sample": {"size": 50}}]],
    ids=["sort", "sample"],
)
def test_limited_sort_or_sample_works_if_one_shard_has_all_results(stages: list[Body]) -> None:
    pair = DatabasePair([{"a": number, "b": [0] * 70} for number in range(16)], shard_count=8)
    assert len(pair.check("aggregate", {"pipeline": [{"$unwind": "$b"}, *stages]})) == 50


@pytest.mark.parametrize("count", [8, 9, 1000])
def test_pipeline_of_only_skips_and_limits_works_at_any_length(numbers: DatabasePair, count: int) -> None:
    pipeline = [{"$skip": 1}, *[{"$limit": 3}] * (count - 1)]
    assert len(numbers.check("aggregate", {"pipeline": pipeline})) == 3


@pytest.mark.parametrize("bounds", [[{"$skip": 3}], [{"$limit": 700}], [{"$skip": 3}, {"$limit": 700}]], ids=str)
@pytest.mark.parametrize("count", [{"$count": "n"}, {"$group": {"_id": 1, "n": {"$sum": 1}}}], ids=str)
def test_documents_that_are_only_counted_are_not_sent(numbers: DatabasePair, bounds: list[Body], count: Body) -> None:
    """Clients count with a limit in this way. Sending large documents would exceed the transfer limit."""
    numbers.many.sent_bytes = 0
    numbers.check("aggregate", {"pipeline": [{"$match": {"a": {"$gte": 0}}}, *bounds, count]})
    assert numbers.many.sent_bytes < 800 * 40


def test_leading_match_of_a_join_is_pushed_down_to_the_shards(numbers: DatabasePair) -> None:
    join = {"$lookup": {"from": "c", "pipeline": [{"$match": {"a": {"$gte": 795}}}], "as": "j"}}
    pipeline = [{"$match": {"a": 3}}, join, {"$unionWith": {"coll": "c", "pipeline": [{"$match": {"_id": 3}}]}}]
    numbers.many.sent_bytes = 0
    numbers.check("aggregate", {"pipeline": pipeline})
    assert numbers.many.sent_bytes < 5000


def test_plan_predicts_whether_a_query_reads_many_documents() -> None:
    pair = DatabasePair([{"a": number} for number in range(1200)], [{"name": "a", "fields": {"a": 1}}], shard_count=1)
    reader = pair.one.machine.open_reader()

    def reads_much(kind: str, body: Body) -> bool:
        shared = build_shard_request(kind, READ_KINDS[kind][0](body).query, body, ShardRequestContext(NOW, 7))
        return shared.is_expensive(reader.collection("c"))

    assert reads_much("aggregate", {"pipeline": [{"$group": {"_id": "$a"}}]})
    assert reads_much("count", {"filter": {"b": 1}})
    assert not reads_much("aggregate", {"pipeline": [{"$match": {"a": 3}}, {"$group": {"_id": "$a"}}]})
    assert not reads_much("count", {})
    assert not reads_much("find", {"filter": {"b": 1}})
    reader.close()


def test_join_by_id_queries_only_the_shards_of_those_ids(numbers: DatabasePair) -> None:
    join = {"$lookup": {"from": "c", "localField": "_id", "foreignField": "_id", "as": "j"}}
    numbers.many.asked_count = 0
    assert len(numbers.check("aggregate", {"pipeline": [{"$match": {"_id": 3}}, join]})) == 1
    assert numbers.many.asked_count == 2


def test_graph_lookup_follows_values_across_shards(numbers: DatabasePair) -> None:
    search = {"from": "c", "startWith": "$_id", "connectFromField": "b", "connectToField": "_id", "as": "j"}
    numbers.many.sent_bytes = 0
    pipeline = [{"$match": {"_id": 27}}, {"$graphLookup": search}, {"$project": {"j": "$j._id"}}]
    assert numbers.check("aggregate", {"pipeline": pipeline}) == ['{"_id":27,"j":[27,6]}']
    assert numbers.many.sent_bytes < 5000
    wide = [{"$limit": 40}, {"$graphLookup": search | {"connectToField": "a"}}]
    assert len(numbers.check("aggregate", {"pipeline": wide})) == 40


def test_equality_join_transfers_only_the_matching_documents(numbers: DatabasePair) -> None:
    join = {"$lookup": {"from": "c", "localField": "_id", "foreignField": "b", "as": "j"}}
    pipeline = [{"$match": {"b": 3}}, {"$group": {"_id": "$b"}}, join, {"$set": {"j": {"$size": "$j"}}}]
    numbers.many.sent_bytes = 0
    assert numbers.check("aggregate", {"pipeline": pipeline}) == ['{"_id":3,"j":114}']
    assert numbers.many.sent_bytes < 114 * 150 + 5000


@pytest.mark.parametrize("id_count", range(1019, 1025))
def test_join_still_pushes_down_its_match_if_its_value_list_is_too_long(id_count: int) -> None:
    ids = [{"n": number} for number in range(id_count)]
    pair = DatabasePair([{"ids": ids}, {"id": ids[0], "a": 1}, {"long": "x" * 100_000}])
    join = {"from": "c", "localField": "ids", "foreignField": "id", "pipeline": [{"$match": {"a": 1}}], "as": "j"}
    pipeline = [{"$match": {"_id": 0}}, {"$lookup": join}, {"$project": {"j.a": 1}}]
    assert pair.check("aggregate", {"pipeline": pipeline}) == ['{"_id":0,"j":[{"a":1}]}']
    assert pair.many.sent_bytes < 100_000


RAND = {"$rand": {}}
HALF = {"$match": {"$expr": {"$lt": [RAND, 0.5]}}}


def results(database: InProcessDatabase, *pipeline: Body) -> list[Body]:
    return list(map(orjson.loads, run_read(database, "aggregate", {"pipeline": list(pipeline)}).documents))


def test_random_filter_of_a_join_is_evaluated_only_once_per_document(numbers: DatabasePair) -> None:
    union = {"$unionWith": {"coll": "c", "pipeline": [HALF]}}
    # The context always has the same seed, so the count is deterministic.
    assert 350 < len(results(numbers.many, {"$match": {"_id": -1}}, union)) < 450


@pytest.mark.parametrize("stage", [HALF, {"$sample": {"size": 5}}, {"$facet": {"r": [{"$set": {"r": RAND}}]}}])
def test_random_subpipeline_is_re_evaluated_for_each_input_document(numbers: DatabasePair, stage: Body) -> None:
    join = {"$lookup": {"from": "c", "pipeline": [stage], "as": "j"}}
    for database in (numbers.one, numbers.many):
        first, second = results(database, {"$limit": 2}, join)
        assert first["j"] != second["j"]


def test_merge_stage_and_shards_generate_different_random_numbers(numbers: DatabasePair) -> None:
    found = results(numbers.many, {"$set": {"a": RAND}}, {"$skip": 0}, {"$set": {"b": RAND}})
    assert len({document[name] for document in found for name in "ab"}) == 1600


def test_join_expression_is_not_evaluated_on_documents_that_do_not_join(numbers: DatabasePair) -> None:
    inner = [{"$match": {"$expr": {"$divide": [1, "$a"]}}}]
    join = {"$lookup": {"from": "c", "localField": "a", "foreignField": "a", "pipeline": inner, "as": "j"}}
    (found,) = results(numbers.many, {"$match": {"a": 3}}, join)
    assert [other["a"] for other in found["j"]] == [3]


@pytest.mark.parametrize("pattern", ["^ab(?#note)?", r"^ab\Q\E?", r"^ab\E*"])
def test_regex_index_range_excludes_an_optional_last_character_from_the_prefix(pattern: str) -> None:
    pair = DatabasePair([{"a": "a"}, {"a": "ab"}, {"a": "b"}], [{"name": "a", "fields": {"a": 1}}])
    for hint in ("_id_", "a"):
        assert pair.check("count", {"filter": {"a": {"$regex": pattern}}, "hint": hint}) == canonical_json({"count": 2})


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("shard_count", [1, 8])
@pytest.mark.parametrize("more", [{}, {"sort": {"k": -1}}, {"filter": {"k": {"$gte": 0}}}, {"projection": {"k": 0}}])
@pytest.mark.extended_cases(4)
def test_sorted_page_limited_by_bytes_is_read_through_the_index(shard_count: int, more: Body) -> None:
    documents = [{"k": number * 7 % 400, "text": "x" * 1000} for number in range(400)]
    pair = DatabasePair(documents, [{"name": "by_k", "fields": {"k": 1}}], shard_count)
    body = {"sort": {"k": 1}, "limit": 1000} | more
    query = parse_find(body).query._replace(bytes_max=70_000)
    for database in (pair.one, pair.many):
        page = run_read(database, "find", body, query)
        assert page.documents == run_read(database, "find", body).documents[: len(page.documents)]
        assert page.stats.documents_examined < len(documents) // 2


@pytest.mark.parametrize("first", [[{"$limit": 30}], [{"$skip": 30}, {"$limit": 1}]])
def test_transfer_limit_error_suggests_an_early_project_and_that_works(
    monkeypatch: pytest.MonkeyPatch, first: list[Body]
) -> None:
    monkeypatch.setattr("raftdoc.query.sharded.rows.PIPELINE_BYTES_MAX", 20_000)
    pair, project = DatabasePair([{"text": "x" * 1000}] * 40), {"$project": {"_id": 1}}
    with pytest.raises(QueryOverBudget, match=r"\$project"):
        run_read(pair.many, "aggregate", {"pipeline": [*first, project]})
    pair.check("aggregate", {"pipeline": [project, *first]})


KEY_VALUES = (
    st.text(max_size=3) | st.integers(-5, 5) | st.sampled_from([1.0, True, None, {"$oid": "0a" * 12}, {"a": 1}])
)
KEY_CONDITIONS = KEY_VALUES | st.fixed_dictionaries({"$in": st.lists(KEY_VALUES, max_size=3)})
KEY_FILTERS = st.dictionaries(st.sampled_from(["k", "k.a", "other"]), KEY_CONDITIONS)


@given(
    st.lists(KEY_FILTERS | st.fixed_dictionaries({"$and": st.lists(KEY_FILTERS, min_size=1)}), min_size=2, max_size=2),
    st.sampled_from(["k", "k.a"]),
)
def test_fixed_place_is_in_the_shard_that_the_syntax_tree_names(parts: list[Body], shard_key: str) -> None:
    filter, shards = prepare_filter(parts[0] | parts[1]), to_query_shards(range(64), Distribution(shard_key=shard_key))
    if (place := find_fixed_place(filter, shard_key)) is not None:
        assert [shard_of_place(place, 64)] == target_shards(filter, shards)


def test_equality_on_the_shard_key_has_a_fixed_place() -> None:
    assert find_fixed_place(prepare_filter({"at": {"$gt": 1}, "k": "acme"}), "k") is not None
