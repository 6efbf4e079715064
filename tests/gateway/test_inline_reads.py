"""A short query that starts without a task returns the same batches as the general path, wherever its slices end."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

from raftdoc.database.reads import queries
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.gateway.codec import converter
from raftdoc.gateway.commands import batches, reads
from raftdoc.gateway.reads import finds
from raftdoc.query.filters import shapes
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


async def test_a_find_that_is_no_key_lookup_normalizes_its_filter_once(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_one({"n": 1})
    normalized: list[Any] = []
    for module in reads, shapes:
        monkeypatch.setattr(module, "normalize_filter", lambda spec: normalized.append(spec) or normalize_filter(spec))
    assert await orders.find_one({"$and": [{"n": {"$eq": 1}}]}) is not None
    assert len(normalized) == 1


async def test_a_pipeline_that_misses_the_fast_path_is_parsed_once(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_one({"_id": 1})
    parsed, parse = [], requests.parse_aggregate
    monkeypatch.setattr(requests, "parse_aggregate", lambda body: parsed.append(body) or parse(body))
    monkeypatch.setattr(DocumentReads, "try_get_leader_machine", lambda *_: None)
    assert await (await orders.aggregate([{"$match": {"_id": 1}}])).to_list() == [{"_id": 1}]
    assert len(parsed) == 1
