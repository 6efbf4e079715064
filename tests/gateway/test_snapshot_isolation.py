"""Snapshot isolation: a transaction reads one state, and conflicts only with writers of the same documents."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from bson.timestamp import Timestamp
from pymongo import AsyncMongoClient
from pymongo.errors import DuplicateKeyError, OperationFailure, PyMongoError

from raftdoc.access.grants import parse_grants
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import InvalidRequest, InvalidUse
from raftdoc.database.interactive import write_checks
from raftdoc.database.reads import earlier_states, pinned_snapshots
from raftdoc.database.shards.queries import ShardedQueries
from raftdoc.database.snapshots import retention
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.simulation.checkers.list_append import check_snapshot_isolation
from raftdoc.simulation.history import Operation
from raftdoc.statemachine import draft
from raftdoc.statemachine.changes import rewind
from tests.database.world import InProcessCluster
from tests.simulation.histories import operation
from tests.support.long import long_case

from .drivers import connect_driver
from .test_serial_order import own
from .users import PASSWORD, add_user

__all__ = ["own"]

SNAPSHOT = GatewaySettings(mongo_isolation="snapshot")
TRANSIENT = "TransientTransactionError"
STOCK = [{"_id": id, "qty": qty, "code": id.upper()} for id, qty in (("a", 1), ("b", 2), ("c", 3))]
JOIN = [{"$lookup": {"from": "stock", "localField": "sku", "foreignField": "_id", "as": "item"}}]
LAYOUTS = [pytest.param({}, id="one shard"), pytest.param({"parts": 3}, id="three", marks=pytest.mark.extended)]


@pytest.fixture
def undoing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep no earlier states, so that each read undoes changes from the current state, as for an old snapshot."""
    monkeypatch.setattr(earlier_states, "STATES_MAX", 0)
    monkeypatch.setattr(pinned_snapshots, "STATES_MAX", 0)


@pytest_asyncio.fixture(params=LAYOUTS)
async def shop(request: Any, world: InProcessCluster) -> AsyncIterator[Any]:
    await world.database("n1").create_database(world.request(), "shop", request.param)
    async with connect_driver(world, "n1", SNAPSHOT) as client:
        if not request.param:
            await client.shop.stock.create_index("code", unique=True)
        await client.shop.stock.create_index("qty")
        await client.shop.stock.insert_many(STOCK)
        await client.shop.orders.insert_one({"_id": 1, "sku": "b"})
        yield client.shop


@pytest.fixture(params=["pinned", "undoing"])
def either_snapshot(request: Any) -> None:
    if request.param == "undoing":
        request.getfixturevalue("undoing")


async def mutate_stock(shop: Any) -> None:
    """Update, delete and insert documents, and move a unique value from one document to another."""
    await shop.stock.delete_one({"_id": "b"})
    await shop.stock.update_one({"_id": "a"}, {"$set": {"qty": 7, "code": "B"}})
    await shop.stock.update_one({"_id": "a"}, {"$inc": {"qty": 1}})
    await shop.stock.insert_one({"_id": "d", "qty": 2, "code": "A"})
    await shop.news.insert_one({})


async def check_reads_see_snapshot(shop: Any, session: Any) -> None:
    stock = shop.stock
    assert await stock.find({}, batch_size=1, session=session).to_list() == STOCK
    assert await stock.find({"qty": {"$lt": 3}}, sort=[("qty", -1)], session=session).to_list() == STOCK[1::-1]
    assert [await stock.find_one({"_id": id}, session=session) for id in "abd"] == [*STOCK[:2], None]
    assert await stock.find_one({"code": "B"}, session=session) == STOCK[1]
    assert await stock.count_documents({}, session=session) == 3
    assert await stock.distinct("qty", session=session) == [1, 2, 3]
    assert (await (await shop.orders.aggregate(JOIN, session=session)).next())["item"] == [STOCK[1]]
    assert await shop.news.find_one({}, session=session) is None


@asynccontextmanager
async def transaction(shop: Any) -> AsyncIterator[Any]:
    async with shop.client.start_session() as session, await session.start_transaction():
        await shop.orders.find_one({"_id": 1}, session=session)
        yield session


@pytest.mark.usefixtures("either_snapshot")
async def test_every_read_sees_the_snapshot_and_no_read_conflicts(shop: Any) -> None:
    async with transaction(shop) as session:
        await mutate_stock(shop)
        await check_reads_see_snapshot(shop, session)
        await shop.stock.update_many({"qty": {"$gte": 3}}, {"$inc": {"qty": 10}}, session=session)
        assert await shop.stock.distinct("qty", session=session) == [1, 2, 13]
    assert await shop.stock.distinct("qty") == [2, 8, 13]


async def test_write_to_a_document_changed_since_the_snapshot_is_rejected_immediately(shop: Any) -> None:
    stock, add = shop.stock, {"$inc": {"qty": 1}}
    for other, own_write in [
        (lambda: stock.update_one({"_id": "a"}, add), lambda s: stock.update_one({"_id": "a"}, add, session=s)),
        (lambda: stock.update_one({"_id": "a"}, add), lambda s: stock.delete_many({}, session=s)),
        (lambda: stock.delete_one({"_id": "b"}), lambda s: stock.update_one({"qty": 2}, add, session=s)),
        (lambda: stock.insert_one({"_id": "e", "code": 1}), lambda s: stock.insert_one({"_id": "e"}, session=s)),
        (lambda: stock.delete_one({"_id": "e"}), lambda s: stock.insert_one({"_id": "e"}, session=s)),
    ]:
        async with transaction(shop) as session:
            await other()
            with pytest.raises(OperationFailure) as refusal:
                await own_write(session)
            await session.abort_transaction()
        assert (refusal.value.code, refusal.value.has_error_label(TRANSIENT)) == (112, True)
    with pytest.raises(DuplicateKeyError):
        async with transaction(shop) as session:
            await stock.insert_one({"_id": "a"}, session=session)


async def test_plain_write_after_a_transactions_uncommitted_write_is_not_lost(shop: Any) -> None:
    with pytest.raises(OperationFailure, match="WriteConflict"):  # noqa: PT012
        async with transaction(shop) as session:
            await shop.stock.update_one({"_id": "a"}, {"$inc": {"qty": 10}}, session=session)
            await shop.stock.update_one({"_id": "a"}, {"$inc": {"qty": 1}})
    assert (await shop.stock.find_one({"_id": "a"}))["qty"] == 2


@pytest.mark.extended
@pytest.mark.usefixtures("undoing")
async def test_a_lost_snapshot_makes_the_transaction_run_again(
    world: InProcessCluster, shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rewind, "REWOUND_DOCUMENTS_MAX", 0)
    monkeypatch.setattr(retention, "UNDO_BYTES_MAX", 0)
    for lose in (lambda: mutate_stock(shop), shop.stock.drop):
        async with transaction(shop) as session:
            await lose()
            world.database("n1").clock_snapshots.retention.trim()
            with pytest.raises(OperationFailure) as refusal:
                await shop.stock.find_one({}, session=session)
            await session.abort_transaction()
        assert (refusal.value.code, refusal.value.has_error_label(TRANSIENT)) == (239, True)


@pytest.mark.extended
@pytest.mark.usefixtures("either_snapshot")
async def test_a_snapshot_has_views_and_the_order_of_a_capped_collection(shop: Any) -> None:
    await shop.command("create", "few", viewOn="stock", pipeline=[{"$match": {"qty": {"$lt": 3}}}])
    log = await shop.create_collection("log", capped=True, size=10_000, max=3)
    await log.insert_many([{"_id": 2}, {"_id": 1}])
    async with transaction(shop) as session:
        await mutate_stock(shop)
        await log.update_one({"_id": 2}, {"$set": {"n": 1}})
        await log.insert_one({"_id": 0})
        await shop.stock.update_one({"_id": "c"}, {"$set": {"qty": 0}}, session=session)
        assert await shop.few.distinct("_id", session=session) == ["a", "b", "c"]
        assert await shop.few.find_one({"_id": "b"}, session=session) == STOCK[1]
        assert await log.find({}, session=session).to_list() == [{"_id": 2}, {"_id": 1}]
        for evicting in (3, 4, 5):
            await log.insert_one({"_id": evicting})
            assert await log.find({}, session=session).to_list() == [{"_id": 2}, {"_id": 1}]
            assert await log.find({}, session=session).sort("$natural", -1).to_list() == [{"_id": 1}, {"_id": 2}]
        await session.abort_transaction()


@pytest.mark.extended
async def test_recent_snapshot_is_read_without_undoing_changes(shop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rewind, "SCANNED_CHANGES_MAX", 0)
    async with transaction(shop) as session:
        await mutate_stock(shop)
        await shop.news.drop()
        await check_reads_see_snapshot(shop, session)
        await shop.stock.update_many({"qty": {"$gte": 3}}, {"$inc": {"qty": 10}}, session=session)
        assert await shop.stock.distinct("qty", session=session) == [1, 2, 13]
    assert await shop.stock.distinct("qty") == [2, 8, 13]


def test_state_eviction_retains_a_state_near_the_snapshot_of_a_long_transaction() -> None:
    """Each tick adds a log entry and a snapshot. The long transaction reads every 50 ticks."""
    used: dict[int, int] = {}
    for now in range(1000):
        used[now] = now
        if now > 300 and not now % 50:
            used[min(index for index in used if index >= 300)] = now
        if len(used) > earlier_states.STATES_MAX:
            del used[
                [*used][earlier_states.choose_state_to_evict([(index, now - then) for index, then in used.items()])]
            ]
    assert min(index for index in used if index >= 300) < 320


@pytest.mark.extended
async def test_snapshot_supports_concurrent_reads_and_an_index_created_later(shop: Any) -> None:
    found = await shop.command("find", "orders", readConcern={"level": "snapshot"})
    at = {"level": "snapshot", "atClusterTime": found["cursor"]["atClusterTime"]}
    await mutate_stock(shop)
    await shop.stock.create_index("$**", name="all")
    for options in ({}, {"hint": "all"}):
        reads = [shop.command("find", "stock", filter={"qty": 2}, readConcern=at, **options) for _ in range(3)]
        assert [each["cursor"]["firstBatch"] for each in await asyncio.gather(*reads)] == [[STOCK[1]]] * 3


async def test_a_snapshot_session_reads_one_state_and_cannot_write(shop: Any) -> None:
    async with shop.client.start_session(snapshot=True) as session:
        await shop.orders.find_one({}, session=session)
        await mutate_stock(shop)
        await check_reads_see_snapshot(shop, session)
        with pytest.raises(OperationFailure) as refusal:
            await shop.stock.insert_one({}, session=session)
    assert refusal.value.code == 72


@pytest.mark.extended
async def test_read_at_a_cluster_time_sees_the_writes_up_to_it_or_is_rejected(client: Any) -> None:
    async def ids_at(time: Timestamp) -> list[int]:
        found = await client.shop.command("find", "log", readConcern={"level": "snapshot", "atClusterTime": time})
        assert found["cursor"]["atClusterTime"] == time
        return [document["_id"] for document in found["cursor"]["firstBatch"]]

    async def insert(id: int) -> Timestamp:
        return (await client.shop.command("insert", "log", documents=[{"_id": id}]))["operationTime"]

    unlogged, last = await insert(0), await insert(1)
    assert await ids_at(last) == [0, 1]
    times = [last, await insert(2), await insert(3), (await client.shop.command("ping"))["operationTime"]]
    assert [await ids_at(time) for time in times] == [[0, 1], [0, 1, 2], [0, 1, 2, 3], [0, 1, 2, 3]]
    for time, code in ((unlogged, 239), (Timestamp(last.time + 3600, 1), 72)):
        with pytest.raises(OperationFailure) as refusal:
            await ids_at(time)
        assert refusal.value.code == code


@pytest.mark.extended
async def test_python_client_reads_one_snapshot_and_retries_only_on_a_write_conflict(own: AsyncClient) -> None:
    stock, seen = own["shop"]["stock"], []
    await stock.insert_many(STOCK)

    async def sell(txn: Any) -> None:
        txn["stock"].update_one({"_id": "c"}, {"$inc": {"qty": 10}})
        # In the first attempt, this writes the same document as the transaction.
        await stock.update_one({"_id": "a" if seen else "c"}, {"$inc": {"qty": 1}})
        seen.append([(await txn["stock"].get("a"))["qty"], await txn["stock"].distinct("qty"), await txn["no"].get(1)])

    await own["shop"].transaction(sell, isolation="snapshot")
    assert seen == [[1, [1, 2, 13], None], [1, [1, 2, 14], None]]
    assert await stock.distinct("qty") == [2, 14]
    with pytest.raises(InvalidUse, match="isolation must be"):
        await own["shop"].transaction(sell, isolation="none")  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="at must come from"):
        await stock.count_documents({}, at="now")


@pytest.mark.extended
async def test_a_node_without_a_replica_reads_snapshots_and_learns_the_time_of_its_writes() -> None:
    async with InProcessCluster(4) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {})
        (node,) = set(world.members) - set(
            database.components.placements.group_placement(database.primary_shard_of("shop")).hosts
        )
        async with connect_driver(world, node, SNAPSHOT) as driver:
            shop = driver.shop
            await shop.stock.insert_many(STOCK)
            await shop.orders.insert_one({"_id": 1, "sku": "b"})
            async with transaction(shop) as session:
                await mutate_stock(shop)
                await check_reads_see_snapshot(shop, session)
                await shop.stock.delete_one({"_id": "c"}, session=session)
            async with await shop.stock.watch() as stream, driver.start_session() as session:
                await shop.stock.update_one({"qty": 2}, {"$inc": {"qty": 1}}, session=session)
                assert (await stream.next())["clusterTime"] == session.operation_time


@pytest.mark.extended
async def test_every_node_reads_its_pinned_shards_whichever_leads_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardedQueries, "_is_large_read", lambda *_: True)
    async with InProcessCluster(3) as world:
        for node in world.ids:
            await world.database(node).create_database(world.request(), f"shop-{node}", {"parts": 3})
            async with connect_driver(world, node, SNAPSHOT) as driver:
                shop = driver[f"shop-{node}"]
                await shop.stock.insert_many(STOCK)
                await shop.orders.insert_one({"_id": 1, "sku": "b"})
                # This brings the node's replicas up to date, so that the snapshot is exact.
                async with transaction(shop):
                    pass
                async with transaction(shop) as session:
                    await mutate_stock(shop)
                    await check_reads_see_snapshot(shop, session)


@pytest.mark.extended
@pytest.mark.usefixtures("either_snapshot")
async def test_a_row_filter_holds_in_a_snapshot(world: InProcessCluster, shop: Any) -> None:
    few = {"filter": {"qty": {"$lt": 3}}}
    await add_user(world, "ada", "root")
    await add_user(world, "bob", grants=parse_grants([{"database": "shop", "verbs": {"read": few, "write": few}}]))
    host, port = next(iter(shop.client.nodes))
    async with AsyncMongoClient(host, port, username="bob", password=PASSWORD) as bob:
        stock = bob.shop.stock
        async with bob.start_session(snapshot=True) as reader, bob.start_session() as writer:
            await writer.start_transaction()
            for _ in range(2):
                for session in (reader, writer):
                    assert await stock.find({}, session=session).to_list() == STOCK[:2]
                    assert await stock.find_one({"_id": "c"}, session=session) is None
                await stock.delete_one({"_id": "b"})
            await stock.update_many({"qty": {"$ne": 2}}, {"$set": {"qty": 0}}, session=writer)
            await writer.commit_transaction()
        assert await stock.distinct("qty") == [0]


# Histories -----------------------------------------------------------------------------------------


class ListAppendWorkload:
    """Clients that read lists and append to them, in transactions and with plain writes."""

    def __init__(self) -> None:
        self.history: list[Operation] = []
        self._clock, self._values = count(), count()

    async def run(self, driver: Any, process: int, transaction_count: int) -> None:
        random = Random(f"{process} {len(self.history)}")
        for _ in range(transaction_count):
            key, other = random.sample("abcde", 2)
            read, append = ["r", key, None], ["append", key, next(self._values)]
            both = [append, ["append", other, next(self._values)]]
            steps = random.choice([[append], [read, ["r", other, None], append], [read, ["r", other, None]], both])
            start = next(self._clock)
            type, seen = await self._run_steps(driver, steps)
            stop = None if type == "info" else next(self._clock)
            self.history.append(operation("txn", steps, start, stop, process=process, type=type, result=seen))

    async def _run_steps(self, driver: Any, steps: list[Any]) -> tuple[str, Any]:
        lists, seen = driver.shop.lists, []
        async with driver.start_session() as session:
            try:
                if len(steps) > 1:
                    await session.start_transaction()
                for f, key, value in steps:
                    if f == "append":
                        await lists.update_one({"_id": key}, {"$push": {"values": value}}, session=session)
                        seen.append([f, key, value])
                    else:
                        seen.append([f, key, (await lists.find_one({"_id": key}, session=session))["values"]])
                if len(steps) > 1:
                    await session.commit_transaction()
            except PyMongoError as error:
                return "fail" if error.has_error_label(TRANSIENT) else "info", None
        return "ok", seen

    async def find_anomalies(self, driver: Any) -> tuple[str, ...]:
        steps, start = [["r", key, None] for key in "abcde"], next(self._clock)
        type, seen = await self._run_steps(driver, steps)
        assert type == "ok"
        last = operation("txn", steps, start, next(self._clock), process=0, type=type, result=seen)
        return check_snapshot_isolation([*self.history, last]).details


async def create_empty_lists(driver: Any) -> None:
    await driver.shop.lists.insert_many([{"_id": key, "values": []} for key in "abcde"])


@pytest.mark.extended
@pytest.mark.parametrize("options", [long_case({}), {"parts": 2}], ids=["one shard", "two shards"])
async def test_concurrent_transactions_are_isolated_while_a_leader_is_lost(options: dict[str, Any]) -> None:
    async with InProcessCluster(3) as world, AsyncExitStack() as stack:
        await world.database("n1").create_database(world.request(), "shop", options)
        record = world.database("n1").record_of("shop")
        assert record is not None
        group = (record.group, *record.parts)[-1]
        await world.wait_until("a leader is known", lambda: world.router("n1").leader_and_applied_index(group)[0])
        leader = world.router("n1").leader_and_applied_index(group)[0]
        drivers = [
            await stack.enter_async_context(connect_driver(world, node, SNAPSHOT))
            for node in world.ids
            if node != leader
        ]
        await create_empty_lists(drivers[0])
        clients = ListAppendWorkload()

        async def lose_leader() -> None:
            await world.wait_until("some are done", lambda: len(clients.history) >= 30)
            await world.kill(leader)

        await asyncio.gather(lose_leader(), *[clients.run(drivers[number % 2], number, 20) for number in range(4)])
        assert await clients.find_anomalies(drivers[0]) == ()
        assert any(one.type == "ok" and len(one.value) == 3 for one in clients.history[40:])


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["reads see the present", "writes are not checked"])
@pytest.mark.usefixtures("undoing")
async def test_the_checker_finds_a_planted_fault(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async def skip_conflict_check(*_: object) -> None:
        """Skip the write conflict check."""

    if fault == "reads see the present":
        monkeypatch.setattr(draft, "rewind", lambda *_: None)
    else:
        monkeypatch.setattr(write_checks, "protect_documents", skip_conflict_check)
    async with connect_driver(world, "n1", SNAPSHOT) as driver:
        await create_empty_lists(driver)
        clients = ListAppendWorkload()
        for _ in range(20):
            await asyncio.gather(*[clients.run(driver, number, 8) for number in range(6)])
            if check_snapshot_isolation(clients.history).details:
                break
        assert await clients.find_anomalies(driver)
