"""`$vectorSearch` returns the same as a brute-force comparison, however far the index lags."""

from __future__ import annotations

import math
import struct
from random import Random

import numpy as np
import orjson
import pytest

from raftdoc.document.tagged import binary_value
from raftdoc.errors import InvalidQuery
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.nearest import parse_vector_search
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.vector import SIMILARITIES, VectorField
from raftdoc.query.plans.inline_cost import VECTOR_ELEMENTS_MAX, bson_vector_bytes, can_run_inline, vector_bytes
from raftdoc.query.reads.prepared import READ_KINDS, prepare_read
from raftdoc.search import vector_index
from raftdoc.search.duplicates import DuplicateRowsWriter
from raftdoc.search.similarity import negated_scores_small_batch, score_rows
from tests.benchmarks.measure_repeated_vectors import CASES, make_vectors, measure_recall
from tests.search.lagging import LaggingIndexMachine

NAN = {"$numberDouble": "NaN"}
SCORE = {"$project": {"s": {"$meta": "vectorSearchScore"}}}
VALUES = [None, 1, 2, 2.5, NAN, "a", "b", "x" * 200, True, [], [1, "a"], [None], [[1]], {"c": 1}, [{"c": 2}, {}]]


def vector_index_definition(dimensions, similarity="cosine"):
    vectors = {"v": {"dimensions": dimensions, "similarity": similarity}}
    return {"name": "near", "fields": {"v": "vector", "a": "filter", "b.c": "filter"}, "vectors": vectors}


def vector_search_stage(vector, limit=5, **members):
    return {"$vectorSearch": {"index": "near", "path": "v", "queryVector": vector, "limit": limit, **members}}


def reference_score(similarity, one, other):
    product = sum(map(math.prod, zip(one, other, strict=True)))
    if similarity == "euclidean":
        return 1 / (1 + math.dist(one, other))
    return (1 + product / (math.hypot(*one) * math.hypot(*other) if similarity == "cosine" else 1)) / 2


def random_filter(random, depth=2):
    if depth and random.random() < 0.4:
        return {random.choice(["$and", "$or", "$nor"]): [random_filter(random, depth - 1) for _ in range(2)]}
    operator, value = random.choice(["$eq", "$ne", "$gt", "$lte", "$in", "$nin", "$exists"]), random.choice(VALUES)
    operand = [value, random.choice(VALUES)] if operator in ("$in", "$nin") else value
    return {random.choice(["a", "a", "b.c", "other"]): {operator: operand}}


def random_vector_encoding(random, vector):
    """Return a random, sometimes invalid, encoding of the vector, and whether it is valid."""
    floats, small = b"\x27\0" + struct.pack("<3f", *vector), b"\x03\0" + struct.pack("3b", *vector)
    if random.random() < 0.8:
        longs = [{"$numberLong": str(each)} for each in vector]
        return random.choice([vector, longs, binary_value(floats, 9), binary_value(small, 9)]), True
    wrong = [vector[:2], [NAN, 1, 1], [1e300, 1, 1], ["1", 1, 1], None, {"x": 1}, binary_value(floats[:-1], 9)]
    return random.choice(wrong), False


@pytest.mark.parametrize(
    "similarity", ["cosine", *[pytest.param(name, marks=pytest.mark.extended) for name in ("euclidean", "dotProduct")]]
)
def test_a_search_finds_the_nearest_matches_while_the_index_lags(tmp_path, similarity):
    random, collection, stored = (
        Random(similarity),
        LaggingIndexMachine(tmp_path, vector_index_definition(3, similarity)),
        {},
    )
    for _ in range(100):
        for id_ in random.sample(range(60), 3):
            vector = [random.randint(-9, 9) for _ in range(3)]
            value, is_valid = random_vector_encoding(random, vector)
            others = {name: random.choice(VALUES) for name in ("a", "b", "other") if random.random() < 0.8}
            document = {"_id": id_, "v": value, **others}
            assert collection.put(document).is_ok
            stored[id_] = document, vector if is_valid and (any(vector) or similarity != "cosine") else None
        collection.delete(gone := random.randrange(60))
        stored.pop(gone, None)
        if random.random() < 0.4:
            collection.build()
        asked, filter_ = [random.uniform(-1, 1) for _ in range(3)], random_filter(random)
        row_filter = parse_filter(random_filter(random)) if random.random() < 0.3 else None
        seen = parse_filter(filter_).restrict_to(row_filter)
        plain = {
            id_: reference_score(similarity, asked, vector)
            for id_, (document, vector) in stored.items()
            if vector is not None and seen.matches(document)
        }
        found = collection.aggregate(vector_search_stage(asked, filter=filter_), SCORE, row_filter=row_filter)
        assert [each["s"] for each in found] == pytest.approx(sorted(plain.values(), reverse=True)[:5], abs=1e-5)
        assert {each["_id"]: each["s"] for each in found} == pytest.approx(
            {each["_id"]: plain[each["_id"]] for each in found}, abs=1e-5
        )
        assert len({each["_id"] for each in found}) == len(found)


def test_equal_vectors_are_ordered_by_id_across_segments_and_the_delta(tmp_path):
    vector = [Random(n).random() for n in range(99)]
    collection = LaggingIndexMachine(
        tmp_path, vector_index_definition(99), [{"_id": n, "v": vector} for n in range(1, 20, 2)]
    )
    for n in range(0, 20, 2):
        collection.put({"_id": n, "v": vector})
    assert collection.aggregate(vector_search_stage(vector[::-1]), {"$unset": "v"}) == [{"_id": n} for n in range(5)]


def test_stages_after_vector_search_see_only_the_nearest_documents(tmp_path):
    collection = LaggingIndexMachine(
        tmp_path, vector_index_definition(1, "euclidean"), [{"_id": n, "v": [n]} for n in range(9)]
    )
    assert collection.aggregate(vector_search_stage([0]), {"$match": {"_id": {"$gt": 3}}}) == [{"_id": 4, "v": [4]}]
    assert collection.aggregate(vector_search_stage([0]), {"$skip": 1}, {"$count": "n"}) == [{"n": 4}]
    assert collection.aggregate(vector_search_stage([0]), {"$sort": {"_id": -1}}, {"$limit": 1}, SCORE) == [
        {"_id": 4, "s": 0.2}
    ]


@pytest.mark.parametrize(
    ("similarity", "dimensions"), [("cosine", 64), pytest.param("euclidean", 8, marks=pytest.mark.extended)]
)
def test_graph_index_finds_nearly_all_neighbours_with_any_filter(tmp_path, monkeypatch, similarity, dimensions):
    for name, value in {"GRAPH_ROWS_MIN": 300, "GRAPH_ELEMENTS_MIN": 0, "SCAN_ROWS_PER_CANDIDATE": 1}.items():
        monkeypatch.setattr(vector_index, name, value)
    random = np.random.default_rng(1)
    vectors = (random.normal(size=(810, 6)) @ random.normal(size=(6, dimensions))).tolist()
    documents = [{"_id": n, "v": v if n % 50 else None, "a": n % 100, "other": n % 100} for n, v in enumerate(vectors)]
    collection = LaggingIndexMachine(tmp_path, vector_index_definition(dimensions, similarity), documents[:800])
    assert [*tmp_path.glob("*/*/0.graph")]
    for n in range(0, 800, 40):
        collection.delete(n + 1)
    for filter_ in ({}, {"a": {"$lt": 50}}, {"a": 7}, {"other": 7}):
        found, wanted = [
            {
                (n, each["_id"])
                for n in range(800, 805)
                for each in collection.aggregate(vector_search_stage(vectors[n], filter=filter_, exact=is_exact))
            }
            for is_exact in (False, True)
        ]
        assert len(found) == len(wanted) == 25
        assert len(found & wanted) >= 24, filter_
    answer = collection.run_query("aggregate", {"pipeline": [vector_search_stage(vectors[800], filter={"a": 7})]})
    assert answer.stats.documents_examined == 5


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case.share])
def test_repeated_vectors_do_not_trap_the_graph_search(tmp_path, monkeypatch, name):
    for constant, value in {"GRAPH_ROWS_MIN": 300, "GRAPH_ELEMENTS_MIN": 0, "SCAN_ROWS_PER_CANDIDATE": 1}.items():
        monkeypatch.setattr(vector_index, constant, value)
    vectors, queries = make_vectors(CASES[name], 1500, dimensions=64, query_count=50)
    recalls, _ = measure_recall(CASES[name].similarity, vectors, queries, str(tmp_path), candidate_count=40)
    assert (tmp_path / "0.graph").exists()
    assert recalls.mean() >= 0.98
    assert recalls.min() > 0.5


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("has_graph", [True, False])
@pytest.mark.parametrize("similarity", SIMILARITIES)
def test_shared_vectors_survive_filters_deletes_and_merges(tmp_path, monkeypatch, similarity, has_graph):
    if has_graph:
        for constant, value in {"GRAPH_ROWS_MIN": 10, "GRAPH_ELEMENTS_MIN": 0, "SCAN_ROWS_PER_CANDIDATE": 0.5}.items():
            monkeypatch.setattr(vector_index, constant, value)
    monkeypatch.setattr(vector_index, "ROWS_PER_BATCH", 8)
    random, stored, segments = Random(similarity), {}, set()
    collection = LaggingIndexMachine(tmp_path, vector_index_definition(3, similarity))
    field = VectorField("v", 3, similarity)
    # Small integers give different vectors the same score. Some vectors also get a twin that differs by rounding.
    shared = [[random.randint(-2, 2) for _ in range(3)] for _ in range(16)]
    shared += [[x * (1 + 3e-7), y, z] for x, y, z in shared[:8]] + [[0, 0, 0]] * 4 + [None]
    for step in range(40):
        for id_ in random.sample(range(150), 4 if step % 10 else 80):
            stored[id_] = {"_id": id_, "v": random.choice(shared), "a": random.randrange(4), "other": id_ % 5}
            collection.put(stored[id_])
        # The lowest ids are the representatives of their vectors.
        for id_ in min(stored), random.choice(sorted(stored)[1:]):
            collection.delete(stored.pop(id_)["_id"])
        for _ in range(random.randrange(3)):
            collection.build()
        segments |= {*tmp_path.glob("*/*/0.graph" if has_graph else "*/*/0.vectors")}
        vector, limit = [random.randint(1, 2), random.randint(-2, 2), 0], random.choice([1, 7, 30])
        filter_ = random.choice([{}, {"a": 1}, {"a": {"$gt": 0}}, {"other": 2}, {"a": {"$lt": 2}, "other": {"$ne": 0}}])
        matches = [*filter(parse_filter(filter_).matches, stored.values())]
        query = collection.library.create_query(
            field, parse_vector_search(vector_search_stage(vector)["$vectorSearch"], "")
        )
        scored = zip(query.score_documents(matches), matches, strict=True)
        ranking = sorted([(-score, each["_id"]) for score, each in scored if score is not None])
        expected = [{"_id": id_, "s": -negated} for negated, id_ in ranking[:limit]]
        assert collection.aggregate(vector_search_stage(vector, limit, filter=filter_, exact=True), SCORE) == expected
        # An approximate search may choose other documents among those with the lowest score.
        found = collection.aggregate(vector_search_stage(vector, limit, filter=filter_, numCandidates=limit), SCORE)
        assert [each["s"] for each in found] == pytest.approx([each["s"] for each in expected], abs=1e-5)
        assert len({(-each["s"], each["_id"]) for each in found} & {*ranking}) == len(expected)
    assert len(segments) > 5


def test_left_out_documents_are_counted_through_updates_deletes_and_merges(tmp_path):
    vectors = {"v": {"dimensions": 3}, "o.w": {"dimensions": 3, "similarity": "euclidean"}}
    collection = LaggingIndexMachine(tmp_path, {"fields": {"v": "vector", "o.w": "vector"}, "vectors": vectors})
    random, reasons = Random(0), {}
    for _ in range(30):
        for id_ in random.sample(range(40), 5):
            first, second = [random.choice([[0, 0, 0], [1, 2, 3], [1, 2, 3]]) for _ in range(2)]
            (v, is_v_valid), (w, is_w_valid) = [random_vector_encoding(random, each) for each in (first, second)]
            w = w if random.random() < 0.8 else None
            collection.put({"_id": id_, "v": v} | ({} if w is None else {"o": {"w": w}}))
            is_invalid = (v is not None and not (is_v_valid and any(first))) or (w is not None and not is_w_valid)
            reasons[id_] = "invalid" if is_invalid else "missing" if None in (v, w) else "indexed"
        collection.delete(gone := random.randrange(40))
        reasons.pop(gone, None)
        for _ in range(random.randint(1, 2)):
            collection.build()
        (progress,) = collection.reader().search_index_infos().values()
        if not progress.lag:
            assert progress.left_out == tuple(map([*reasons.values()].count, ("missing", "invalid")))
    assert not progress.lag
    assert all(progress.left_out)


def test_segment_of_an_earlier_format_is_rebuilt(tmp_path, monkeypatch):
    documents = [{"_id": n, "v": [1, n // 2]} for n in range(6)]
    with monkeypatch.context() as patch:
        patch.setattr(vector_index.VectorIndexLibrary, "format_version", f"1 usearch {vector_index.VERSION}")
        patch.setattr(DuplicateRowsWriter, "finish", lambda *_: {})
        patch.setattr(vector_index, "DuplicateRows", lambda *_: ())
        LaggingIndexMachine(tmp_path, vector_index_definition(2), documents)
    assert [*tmp_path.glob("*/*/0.vectors")]
    collection = LaggingIndexMachine(tmp_path, vector_index_definition(2), documents)
    assert collection.aggregate(vector_search_stage([1, 1], 2)) == documents[2:4]


@pytest.mark.parametrize(
    ("stages", "words"),
    [
        ([vector_search_stage([1, 2])], "must have 3 elements"),
        ([vector_search_stage([1, 2, NAN])], "not nan"),
        ([vector_search_stage([1, 2, 1e300])], "not inf"),
        ([vector_search_stage([1, 2, -1.1e15])], "not -1.1e"),
        ([vector_search_stage([0, 0, 0])], "only zeros"),
        ([vector_search_stage("cafe")], "array of numbers"),
        ([vector_search_stage("cafe"), {"$project": {}}], "array of numbers"),
        ([vector_search_stage([1, 2, 3]), {"$project": {}}], "at least one field"),
        ([vector_search_stage([1, 2, 3], filter=None)], "an object"),
        ([vector_search_stage([1, 2, 3], 0)], "limit must be"),
        ([vector_search_stage([1, 2, 3], numCandidates=4)], "from 5 to 10000"),
        ([vector_search_stage([1, 2, 3], numCandidates=9, exact=True)], "exact search"),
        ([vector_search_stage([1, 2, 3], index="other")], "no vector index named"),
        ([vector_search_stage([1, 2, 3], path="a")], "indexed as a vector"),
        ([vector_search_stage([1, 2, 3], filter={"$text": {"$search": "a"}})], "text"),
        ([{"$limit": 1}, vector_search_stage([1, 2, 3])], "first stage"),
        ([{"$facet": {"f": [vector_search_stage([1, 2, 3])]}}], "facet"),
    ],
)
def test_invalid_vector_search_is_rejected(tmp_path, stages, words):
    with pytest.raises(InvalidQuery, match=words):
        LaggingIndexMachine(tmp_path, vector_index_definition(3)).aggregate(*stages)


@pytest.mark.parametrize(
    "change",
    [
        vector_index_definition(0),
        vector_index_definition(True),
        vector_index_definition(3, "near"),
        {"vectors": {}},
        {"fields": {"v": "vector", "a": 1}},
    ],
)
def test_invalid_vector_index_definition_is_rejected(change):
    with pytest.raises(InvalidQuery):
        parse_index_definition(vector_index_definition(3) | change)


def test_rank_fusion_sums_the_weighted_ranks_of_visible_documents(tmp_path):
    documents = [{"_id": n, "v": [n], "a": n // 2} for n in range(6)]
    collection = LaggingIndexMachine(tmp_path, vector_index_definition(1, "euclidean"), documents)
    pipelines = {"near": [vector_search_stage([0], 2)], "high": [{"$sort": {"a": -1}}, {"$limit": 4}]}
    fusion = {"input": {"pipelines": pipelines}, "combination": {"weights": {"near": 2}}, "scoreDetails": True}
    shown = {"$project": {"s": {"$meta": "score"}, "why": {"$meta": "scoreDetails"}}}
    found = collection.aggregate({"$rankFusion": fusion}, shown, row_filter=parse_filter({"_id": {"$gt": 0}}))
    expected = [(2, 1 / 63 + 2 / 62), (1, 2 / 61), (4, 1 / 61), (5, 1 / 61), (3, 1 / 63)]
    assert [(each["_id"], each["s"]) for each in found] == expected
    assert found[1]["why"]["details"] == [
        {"inputPipelineName": "high", "rank": "NA"},
        {"inputPipelineName": "near", "rank": 1, "weight": 2, "value": 0.5, "details": []},
    ]
    assert collection.aggregate({"$rankFusion": fusion}, {"$limit": 1}) == [documents[0]]


@pytest.mark.parametrize(
    "stages",
    [
        [],
        [{"$project": {"v": 0}}],
        [{"$project": {"v": 1}}],
        [{"$project": {"o": 1}}],
        [{"$project": {"o": 0}}],
        [{"$project": {"_id": 0}}],
        [{"$project": {"_id": 1}}],
        [{"$project": {"_id": 1, "o": 0}}],
        [{"$project": {"v.x": 0}}],
        [{"$project": {"w": "$v"}}],
        [SCORE],
        [{"$project": {"z.s": {"$meta": "vectorSearchScore"}}}],
        [{"$set": {"_id.x": 1, "o.x": 1}}, {"$project": {"_id": True}}],
        [{"$set": SCORE["$project"]}, {"$project": {"v": False}}],
        [{"$set": {"w": "$v"}}, {"$project": {"v": 0}}],
    ],
)
def test_vector_decoding_is_skipped_only_if_no_stage_depends_on_it(tmp_path, stages):
    others = [1, {"v": [1]}, {"v": [[1], "]"]}, {"v": []}, {'x"v': [2]}]
    documents = [{"_id": n, "o": other, "v": [1, n], "z": [n]} for n, other in enumerate(others)]
    collection, first = (
        LaggingIndexMachine(tmp_path, vector_index_definition(2), documents),
        vector_search_stage([1, 0]),
    )
    # The `$skip` bypasses the fast path, so the planner runs the pipeline on fully decoded documents.
    for row_filter in None, parse_filter({"z": {"$ne": 1}}):
        assert collection.aggregate(first, *stages, row_filter=row_filter) == collection.aggregate(
            first, {"$skip": 0}, *stages, row_filter=row_filter
        )


@pytest.mark.parametrize(
    ("id_", "fetch_count"),
    [
        (7, 0),
        ("a", 0),
        ({"$oid": "0123456789abcdef01234567"}, 0),
        (7.0, 2),
        ({"$numberLong": "7"}, 2),
        ({"a": 7.0}, 2),
    ],
)
def test_ids_and_scores_need_no_document_fetch_if_ids_can_be_decoded_from_keys(tmp_path, id_, fetch_count):
    collection = LaggingIndexMachine(
        tmp_path, vector_index_definition(2), [{"_id": 1, "v": [1, 0]}, {"_id": id_, "v": [1, 1]}]
    )
    covered = collection.run_query("aggregate", {"pipeline": [vector_search_stage([1, 0]), SCORE]})
    fetched = collection.run_query("aggregate", {"pipeline": [vector_search_stage([1, 0]), {"$skip": 0}, SCORE]})
    assert covered.documents == fetched.documents
    assert (covered.stats.documents_examined, fetched.stats.documents_examined) == (fetch_count, 2)
    ids = collection.run_query("aggregate", {"pipeline": [vector_search_stage([1, 0]), {"$project": {"_id": 1}}]})
    assert ids.documents == [b'{"_id":1}', orjson.dumps({"_id": id_})]
    assert ids.stats == covered.stats
    collection.delete(1)
    assert (
        collection.run_query("aggregate", {"pipeline": [vector_search_stage([1, 0]), SCORE]}).documents
        == fetched.documents[1:]
    )


def test_searches_sharing_a_cached_pipeline_keep_their_own_vectors_and_filters(tmp_path):
    collection = LaggingIndexMachine(
        tmp_path, vector_index_definition(1, "euclidean"), [{"_id": n, "v": [n]} for n in range(9)]
    )
    searches = (
        vector_search_stage([2], 1),
        vector_search_stage([5], 1, filter={"_id": {"$gt": 6}}),
        vector_search_stage([5], 1),
    )
    found = [collection.aggregate(each, {"$unset": "v"}) for each in searches]
    assert found == [[{"_id": 2}], [{"_id": 7}], [{"_id": 5}]]


def test_cached_vector_pipeline_is_classified_as_cheap_only_if_its_request_is():
    many = {"$project": {f"a{n}": 1 for n in range(50)}}
    long, slow = [0.5] * (VECTOR_ELEMENTS_MAX + 1), {"a": {"$regex": "a.*b"}}
    pipelines = (
        [vector_search_stage([0.5]), SCORE],
        [vector_search_stage([0.5]), many],
        [vector_search_stage(long)],
        [vector_search_stage([0.5], filter=slow)],
    )
    found = [prepare_read(("aggregate", {"pipeline": each}, None, None)).can_run_inline for each in pipelines]
    assert found == [True, False, False, False]


def test_filter_of_a_cached_pipeline_equals_a_newly_built_one():
    filter_ = prepare_read(("aggregate", {"pipeline": [vector_search_stage([0.5])]}, None, None)).query.selection.filter
    new = Filter(filter_.root)
    assert filter_.fields == new.fields
    assert all(getattr(filter_, name) == getattr(new, name) for name in Filter.__slots__)


def test_vector_element_just_below_the_limit_is_accepted(tmp_path):
    collection = LaggingIndexMachine(tmp_path, vector_index_definition(2), [{"_id": 1, "v": [-1, 0]}])
    assert collection.aggregate(vector_search_stage([-9.9e14, 0]), SCORE) == [{"_id": 1, "s": 1.0}]


@pytest.mark.parametrize("similarity", SIMILARITIES)
def test_fast_path_for_few_rows_gives_exactly_the_same_scores(similarity):
    matrix, field = np.random.default_rng(1).normal(size=(50, 7)).astype(np.float32), VectorField("v", 7, similarity)
    many = (-score_rows(matrix, np.arange(50), matrix[0], field)).tolist()
    for rows in [], [*range(49, -1, -1)]:
        assert negated_scores_small_batch(matrix, rows, matrix[0], field) == [many[row] for row in rows]


def test_only_a_search_with_a_short_numeric_vector_is_classified_as_cheap():
    assert can_run_inline({"pipeline": [vector_search_stage([0.5] * 384), SCORE]})
    assert not can_run_inline({"pipeline": [vector_search_stage([0.5] * (VECTOR_ELEMENTS_MAX + 1))]})
    assert not can_run_inline({"pipeline": [vector_search_stage([0.5], filter={"a": {"$regex": "a.*b"}})]})
    bodies = [
        orjson.dumps({"pipeline": [stage]})
        for stage in (vector_search_stage([1, 2]), vector_search_stage([{}]), {"$set": vector_search_stage([1])})
    ]
    assert [*map(vector_bytes, bodies)] == [3, 0, 0]
    vectors = [0.5, 1.5], binary_value(bytes(6), 9), [{}], [0.5] * (VECTOR_ELEMENTS_MAX + 1), None
    assert [bson_vector_bytes([vector_search_stage(vector)]) for vector in vectors] == [28, 6, 0, 0, 0]


def test_a_search_stays_on_the_event_loop_only_while_its_work_is_short(tmp_path, monkeypatch):
    monkeypatch.setattr(vector_index, "INLINE_SCAN_ELEMENTS_MAX", 10)
    collection = LaggingIndexMachine(
        tmp_path, vector_index_definition(2), [{"_id": n, "v": [1, n], "a": n, "other": n} for n in range(9)]
    )

    def is_run_on_loop(filter_):
        parse, work = READ_KINDS["aggregate"]
        stage, context = (
            vector_search_stage([1, 0], filter=filter_),
            EvaluationContext(budget=QueryBudget(on_loop=True)),
        )
        answer = next(filter(None, work(parse({"pipeline": [stage]}).query)(collection.reader(), context)))
        assert [*map(orjson.loads, answer.documents)] == collection.aggregate(stage)
        return context.budget.on_loop

    few = {"a": {"$lt": 4}}
    assert (is_run_on_loop(few), is_run_on_loop({}), is_run_on_loop(few | {"other": 2})) == (True, False, False)
    collection.put({"_id": 9, "v": [1, 0], "a": 0})
    assert not is_run_on_loop(few)
