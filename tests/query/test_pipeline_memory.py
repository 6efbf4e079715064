"""The stages of a pipeline have a limit for their memory together."""

from __future__ import annotations

from typing import Any

import orjson
import pytest

from raftdoc.errors import QueryOverBudget
from raftdoc.limits import KIB
from raftdoc.query import context as contexts
from raftdoc.query.context import Context
from raftdoc.query.reads.asked import KINDS
from tests.conformance.database import Database
from tests.conformance.parts import PartedDatabase

Body = dict[str, Any]
COUNT = 100
DOCUMENT_BYTES = 10 * KIB
SORT = {"$sort": {"k": -1}}


@pytest.fixture(autouse=True)
def room_for_four_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contexts, "STAGES_BYTES_MAX", COUNT * DOCUMENT_BYTES * 9 // 2)


def filled(database: Database) -> Database:
    database.insert("c", [{"_id": n, "k": n, "text": "x" * DOCUMENT_BYTES} for n in range(COUNT)])
    return database


@pytest.fixture(scope="module")
def database() -> Database:
    return filled(Database())


def count(database: Database, stages: list[Body], held: list[Any] | None = None) -> int:
    body: Body = {"pipeline": [*stages, {"$count": "n"}]}
    found = database.read("aggregate", KINDS["aggregate"][0](body).query, body, "c", Context(held=held))
    return int(orjson.loads(found.documents[0])["n"])


def join(foreign: str) -> Body:
    return {"$lookup": {"from": "c", "localField": "k", "foreignField": foreign, "as": "found"}}


def union(stage: Body) -> Body:
    return {"$unionWith": {"coll": "c", "pipeline": [stage]}}


@pytest.mark.parametrize(
    "stage",
    [
        join("k"),
        {"$lookup": {"from": "c", "pipeline": [], "as": "found"}},
        {"$lookup": {"from": "c", "let": {"k": "$k"}, "pipeline": [], "as": "found"}},
        union(SORT),
        union({"$group": {"_id": "$k", "all": {"$push": "$text"}}}),
        union({"$group": {"_id": "$k", "last": {"$last": "$text"}}}),
        union({"$sample": {"size": COUNT}}),
        union({"$bucketAuto": {"groupBy": "$k", "buckets": 2}}),
        union({"$facet": {"n": [{"$count": "n"}]}}),
    ],
)
def test_stages_that_hold_too_much_together_are_refused(database: Database, stage: Body) -> None:
    assert count(database, [{"$limit": 1}, *[stage] * 4])
    with pytest.raises(QueryOverBudget, match="together") as caught:
        count(database, [{"$limit": 1}, *[stage] * 5])
    assert caught.value.mongo_code == 292
    assert str(caught.value.pointer).startswith("/pipeline/5/")


def test_a_stage_that_runs_for_each_document_counts_once(database: Database) -> None:
    lookup = {"$lookup": {"from": "c", "let": {"k": "$k"}, "pipeline": [SORT], "as": "found"}}
    assert count(database, [{"$limit": 10}, lookup]) == 10


def test_joins_stay_with_their_indexes_and_leave_room_for_other_stages(database: Database) -> None:
    stages = [join("_id"), {"$unwind": "$found"}] * 10
    assert count(database, [*stages, {"$unset": "found"}, SORT, SORT]) == COUNT


def test_a_facet_frees_what_one_pipeline_held_before_it_runs_the_next(database: Database) -> None:
    held: list[Any] = []
    facet = {"$facet": {f"f{n}": [SORT, join("k"), {"$count": "n"}] for n in range(10)}}
    assert count(database, [facet], held) == 1
    assert len(held) == COUNT + 10


def test_joins_of_parts_that_run_one_after_another_do_not_count_together() -> None:
    assert count(filled(PartedDatabase(3)), [join("_id"), {"$unwind": "$found"}] * 10) == COUNT


def test_joins_of_parts_that_run_at_once_count_together() -> None:
    lookup = {"$lookup": {"from": "c", "pipeline": [], "as": "found"}}
    with pytest.raises(QueryOverBudget, match="together"):
        count(filled(PartedDatabase(3)), [{"$limit": 1}, *[lookup] * 5])
