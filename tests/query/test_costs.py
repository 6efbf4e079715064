"""A query that MongoDB serves from an index does work proportional to its result, in any form.

The bounds are small multiples of what MongoDB examines. If `mongod` is installed, the tests also compare against it.
"""

from __future__ import annotations

import shutil
import signal
from collections import Counter
from functools import cache
from statistics import median
from typing import Any

import orjson
import pymongo
import pytest

from raftdoc.query.context import EvaluationContext
from raftdoc.query.reads.prepared import READ_KINDS
from tests.benchmarks.machine import LOOPBACK, Machine, is_listening
from tests.conformance.database import NOW, InProcessDatabase
from tests.conformance.parts import InProcessShardedDatabase

Body = dict[str, Any]
COUNT = 3000
INDEXES = [{"user": 1, "at": -1}, {"state": 1, "at": -1}, {"at": 1}, {"mail": 1}, {"tags": 1, "at": 1}]
INDEXES += [{"items.sku": 1, "items.at": 1}, {"rank": 1, "_id": 1}]
NEWEST = [{"$sort": {"at": -1}}, {"$limit": 5}]
USERS = {"$match": {"_id": {"$lt": 4}}}
JOIN = {"$lookup": {"from": "c", "localField": "user", "foreignField": "_id", "as": "j"}}


def lookup_by_user(*conditions: Body, then: list[Body]) -> Body:
    match = {"$match": {"$expr": {"$and": [{"$eq": ["$user", "$$id"]}, *conditions]}}}
    return {"$lookup": {"from": "c", "let": {"id": "$_id", "at": "$at"}, "pipeline": [match, *then], "as": "j"}}


def find(filter: Body, sort: Body | None = None, **more: Any) -> tuple[str, Body]:
    return "find", {"filter": filter, "sort": sort, "limit": 5, **more}


def pipeline(*stages: Body) -> tuple[str, Body]:
    return "aggregate", {"pipeline": list(stages)}


CASES: dict[str, tuple[tuple[str, Body], int, int]] = {
    # Each case is (request, maximum documents examined, maximum keys examined) for an unsharded database.
    "$or over two indexes": (find({"$or": [{"user": 5}, {"mail": "m77"}]}, limit=50), 11, 11),
    "$or beside a condition": (find({"state": 1, "$or": [{"user": 5}, {"mail": "m77"}]}, limit=50), 11, 11),
    "$or with an id": (find({"$or": [{"_id": 5}, {"mail": "m77"}]}), 2, 2),
    "$or in an expression": (find({"$expr": {"$or": [{"$eq": ["$user", 5]}, {"$eq": ["$mail", "m7"]}]}}), 6, 11),
    "$or with a sort": (find({"$or": [{"state": 1}, {"user": 7}]}, {"at": -1}), 6, 30),
    "$or of 300 branches": (find({"$or": [{"user": n, "at": n} for n in range(300)]}, limit=500), 300, 300),
    "$in with a sort": (find({"state": {"$in": [0, 2]}}, {"at": -1}), 6, 30),
    "an element with a sort": (find({"tags": "all"}, {"at": -1}), 6, 15),
    "the rarest of $all": (find({"items.sku": {"$all": [0, "s77"]}}), 1, 1),
    "$elemMatch of two members": (find({"items": {"$elemMatch": {"sku": 0, "at": {"$gte": COUNT - 2}}}}), 2, 2),
    "a page among equal values": (
        find({"$or": [{"rank": {"$gt": 0}}, {"rank": 0, "_id": {"$gt": 900}}]}, {"rank": 1, "_id": 1}),
        6,
        30,
    ),
    "ids that descend": (find({"state": 1}, {"at": -1, "_id": -1}), 6, 15),
    "a long skip in a pipeline": (pipeline(NEWEST[0], {"$skip": 2500}, NEWEST[1], JOIN), 10, 2520),
    "a long skip": (find({}, {"at": -1}, skip=2500), 6, 2520),
    "$ne": (find({"state": {"$nin": [0, 1, 2]}}), 3, 3),
    "$not": (find({"at": {"$not": {"$gte": 3}}}), 3, 3),
    "a range in an expression": (find({"$expr": {"$gt": ["$at", COUNT - 3]}}), 2, 2),
    "a pattern without a prefix": (("count", {"filter": {"mail": {"$regex": "^M77$", "$options": "i"}}}), 0, COUNT),
    "a page by such a pattern": (find({"mail": {"$regex": "^M2777$", "$options": "i"}}, limit=100), 150, COUNT),
    "a range before a range": (find({"state": {"$gte": 0}, "at": {"$lt": 2}}, hint="state_1_at_-1"), 2, 100),
    "count of an element": (("count", {"filter": {"tags": "all"}}), 0, COUNT),
    "count of an $or": (("count", {"filter": {"$or": [{"state": 1}, {"user": 5}]}}), 0, 1020),
    "distinct": (("distinct", {"field": "state"}), 0, 12),
    "distinct of elements": (("distinct", {"field": "tags"}), 0, 20),
    "$sort and $limit": (pipeline({"$match": {"state": 1}}, *NEWEST), 5, 6),
    "$sort by id": (pipeline({"$sort": {"_id": -1}}, {"$skip": 20}, {"$limit": 5}), 5, 0),
    "a second $match": (pipeline({"$match": {"state": {"$ne": 9}}}, {"$match": {"user": 5}}), 10, 10),
    "$match behind stages": (pipeline({"$sort": {"at": 1}}, {"$set": {"x": 1}}, {"$match": {"user": 5}}), 10, 10),
    "$match of both sides": (pipeline(JOIN, {"$unwind": "$j"}, {"$match": {"mail": "m7", "j.state": 1}}), 2, 1),
    "$sort behind a join": (pipeline(JOIN, *NEWEST), 10, 6),
    "$count": (pipeline({"$match": {"state": 1}}, {"$skip": 2}, {"$count": "n"}), 0, 1000),
    "$first": (
        pipeline({"$sort": {"state": 1, "at": -1}}, {"$group": {"_id": "$state", "a": {"$first": "$at"}}}),
        8,
        20,
    ),
    "$last": (
        pipeline({"$sort": {"state": 1, "at": -1}}, {"$group": {"_id": "$state", "a": {"$last": "$at"}}}),
        12,
        30,
    ),
    "$group of a key": (pipeline({"$group": {"_id": "$state"}}), 4, 20),
    "$sample": (pipeline({"$sample": {"size": 1}}), 1, 512),
    "$lookup with let": (pipeline(USERS, lookup_by_user(then=NEWEST)), 24, 0),
    "$lookup with a range": (pipeline(USERS, lookup_by_user({"$lte": ["$at", "$$at"]}, then=[])), 14, 0),
}


def orders() -> list[Body]:
    return [
        {"_id": n, "user": n % 300, "state": n % 3 if n < COUNT - 3 else 7, "at": n, "mail": f"m{n}"}
        | {"tags": ["all", f"t{n % 3}"], "items": [{"sku": 0, "at": n}, {"sku": f"s{n}"}], "rank": n // 1000}
        for n in range(COUNT)
    ]


@cache
def orders_database(part_count: int) -> InProcessDatabase:
    database = InProcessDatabase() if part_count == 1 else InProcessShardedDatabase(part_count)
    for fields in INDEXES:
        database.add_index("c", {"fields": fields})
    database.insert("c", orders())
    return database


def count_examined(database: InProcessDatabase, kind: str, body: Body) -> tuple[int, int]:
    """Return the numbers of documents (including joined ones) and keys that a request examines."""
    context = EvaluationContext(now=NOW)
    stats = database.read(kind, READ_KINDS[kind][0](body).query, body, "c", context).stats
    return stats.documents_examined + context.budget.joined_count, stats.keys_examined


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("part_count", [1, 3])
def test_query_examines_documents_and_keys_in_proportion_to_its_result(part_count: int, name: str) -> None:
    request, documents_max, keys_max = CASES[name]
    if part_count > 1:
        # Each shard reads a little more than its share of a page, and more again if it must estimate its share of a
        # long skip.
        documents_max, keys_max = 3 * documents_max + (600 if "long skip" in name else 50), 3 * keys_max + 50
    documents, keys = count_examined(orders_database(part_count), *request)
    assert documents <= documents_max
    assert keys <= keys_max


@pytest.mark.processes
def test_no_query_examines_much_more_than_in_mongodb() -> None:
    mongod = shutil.which("mongod")
    if mongod is None:
        pytest.skip("mongod is not installed")
    with Machine(31600) as machine:
        port = machine.port()
        flags = ["--bind_ip", LOOPBACK, "--nounixsocket", "--port", port, "--dbpath", machine.folder()]
        machine.start([mongod, *flags], signal.SIGKILL)
        machine.wait_until("MongoDB listens", lambda: is_listening(port))
        theirs = machine.enter_context(pymongo.MongoClient(LOOPBACK, port)).shop
        theirs.c.insert_many(orders())
        for fields in INDEXES:
            theirs.c.create_index(list(fields.items()))
        theirs.command("profile", 2)
        for name, ((kind, body), _, _) in CASES.items():
            names = {"field": "key"} if kind == "find" else {"field": "key", "filter": "query"}
            asked = {names.get(member, member): value for member, value in body.items() if value is not None}
            whole = {"find": {"batchSize": COUNT}, "aggregate": {"cursor": {}}}.get(kind, {})
            theirs.command({kind: "c", **asked, **whole, "comment": name})
            (told,) = theirs.system.profile.find({"command.comment": name})
            documents, keys = count_examined(orders_database(1), kind, body)
            # MongoDB reads `$first` and `$last` from the index keys. We fetch up to three documents for each of four
            # groups. Where the index is not in id order, we first try a collection scan. MongoDB does not promise that
            # order.
            assert documents <= 2 * told["docsExamined"] + (150 if "such a pattern" in name else 12), name
            # Sampling scans a few hundred ids that MongoDB's storage engine can skip.
            assert keys <= 2 * (told["keysExamined"] + told["docsExamined"]) + (512 if "$sample" in name else 100), name


@pytest.mark.parametrize(
    "make_id",
    [lambda n: n, lambda n: {"$oid": f"{n * 3:024x}"}, lambda n: f"{n * 2654435761 % (1 << 32):08x}"],
    ids=["numbers", "object ids", "random strings"],
)
def test_a_sample_of_evenly_spread_ids_is_uniform_and_reads_few_keys(
    make_id: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.query.reads.sample.KEYS_PER_DRAW", 64)
    database, body, drawn = InProcessDatabase(), {"pipeline": [{"$sample": {"size": 10}}]}, Counter[int]()
    database.insert("c", [{"_id": make_id(n), "n": n} for n in range(1500)])
    query, examined = READ_KINDS["aggregate"][0](body).query, []
    for seed in range(150):
        found = database.read("aggregate", query, body, "c", EvaluationContext(seed=seed))
        assert len(set(found.documents)) == 10
        examined.append(found.stats.keys_examined)
        drawn.update([orjson.loads(each)["n"] // 300 for each in found.documents])
    assert all(240 < drawn[fifth] < 360 for fifth in range(5)), drawn
    assert median(examined) < 600


@pytest.mark.parametrize("skip", [129, 513, 600, 1199, 1200, 5000])
def test_a_long_skip_by_keys_returns_the_rows_after_the_skipped_ones(skip: int) -> None:
    database = InProcessDatabase()
    database.add_index("c", {"fields": {"at": 1}})
    database.insert("c", [{"_id": n, "at": n // 3} for n in range(1200)])
    for filter in {}, {"at": {"$nin": [100]}}:
        body = {"filter": filter, "sort": {"at": 1}, "skip": skip, "limit": 3, "hint": "at_1"}
        found = database.read("find", READ_KINDS["find"][0](body).query, body, "c", EvaluationContext())
        ids = [n for n in range(1200) if not filter or n // 3 != 100]
        assert [orjson.loads(each)["_id"] for each in found.documents] == ids[skip : skip + 3]


@pytest.mark.parametrize("options", ["", "i"])
def test_a_prefix_reads_only_its_ranges_and_finds_what_a_scan_finds(options: str) -> None:
    words = ["ask", "ASK", "As\N{KELVIN SIGN}", "a\N{LATIN SMALL LETTER LONG S}k", "asked", "as", "a.sk", "äsk", "task"]
    values: list[Any] = [*words, ["x", "ask me"], 5, {"$regularExpression": {"pattern": "^ask", "options": "i"}}]
    database = InProcessDatabase()
    database.add_index("c", {"fields": {"w": 1}})
    database.insert("c", [{"_id": n, "w": each} for n, each in enumerate([*values, *map(str, range(300))])])
    for source in "^ask", "^ask?", r"^a\.s", "^äs", "^as.*d":
        condition = {"$regex": source, "$options": options}
        for filter in {"w": condition}, {"w": {"$not": condition}}:
            indexed, scanned = (
                database.read("find", READ_KINDS["find"][0](body).query, body, "c", EvaluationContext())
                for body in ({"filter": filter, "limit": 500, "hint": hint} for hint in ("w_1", "_id_"))
            )
            assert indexed.documents == scanned.documents != [], filter
            is_narrow = filter["w"] is condition and (source.isascii() or not options)
            assert not is_narrow or indexed.stats.keys_examined <= len(values), filter
