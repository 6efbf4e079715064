"""A transaction that reads one shard needs no other, and still sees one state if it reads more."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import pytest
from bson import Int64

from raftdoc.database.updates.shard_search import ShardedSearch
from tests.database.shards.costs import SHARD_COUNTS, Cost, MeteredDatabase, metered_database

KEYED = {"shard_key": "tenant"}
TENANTS = [f"t{n}" for n in range(8)]
DUPLICATE_KEY = 11000


class Driver:
    """Runs one transaction after another on a node."""

    def __init__(self, shop: MeteredDatabase, node: str) -> None:
        self._shop, self._node = shop, node
        self._numbers = count(1000 * int(node[1:]))  # All drivers share one session.
        self._fields: dict[str, Any] = {}

    def begin(self) -> None:
        self._fields = {"txnNumber": Int64(next(self._numbers)), "autocommit": False, "startTransaction": True}

    async def send(self, database: str = "shop", /, **command: Any) -> dict[str, Any]:
        response = await self._shop.send(database, self._node, **command, **self._fields)
        self._fields.pop("startTransaction", None)
        return response

    async def run(self, database: str = "shop", /, **command: Any) -> Any:
        response = await self.send(database, **command)
        assert (response["ok"], response.get("writeErrors")) == (1, None), response
        return response["cursor"]["firstBatch"] if "cursor" in response else response

    async def read(self, tenant: str, *, by_id: bool) -> int | None:
        """Return a tenant's version, or None if the transaction has to run again."""
        response = await self.send(find="accounts", filter={"tenant": tenant, **({"_id": tenant} if by_id else {})})
        if response.get("errorLabels") == ["TransientTransactionError"]:
            return None
        return int(response["cursor"]["firstBatch"][0]["version"])

    async def open_ticket(self) -> None:
        self.begin()
        await self.run(find="accounts", filter={"tenant": "t0"})
        await self.run(findAndModify="accounts", query={"tenant": "t0", "_id": "t0"}, update={"$inc": {"tickets": 1}})
        number = self._fields["txnNumber"]
        await self.run(
            insert="tickets", documents=[{"tenant": "t0", "number": number, "code": f"{self._node}{number}"}]
        )
        await self.run("admin", commitTransaction=1)


@asynccontextmanager
async def help_desk(shard_count: int, node_count: int = 1) -> AsyncIterator[MeteredDatabase]:
    async with metered_database(shard_count, {"accounts": KEYED, "tickets": KEYED}, node_count) as shop:
        keys = {"number": {"tenant": 1, "number": 1}, "code": {"code": 1}}
        await shop.run(
            createIndexes="tickets", indexes=[{"name": name, "key": key, "unique": True} for name, key in keys.items()]
        )
        await shop.run(insert="accounts", documents=[{"_id": each, "tenant": each, "version": 0} for each in TENANTS])
        yield shop


async def raise_versions(shop: MeteredDatabase, tenants: list[str]) -> None:
    for tenant in tenants:
        await shop.run(update="accounts", updates=[{"q": {"tenant": tenant}, "u": {"$inc": {"version": 1}}}])


@pytest.mark.extended
async def test_transaction_of_one_tenant_has_the_same_rpcs_with_any_number_of_shards() -> None:
    costs: list[Cost] = []
    for shard_count in SHARD_COUNTS:
        async with help_desk(shard_count) as shop:
            costs.append(await shop.measure(Driver(shop, "n1").open_ticket, 1))
            assert shop.record.group not in shop.groups_asked
    assert all(cost.rpcs == costs[0].rpcs for cost in costs), costs
    # The commit, the binding of the new id, and two claims, of which some may share an entry.
    assert all(cost.shard_entries <= 4 and not cost.primary_entries for cost in costs), costs


@pytest.mark.extended
@pytest.mark.parametrize("by_id", [True, False])
async def test_shard_that_is_read_late_is_as_it_was_at_the_first_read(by_id: bool) -> None:
    # Each node lacks a replica of some shard, and follows others.
    async with help_desk(4, 4) as shop:
        for version, node in enumerate(shop.world.ids):
            driver = Driver(shop, node)
            driver.begin()
            assert await driver.read("t0", by_id=by_id) == 2 * version
            await raise_versions(shop, TENANTS)
            assert [await driver.read(tenant, by_id=by_id) for tenant in TENANTS[:4]] == [2 * version] * 4
            await raise_versions(shop, TENANTS)
            assert [await driver.read(tenant, by_id=by_id) for tenant in TENANTS] == [2 * version] * len(TENANTS)
            await driver.run("admin", commitTransaction=1)


@pytest.mark.parametrize("holder", TENANTS[:3])
async def test_old_duplicate_in_another_shard_is_no_conflict(holder: str) -> None:
    async with help_desk(4) as shop:
        await shop.run(insert="tickets", documents=[{"tenant": holder, "number": 1, "code": "taken"}])
        driver = Driver(shop, "n1")
        driver.begin()
        await driver.read("t0", by_id=False)
        response = await driver.send(insert="tickets", documents=[{"tenant": "t0", "number": 2, "code": "taken"}])
        assert response["writeErrors"][0]["code"] == DUPLICATE_KEY


async def test_write_to_a_keyed_document_that_was_deleted_since_the_snapshot_is_a_conflict() -> None:
    async with help_desk(4) as shop:
        driver = Driver(shop, "n1")
        driver.begin()
        await driver.read("t0", by_id=False)
        await shop.run(delete="accounts", deletes=[{"q": {"tenant": "t0"}, "limit": 0}])
        statement = {"q": {"tenant": "t0", "_id": "t0"}, "u": {"$inc": {"version": 1}}}
        assert (await driver.send(update="accounts", updates=[statement]))["codeName"] == "WriteConflict"


QUERIES: dict[str, dict[str, Any]] = {
    "find": {"find": "accounts", "filter": {"tenant": "t0"}},
    "count": {"aggregate": "accounts", "pipeline": [{"$match": {"tenant": "t0"}}, {"$count": "n"}], "cursor": {}},
    "distinct": {"distinct": "accounts", "key": "_id", "query": {"tenant": "t0"}},
}


@pytest.mark.parametrize(
    ("query", "node_count"), [*[(name, 1) for name in QUERIES], pytest.param("find", 4, marks=pytest.mark.extended)]
)
async def test_read_of_all_shards_costs_no_run_although_an_earlier_result_has_changed(
    query: str, node_count: int
) -> None:
    """After a write, a rerun can make an object mapper skip that write."""
    async with help_desk(4, node_count) as shop:
        for node in shop.world.ids:
            # The node learns the shard key.
            await shop.run("shop", node, find="tickets")
            driver, ticket = Driver(shop, node), {"tenant": "t0", "number": node, "code": node}
            driver.begin()
            await driver.run(**QUERIES[query])
            await driver.run(insert="tickets", documents=[{"_id": node, **ticket}])
            await driver.run(
                update="tickets", updates=[{"q": {"tenant": "t0"}, "u": {"$inc": {"n": 1}}, "multi": True}]
            )
            # Some of the other tenants share the shard.
            others = [{**ticket, "_id": node + each, "tenant": each, "code": node + each} for each in TENANTS[1:]]
            await shop.run(insert="tickets", documents=others)
            await shop.run(insert="accounts", documents=[{"_id": node, "tenant": "t0", "version": -1}])
            assert await driver.run(find="accounts", filter={"_id": node, "version": -1}) == []
            await driver.run("admin", commitTransaction=1)
            assert len(await shop.run(find="tickets", filter={"code": node, "n": 1})) == 1


async def test_query_by_a_unique_value_finds_it_while_a_transaction_moves_it_to_another_shard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with help_desk(4, 2) as shop:
        await shop.run(insert="tickets", documents=[{"_id": each, "tenant": each, "code": each} for each in TENANTS])
        locate, driver, holders = ShardedSearch.locate_claim, Driver(shop, "n2"), [*TENANTS]

        async def locate_then_move(*arguments: Any) -> Any:
            found = await locate(*arguments)
            if arguments[0] is not shop.world.database("n1").components.sharded_search:
                return found
            driver.begin()
            for tenant, code in ((holders.pop(0), f"old{len(holders)}"), (holders[0], "t0")):
                statement = {"q": {"tenant": tenant, "_id": tenant}, "u": {"$set": {"code": code}}}
                await driver.run(update="tickets", updates=[statement])
            await driver.run("admin", commitTransaction=1)
            return found

        monkeypatch.setattr(ShardedSearch, "locate_claim", locate_then_move)
        while len(holders) > 4:
            moved_count = len(holders)
            assert await shop.run(
                aggregate="tickets", pipeline=[{"$match": {"code": "t0"}}, {"$count": "n"}], cursor={}
            )
            assert len(holders) < moved_count
