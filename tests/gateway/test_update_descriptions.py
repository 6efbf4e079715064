"""The `updateDescription` of an update with operators names the paths that MongoDB names."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from pymongo import AsyncMongoClient

from raftdoc.levels import Feature
from raftdoc.statemachine.changes.log import UPDATE
from raftdoc.statemachine.documents.update_changes import ParsedChange
from raftdoc.statemachine.documents.update_steps import (
    ChangeKind,
    encode_change,
)
from tests.database.world import InProcessCluster
from tests.support.mongodb_servers import run_replica_set

from .test_change_streams import read_events
from .test_told_operations import LONG, write_in_transaction, write_without_transaction

DOCUMENT = {
    "a": {"x": 1, "y": {"z": 1}},
    "l": [1, 2, 3],
    "e": [],
    "o": [{"k": 1, "v": 1}, {"k": 2, "v": 2}],
    "n": 1,
}
CASES: list[tuple[dict[str, Any], set[str]]] = [
    ({"$set": {"a": {"x": 2, "y": {"z": 1}}}}, {"a"}),
    ({"$set": {"a.y.z": 2, "a.x": 1}}, {"a.y.z"}),
    ({"$set": {"a.y": {"z": 2}, "a.q.r": 2, "q.r.s": 2}}, {"a.y", "a.q", "q"}),
    ({"$max": {"a": {"x": 5}}}, {"a"}),
    ({"$push": {"l": {"$each": [4, None], "$slice": 10}, "e": 4}}, {"l.3", "l.4", "e"}),
    ({"$push": {"l": {"$each": [4], "$slice": -3}}}, {"l"}),
    ({"$push": {"l": {"$each": [4], "$sort": 1}, "o": {"$each": [4], "$position": 2}}}, {"l", "o"}),
    ({"$addToSet": {"l": 4, "e": 4}}, {"l.3", "e.0"}),
    ({"$pop": {"l": 1}, "$pull": {"o": {"k": 2}}}, {"l", "o"}),
    ({"$set": {"l": [1, 2, 3, 4]}}, {"l"}),
    ({"$set": {"l.1": 9, "l.5": None, "o.3.k": 9}}, {"l.1", "l.5", "o.3"}),
    ({"$unset": {"l.1": 1, "o.1.v": 1, "a.x": 1}}, {"l.1", "-o.1.v", "-a.x"}),
    ({"$inc": {"o.$[].v": 1}}, {"o"}),
    ({"$set": {"o.$[].v": 2}}, {"o.0"}),
    ({"$set": {"o.$.v": 5}}, {"o.1.v"}),
    ({"$rename": {"a.x": "a.w", "o": "n"}}, {"a.w", "n", "-a.x", "-o"}),
]
"""Each update with its updated paths, and its removed ones after a minus."""


def paths_of(event: Any) -> set[str]:
    description = event["updateDescription"]
    return {*description["updatedFields"], *[f"-{path}" for path in description["removedFields"]]}


async def check_cases(orders: Any) -> None:
    await orders.insert_many([{"_id": id, **DOCUMENT} for id in range(len(CASES))])
    async with await orders.watch() as stream:
        for id, (update, _) in enumerate(CASES):
            await orders.update_one({"_id": id, "o.k": 2}, update)
        assert [*map(paths_of, await read_events(stream, len(CASES)))] == [paths for _, paths in CASES]


async def test_description_names_the_paths_of_the_update(orders: Any) -> None:
    await check_cases(orders)


@pytest.mark.extended
@pytest.mark.real_time
async def test_mongodb_names_the_same_paths(tmp_path: Path) -> None:
    with run_replica_set(tmp_path) as deployment:
        client: Any
        async with AsyncMongoClient(deployment.uri) as client:
            await check_cases(client.shop.orders)


@pytest.mark.parametrize("options", [{}, {"parts": 3}], ids=["whole", "parts"])
@pytest.mark.parametrize("do", [write_without_transaction, write_in_transaction])
async def test_paths_are_reported_however_the_update_is_executed(
    world: InProcessCluster, client: Any, options: Any, do: Any
) -> None:
    await world.database("n1").create_database(world.request(), "shop", options)
    stock, count = client.shop.stock, 48
    await stock.insert_many(
        [{"_id": id, "at": {"x": 0, "y": 0}, "a": [*range(1000)] * (id < 2)} for id in range(count)]
    )
    await client.shop.others.insert_many([{"_id": id} for id in range(8)])
    pattern = {"$pull": {"a": {"$regex": "x"}}}
    writes = [
        *[("update_one", {"_id": 0}, extra, 1) for extra in ({}, {"$pull": LONG["$pull"]}, pattern)],
        *[("update_many", {}, extra, count) for extra in ({}, pattern)],
    ]
    async with await stock.watch() as stream:
        for number, (method, filter, extra, changed_count) in enumerate(writes, 1):
            arguments = filter, {"$set": {"at": {"x": number, "y": 0}}, **extra}
            await do(stock, lambda c, call=(method, arguments), **more: getattr(c, call[0])(*call[1], **more))
            assert [*map(paths_of, await read_events(stream, changed_count))] == [{"at"}] * changed_count


def test_paths_are_not_logged_below_their_cluster_version() -> None:
    change, before = encode_change(ChangeKind.UPDATE, {"$set": {"a.b": 1}}), Feature.UPDATE_PATHS - 1
    parsed = [ParsedChange(change, bytes_max=100, now_ms=0, level=level) for level in (before, Feature.UPDATE_PATHS)]
    assert [each.operation_for(b"{}") for each in parsed] == [UPDATE, b'["a.b"]']
