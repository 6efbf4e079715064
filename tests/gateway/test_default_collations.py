"""A default collation applies to requests without one, and no collation widens a row filter or a view."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo import AsyncMongoClient, UpdateOne
from pymongo.errors import DuplicateKeyError, OperationFailure

from raftdoc.access.grants import Grant, Verb
from raftdoc.client.client import AsyncClient
from raftdoc.database.default_collations import DefaultCollations
from raftdoc.gateway.server import GatewayServer
from tests.database.world import InProcessCluster

from .test_serial_order import own
from .users import PASSWORD, add_user

__all__ = ["own"]

FOLDED = {"locale": "en", "strength": 2}
SIMPLE = {"locale": "simple"}
COUNT = {"$inc": {"n": 1}}
TEAS = [{"_id": "a", "sku": "Tea"}, {"_id": "B", "sku": "tea"}, {"_id": "c", "sku": "ink"}]


async def collect_ids(cursor: Any) -> list[Any]:
    return [each["_id"] async for each in cursor]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("is_behind", [False, True], ids=["known", "behind"])
async def test_a_request_without_a_collation_uses_the_collections_default(
    own: AsyncClient, client: Any, monkeypatch: pytest.MonkeyPatch, is_behind: bool
) -> None:
    if is_behind:
        monkeypatch.setattr(DefaultCollations, "has_default", lambda *_: None)
    teas = await client.shop.create_collection("teas", collation=FOLDED)
    await teas.insert_many(TEAS)
    assert await collect_ids(teas.find().sort("_id").batch_size(1)) == ["a", "B", "c"]
    assert await teas.count_documents({"sku": "TEA"}) == await own["shop"]["teas"].count_documents({"sku": "TEA"}) == 2
    assert await teas.count_documents({"sku": "TEA"}, collation=SIMPLE) == 0
    assert (await teas.update_many({"sku": "TEA"}, COUNT)).modified_count == 2
    assert (await teas.update_one({"_id": "A"}, COUNT, upsert=True)).modified_count == 1
    assert (await teas.update_one({"sku": "INK"}, COUNT)).modified_count == 1
    assert (await teas.bulk_write([UpdateOne({"_id": id}, COUNT) for id in "AbC"])).modified_count == 3
    assert await teas.distinct("n") == [2, 3]
    assert await own["shop"]["teas"].get("A") is None
    await own["shop"]["teas"].patch("a", {"n": 0})
    assert (await own["shop"]["teas"].update_one({"_id": "A"}, COUNT, collation=SIMPLE)).matched_count == 0
    if not is_behind:
        assert await collect_ids(teas.find({"_id": "A"})) == ["a"]


@pytest.mark.extended
async def test_among_ids_equal_under_a_collation_the_exact_match_comes_first(own: AsyncClient, client: Any) -> None:
    people, names, folded = client.shop.people, ["ADA", "Ada", "ada"], {"collation": FOLDED}
    await people.insert_many([{"_id": name} for name in names])
    assert await collect_ids(people.find({"_id": "Ada"}, batch_size=1, **folded)) == ["Ada", "ADA", "ada"]
    assert await collect_ids(people.find({"_id": "ada"}, **folded).skip(1)) == ["ADA", "Ada"]
    for name in names:
        assert await people.find_one({"_id": name}, **folded) == await own["shop"]["people"].find_one({"_id": name})
        await people.replace_one({"_id": name}, {"_id": name, "name": name}, **folded)
    for filter in {"_id": "Ada"}, {"$and": [{"_id": "Ada"}]}, {"$expr": {"$eq": ["$_id", "Ada"]}}:
        assert (await people.find_one(filter, **folded))["name"] == "Ada"
        assert (await people.find_one_and_update(filter, COUNT, **folded))["name"] == "Ada"
    async with client.start_session() as session, await session.start_transaction():
        await people.delete_one({"_id": "Ada"}, session=session, **folded)
    await people.delete_one({"_id": "ada"}, **folded)
    assert await people.find({"_id": "ada"}, **folded).to_list() == [{"_id": "ADA", "name": "ADA"}]


async def test_an_id_that_equals_another_under_the_default_collation_is_a_duplicate(client: Any) -> None:
    people = await client.shop.create_collection("people", collation=FOLDED)
    await people.insert_one({"_id": "ada"})
    with pytest.raises(DuplicateKeyError, match=r'index: _id_ dup key: \{ _id: "Ada"'):
        await people.insert_one({"_id": "Ada"})
    async with client.start_session() as session, await session.start_transaction():
        with pytest.raises(DuplicateKeyError, match="index: _id_"):
            await people.insert_one({"_id": "ADA"}, session=session)
        await session.abort_transaction()
    await people.drop_indexes()
    assert list(await people.index_information()) == ["_id_"]
    assert await people.find().to_list() == [{"_id": "ada"}]


async def test_an_index_inherits_the_collation_of_its_collection(client: Any) -> None:
    teas = await client.shop.create_collection("teas", collation=FOLDED)
    await teas.create_index("sku", unique=True)
    await teas.create_index("code", unique=True, collation=SIMPLE)
    await teas.insert_many([{"_id": 1, "sku": "Tea", "code": "x"}, {"_id": 2, "sku": "Ink", "code": "X"}])
    with pytest.raises(DuplicateKeyError):
        await teas.insert_one({"sku": "TEA"})
    assert await collect_ids(teas.find({"code": "x"})) == [1, 2]
    await client.shop.news.insert_one({"sku": "TEA", "n": 1})
    merge = [{"$unset": "_id"}, {"$merge": {"into": "teas", "on": "sku"}}]
    with pytest.raises(OperationFailure, match="collation"):
        await client.shop.news.aggregate(merge)
    await client.shop.news.aggregate(merge, collation=FOLDED)
    assert await collect_ids(teas.find({"n": 1})) == [1]


async def test_a_view_can_be_queried_only_with_its_own_collation(client: Any, orders: Any) -> None:
    await orders.insert_many(TEAS)
    stages = [{"$match": {"sku": "tea"}}]
    exact = await client.shop.create_collection("exact", viewOn="orders", pipeline=stages)
    folded = await client.shop.create_collection("folded", viewOn="orders", pipeline=stages, collation=FOLDED)
    assert (await collect_ids(exact.find()), await collect_ids(folded.find().sort("_id"))) == (["B"], ["a", "B"])
    for read in (exact.distinct("_id", collation=FOLDED), orders.aggregate([{"$unionWith": "folded"}])):
        with pytest.raises(OperationFailure) as refusal:
            await read
        assert refusal.value.code == 167


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("is_default", [False, True], ids=["named", "default"])
@pytest.mark.parametrize("is_driver", [False, True], ids=["client", "driver"])
@pytest.mark.usefixtures("serializable")
async def test_a_transactions_read_check_covers_values_equal_under_its_collation(
    own: AsyncClient, client: Any, is_driver: bool, is_default: bool
) -> None:
    await own["shop"].create_collection("teas", {"collation": FOLDED} if is_default else {})
    asked, counts = {} if is_default else {"collation": FOLDED}, list[int]()

    async def run_transaction_body(database: Any, **session: Any) -> None:
        for number in range(8):
            written = database["teas"].insert_one({"_id": number, "sku": "tea" if number else "ink"}, **session)
            if is_driver:
                await written
        counts.append(await database["teas"].count_documents({"sku": "TEA"}, **asked, **session))
        if len(counts) == 1:
            await own["shop"]["teas"].insert_one({"sku": "Tea"})

    if is_driver:
        async with client.start_session() as session:
            await session.with_transaction(lambda session: run_transaction_body(client.shop, session=session))
    else:
        await own["shop"].transaction(run_transaction_body)
    assert counts == [7, 8]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("is_default", [False, True], ids=["named", "default"])
async def test_no_collation_widens_a_row_filter(
    own: AsyncClient, client: Any, world: InProcessCluster, gateway: GatewayServer, is_default: bool
) -> None:
    await own["shop"].create_collection("teas", {"collation": FOLDED} if is_default else {})
    await client.shop.teas.insert_many([{"_id": 1, "owner": "bob"}, {"_id": 2, "owner": "BOB"}])
    await client.shop.teas.create_index("owner", collation=FOLDED)
    await client.shop.create_collection("shown", viewOn="teas", pipeline=[], collation=FOLDED)
    his: Any = {"owner": "bob"}
    await add_user(world, "ada", "root")
    grants = Grant("shop", "teas", {Verb.READ: his, Verb.WRITE: his}), Grant("shop", "shown", {Verb.READ: his})
    await add_user(world, "bob", grants=grants)
    asked: Any = {} if is_default else {"collation": FOLDED}
    async with AsyncMongoClient[Any]("127.0.0.1", gateway.port, username="bob", password=PASSWORD) as bob:
        teas, join = bob.shop.teas, {"from": "teas", "localField": "owner", "foreignField": "owner", "as": "j"}
        assert await collect_ids(teas.find({"owner": "Bob"}, **asked)) == [1]
        assert await teas.count_documents({"owner": "Bob"}, hint="owner_1", **asked) == 1
        assert await collect_ids(await teas.aggregate([{"$lookup": join}, {"$unwind": "$j"}], **asked)) == [1]
        assert (await teas.update_many({"owner": "Bob"}, COUNT, **asked)).matched_count == 1
        assert await teas.find_one_and_delete({"_id": 2}, **asked) is None
        assert (await teas.find_one_and_update({}, COUNT, sort=[("_id", -1)], **asked))["_id"] == 1
        async with bob.start_session() as session, await session.start_transaction():
            assert (await teas.delete_many({"owner": "Bob"}, session=session, **asked)).deleted_count == 1
        with pytest.raises(OperationFailure, match="row filter"):
            await bob.shop.shown.find_one()
