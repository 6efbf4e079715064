"""A query under a collation equals the same query without one, with each string replaced by its rank."""

from __future__ import annotations

from itertools import pairwise
from random import Random
from typing import Any

import orjson
import pytest

from raftdoc.errors import InvalidQuery
from raftdoc.locales.collators import collation_tables_version
from raftdoc.query.context import EvaluationContext
from raftdoc.query.reads.prepared import READ_KINDS
from raftdoc.query.reads.requests import resume_query_after
from raftdoc.query.values.collation import parse_collation
from tests.conformance.database import NOW, InProcessDatabase
from tests.conformance.parts import InProcessShardedDatabase
from tests.support.long import extended_case, long_case

BASE = {"locale": "en", "strength": 1, "numericOrdering": True}
RANKS = {"9": "0", "10": "1", "010": "1", "a": "2", "A": "2", "á": "2", "b": "3", "B": "3", "Z": "4", "z": "4"}
"""The rank of each test string under `BASE`. No other string in these tests equals one of them."""
SORTS = [None, {"x": 1}, {"x": -1}, {"y": 1, "x": -1}, {"y": -1}]
INDEXES: list[dict[str, Any]] = [
    {"fields": {"x": 1}},
    {"fields": {"y": 1, "x": -1}},
    {"fields": {"y": 1}, "partial": {"x": {"$gte": "b"}}},
]


def replace_with_ranks(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: replace_with_ranks(member) for name, member in value.items()}
    if isinstance(value, list):
        return [*map(replace_with_ranks, value)]
    return RANKS.get(value, value) if isinstance(value, str) else value


def random_scalar(random: Random) -> Any:
    return random.choice([*RANKS, 1, 2, None, {"t": "a"}, {"t": "A"}, {"t": "B"}])


def random_filter(random: Random, depth: int = 0) -> dict[str, Any]:
    if depth < 2 and random.random() < 0.4:
        return {random.choice(["$and", "$and", "$or", "$nor"]): [random_filter(random, depth + 1) for _ in range(2)]}
    one, two = random_scalar(random), random_scalar(random)
    tests = [{name: one} for name in ("$eq", "$ne", "$gt", "$gte", "$lt", "$lte")]
    tests += [{name: [one, two]} for name in ("$in", "$nin", "$all", "$eq")]
    tests += [{"$elemMatch": {"$gte": one}}, {"$not": {"$lt": one}}, {"$type": "string"}, {"$exists": True}]
    return {random.choice(["x", "y", "y", "x.t"]): random.choice(tests)}


def random_pipeline(random: Random) -> list[Any]:
    join = {"$lookup": {"from": "c", "localField": "y", "foreignField": "x", "as": "j"}}
    ends: list[list[Any]] = [
        [{"$group": {"_id": "$y", "n": {"$sum": 1}, "m": {"$max": "$x"}, "s": {"$addToSet": "$x"}}}],
        [{"$sort": {"y": 1, "_id": 1}}, {"$group": {"_id": "$y", "f": {"$first": "$_id"}}}],
        [{"$group": {"_id": "$y"}}],
        [{"$sort": {"y": -1, "_id": 1}}, {"$limit": 5}],
        [join, {"$project": {"s": "$j._id"}}],
        [
            {
                "$project": {
                    "c": {"$cmp": ["$x", "$y"]},
                    "i": {"$in": ["$y", ["A", "b"]]},
                    "s": {"$setUnion": [["$x", "$y"]]},
                }
            }
        ],
    ]
    sizes = {"$set": {"s": {"$size": {"$ifNull": ["$s", []]}}}}
    return [{"$match": random_filter(random)}, *random.choice(ends), sizes, {"$sort": {"_id": 1}}]


def run_read(database: InProcessDatabase, kind: str, body: dict[str, Any]) -> Any:
    query, found = READ_KINDS[kind][0](body).query, list[Any]()
    while True:
        answer = database.read(kind, query, body, "c", EvaluationContext(now=NOW, seed=1))
        if kind not in ("find", "aggregate"):
            return answer.members
        found += map(orjson.loads, answer.documents)
        if kind == "aggregate" or answer.after is None:
            return found
        query = resume_query_after(query, answer.after)


def populate(database: InProcessDatabase, documents: list[Any], *collations: Any) -> InProcessDatabase:
    database.insert("c", documents)
    for number, collation in enumerate(collations):
        own = {} if collation is None else {"collation": collation, "tables": collation_tables_version()}
        for position, index in enumerate(INDEXES):
            database.add_index("c", {"name": f"i{number}{position}", **index, **own})
    return database


def plan_independent_view(documents: list[Any], sort: Any) -> Any:
    """Return the parts of a result that do not depend on the plan, which may order ties differently."""
    keys = [each.get("y") for each in documents] if sort and "y" in sort else None
    return keys, sorted(documents, key=lambda each: each["_id"])


@pytest.mark.parametrize("seed", [0, extended_case(1), *map(long_case, range(2, 12))])
def test_collated_results_do_not_depend_on_indexes_or_sharding(seed: int) -> None:
    random = Random(seed)
    documents = [{"_id": id, "x": random_scalar(random), "y": random_scalar(random)} for id in range(40)]
    for document in documents[:: 2 if seed % 2 else 100]:
        document["x"] = [random_scalar(random), random_scalar(random)] if seed % 2 else "a"
    plain, model = (
        populate(InProcessDatabase(), documents),
        populate(InProcessDatabase(), replace_with_ranks(documents)),
    )
    collations = [BASE, None, {"locale": "sv"}]
    databases = [
        plain,
        populate(InProcessDatabase(), documents, *collations),
        populate(InProcessShardedDatabase(3), documents, *collations),
    ]
    for _ in range(30):
        filter, sort = random_filter(random), random.choice(SORTS)
        projection = random.choice([None, {"y": 1}])
        for kind, body in (
            ("find", {"filter": filter, "sort": sort, "projection": projection, "limit": 15}),
            ("count", {"filter": filter}),
            ("distinct", {"filter": filter, "field": random.choice("xy")}),
            ("aggregate", {"pipeline": random_pipeline(random)}),
        ):
            for reference, own, shown in (
                (model, {"collation": BASE}, replace_with_ranks),
                (plain, {}, lambda value: value),
            ):
                results = [shown(run_read(database, kind, body | own)) for database in databases]
                results.append(run_read(reference, kind, shown(body)))
                first, *others = [plan_independent_view(each, sort) for each in results] if kind == "find" else results
                assert all(other == first for other in others), (kind, body, own)


@pytest.mark.parametrize(
    ("value", "collation", "is_used"),
    [("a", BASE, True), ("a", None, False), ("a", {"locale": "en"}, False), (1, None, True), ({"t": "a"}, None, False)],
)
def test_index_is_used_for_strings_only_under_its_own_collation(value: Any, collation: Any, is_used: bool) -> None:
    database = populate(InProcessDatabase(), [{"_id": id, "x": f"t{id}"} for id in range(200)], BASE)
    plan = run_read(database, "explain", {"filter": {"x": value}, "collation": collation})["plan"]
    assert ("i00" in str(plan)) == is_used


@pytest.mark.parametrize(
    ("collation", "order"),
    [
        ({}, "a < á < B < b2"),
        ({"strength": 1}, "a = Á < b"),
        ({"strength": 2}, "a = A < á"),
        ({"strength": 1, "caseLevel": True}, "a = á < A"),
        ({"caseFirst": "upper"}, "A < a < B"),
        ({"numericOrdering": True}, "a2 < a10 = a010"),
        ({"alternate": "shifted"}, "ab = a-b = a\tb"),
        ({"alternate": "shifted", "maxVariable": "space"}, "a-b < ab = a\tb"),
        ({"alternate": "shifted", "strength": 4}, "a-b < ab"),
        ({"strength": 5}, "a < a\u200b"),
        ({"backwards": True}, "côte < coté"),
        ({"normalization": True}, "a\u0301\u0323 = a\u0323\u0301"),
        ({"locale": "fr_CA"}, "côte < coté"),
        ({"locale": "sv"}, "z < ä"),
        ({"locale": "tr", "strength": 2}, "\u0131 = I < i"),
        ({"locale": "de@collation=phonebook", "strength": 1}, "ä = ae < af"),
    ],
)
def test_collation_options_determine_the_string_order(collation: dict[str, Any], order: str) -> None:
    parsed = parse_collation({"locale": "en"} | collation, "")
    assert parsed is not None
    words = order.split(" ")
    signs = [
        "<" if one < other else "=" if one == other else ">" for one, other in pairwise(map(parsed.key, words[::2]))
    ]
    assert signs == words[1::2]


@pytest.mark.parametrize(
    "spec",
    ["en", {}, {"locale": "xx"}, {"locale": "../en"}, {"locale": "en@collation=x"}, {"locale": "en", "strength": 6}],
)
def test_invalid_collation_is_rejected(spec: Any) -> None:
    with pytest.raises(InvalidQuery):
        parse_collation(spec, "")


def test_long_run_of_combining_marks_is_split_for_collation() -> None:
    collation = parse_collation({"locale": "en", "normalization": True}, "")
    assert collation is not None
    assert collation.key("a" + "\u0301\u0323" * 100_000) < collation.key("b")
