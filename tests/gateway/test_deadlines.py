"""A waiting command ends at its deadline. Only an index build may run for as long as its client waits."""

from __future__ import annotations

import asyncio
import uuid
from typing import Any

import pytest
from bson import Binary, Int64
from pymongo.errors import DuplicateKeyError, ExecutionTimeout

from raftdoc.database.database import Database
from raftdoc.database.indexes.driver import IndexDriver
from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.gateway.request.field_checks import check_fields
from raftdoc.gateway.server import GatewayServer
from raftdoc.limits import NS_PER_MS, REQUEST_TIMEOUT_MS_MAX
from tests.database.world import InProcessCluster
from tests.gateway.wire import WireClient

WHOLE_NS = REQUEST_TIMEOUT_MS_MAX * NS_PER_MS


async def test_waiting_for_an_index_ends_at_max_time_and_a_failed_index_is_not_listed(
    world: InProcessCluster, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_many([{"n": 1}, {"n": 1}])
    with monkeypatch.context() as patch:
        patch.setattr(IndexDriver, "_start_group_task", lambda *_: None)
        with pytest.raises(ExecutionTimeout):
            await asyncio.wait_for(orders.create_index("n", unique=True, maxTimeMS=100), 10)
    database = world.database("n1")
    for _ in range(1000):
        if [each.info.failure for each in await database.list_indexes(world.request(), "shop", "orders")] != [""]:
            break
        await asyncio.sleep(0.01)
    assert [*await orders.index_information()] == ["_id_"]
    assert (await orders.database.command("collStats", "orders"))["nindexes"] == 1
    made = await orders.database.command("createIndexes", "orders", indexes=[{"key": {"m": 1}, "name": "m_1"}])
    assert (made["numIndexesBefore"], made["numIndexesAfter"]) == (1, 2)
    assert (await orders.database.command("dropIndexes", "orders", index="m_1"))["nIndexesWas"] == 2
    with pytest.raises(DuplicateKeyError):
        await orders.create_index("n", unique=True)


@pytest.mark.parametrize(
    ("options", "is_gone", "deadline_ns"),
    [
        ({}, False, 3 * WHOLE_NS),
        ({}, True, WHOLE_NS),
        ({"maxTimeMS": 2 * REQUEST_TIMEOUT_MS_MAX + 1}, False, 2 * WHOLE_NS + NS_PER_MS),
    ],
)
def test_an_index_builds_deadline_is_extended_while_its_client_waits(
    options: dict[str, int], is_gone: bool, deadline_ns: int
) -> None:
    command = MongoCommand(
        {"createIndexes": "orders", "$db": "shop", **options}, ConnectionSession(1, is_gone=is_gone), 0, 0
    )
    check_fields(command, frozenset(command.body))
    command.restart_timeout(2 * WHOLE_NS)
    assert command.build_step_request().deadline_ns == deadline_ns


async def test_a_command_of_a_transaction_waits_for_an_earlier_one_only_until_its_deadline(
    gateway: GatewayServer, orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_waiting, may_go = asyncio.Event(), asyncio.Event()

    async def wait(*_: Any) -> list[Any]:
        is_waiting.set()
        await may_go.wait()
        return []

    await orders.insert_one({})
    one, other = await WireClient.open(gateway.port), await WireClient.open(gateway.port)
    session = {"lsid": {"id": Binary.from_uuid(uuid.uuid4())}, "txnNumber": Int64(1), "autocommit": False}
    monkeypatch.setattr(Database, "list_collections", wait)
    first = asyncio.ensure_future(one.command(create="new", startTransaction=True, **session))
    await is_waiting.wait()
    commit = await asyncio.wait_for(other.command("admin", commitTransaction=1, maxTimeMS=1, **session), 10)
    insert = await other.command(insert="orders", documents=[{}], maxTimeMS=1, **session)
    may_go.set()
    await first
    again = await other.command("admin", commitTransaction=1, **session)
    assert [(each["code"], each["errorLabels"]) for each in (commit, insert, again)] == [
        (50, ["RetryableWriteError"]),
        (50, ["TransientTransactionError"]),
        (251, ["TransientTransactionError"]),
    ]
    await one.close()
    await other.close()
