"""The default timeout grows with the size of a request. A timeout that the caller has chosen does not."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import RaftdocError
from raftdoc.client.operations import InsertOne, UpdateMany
from raftdoc.limits import MIB
from tests.client.scripted import http_response
from tests.client.virtual import VirtualCluster

LARGE = {"filler": "x" * (3 * MIB)}


async def put_large(transaction: Any) -> None:
    transaction["c"].put("a", LARGE)


WRITES: dict[str, tuple[Callable[[Any], Awaitable[object]], int]] = {
    "small": (lambda database: database["c"].put("a", {}), 10),
    "put": (lambda database: database["c"].put("a", LARGE), 13),
    "insert_many": (lambda database: database["c"].insert_many([LARGE] * 2), 16),
    "bulk_write": (lambda database: database["c"].bulk_write([InsertOne(LARGE)]), 13),
    "transaction": (lambda database: database.transaction(put_large), 13),
}


@pytest.mark.parametrize("chosen", [{}, {"timeout_s": 10.0}], ids=["default", "chosen"])
@pytest.mark.parametrize("name", WRITES)
def test_only_the_default_timeout_grows_by_a_second_for_each_mib(name: str, chosen: dict[str, Any]) -> None:
    write, default_s = WRITES[name]
    cluster = VirtualCluster(1)
    cluster.nodes[0].health = "cut off"

    async def time_failure(_: AsyncClient) -> float:
        async with AsyncClient([cluster.nodes[0].url], **chosen) as client:
            start_s = asyncio.get_running_loop().time()
            with pytest.raises(RaftdocError):
                await write(client["d"].with_options(typed=True))
            return asyncio.get_running_loop().time() - start_s

    assert round(cluster.run(time_failure)) == (10 if chosen else default_s)


def test_the_requests_of_a_bulk_write_share_the_extra_time(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = VirtualCluster(1)
    cluster.nodes[0].work_s = 5
    monkeypatch.setattr(cluster, "execute", lambda *_: http_response(200, b'{"matched": 1, "modified": 1}'))
    operations = [UpdateMany({}, {"$set": fields}) for fields in (LARGE, LARGE, {"n": 1})]

    async def count_modified(_: AsyncClient) -> int:
        async with AsyncClient([cluster.nodes[0].url]) as client:
            return (await client["d"]["c"].bulk_write(operations)).modified_count

    assert cluster.run(count_modified) == 3
