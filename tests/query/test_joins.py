"""Joins use an index, and read the whole collection only if that is cheaper."""

from __future__ import annotations

from itertools import product
from random import Random
from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.errors import QueryOverBudget
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.plans import costs
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.reads import by_index, head
from raftdoc.query.reads.prepared import READ_KINDS
from raftdoc.query.stages import join_source, stage
from raftdoc.statemachine import commands, reader
from raftdoc.statemachine.reader import DatabaseReader
from tests.conformance.database import NOW, InProcessDatabase
from tests.conformance.parts import InProcessShardedDatabase
from tests.support.long import scale_example_count

from . import some

Body = dict[str, Any]
COUNT = 3000
BY_K = {"fields": {"k": 1}}


def run_pipeline(database: InProcessDatabase, pipeline: list[Body]) -> tuple[list[Body], int]:
    """Run a pipeline on `c`. Return its documents and the number of documents that joins read."""
    body, context = {"pipeline": pipeline}, EvaluationContext(now=NOW)
    found = database.read("aggregate", READ_KINDS["aggregate"][0](body).query, body, "c", context)
    return list(map(orjson.loads, found.documents)), context.budget.joined_count


def join(foreign: str, **more: Any) -> Body:
    return {"$lookup": {"from": "others", "localField": "k", "foreignField": foreign, "as": "found", **more}}


@pytest.fixture(scope="module")
def database() -> InProcessDatabase:
    database = InProcessDatabase()
    database.add_index("others", BY_K)
    others = [(n, b'{"_id":%d,"k":%d,"plain":%d}' % (n, n, n)) for n in range(COUNT)]
    database.apply(commands.create_many("others", others, atomic=False))
    database.insert("c", [{"_id": n, "k": n} for n in range(COUNT)])
    return database


@pytest.mark.parametrize("foreign", ["_id", "k"])
def test_join_of_few_documents_uses_the_index(database: InProcessDatabase, foreign: str) -> None:
    pipeline = [{"$match": {"_id": {"$gte": COUNT - 2}}}, join(foreign, pipeline=[{"$project": {"plain": 1}}])]
    found, read_count = run_pipeline(database, pipeline)
    assert found == [{"_id": n, "k": n, "found": [{"_id": n, "plain": n}]} for n in (COUNT - 2, COUNT - 1)]
    assert read_count == 2


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("foreign", ["_id", "k", "plain"])
def test_a_join_of_many_documents_reads_the_collection_once(database: InProcessDatabase, foreign: str) -> None:
    found, read_count = run_pipeline(database, [join(foreign)])
    assert [document["found"][0]["k"] for document in found] == list(range(COUNT))
    assert read_count == COUNT


@pytest.mark.extended
def test_join_that_keeps_fetching_the_same_documents_switches_to_a_hash_table(database: InProcessDatabase) -> None:
    many = [{"$set": {"k": {"$range": [0, COUNT, 2]}}}, join("k"), {"$project": {"n": {"$size": "$found"}}}]
    found, read_count = run_pipeline(database, [{"$limit": 100}, *many])
    assert found == [{"_id": n, "n": COUNT // 2} for n in range(100)]
    assert read_count <= 3 * COUNT


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("foreign", ["k", "plain"])
def test_collection_too_large_for_memory_is_joined_in_batches(
    database: InProcessDatabase, monkeypatch: pytest.MonkeyPatch, foreign: str
) -> None:
    for module in (by_index, join_source):
        monkeypatch.setattr(module, "TABLE_BYTES_MAX", 30_000)
    monkeypatch.setattr(stage, "PIPELINE_BYTES_MAX", 40_000)
    found, read_count = run_pipeline(database, [join(foreign)])
    assert [document["found"][0]["k"] for document in found] == list(range(COUNT))
    assert read_count < 2 * COUNT


def test_lookup_followed_by_unwind_does_not_materialize_the_array(
    database: InProcessDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (by_index, join_source):
        monkeypatch.setattr(module, "TABLE_BYTES_MAX", 5000)
    monkeypatch.setattr(stage, "PIPELINE_BYTES_MAX", 10_000)
    everything = [{"$limit": 2}, {"$unset": "k"}, join("missing")]
    assert run_pipeline(database, [*everything, {"$unwind": "$found"}, {"$count": "n"}])[0] == [{"n": 2 * COUNT}]
    with pytest.raises(QueryOverBudget):
        run_pipeline(database, everything)


def test_subpipeline_of_a_join_uses_an_index_for_its_filter(database: InProcessDatabase) -> None:
    inner = [{"$match": {"k": {"$lt": 3}}}, {"$set": {"more": 1}}]
    correlated = [{"$match": {"k": {"$lt": 3}, "$expr": {"$eq": ["$k", "$$k"]}}}]
    for pipeline in (
        [{"$match": {"_id": 1}}, {"$unionWith": {"coll": "others", "pipeline": inner}}, {"$match": {"more": 1}}],
        [{"$match": {"_id": 1}}, {"$lookup": {"from": "others", "pipeline": inner, "as": "j"}}, {"$unwind": "$j"}],
    ):
        found, read_count = run_pipeline(database, pipeline)
        assert (len(found), read_count) == (3, 3)
    found, read_count = run_pipeline(
        database,
        [{"$limit": 2}, {"$lookup": {"from": "others", "let": {"k": "$k"}, "pipeline": correlated, "as": "j"}}],
    )
    assert [[other["k"] for other in document["j"]] for document in found] == [[0], [1]]
    assert read_count == 2


@pytest.mark.parametrize("is_correlated", [False, True])
def test_join_uses_an_index_whose_first_field_only_its_pipeline_names(
    monkeypatch: pytest.MonkeyPatch, is_correlated: bool
) -> None:
    database = InProcessDatabase()
    database.add_index("others", {"fields": {"tenant": 1, "k": 1}})
    database.insert("others", [{"_id": n, "tenant": n % 50, "k": n // 50} for n in range(300)])
    database.insert("c", [{"_id": n, "k": n} for n in range(3)])
    lookup = join("k", pipeline=[{"$match": {"tenant": 7}}])
    if is_correlated:
        pipeline = [{"$match": {"tenant": 7, "$expr": {"$eq": ["$k", "$$k"]}}}]
        lookup = {"$lookup": {"from": "others", "let": {"k": "$k"}, "pipeline": pipeline, "as": "found"}}
    scan, scanned = reader.CollectionReader.scan, []
    monkeypatch.setattr(
        reader.CollectionReader, "scan", lambda *a, **k: scanned.append(a[0].document_count) or scan(*a, **k)
    )
    found, read_count = run_pipeline(database, [lookup])
    assert [[each["_id"] for each in document["found"]] for document in found] == [[7], [57], [107]]
    assert read_count == 3
    assert 300 not in scanned


def test_random_filter_is_evaluated_once_per_document(database: InProcessDatabase) -> None:
    half = {"k": {"$lt": 1000}, "$expr": {"$lt": [{"$rand": {}}, 0.5]}}
    union = {"$unionWith": {"coll": "others", "pipeline": [{"$match": half}]}}
    for pipeline in ([{"$match": half}], [{"$match": {"_id": -1}}, union]):
        # The context always has the same seed, so the count is deterministic.
        assert 450 < len(run_pipeline(database, pipeline)[0]) < 550


@settings(max_examples=scale_example_count(180), deadline=None)
@given(
    documents=st.lists(some.documents, min_size=1, max_size=8),
    indexes=st.lists(st.sampled_from(some.INDEXES), min_size=1, max_size=3, unique_by=lambda each: each["name"]),
    local=st.sampled_from(["a", "b", "a.b", "c"]),
    foreign=st.sampled_from(["a", "b", "a.b", "a.0", "_id"]),
    filter=some.filters,
)
def test_join_returns_the_same_result_with_and_without_indexes(
    documents: list[Body], indexes: list[Body], local: str, foreign: str, filter: Any
) -> None:
    fields = {"from": "c", "localField": local, "foreignField": foreign, "as": "j"}
    pipelines: list[list[Body]] = [
        [{"$lookup": fields}],
        [{"$lookup": {"from": "c", "pipeline": [{"$match": filter}], "as": "j"}}],
        [{"$unionWith": {"coll": "c", "pipeline": [{"$match": filter}]}}],
    ]
    plain, indexed = InProcessDatabase(), InProcessDatabase()
    for specification in indexes:
        indexed.add_index("c", specification)
    for id, document in enumerate(documents):
        body = b'{"_id":%d,%b' % (id, orjson.dumps({**document, "z": 1})[1:])
        # Skip documents that an index rejects because they have parallel arrays.
        if indexed.apply(commands.create("c", id, body)).is_ok:
            plain.create_collection("c")
            plain.apply(commands.create("c", id, body))
    if not plain.machine.collections():
        return
    with pytest.MonkeyPatch.context() as patch:
        for pipeline in pipelines:
            # Make index lookups free, so that the planner uses them even for a tiny collection.
            for name in ("COST_OF_FETCH", "COST_OF_FETCH_IN_ORDER", "COST_OF_ID_SORT"):
                patch.setattr(costs, name, 0)
            by_indexes = run_pipeline(indexed, pipeline)[0]
            patch.setattr(DatabaseReader, "get_finder", lambda *_: None)
            assert by_indexes == run_pipeline(plain, pipeline)[0], pipeline
            patch.undo()


@pytest.mark.parametrize("row_filter", [None, {"hidden": False}, {"tenant": 1}])
@pytest.mark.parametrize("sort", [{"at": -1}, {"other": 1}])
def test_pipeline_with_a_limit_is_planned_once_for_all_documents(
    monkeypatch: pytest.MonkeyPatch, row_filter: Body | None, sort: Body
) -> None:
    others = [{"_id": n, "k": n % 5, "tenant": n % 3, "at": n, "other": -n, "hidden": n > 50} for n in range(60)]
    database = InProcessDatabase()
    database.add_index("others", {"fields": {"tenant": 1, "k": -1, "at": 1}})
    database.insert("others", others)
    database.insert("c", [{"_id": n, "k": n} for n in range(6)])
    visible, get_finder = parse_filter(row_filter or {}), DatabaseReader.get_finder
    monkeypatch.setattr(DatabaseReader, "get_finder", lambda self, name: get_finder(self, name, row_filter and visible))
    choose_plans, planned = head.choose_plans, []
    monkeypatch.setattr(head, "choose_plans", lambda *a, **k: planned.append(a) or choose_plans(*a, **k))
    match = {"tenant": {"$in": [0, 1]}, "at": {"$lt": 58}}
    found, _ = run_pipeline(database, [join("k", pipeline=[{"$match": match}, {"$sort": sort}, {"$limit": 2}])])
    newest = [each for each in others[::-1] if visible.matches(each) and parse_filter(match).matches(each)]
    assert [each["found"] for each in found] == [[each for each in newest if each["k"] == k][:2] for k in range(6)]
    assert len(planned) == 2, "one plan for each collection"


ID = {"$oid": "ab" * 12}
JOINED_VALUES = [1, 1.0, 2, True, None, "a", ID, {"$oid": "AB" * 12}, {"$oid": "cd" * 12}, [1], [ID, 2], [], {"x": 1}]


def test_join_in_batches_returns_the_same_as_a_filter_for_each_document() -> None:
    random = Random(1)

    def draw_documents() -> list[Body]:
        # With few kinds of values, some batches have only scalars, or only ObjectIds.
        members = [{"k": value} for value in random.sample(JOINED_VALUES, random.randint(1, 4))]
        members += [{}] * (random.random() < 0.3)
        return [{"_id": n, "n": n % 3, **random.choice(members), "o": random.choice(members)} for n in range(7)]

    for _ in range(scale_example_count(25)):
        database, path = InProcessDatabase(), random.choice(["k", "o.k"])
        database.add_index("others", {"fields": random.choice([{path: 1}, {path: -1, "n": 1}, {"n": 1, path: 1}])})
        database.insert("others", draw_documents())
        database.insert("c", draw_documents())
        equality = {"$eq": ["$" + path, "$$k"]}
        for other, later in product(
            ([], [{"$eq": ["$n", 1]}], [{"$gte": ["$n", "$$n"]}], [{"$ne": ["$_id", 3]}]),
            ([], [{"$skip": 1}, {"$limit": 2}], [{"$sort": {"n": -1}}, {"$limit": 1}, {"$project": {"n": 1}}]),
        ):
            results = []
            # Neither the join nor the planner looks into a `$not`.
            for condition in (equality, {"$not": {"$not": equality}}):
                stages = [{"$match": {"$expr": {"$and": [condition, *other]}}}, *later]
                lookup = {"from": "others", "let": {"k": "$" + path, "n": "$n"}, "pipeline": stages, "as": "j"}
                results.append(run_pipeline(database, [{"$lookup": lookup}])[0])
            assert results[0] == results[1], (path, other, later)


@pytest.mark.parametrize("index", [{"fields": {"tenant": 1, "k": 1}}, {"fields": {"k": 1}, "partial": {"tenant": 0}}])
def test_join_does_not_rescan_per_document_if_its_index_is_unusable(
    monkeypatch: pytest.MonkeyPatch, index: Body
) -> None:
    database = InProcessDatabase()
    database.add_index("others", index)
    database.insert("others", [{"_id": n, "k": n, "tenant": n % 2} for n in range(100)])
    database.insert("c", [{"_id": n, "k": n} for n in range(50, 100)])
    runs: list[QueryCounters] = []

    def record_counters(**options: Any) -> QueryCounters:
        runs.append(QueryCounters(**options))
        return runs[-1]

    monkeypatch.setattr("raftdoc.query.reads.head.QueryCounters", record_counters)
    found, _ = run_pipeline(database, [join("k", pipeline=[{"$limit": 1}])])
    assert [[other["k"] for other in each["found"]] for each in found] == [[n] for n in range(50, 100)]
    assert sum(each.documents_examined for each in runs) < 600


@pytest.mark.parametrize("has_index", [False, True])
def test_shards_do_not_send_a_large_collection_to_a_join_that_needs_little_of_it(
    monkeypatch: pytest.MonkeyPatch, has_index: bool
) -> None:
    # Without an index, the shards scan once per batch. With an index, they receive many batch requests.
    sizes = {
        "sharded.joined.SMALL_COLLECTION_DOCUMENTS": 200 if has_index else 10,
        "sharded.joined._ShardedFinder.values_max": 2,
    }
    sizes |= {"sharded.joined.SMALL_COLLECTION_BYTES": 100_000, "sharded.joined.TABLE_BYTES_MAX": 100_000}
    for name, size in sizes.items():
        monkeypatch.setattr(f"raftdoc.query.{name}", size)
    database = InProcessShardedDatabase(2)
    database.add_index("others", BY_K if has_index else {"fields": {"other": 1}})
    database.insert("others", [{"_id": n, "k": n, "text": "x" * 2000} for n in range(150)])
    database.insert("c", [{"_id": n, "k": n} for n in range(40)])
    found, _ = run_pipeline(database, [join("k")])
    assert [[other["k"] for other in each["found"]] for each in found] == [[n] for n in range(40)]
    assert database.sent_bytes < 50 * 2000
