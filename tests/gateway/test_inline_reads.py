"""A short query that starts without a task returns the same batches as the general path, wherever its slices end."""

from __future__ import annotations

from itertools import product
from random import Random
from typing import Any

import bson
import pytest
from bson import Int64

from raftdoc.database.reads import queries
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.gateway.codec import converter
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.commands import batches, reads
from raftdoc.gateway.reads import finds
from raftdoc.gateway.reads.aggregates import AggregateLookup
from raftdoc.gateway.request import command as command_module
from raftdoc.query.filters import shapes, spellings
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.reads import requests

SORTS = [{}, {"_id": -1}, {"n": 1}, {"unindexed": 1}]
SIZES = [{}, {"limit": 4}, {"limit": 9, "batchSize": 4}, {"batchSize": 0}, {"batchSize": 4, "singleBatch": True}]


async def read_batches(database: Any, command: dict[str, Any]) -> list[Any]:
    """Return the batches of a command. Later batches are asked to be smaller than the first."""
    async with database.client.start_session() as session:
        cursor = (await database.command(command, session=session))["cursor"]
        found = [cursor["firstBatch"]]
        while cursor["id"]:
            more = {"getMore": cursor["id"], "collection": "orders", "batchSize": 2}
            cursor = (await database.command(more, session=session))["cursor"]
            found.append(cursor["nextBatch"])
        return found


@pytest.mark.parametrize(
    ("slice_ns", "batch_bytes"), [(10**12, reads.BATCH_BYTES), (0, 100)], ids=["one slice", "short slices and pages"]
)
async def test_the_fast_path_returns_the_batches_of_the_general_path(
    orders: Any, monkeypatch: pytest.MonkeyPatch, slice_ns: int, batch_bytes: int
) -> None:
    monkeypatch.setattr(queries, "SLICE_NS", slice_ns)
    for module in reads, batches, finds:
        monkeypatch.setattr(module, "BATCH_BYTES", batch_bytes)
    # A batch that is converted inline is never larger than a full batch.
    monkeypatch.setattr(
        converter, "INLINE_CONVERSION_BYTES_MAX", min(batch_bytes, converter.INLINE_CONVERSION_BYTES_MAX)
    )
    # A prepared find has the batch size in it.
    monkeypatch.setattr(finds, "_prepare_options", finds._prepare_options.__wrapped__)
    await orders.create_index("n")
    await orders.insert_many([{"_id": n, "n": n % 5, "unindexed": -n} for n in range(20)])
    match = {"n": {"$gte": 2}}
    commands = [
        {"find": "orders", "filter": match, "sort": sort, "projection": projection, **size}
        for sort, size, projection in product(SORTS, SIZES, [{}, {"n": 1}])
    ]
    commands += [
        {"aggregate": "orders", "pipeline": [{"$match": match}, {"$sort": {"n": -1}}], "cursor": cursor}
        for cursor in [{}, {"batchSize": 0}, {"batchSize": 11}, {"batchSize": 12}]
    ]
    fast = [await read_batches(orders.database, command) for command in commands]
    monkeypatch.setattr(reads, "prepare_find", lambda _body: None)
    monkeypatch.setattr(reads, "_can_start_inline", lambda *_: False)
    for command, found in zip(commands, fast, strict=True):
        assert found == await read_batches(orders.database, command), command


async def test_a_repeated_command_converts_and_normalizes_no_filter(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_many([{"_id": n, "n": n} for n in range(9)])
    spellings._get_group.cache_clear()
    steps: list[Any] = []
    monkeypatch.setattr(shapes, "normalize_filter", lambda *given: steps.append(given) or normalize_filter(*given))
    monkeypatch.setattr(command_module, "bson_to_json", lambda value: steps.append(value) or bson_to_json(value))
    for n in range(9):
        steps.clear()
        filter = {"$and": [{"n": {"$eq": n}}]}
        assert await orders.find(filter).to_list() == [{"_id": n, "n": n}]
        assert await (await orders.aggregate([{"$match": filter}, {"$unset": "n"}])).to_list() == [{"_id": n}]
        assert n or steps
    assert not steps


async def test_a_prepared_pipeline_returns_the_batches_of_the_general_path(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_many([{"_id": n, "n": n % 5, "m": n % 3} for n in range(20)])
    spellings._get_group.cache_clear()
    random, commands = Random(0), []
    for _ in range(150):
        first, later = ({"$match": {random.choice("nm"): {"$gte": random.randrange(3)}}} for _ in range(2))
        constant = random.choice([1, 1.0, True, Int64(1)])
        pipeline = random.choice(
            [
                [first, {"$sort": random.choice([{"n": 1, "m": 1}, {"m": 1, "n": 1}])}, {"$limit": 7}],
                [{"$set": {"n": constant}}, later],
                [first, {"$skip": 2}, later],
            ]
        )
        commands.append({"aggregate": "orders", "pipeline": pipeline, "cursor": random.choice([{}, {"batchSize": 3}])})
    built, build = [], AggregateLookup.build_request
    monkeypatch.setattr(AggregateLookup, "build_request", lambda *given: built.append(1) or build(*given))
    prepared = [await read_batches(orders.database, each) for each in commands]
    assert len(built) > len(commands) // 2
    monkeypatch.setattr(reads, "_can_start_inline", lambda *_: False)
    for each, found in zip(commands, prepared, strict=True):
        assert bson.encode({"": found}) == bson.encode({"": await read_batches(orders.database, each)}), each


async def test_a_pipeline_that_misses_the_fast_path_is_parsed_once(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_one({"_id": 1})
    parsed, parse = [], requests.parse_aggregate
    monkeypatch.setattr(requests, "parse_aggregate", lambda body: parsed.append(body) or parse(body))
    monkeypatch.setattr(DocumentReads, "try_get_leader_machine", lambda *_: None)
    assert await (await orders.aggregate([{"$match": {"_id": 1}}])).to_list() == [{"_id": 1}]
    assert len(parsed) == 1
