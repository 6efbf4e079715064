"""How exact the quotas are across nodes and shards, and that the owner of a database cannot escape its quota."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller
from raftdoc.access.quotas import NO_QUOTA, Quota
from raftdoc.auth.accounts import UserChange
from raftdoc.errors import AccessDenied, Conflict, InvalidRequest, QuotaExceeded, TooManyConnections
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from tests.database.resharding.shop import ShopFixture, encode_document
from tests.database.world import InProcessCluster
from tests.gateway.users import add_user, admin_request

NODES = ("n1", "n2", "n3")
RATE = 50
QUOTA_BYTES = 40_000
PADDING = "x" * 1000
INDEX = {"name": "n", "fields": {"n": 1}}


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster() as world:
        yield world


async def elapse(duration_s: float) -> None:
    """Let virtual time pass."""
    await asyncio.wait([asyncio.get_running_loop().create_future()], timeout=duration_s)


async def put(world: InProcessCluster, id: str, *, on: str = "n1", name: str = "shop", by: str = "") -> bool:
    """Write a document of about 1,000 bytes. Return False if the quota rejects it."""
    request, document = request_of(world, by) if by else world.request(), encode_document(id, padding=PADDING)
    with suppress(QuotaExceeded):
        await world.database(on).put_document(request, name, "orders", id, document, if_match=None, if_none_match=False)
        return True
    return False


async def counted_bytes(world: InProcessCluster, on: str = "n1") -> int:
    size = (await world.database(on).database_info(world.request(), "shop")).counted_bytes
    assert size is not None
    return size


def caller_of(world: InProcessCluster, user: str) -> Caller:
    access = world.database("n1").access
    return access.finish_login(user, access.get_scram_keys(user, ""), "", is_right=True)


def request_of(world: InProcessCluster, user: str) -> Request:
    return world.request()._replace(caller=caller_of(world, user))


async def findings_of(world: InProcessCluster) -> dict[str, str]:
    health = await world.database("n2").diagnostics.health.evaluate(world.request())
    return {finding.code: finding.text for finding in health.findings if finding.code.startswith("quota")}


def metrics_of(world: InProcessCluster) -> list[str]:
    lines = [line for run in world.processes.values() for line in run.registry.format_exposition().splitlines()]
    return [line for line in lines if line.startswith("raftdoc_quota") and not line.endswith(" 0")]


# Size -----------------------------------------------------------------------------------------------


async def test_a_single_group_never_exceeds_its_quota_whichever_nodes_write(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {}, quota={"bytes": QUOTA_BYTES})
    await asyncio.gather(*(put(world, f"o{number}", on=NODES[number % 3]) for number in range(60)))
    assert QUOTA_BYTES - 1100 < await counted_bytes(world) <= QUOTA_BYTES

    await elapse(1)
    assert "of its quota of 40000 bytes" in (await findings_of(world))["quota_nearly_full"]
    count, ratio = metrics_of(world)
    assert count == "raftdoc_quota_nearly_full_databases 1"
    assert ratio.startswith('raftdoc_quota_used_ratio{database="shop"} 0.9')

    leader = await world.wait_for_leader()
    await world.kill(leader)
    survivor = next(node for node in NODES if node != leader)
    await world.wait_for_leader()
    assert not await put(world, "late", on=survivor)


@pytest.mark.extended
async def test_shards_exceed_the_quota_only_by_what_they_write_between_two_exchanges(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": 3}, quota={"bytes": QUOTA_BYTES})
    for number in range(50):
        await put(world, f"o{number}", on=NODES[number % 3])
        await elapse(0.1)
    # At most half a second's worth, which is five documents.
    assert QUOTA_BYTES - 1100 < await counted_bytes(world) <= QUOTA_BYTES + 5 * 1100

    # Deletes in any shard free space for all of them.
    for number in range(15):
        await world.database("n1").delete_document(world.request(), "shop", "orders", f"o{number}", if_match=None)
    await elapse(1)
    assert all([await put(world, f"p{number}") for number in range(6)])

    # A burst is bounded by the free space in each shard, and nothing is accepted afterwards.
    await elapse(1)
    free_bytes = QUOTA_BYTES - await counted_bytes(world)
    await asyncio.gather(*(put(world, f"q{number}", on=NODES[number % 3]) for number in range(60)))
    assert await counted_bytes(world) <= QUOTA_BYTES + 2 * free_bytes * 17 // 16
    await elapse(1)
    assert not any([await put(world, f"r{number}") for number in range(9)])
    assert list(await findings_of(world)) == ["quota_exceeded"]


@pytest.mark.extended
async def test_a_database_over_its_quota_is_split_and_stays_limited(world: InProcessCluster) -> None:
    shop = ShopFixture(world)
    ids = await shop.create(1, 50)
    await shop.database.create_index(shop.request(), "shop", "orders", INDEX)
    await elapse(1)
    await shop.database.change_quota(shop.request(), "shop", {"bytes": 1000})
    await shop.split(3)
    assert not any([await put(world, f"p{number}") for number in range(9)])
    assert (await shop.database.collection_info(shop.request(), "shop", "orders")).document_count == len(ids)
    assert [
        each.info.definition.state for each in await shop.database.list_indexes(shop.request(), "shop", "orders")
    ] == ["ready"]


async def test_a_group_that_misses_a_change_of_the_quota_catches_up(world: InProcessCluster) -> None:
    await world.create()
    # This is what remains if the node that changes a quota dies before it has told the groups.
    command = commands.change_quota("shop", {"bytes": 1}, commands.QuotaSubject.EXISTING, may_raise=True)
    await world.router("n1").write(CATALOG_GROUP, command, world.request().deadline_ns, has_key=True)
    await elapse(1)
    assert not await put(world, "a")


@pytest.mark.extended
async def test_an_idle_sharded_database_with_a_quota_writes_nothing(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": 2}, quota={"bytes": QUOTA_BYTES})
    await put(world, "a")
    await elapse(2)
    before = [replica.machine.applied_index for replica in world.node("n1").replicas.values()]
    await elapse(3)
    assert [replica.machine.applied_index for replica in world.node("n1").replicas.values()] == before


# Who may change a quota -------------------------------------------------------------------------------


async def test_an_owner_can_lower_its_quota_but_not_escape_it() -> None:
    async with InProcessCluster(1) as world:
        database, quota = world.database("n1"), Quota(bytes=500, requests_per_s=9)
        await add_user(world, "ada", "root")
        await add_user(world, "bob", "owner@shop*")

        async def assert_limited(name: str) -> None:
            assert (await database.database_info(request_of(world, "bob"), name)).quota == quota
            assert not await put(world, "a", name=name, by="bob")

        await database.create_database(admin_request(world), "shop", {}, quota={"bytes": 600, "requests_per_s": 9})
        await database.change_quota(request_of(world, "bob"), "shop", {"bytes": 500})
        raising: list[Any] = [{"bytes": 501}, {"bytes": None}, {"bytes": 1, "requests_per_s": None}]
        for change in raising:
            with pytest.raises(AccessDenied, match="needs the right admin"):
                await database.change_quota(request_of(world, "bob"), "shop", change)

        await database.drop_database(request_of(world, "bob"), "shop")
        for change in raising:
            with pytest.raises(AccessDenied):
                await database.create_database(request_of(world, "bob"), "shop", {}, quota=change)
        await database.create_database(request_of(world, "bob"), "shop", {})
        await assert_limited("shop")

        await database.rename_database(request_of(world, "bob"), "shop", "shop2")
        await assert_limited("shop2")
        await database.create_database(request_of(world, "bob"), "shop.restoring", {})
        await assert_limited("shop.restoring")
        await database.create_database(request_of(world, "bob"), "shop3", {})
        await database.rename_database(request_of(world, "bob"), "shop3", "shop")
        await assert_limited("shop")

        # What an administrator drops or renames leaves no quota behind.
        await database.drop_database(request_of(world, "bob"), "shop.restoring")
        await database.drop_database(admin_request(world), "shop")
        await database.rename_database(admin_request(world), "shop2", "store")
        assert world.processes[NodeId("n1")].directory.catalog.quotas == {"store": quota}


async def test_the_name_of_a_restore_gets_its_quota_although_a_drop_overtakes_the_creation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await add_user(world, "ada", "root")
        await add_user(world, "bob", "owner@shop*")
        await database.create_database(admin_request(world), "shop", {}, quota={"bytes": 500})
        await database.create_database(request_of(world, "bob"), "shop.restoring", {})
        create = database.components.catalog.create

        async def drop_and_create(*arguments: Any) -> Any:
            await database.drop_database(request_of(world, "bob"), "shop.restoring")
            return await create(*arguments)

        monkeypatch.setattr(database.components.catalog, "create", drop_and_create)
        await database.create_database(request_of(world, "bob"), "shop.restoring", {})
        assert not await put(world, "a", name="shop.restoring", by="bob")


async def test_a_failed_creation_changes_no_quota() -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        with pytest.raises(InvalidRequest):
            await database.create_database(world.request(), "shop", {"parts": 0}, quota={"bytes": 1})
        await database.create_database(world.request(), "shop", {})
        with pytest.raises(Conflict, match="another quota"):
            await database.create_database(world.request(), "shop", {}, quota={"bytes": 1})
        assert (await database.database_info(world.request(), "shop")).quota == NO_QUOTA


# Rates and connections --------------------------------------------------------------------------------


async def flood(
    world: InProcessCluster, duration_s: float, *, retrying: Iterable[str] = (), waiting: Iterable[str] = ()
) -> Counter[str]:
    """Send as many requests as are admitted, like HTTP clients and like drivers. Return their number by kind."""
    admitted: Counter[str] = Counter()

    async def retry(node: str) -> None:
        while True:
            admitted["retrying"] += world.database(node).traffic.admit("shop", None, 1000)[0]
            await elapse(0.01)

    async def wait(node: str) -> None:
        traffic = world.database(node).traffic
        while True:
            if not traffic.try_admit_in_order("shop", None):
                await traffic.wait_for_admission("shop", None)
            admitted["waiting"] += 1

    tasks = [asyncio.create_task(each) for each in (*map(retry, retrying), *map(wait, waiting))]
    await elapse(duration_s)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    return admitted


async def test_one_node_admits_the_rate_and_a_burst_of_one_second(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {}, quota={"requests_per_s": RATE})
    assert 4 * RATE - 2 <= (await flood(world, 3, retrying=["n1"])).total() <= 4 * RATE
    assert "of the requests of the database shop" in (await findings_of(world))["quota_throttling"]
    (throttled,) = metrics_of(world)
    assert throttled.startswith('raftdoc_quota_throttled_total{limit="database_rate"}')


@pytest.mark.extended
async def test_the_rate_holds_for_all_nodes_together_and_starves_no_kind_of_client(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {}, quota={"requests_per_s": RATE})
    await elapse(1)
    admitted = await flood(world, 10, retrying=NODES[:2], waiting=[*NODES[1:]] * 4)
    assert 9 * RATE <= admitted.total() <= (10 + 2 * len(NODES)) * RATE
    assert min(admitted["retrying"], admitted["waiting"]) > RATE


async def test_waiting_and_retrying_clients_of_one_node_share_the_rate(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {}, quota={"requests_per_s": RATE})
    admitted = await flood(world, 4, retrying=["n1"], waiting=["n1"] * 4)
    assert admitted.total() <= 6 * RATE
    assert min(admitted["retrying"], admitted["waiting"]) > 1.5 * RATE


async def test_a_user_without_rights_does_not_use_the_rate_of_a_database(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {}, quota={"requests_per_s": 1})
    await add_user(world, "ada", "root")
    await add_user(world, "eve", "owner@other")
    traffic = world.database("n1").traffic
    assert traffic.admit("shop", caller_of(world, "eve"), 5) == (5, None)
    assert traffic.admit("shop", caller_of(world, "ada"), 5)[0] == 1


@pytest.mark.extended
async def test_connections_count_on_all_nodes_until_they_close_or_their_node_dies(world: InProcessCluster) -> None:
    await add_user(world, "ada", "root")
    change = UserChange(quota={"connections": 2})
    await world.database("n1").accounts.set_user(admin_request(world), "ada", change, must_exist=True)
    ada, (one, two, three) = caller_of(world, "ada"), [world.database(node).traffic for node in NODES]
    two.add_connection("a", ada)
    three.add_connection("b", ada)
    for waited_s in (0.6, 10):
        await elapse(waited_s)
        with pytest.raises(TooManyConnections, match="quota of 2 connections"):
            one.add_connection("c", ada)
    two.remove_connection("a")
    await elapse(0.6)
    one.add_connection("c", ada)
    await world.kill(NodeId("n3"))
    await elapse(6.1)
    one.add_connection("d", ada)
