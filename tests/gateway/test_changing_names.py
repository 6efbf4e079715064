"""A transaction does not commit what it read while its database's name was unused or meant another database."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

import pytest
import pytest_asyncio
from pymongo import IndexModel
from pymongo.errors import OperationFailure

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client import cursor
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import InvalidRequest, NotFound
from raftdoc.database.shards.queries import ShardedQueries
from raftdoc.errors import OutcomeUnknown
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

AWAY = [("shop", "away")]
SWAP = [*AWAY, ("twin", "shop")]
STOCK = [{"_id": "ink", "qty": 3}, {"_id": "pen", "qty": 5}]


async def read_then_write(collection: str, txn: Any) -> None:
    """Make the client expect writers, whose queries read the present instead of a snapshot."""
    for _ in range(3):
        await txn[collection].count_documents()
    txn["log"].put(collection, {})


@pytest_asyncio.fixture(params=[{}, {"parts": 3}], ids=["one part", "three parts"])
async def own(request: Any, world: InProcessCluster) -> AsyncIterator[AsyncClient]:
    server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    async with AsyncClient([f"http://127.0.0.1:{server.port}"]) as own:
        for name in ("shop", "twin"):
            await (await own.create_database(name, request.param)).keep_changes(old=True)
        for name in ("stock", "shelf"):
            await own["shop"][name].insert_many(STOCK)
            await own["shop"].transaction(partial(read_then_write, name))
        for name in ("stock", "spare"):
            await own["twin"][name].put("ink", {"qty": 100})
        yield own
    await server.close(drain_s=5)


@pytest.fixture
def rename_during(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that temporarily renames databases during the nth query, counting from 1."""
    database = world.database("n1")
    run_query, numbers = database.run_as_given, count(1)

    async def run(number: int, renames: list[tuple[str, str]], *arguments: Any, **options: Any) -> Any:
        due = renames if next(numbers) == number else []
        for name, to in due:
            await database.rename_database(world.request(), name, to)
        try:
            return await run_query(*arguments, **options)
        finally:
            for name, to in reversed(due):
                await database.rename_database(world.request(), to, name)

    return lambda number, renames: monkeypatch.setattr(database, "run_as_given", partial(run, number, renames))


@pytest.mark.parametrize(("method", "argument"), [("get", "ada"), ("count_documents", {})])
async def test_a_transaction_that_found_its_database_missing_is_not_committed(
    own: AsyncClient, method: str, argument: Any
) -> None:
    async def book(txn: Any) -> None:
        with suppress(NotFound):
            assert not await getattr(txn["guests"], method)(argument)
        await (await own.create_database("hotel"))["guests"].put("ada", {"room": 1})
        txn["guests"].put("ada", {"room": 2})

    with pytest.raises(NotFound, match="hotel"):
        await own["hotel"].transaction(book)
    assert await own["hotel"]["guests"].distinct("room") == [1]


@pytest.mark.parametrize(("name", "renames"), [("stock", AWAY), ("stock", SWAP), ("shelf", SWAP)])
async def test_a_transaction_whose_cursor_lost_its_collection_is_not_committed(
    own: AsyncClient, rename_during: Any, monkeypatch: pytest.MonkeyPatch, name: str, renames: Any
) -> None:
    async def clear(txn: Any) -> None:
        with suppress(NotFound, InvalidRequest):
            async for document in txn[name].find():
                txn[name].delete_one({"_id": document["_id"]})

    monkeypatch.setattr(cursor, "PAGE_DOCUMENTS_MAX", 1)
    rename_during(2, renames)
    with pytest.raises((NotFound, InvalidRequest)):
        await own["shop"].transaction(clear)
    assert await own["shop"][name].find().to_list() == STOCK


async def test_a_get_shows_the_updated_document_that_the_commit_stores(own: AsyncClient, rename_during: Any) -> None:
    async def add(txn: Any) -> Any:
        txn["stock"].update_one({"_id": "ink"}, {"$inc": {"qty": 1}})
        return await txn["stock"].get("ink")

    rename_during(1, SWAP)
    assert await own["shop"].transaction(add) == await own["shop"]["stock"].get("ink") == {"_id": "ink", "qty": 4}


@pytest.mark.parametrize(("number", "renames"), [(2, AWAY), (2, SWAP), (3, SWAP)])
@pytest.mark.parametrize(("joined", "documents"), [("stock", STOCK), ("spare", [])])
async def test_each_query_for_the_pipeline_of_a_missing_collection_is_checked(
    own: AsyncClient, client: Any, rename_during: Any, number: int, renames: Any, joined: str, documents: Any
) -> None:
    async def read(session: Any) -> Any:
        return await (await client.shop.missing.aggregate([{"$unionWith": joined}], session=session)).to_list()

    await own["twin"].create_collection("shelf")
    rename_during(number, renames)
    async with client.start_session() as session:
        assert await session.with_transaction(read) == documents


@pytest.mark.parametrize(
    "rule",
    [
        {"create": "people", "validator": {"$jsonSchema": {"required": ["name"]}}},
        {"createIndexes": "people", "indexes": [{"key": {"name": 1}, "name": "name", "unique": True}]},
    ],
)
@pytest.mark.usefixtures("serializable")
async def test_a_transaction_that_sets_a_schema_conflicts_with_a_concurrent_drop(
    own: AsyncClient, client: Any, rule: dict[str, Any]
) -> None:
    await client.shop.command(rule)
    async with client.start_session() as session:
        await session.start_transaction()
        await client.shop.command(rule, session=session)
        await client.shop.people.drop()
        await client.shop.people.insert_many([{}, {}], session=session)
        with pytest.raises(OperationFailure, match="WriteConflict"):
            await session.commit_transaction()
    assert await client.shop.people.count_documents({}) == 0


@pytest.mark.parametrize("own", [{"parts": 3}], indirect=True)
@pytest.mark.parametrize("is_undone", [False, True])
@pytest.mark.parametrize("number", [1, 2], ids=["before the join", "after the join"])
async def test_a_sharded_join_and_its_check_use_the_same_database(
    world: InProcessCluster, own: AsyncClient, monkeypatch: pytest.MonkeyPatch, number: int, is_undone: bool
) -> None:
    ask, numbers, rename = ShardedQueries._query_shards, count(1), world.database("n1").rename_database
    pipeline, seen = [{"$unionWith": "stock"}], []

    async def query_then_swap(*arguments: Any) -> Any:
        answers = await ask(*arguments)
        for name, to in SWAP if next(numbers) == number else ():
            await rename(world.request(), name, to)
        return answers

    async def read(txn: Any) -> None:
        seen.append(await txn["stock"].aggregate(pipeline))
        for name, to in reversed(SWAP) if is_undone and len(seen) == 1 else ():
            await rename(world.request(), to, name)

    monkeypatch.setattr(ShardedQueries, "_query_shards", query_then_swap)
    await own["shop"].transaction(read)
    assert seen[0] in (STOCK * 2, [{"_id": "ink", "qty": 100}] * 2)
    assert seen[-1] == await own["shop"]["stock"].aggregate(pipeline)


async def test_a_page_read_from_a_swapped_in_database_reruns_the_transaction(
    own: AsyncClient, rename_during: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read(txn: Any) -> Any:
        txn["shelf"].put("red", {})
        return await txn["stock"].find().to_list()

    monkeypatch.setattr(cursor, "PAGE_DOCUMENTS_MAX", 1)
    rename_during(2, SWAP)
    assert await own["shop"].transaction(read) == STOCK


@pytest.mark.parametrize("method", ["bind_to_database", "drop_index"])
async def test_a_multi_index_command_does_not_touch_a_swapped_in_database(
    own: AsyncClient, client: Any, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    async def call_then_swap(*arguments: Any) -> Any:
        result = await act(*arguments)
        monkeypatch.setattr(database, method, act)
        for name, to in SWAP:
            await database.rename_database(world.request(), name, to)
        return result

    for name in ("shop", "twin"):
        await client[name].stock.create_indexes([IndexModel("a"), IndexModel("b")])
    database, stock = world.database("n1"), client.shop.stock
    act = getattr(database, method)
    monkeypatch.setattr(database, method, call_then_swap)
    more = [IndexModel("a"), IndexModel("c")]
    with pytest.raises(OperationFailure, match="shop"):
        await (
            stock.create_indexes(more)
            if method == "bind_to_database"
            else client.shop.command("dropIndexes", "stock", index="*")
        )
    assert sorted(await stock.index_information()) == ["_id_", "a_1", "b_1"]


@pytest.mark.parametrize(
    "command",
    [{"dropIndexes": "stock", "index": "*"}, {"createIndexes": "stock", "indexes": [{"key": {"c": 1}, "name": "c"}]}],
    ids=["drop", "create"],
)
async def test_a_command_changes_indexes_only_in_the_database_where_it_listed_them(
    own: AsyncClient, client: Any, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, command: Any
) -> None:
    async def list_and_swap(*arguments: Any) -> Any:
        monkeypatch.setattr(database, "list_indexes", list_indexes)
        found = await list_indexes(*arguments)
        for name, to in SWAP:
            await database.rename_database(world.request(), name, to)
        return found

    await client.shop.stock.create_index("a")
    await client.twin.stock.create_indexes([IndexModel("a"), IndexModel("b")])
    database = world.database("n1")
    list_indexes = database.list_indexes
    monkeypatch.setattr(database, "list_indexes", list_and_swap)
    with pytest.raises(OperationFailure, match="shop"):
        await client.shop.command(command)
    assert sorted(await client.shop.stock.index_information()) == ["_id_", "a_1", "b_1"]


def swap_before_sizes(world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Swap the database names after the catalog lookup, but before the shard sizes are fetched."""

    async def swap_then_get_sizes(*arguments: Any) -> Any:
        monkeypatch.undo()
        for name, to in SWAP:
            await database.rename_database(world.request(), name, to)
        return await database.components.metadata.get_shard_sizes(*arguments)

    database = world.database("n1")
    monkeypatch.setattr(database.components.metadata, "get_shard_sizes", swap_then_get_sizes)


@pytest.mark.parametrize("own", [{"parts": 3}], indirect=True)
async def test_a_unique_index_can_be_created_in_a_database_swapped_in_midway(
    own: AsyncClient, client: Any, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    swap_before_sizes(world, monkeypatch)
    await client.shop.people.create_index("name", unique=True)
    assert (await client.shop.people.index_information())["name_1"]["unique"]


async def test_a_settings_change_does_not_return_another_databases_settings(
    own: AsyncClient, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    swap_before_sizes(world, monkeypatch)
    with pytest.raises(NotFound) as raised:
        await own["shop"].keep_changes(old=False)
    assert raised.value.outcome == "applied"


@pytest.mark.parametrize("method", ["commit_transaction", "get_request_status"])
async def test_a_commit_is_not_denied_if_its_database_is_renamed_during_the_outcome_lookup(
    client: Any, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    async def rename_then_call(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(database, method, act)
        await database.rename_database(world.request(), "shop", "away")
        return await act(*arguments, **options)

    database = world.database("n1")
    act = getattr(database, method)
    async with client.start_session() as session:
        await session.with_transaction(lambda _: client.shop.stock.insert_one({}, session=session))
        # Simulate the driver retrying the commit on a node that does not know the transaction.
        monkeypatch.setattr(TransactionRegistry, "find", lambda *_: None)
        monkeypatch.setattr(database, method, rename_then_call)
        await session.commit_transaction()
    assert await client.away.stock.count_documents({}) == 1


@pytest.mark.parametrize(("is_done", "reads"), [(False, False), (True, False), (True, True)])
@pytest.mark.parametrize("renames", [AWAY, SWAP], ids=["away", "swap"])
async def test_a_transaction_is_applied_once_after_a_lost_response_and_a_database_rename(
    own: AsyncClient,
    client: Any,
    world: InProcessCluster,
    monkeypatch: pytest.MonkeyPatch,
    is_done: bool,
    reads: bool,
    renames: Any,
) -> None:
    async def lose_and_rename(request: Any, name: str, checks: Any, writes: Any, **options: Any) -> Any:
        if not writes:
            return await commit(request, name, checks, writes, **options)
        monkeypatch.undo()
        if is_done:
            await commit(request, name, checks, writes, **options)
        for names in renames:
            await database.rename_database(world.request(), *names)
        raise OutcomeUnknown("the leader was lost")

    async def place_order(session: Any) -> None:
        if reads:
            await client.shop.stock.find_one(session=session)
        await client.shop.orders.insert_one({}, session=session)

    database = world.database("n1")
    commit = database.commit_transaction
    monkeypatch.setattr(database, "commit_transaction", lose_and_rename)
    async with client.start_session() as session:
        await session.with_transaction(place_order)
    assert [await client[name].orders.count_documents({}) for name in ("away", "shop")] == [is_done, not is_done]


@pytest.mark.parametrize("renames", [AWAY, SWAP], ids=["away", "swap"])
async def test_a_commit_creates_no_index_in_another_database_that_took_the_name(
    own: AsyncClient, client: Any, world: InProcessCluster, renames: Any
) -> None:
    async with client.start_session() as session:
        await session.start_transaction()
        await client.shop.spare.create_index("at", expireAfterSeconds=1, session=session)
        for names in renames:
            await world.database("n1").rename_database(world.request(), *names)
        with pytest.raises(OperationFailure) as refused:
            await session.commit_transaction()
    assert refused.value.has_error_label("TransientTransactionError")
    assert "at_1" not in await client.shop.spare.index_information()
