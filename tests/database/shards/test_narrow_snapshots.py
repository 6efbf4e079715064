"""Transactions that read one shard take their snapshots only there, and still see one state if they read more."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import pytest
from bson import Int64

from raftdoc.database.interactive.snapshot_isolation import NARROW_STREAK_MIN
from tests.database.shards.costs import SHARD_COUNTS, Cost, MeteredDatabase, metered_database

KEYED = {"shard_key": "tenant"}
TENANTS = [f"t{n}" for n in range(8)]
DUPLICATE_KEY, IMMUTABLE_FIELD = 11000, 66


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

    async def begin_narrow(self) -> None:
        # In the first one, the node may still have to learn the shard key.
        for _ in range(1 + NARROW_STREAK_MIN):
            self.begin()
            await self.read("t0", by_id=False)
            await self.run("admin", commitTransaction=1)
        self.begin()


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
            costs.append(await shop.measure(Driver(shop, "n1").open_ticket, NARROW_STREAK_MIN))
            assert shop.record.group not in shop.groups_asked
    assert all(cost.rpcs == costs[0].rpcs for cost in costs), costs
    # The commit, the binding of the new id, and two claims, of which some may share an entry.
    assert all(cost.shard_entries <= 4 and not cost.primary_entries for cost in costs), costs


@pytest.mark.extended
@pytest.mark.parametrize("by_id", [True, False])
@pytest.mark.parametrize("changed", [[], TENANTS[1:], TENANTS], ids=["none", "others", "all"])
async def test_narrow_snapshot_never_mixes_two_states(changed: list[str], by_id: bool) -> None:
    # A node with a replica of the shard pins its state. The fourth node has none, and uses the shard's change log.
    async with help_desk(4, 4) as shop:
        shard = shop.world.database("n1").find_shard("shop", "accounts", b"", b'{"tenant":"t0"}')
        for node in {shard in shop.world.node(id).replicas: id for id in shop.world.ids}.values():
            driver = Driver(shop, node)
            await driver.begin_narrow()
            first = await driver.read("t0", by_id=by_id)
            await raise_versions(shop, changed)
            assert await driver.read("t0", by_id=by_id) == first
            seen = []
            for tenant in TENANTS[1:]:
                seen.append(await driver.read(tenant, by_id=by_id))
                if seen[-1] is None:
                    break
            if changed == TENANTS:
                assert seen == [first] * (len(seen) - 1) + [None]
            elif not changed:
                assert seen == [first] * len(seen)
            elif seen[-1] is not None:
                # The snapshot has moved, and so has not shown any of these documents before its change.
                assert seen == [each["version"] for each in await shop.run(find="accounts", skip=1)]
            if seen[-1] is None:
                # The rerun has a snapshot of all shards.
                driver.begin()
                first = await driver.read("t0", by_id=by_id)
                await raise_versions(shop, TENANTS[:2])
                assert None not in (first, await driver.read(TENANTS[-1], by_id=by_id))
            await driver.run("admin", commitTransaction=1)


@pytest.mark.parametrize("holder", TENANTS[:3])
async def test_old_duplicate_is_no_conflict_for_a_narrow_snapshot(holder: str) -> None:
    async with help_desk(4) as shop:
        await shop.run(insert="tickets", documents=[{"tenant": holder, "number": 1, "code": "taken"}])
        driver = Driver(shop, "n1")
        await driver.begin_narrow()
        await driver.read("t0", by_id=False)
        response = await driver.send(insert="tickets", documents=[{"tenant": "t0", "number": 2, "code": "taken"}])
        assert response["writeErrors"][0]["code"] == DUPLICATE_KEY


async def test_change_of_a_shard_key_in_a_transaction_is_rejected_at_its_statement() -> None:
    async with help_desk(4) as shop:
        driver = Driver(shop, "n1")
        driver.begin()
        statement = {"q": {"tenant": "t0", "_id": "t0"}, "u": {"$set": {"tenant": "t1"}}}
        assert (await driver.send(update="accounts", updates=[statement]))["writeErrors"][0]["code"] == IMMUTABLE_FIELD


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


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize(
    ("query", "node_count"), [*[(name, 1) for name in QUERIES], pytest.param("find", 4, marks=pytest.mark.extended)]
)
async def test_narrow_snapshot_costs_a_run_only_if_a_result_has_changed(
    query: str, node_count: int, is_changed: bool
) -> None:
    """After a write, a rerun can make an object mapper skip that write."""
    async with help_desk(4, node_count) as shop:
        for node in shop.world.ids:
            # The node learns the shard key.
            await shop.run("shop", node, find="tickets")
            driver, ticket = Driver(shop, node), {"tenant": "t0", "number": node, "code": node}
            await driver.begin_narrow()
            await driver.run(**QUERIES[query])
            await driver.run(insert="tickets", documents=[{"_id": node, **ticket}])
            await driver.run(
                update="tickets", updates=[{"q": {"tenant": "t0"}, "u": {"$inc": {"n": 1}}, "multi": True}]
            )
            # Some of the other tenants share the shard.
            others = [{**ticket, "_id": node + each, "tenant": each, "code": node + each} for each in TENANTS[1:]]
            await shop.run(insert="tickets", documents=others)
            if is_changed:
                await shop.run(insert="accounts", documents=[{"_id": node, "tenant": "t0", "version": 0}])
            response = await driver.send(find="accounts", filter={"version": -1})
            assert response.get("errorLabels") == (["TransientTransactionError"] if is_changed else None)
            if not is_changed:
                await driver.run("admin", commitTransaction=1)
                assert len(await shop.run(find="tickets", filter={"code": node, "n": 1})) == 1


async def test_snapshots_stay_wide_once_a_second_shard_was_read_after_a_write() -> None:
    async with help_desk(4) as shop:
        driver = Driver(shop, "n1")
        for number, changed in enumerate([[], TENANTS]):
            await driver.begin_narrow()
            await driver.read("t0", by_id=False)
            await driver.run(
                insert="tickets", documents=[{"_id": number, "tenant": "t0", "number": number, "code": number}]
            )
            await raise_versions(shop, changed)
            assert [await driver.read(tenant, by_id=False) for tenant in TENANTS] == [0] * len(TENANTS)
            await driver.run("admin", commitTransaction=1)
