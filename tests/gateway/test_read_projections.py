"""A read depends only on the fields that it has filtered, sorted and returned."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo import AsyncMongoClient

from raftdoc.access.grants import Grant, Verb
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import InvalidRequest, TransactionConflict
from raftdoc.gateway.server import GatewayServer
from tests.database.world import InProcessCluster

from .test_serial_order import CollectionCall, own, run_step
from .users import PASSWORD, add_user

pytestmark = pytest.mark.usefixtures("serializable")

__all__ = ["own"]

SHOP = {"_id": "a/1", "city": "rome", "rank": 1, "tax": {"rate": 1, "due": 1}, "paid": 1}
UPDATES: dict[str, Any] = {"city": "oslo", "rank": 2, "tax.rate": True, "tax.due": 2, "paid": 2, "new": 1}
ROME = {"city": "rome"}


def read(method: str, *arguments: Any, **options: Any) -> CollectionCall:
    return CollectionCall("stock", method, [*arguments], options)


READS = [
    (read("find_one", ROME, {"_id": 0, "tax.rate": 1}), "city tax.rate"),
    (read("find", {}, {"tax": 1}, sort=[("rank", 1)]), "rank tax.rate tax.due"),
    (read("find", {"city": {"$regex": "r"}}, {"paid": 0, "city": 0, "tax.due": 0}), "city rank tax.rate new"),
    (read("find_one", {"_id": "a/1"}, {"paid": 1}), "paid"),
    (read("count_documents", ROME), "city"),
    (read("distinct", "rank", ROME), "city rank"),
    (read("aggregate", [{"$sort": {"rank": 1}}, {"$group": {"_id": 1, "n": {"$sum": "$paid"}}}]), "rank paid"),
    (read("find", ROME, {"share": {"$add": ["$paid", 1]}}), " ".join(UPDATES)),
    (read("aggregate", [{"$project": {"rank": 1}}, {"$unionWith": "stock"}]), " ".join(UPDATES)),
]


async def conflicts(
    own: AsyncClient, driver: Any, step: CollectionCall, update: dict[str, Any], written: str = "b/1"
) -> bool:
    """Return whether an update of the shop, between a transaction's read and its write, causes another run."""
    await own["shop"]["stock"].put(SHOP)
    runs = []

    async def body(database: Any, **session: Any) -> None:
        runs.append(await run_step(database, step, **session))
        if len(runs) == 1:
            await own["shop"]["stock"].update_one({"_id": "a/1"}, update)
        write = CollectionCall("stock" if written == "a/1" else "log", "update_one", [], {"upsert": True})
        await run_step(database, write._replace(arguments=[{"_id": written}, {"$inc": {"n": 1}}]), **session)

    if driver is None:
        await own["shop"].transaction(body)
    else:
        async with driver.start_session() as session:
            await session.with_transaction(lambda session: body(driver.shop, session=session))
    return len(runs) > 1


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("is_driver", [False, True], ids=["client", "driver"])
@pytest.mark.parametrize(("step", "fields"), READS)
@pytest.mark.extended_cases(13)
async def test_update_conflicts_only_if_it_changes_a_field_that_was_read(
    own: AsyncClient, client: Any, is_driver: bool, step: CollectionCall, fields: str
) -> None:
    driver = client if is_driver else None
    found = [path for path, value in UPDATES.items() if await conflicts(own, driver, step, {"$set": {path: value}})]
    assert found == fields.split()


async def test_document_that_is_also_written_is_checked_whole(own: AsyncClient, client: Any) -> None:
    for driver in (None, client):
        assert await conflicts(own, driver, READS[0][0], {"$inc": {"paid": 1}}, written="a/1")


async def test_fields_of_a_row_filter_count_as_read(
    world: InProcessCluster, gateway: GatewayServer, client: Any
) -> None:
    await client.shop.stock.insert_one(SHOP)
    await add_user(world, "ada", "root")
    grants = Grant("shop", "stock", {Verb.READ: ROME}), Grant("shop", "log", {Verb.READ: None, Verb.WRITE: None})
    await add_user(world, "bob", grants=grants)
    async with (
        AsyncMongoClient[Any]("127.0.0.1", gateway.port, username="ada", password=PASSWORD) as root,
        AsyncMongoClient[Any]("127.0.0.1", gateway.port, username="bob", password=PASSWORD) as bob,
        bob.start_session() as session,
    ):
        await root.shop.create_collection("log")
        seen = []

        async def log_rank(session: Any) -> None:
            seen.append(await bob.shop.stock.find_one({}, {"_id": 0, "rank": 1}, session=session))
            await root.shop.stock.update_one({}, {"$set": {"city": "oslo"}})
            await bob.shop.log.insert_one({}, session=session)

        await session.with_transaction(log_rank)
    assert seen == [{"rank": 1}, None]


async def test_http_check_ignores_other_fields_only_with_a_projection(own: AsyncClient) -> None:
    shop = own["shop"]
    await shop["stock"].put(SHOP)
    runs = []

    async def read_rank(txn: Any) -> None:
        await txn["stock"].find_one(ROME, {"rank": 1})
        runs.append(txn.run)

    await shop.transaction(read_rank)
    *_, check = runs[0].checks.values()
    await shop["stock"].update_one({"_id": "a/1"}, {"$inc": {"paid": 1}})
    await shop.commit([], [check])
    with pytest.raises(TransactionConflict):
        await shop.commit([], [{name: value for name, value in check.items() if name != "projection"}])
    for projection in ({}, {"a": 1, "b": 0}, {"a": True}, {"a": [1]}, ["a"], {"a" * 3000: 1}):
        with pytest.raises(InvalidRequest, match="projection must"):
            await shop.commit([], [check | {"projection": projection}])
