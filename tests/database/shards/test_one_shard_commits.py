"""A shard decides a driver's transaction alone, and every node can still tell whether the commit was applied."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count
from typing import Any

import pytest
from bson import Binary, Int64

from raftdoc.node.wait_table import Hold
from tests.database.resharding.shop import CoordinatorGate, ShopFixture, record_frozen_rejections
from tests.database.shards.costs import SHARD_COUNTS, MeteredDatabase, metered_database

COLLECTIONS: dict[str, dict[str, Any]] = {"orders": {"near": "/"}}
NO_SUCH_TRANSACTION, DUPLICATE_KEY = 251, 11000
OTHER_SESSION = {"id": Binary(bytes(16), 4)}
NODE_JS = {"driver": {"name": "nodejs", "version": "6.0.0"}}


def in_transaction(number: int) -> dict[str, Any]:
    return {"txnNumber": Int64(number), "autocommit": False}


async def begin(shop: MeteredDatabase, number: int, names: list[str], on: str = "n1") -> dict[str, Any]:
    """Insert an order for each name in a new transaction, and return the command that commits it."""
    documents = [{"_id": f"{name}/{number}"} for name in names]
    response = await shop.run(
        "shop", on, insert="orders", documents=documents, startTransaction=True, **in_transaction(number)
    )
    return {"commitTransaction": 1, "recoveryToken": response["recoveryToken"], **in_transaction(number)}


@pytest.mark.parametrize("shard_count", SHARD_COUNTS)
async def test_transaction_in_one_shard_adds_no_entry_to_the_primary_shard(shard_count: int) -> None:
    async with metered_database(shard_count, COLLECTIONS) as shop:
        numbers = count(1)

        async def transact() -> None:
            await shop.run("admin", **await begin(shop, next(numbers), ["ada"]))

        cost = await shop.measure(transact)
        assert (cost.shard_entries, cost.primary_entries) == (1, 0)
        # This driver's transactions are assigned to their node, which takes an entry in some shard.
        await shop.run("admin", hello=1, client=NODE_JS)
        cost = await shop.measure(transact)
        assert (cost.shard_entries, cost.primary_entries) == (2, 0)


@pytest.mark.extended
async def test_every_node_checks_the_writes_of_a_transaction_without_a_trial_and_knows_a_new_index() -> None:
    async with metered_database(5, {"tickets": {"shard_key": "tenant"}}, 5) as shop:
        numbers = count(1)

        async def send(node: str, **command: Any) -> dict[str, Any]:
            number = in_transaction(next(numbers))
            response = await shop.send("shop", node, **command, startTransaction=True, **number)
            await shop.send("admin", node, abortTransaction=1, **number)
            return response

        async def insert(node: str, **document: Any) -> int | None:
            response = await send(node, insert="tickets", documents=[{"_id": 2, "tenant": "a", **document}])
            return response["writeErrors"][0]["code"] if "writeErrors" in response else response.get("code")

        await shop.run(createIndexes="tickets", indexes=[{"key": {"label": "hashed"}, "name": "label"}])
        assert await insert("n1", label=[1]) is not None
        await shop.run(insert="tickets", documents=[{"_id": 1, "tenant": "a", **dict.fromkeys(shop.world.ids, 7)}])
        for node in shop.world.ids:
            assert await insert(node, **{node: 7}) is None
            index = {"key": {"tenant": 1, node: 1}, "name": node, "unique": True}
            await shop.run(createIndexes="tickets", indexes=[index])
            assert await insert(node, **{node: 7}) == await insert(node, _id=1, tenant="b") == DUPLICATE_KEY
            assert await insert(node, **{node: 8}) is None
            assert "shard_query" not in (await shop.measure(partial(insert, node, **{node: 8}))).rpcs


@pytest.mark.parametrize("names", [["ada"], ["ada", "bob", "cy", "dee"]], ids=["one shard", "several"])
@pytest.mark.parametrize(
    "order",
    ["commit recover", "recover commit", "commit recover split", "commit split recover", "recover split commit"],
)
async def test_all_nodes_report_the_same_outcome_of_a_commit(order: str, names: list[str]) -> None:
    async with metered_database(3, COLLECTIONS, 3) as shop:
        commit, codes = await begin(shop, 1, names), []
        for step in [*order.split(), "recover", "commit"]:
            if step == "split":
                await ShopFixture(shop.world).split(5)
            else:
                codes.append((await shop.send("admin", "n1" if step == "commit" else "n2", **commit)).get("code"))
        is_applied = order.startswith("commit")
        assert set(codes) == {None if is_applied else NO_SUCH_TRANSACTION}
        assert len(await shop.run(find="orders")) == (len(names) if is_applied else 0)


@pytest.mark.parametrize("step", ["assignment", "recovery"])
async def test_assignment_and_recovery_wait_for_the_switch_of_a_split(
    step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with metered_database(3, COLLECTIONS, 3) as shop:
        await shop.run("admin", "n2", hello=1, client=NODE_JS)
        await shop.run("admin", **(commit := await begin(shop, 1, ["ada"])))
        gate, fixture = CoordinatorGate(monkeypatch, "drain"), ShopFixture(shop.world)
        await fixture.begin_split(5)
        await gate.reached.wait()
        rejections = record_frozen_rejections(monkeypatch)
        running = asyncio.ensure_future(
            begin(shop, 2, ["bob"], "n2") if step == "assignment" else shop.run("admin", "n2", **commit)
        )
        await shop.world.wait_until("a frozen shard has rejected it", lambda: rejections)
        gate.open()
        await running
        await fixture.wait_for_split_end()


async def test_transaction_that_begins_on_two_nodes_commits_on_neither() -> None:
    async with metered_database(3, COLLECTIONS, 3) as shop:
        for node in ("n1", "n2"):
            await shop.run("admin", node, hello=1, client=NODE_JS)
        commit = await begin(shop, 1, ["ada"])
        insert = {"insert": "orders", "documents": [{"_id": "bob/1"}], "startTransaction": True}
        assert (await shop.send("shop", "n2", **insert, **in_transaction(1)))["code"] == NO_SUCH_TRANSACTION
        assert (await shop.send("admin", **commit))["code"] == NO_SUCH_TRANSACTION


async def test_rejected_commit_is_not_taken_for_applied_after_its_fence_and_a_split(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Let a plain write overtake the transaction, as it can after a change of leader.
    monkeypatch.setattr(Hold, "delays_command", lambda *_: False)
    async with metered_database(3, COLLECTIONS, 3) as shop:
        commit = await begin(shop, 1, ["ada"])
        await shop.world.database("n3").create_document(
            shop.world.request(), "shop", "orders", "ada/1", b'{"_id":"ada/1"}'
        )
        assert not (await shop.send("admin", **commit))["ok"]
        assert (await shop.send("admin", "n2", **commit))["code"] == NO_SUCH_TRANSACTION
        await ShopFixture(shop.world).split(5)
        assert (await shop.send("admin", "n2", **commit))["code"] == NO_SUCH_TRANSACTION


async def test_holds_of_a_transaction_are_spread_over_the_leaders_of_the_shards() -> None:
    async with metered_database(6, COLLECTIONS, 3) as shop:
        names = [f"user{n}" for n in range(30)]
        await begin(shop, 1, names)
        assert all(
            any(each.proposals.waits.holds for each in shop.world.node(id).replicas.values()) for id in shop.world.ids
        )
        for number, name in enumerate(names[:6], 1):
            insert = {"insert": "orders", "documents": [{"_id": f"{name}/1"}], "startTransaction": True}
            response = await shop.send("shop", "n2", **insert, **in_transaction(number), lsid=OTHER_SESSION)
            assert response["codeName"] == "WriteConflict"
