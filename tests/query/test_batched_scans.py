"""A page that is tested and filled in batches equals one for which each whole document is tested by itself."""

from __future__ import annotations

from functools import cache
from itertools import product
from random import Random
from typing import Any

import orjson
import pytest

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters import selector
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.plans import execute, fetch
from raftdoc.query.reads import find, selection
from raftdoc.query.reads.prepared import READ_KINDS, prepare_read
from raftdoc.query.reads.requests import resume_query_after
from raftdoc.statemachine import commands
from tests.conformance.database import InProcessDatabase
from tests.statemachine.drawn import ArrayQueryGenerator, RandomQueryGenerator
from tests.support.long import scale_example_count

FILTERS = [
    {},
    {"_id": {"$gt": 7, "$lte": 66}},
    {"_id": {"$in": [*range(-5, 120, 2)]}},
    {"$or": [{"_id": {"$lt": 20}}, {"_id": {"$gt": 45}}]},
    {"odd": True},
    {"rank": {"$gt": 3}},
    {"rank": {"$in": [1, 5, 6]}},
    {"rank": {"$gt": 1}, "odd": False},
]


def match_one_by_one(patch: pytest.MonkeyPatch) -> None:
    """Treat every document as a wide one, which is tested and projected by itself."""
    patch.setattr(execute, "WIDE_DOCUMENT_BYTES", 0)
    patch.setattr(find, "WIDE_DOCUMENT_BYTES", 0)


def read_pages(database: InProcessDatabase, body: dict[str, Any], bytes_max: int) -> list[Any]:
    query, pages = READ_KINDS["find"][0](body).query._replace(bytes_max=bytes_max), []
    while True:
        page = database.read("find", query, body, "c", EvaluationContext())
        pages.append((page.documents, page.stats))
        if page.after is None:
            return [each for each in pages if each[0]]
        query = resume_query_after(query, page.after)


@pytest.mark.parametrize("filter_", FILTERS)
def test_filling_pages_in_batches_changes_no_page(monkeypatch: pytest.MonkeyPatch, filter_: Any) -> None:
    documents = [
        {"_id": number, "odd": number % 2 == 1, "rank": number % 9, "text": "x" * number, "in": [{"a": 1, "b": 2}]}
        for number in range(80)
    ]
    documents[51]["text"] = "x" * WIDE_DOCUMENT_BYTES
    database = InProcessDatabase()
    database.insert("c", documents)
    database.add_index("c", {"fields": {"rank": 1}})
    projections = ({}, {"projection": {"odd": 1, "in.b": 1}}, {"projection": {"_id": 0, "in.a": 0}, "skip": 3})
    sorts = {"_id": 1}, {"_id": -1}, {"rank": 1}
    for projection, sort, limit, bytes_max in product(projections, sorts, (2, 17, 100), (900, 10**6)):
        body = {"filter": filter_, "sort": sort, "limit": limit, **projection}
        with monkeypatch.context() as patch:
            match_one_by_one(patch)
            expected = read_pages(database, body, bytes_max)
        assert read_pages(database, body, bytes_max) == expected, (body, bytes_max)


@pytest.mark.parametrize("generator_class", [RandomQueryGenerator, ArrayQueryGenerator])
def test_testing_batches_changes_no_result_and_no_count(monkeypatch: pytest.MonkeyPatch, generator_class: Any) -> None:
    monkeypatch.setattr(fetch, "LONG_SCAN_BATCH_BYTES", 1500)
    monkeypatch.setattr(fetch, "LONG_SCAN_DOCUMENTS", 3)
    for seed in range(max(2, scale_example_count(15))):
        generator, database = generator_class(seed), InProcessDatabase()
        documents = [{"_id": n, **each, "text": "x" * 90} for n, each in enumerate(generator.documents(120))]
        documents[70]["text"] *= 100
        database.insert("c", documents)
        for number in range(40):
            body = {"filter": generator.filter(), "limit": 1000 if number % 2 else 4}
            query = READ_KINDS["find"][0](body, is_last_page=True).query
            with monkeypatch.context() as patch:
                match_one_by_one(patch)
                expected = database.read("find", query, body, "c", EvaluationContext())
            assert database.read("find", query, body, "c", EvaluationContext()) == expected, (seed, body)


@pytest.mark.parametrize("use", ["filter", "projection", "sort", "index"])
def test_field_with_a_non_ascii_name_is_found_in_a_batch(use: str) -> None:
    # Each case has its own name, because the decoders are cached.
    name, database = f"名前_{use}", InProcessDatabase()
    path = f"{name}.n"
    if use == "index":
        database.add_index("c", {"fields": {path: 1}})
    documents = [{"_id": number, "": {"n": 0}, name: {"n": -number}} for number in range(40)]
    database.apply(commands.create_many("c", [*enumerate(map(orjson.dumps, documents))], atomic=False))
    body, expected = {
        "filter": ({"filter": {path: {"$ne": 0}}}, documents[1:]),
        "projection": ({"projection": {path: 1, "_id": 0}}, [{name: each[name]} for each in documents]),
        "sort": ({"sort": {path: 1}}, documents[::-1]),
        "index": ({"filter": {path: -7}, "require_index": True}, [documents[7]]),
    }[use]
    page = database.read("find", READ_KINDS["find"][0](body).query, body, "c", EvaluationContext())
    assert [*map(orjson.loads, page.documents)] == expected


SCALARS = [None, True, False, 0, 1, 1.0, 2.5, 2**53 + 1, float(2**53), "", "1", "b", 'é"\n', "é\u2028"]
TAGGED = [{"$numberLong": "1"}, {"$numberDecimal": "2.5"}, {"$numberDouble": "NaN"}, {"$date": "2024-01-01T00:00:00Z"}]


def draw_value(random: Random, depth: int) -> Any:
    kind = random.randrange(5) if depth else 0
    if kind == 3:
        return [draw_value(random, depth - 1) for _ in range(random.randrange(3))]
    return draw_object(random, depth - 1) if kind == 4 else random.choice(SCALARS + TAGGED)


def draw_object(random: Random, depth: int) -> Any:
    return {name: draw_value(random, depth) for name in random.sample(["a", "b", "0"], random.randrange(4))}


def draw_condition(random: Random) -> Any:
    value, values = random.choice(SCALARS + TAGGED), random.sample(SCALARS + TAGGED, random.randrange(4))
    operators = [{name: value} for name in ("$eq", "$ne", "$gt", "$gte", "$lt", "$lte")]
    operators += {"$in": values}, {"$nin": values}, {"$exists": True}, {"$exists": False}, {"$type": "array"}
    condition = random.choice(operators)
    path = random.choice(["a", "b", "a.b", "a.0", "a.b.a", "a.$date", "b.a.b.a.b"])
    return {path: {"$not": condition} if random.random() < 0.2 else condition}


def test_a_generated_loop_selects_the_documents_that_the_general_predicate_matches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(selector, "TESTED_BEFORE_COMPILING", 0)
    random = Random(1)
    documents = [draw_object(random, 3) for _ in range(150)]
    bodies = [*map(orjson.dumps, documents)]
    for _ in range(max(300, scale_example_count(3000))):
        spec = {"$and": [draw_condition(random) for _ in range(random.choice([1, 1, 2, 8]))]}
        filter = parse_filter(spec)
        expected = [at for at, document in enumerate(documents) if filter.matches(document)]
        assert filter.bind_stored(None).select(bodies)[0] == expected, spec


@pytest.mark.parametrize("text", ["", "DE", 'say "hi"', "a\\b/c", "\n\0\x1f\x7f", "Grüße \u2028 \U0001f600"])
def test_searching_the_json_for_a_string_loses_no_match(text: str) -> None:
    values = [text, [1, text], f"{text}x", {text: 1}, "other", None]
    database = InProcessDatabase()
    database.insert("c", [{"_id": n, "a": [{"b": values[n % 6]}], "c": values[n // 6]} for n in range(36)])
    body = {"filter": {"a.b": text}}
    found = database.read("find", READ_KINDS["find"][0](body).query, body, "c", EvaluationContext())
    assert [orjson.loads(each)["_id"] for each in found.documents] == [n for n in range(36) if n % 6 < 2]


@pytest.mark.parametrize("is_unique", [False, True])
def test_scanning_only_id_keys_changes_no_page(monkeypatch: pytest.MonkeyPatch, is_unique: bool) -> None:
    random, database = Random(2), InProcessDatabase()
    documents = [
        {"_id": "i" * (n % 5) + str(n), "a": n % 4, "b": "x" * n, "c": random.choice("uv")} for n in range(200)
    ]
    database.insert("c", documents)
    database.add_index("c", {"fields": {"a": 1, "b": -1}, "unique": is_unique})
    for _ in range(60):
        filter_ = {"a": random.choice([1, {"$in": [0, 2, 3]}, {"$gt": 0}]), **random.choice([{}, {"c": "u"}])}
        sort = random.choice([{"a": 1, "b": -1}, {"a": -1, "b": 1}])
        body = {"filter": filter_, "sort": sort, "limit": random.choice([1, 9, 70]), "skip": random.choice([0, 1, 30])}
        query = READ_KINDS["find"][0](body, is_last_page=random.random() < 0.5).query
        with monkeypatch.context() as patch:
            patch.setattr(execute, "try_read_only_id_keys", lambda *_: None)
            match_one_by_one(patch)
            expected = database.read("find", query, body, "c", EvaluationContext())
        assert database.read("find", query, body, "c", EvaluationContext())[:2] == expected[:2], body


def test_a_loop_is_compiled_only_after_its_form_has_tested_many_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    compiled, compile_function = [], selector.compile_function
    monkeypatch.setattr(selector, "compile_function", lambda *args: compiled.append(args) or compile_function(*args))
    monkeypatch.setattr(selector, "_get_loop", cache(selector.SelectorLoop))
    for number in range(1, selector.TESTED_BEFORE_COMPILING + 2):
        assert parse_filter({"a": number}).bind_stored(None).select([b'{"a":%d}' % number])[0] == [0]
        assert len(compiled) == (number >= selector.TESTED_BEFORE_COMPILING)


JOIN = {"from": "c", "as": "same"}
SAME_RANK = {"$match": {"$expr": {"$eq": ["$rank", "$$rank"]}}}


@pytest.mark.parametrize("filter_", FILTERS)
@pytest.mark.parametrize(
    "stage",
    [
        {"$group": {"_id": "$odd", "ids": {"$push": "$_id"}}},
        {"$lookup": JOIN | {"localField": "rank", "foreignField": "_id"}},
        {"$lookup": JOIN | {"let": {"rank": "$rank"}, "pipeline": [SAME_RANK, {"$skip": 5}, {"$limit": 2}]}},
    ],
    ids=["group", "join", "seek"],
)
def test_passing_batches_to_stages_changes_no_result_and_no_count(
    monkeypatch: pytest.MonkeyPatch, filter_: Any, stage: Any
) -> None:
    documents = [{"_id": number, "odd": number % 2 == 1, "rank": number % 9, "text": ""} for number in range(80)]
    documents[51]["text"] = "x" * WIDE_DOCUMENT_BYTES
    database = InProcessDatabase()
    database.insert("c", documents)
    database.add_index("c", {"fields": {"rank": 1}})
    for sort, skip, limit in product(({"_id": -1}, {"rank": 1}), (0, 3), (2, 40, 100)):
        body = {"pipeline": [{"$match": filter_}, {"$sort": sort}, {"$skip": skip}, {"$limit": limit}, stage]}
        query = READ_KINDS["aggregate"][0](body).query
        with monkeypatch.context() as patch:
            match_one_by_one(patch)
            expected = database.read("aggregate", query, body, "c", EvaluationContext())
        assert database.read("aggregate", query, body, "c", EvaluationContext()) == expected, body


def test_each_run_of_a_nested_join_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    database, runs, run_plan = InProcessDatabase(), [], selection.run_plan
    database.insert("c", [{"_id": n, "a": n % 7} for n in range(100)])
    few = {"$match": {"_id": {"$lt": 6}}}
    pipeline = [few]
    for _ in range(3):
        pipeline = [
            few,
            {"$lookup": {"from": "c", "let": {"v": "$a"}, "pipeline": [*pipeline, {"$limit": 9}], "as": "x"}},
        ]
    monkeypatch.setattr(selection, "run_plan", lambda *given: runs.append(1) or run_plan(*given))
    reader, counts = database.machine.open_reader(), []
    read = prepare_read(("aggregate", {"pipeline": pipeline}, None, None))
    for _ in read(reader.collection("c"), EvaluationContext(reader=reader, budget=QueryBudget(on_loop=True))):
        counts.append(len(runs))
        runs.clear()
    reader.close()
    assert sum(counts) > 40
    assert max(counts) <= 5
