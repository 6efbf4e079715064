"""Every writer waits for the open transaction of a driver that has written its document, through whichever node."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import cycle, pairwise, takewhile
from typing import Any

import pytest
from bson import Binary, Int64

from raftdoc.database.updates.cross_shard import ShardedSingleUpdates
from raftdoc.database.updates.one_document import FirstMatchUpdate
from raftdoc.database.waits.leader import LEASE_NS
from raftdoc.database.waits.reservation import DocumentReservation
from raftdoc.database.waits.rpcs import TAKE_WRITE_INTENTS
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.levels import Feature
from raftdoc.limits import NS_PER_S
from raftdoc.node import proposals
from tests.database.transactions import test_turns
from tests.database.transactions.test_turns import Conflict, Driver, Shop, also_keyed, build_stock, increment, shop
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

__all__ = ["shop"]

LEASE_S = LEASE_NS / NS_PER_S
ADD = {"$inc": {"n": 10}}
PIPELINE = [{"$set": {"n": {"$add": ["$n", 10]}}}]
PLAIN_WRITES: dict[str, dict[str, Any]] = {
    "by id": {"updates": [{"q": {"_id": "a"}, "u": ADD}]},
    "by filter": {"updates": [{"q": {"_id": {"$lt": "b"}}, "u": PIPELINE}]},
    "many": {"updates": [{"q": {}, "u": ADD, "multi": True}]},
    "unordered bulk": {"updates": [{"q": {"_id": id}, "u": ADD} for id in "abcd"], "ordered": False},
    "sorted": {"updates": [{"q": {}, "u": ADD, "sort": {"_id": 1}}]},
}
unsharded = pytest.mark.parametrize("shop", [1], indirect=True)


def close_connection(driver: Driver) -> None:
    driver._transport._connection.connection_lost(None)


def count_holds(world: InProcessCluster) -> int:
    return sum(len(each.proposals.waits.holds) for id in world.ids for each in world.node(id).replicas.values())


@also_keyed
@pytest.mark.parametrize("name", PLAIN_WRITES)
async def test_plain_write_through_any_node_waits_for_the_transaction_that_has_written_its_document(
    shop: Shop, name: str
) -> None:
    owner = shop.connect()
    await owner.write("a", 1)
    writes = [asyncio.ensure_future(shop.connect().send(update="stock", **PLAIN_WRITES[name])) for _ in shop.world.ids]
    await let_pass(3 * LEASE_S)
    assert not any(each.done() for each in writes)
    await owner.commit()
    await asyncio.gather(*writes)
    assert await shop.connect().read("a") == 31
    await let_pass(0.1)
    assert count_holds(shop.world) == 0


@unsharded
async def test_waiting_writes_share_the_log_entry_of_the_commit_that_they_wait_for(shop: Shop) -> None:
    def get_last_index() -> int:
        return shop.world.database("n1").components.directory.database_replica("shop").core.last_index

    owner = shop.connect()
    await owner.write("a", 1)
    writes = [shop.connect().send(update="stock", **PLAIN_WRITES["by id"]) for _ in shop.world.ids]
    writing = asyncio.gather(*writes)
    await let_pass(0.2)
    index = get_last_index()
    await owner.commit()
    await writing
    assert await shop.connect().read("a") == 31
    await let_pass(0.2)
    assert get_last_index() == index + 1


@unsharded
async def test_later_statements_extend_the_hold_of_the_first_on_the_leader(shop: Shop) -> None:
    counts = []
    for owner in [shop.connect() for _ in shop.world.ids]:
        for id in "bca":
            await owner.write(id, 1)
        counts.append(count_holds(shop.world))
        write = asyncio.ensure_future(shop.connect().send(update="stock", **PLAIN_WRITES["by id"]))
        await let_pass(3 * LEASE_S)
        assert not write.done()
        await owner.commit()
        await write
        await let_pass(0.1)
        assert (await shop.connect().read("a"), count_holds(shop.world)) == (11, 0)
    assert min(counts) == 1


@pytest.mark.parametrize("shop", [3], indirect=True)
async def test_retryable_update_by_filter_waits_for_several_request_timeouts(shop: Shop) -> None:
    owner, client = shop.connect(), shop.connect()
    await client.send(update="stock", updates=[{"q": {"_id": "a"}, "u": {"$set": {"color": "red"}}}])
    await owner.write("a", 1)
    key = {"lsid": {"id": Binary(b"r" * 16, 4)}, "txnNumber": Int64(1)}
    write = asyncio.ensure_future(client.send(update="stock", updates=[{"q": {"color": "red"}, "u": ADD}], **key))
    await let_pass(2.2 * GatewaySettings().request_timeout_ms / 1000)
    await owner.commit()
    await write
    assert await shop.connect().read("a") == 11


@also_keyed
@pytest.mark.parametrize("way", ["update", "txn"])
async def test_write_that_waits_until_its_deadline_is_not_applied_and_can_be_retried(shop: Shop, way: str) -> None:
    owner, writes = shop.connect(), [{"collection": "stock", "update": {"_id": id, "update": ADD}} for id in "abcd"]
    await owner.write("a", 1)
    path, body = "collections/stock/update", {"filter": {"_id": "a"}, "update": ADD}
    arguments = ("txn", {"writes": writes}) if way == "txn" else (path, body)
    for _ in shop.world.ids:
        client = shop.connect("http")
        _, error = await client.send("POST", f"dbs/shop/{arguments[0]}", arguments[1], "Raftdoc-Timeout: 1200ms\r\n")
        assert (error["code"], error["outcome"], error["retryable"]) == ("deadline_exceeded", "not_applied", True)
    await owner.commit()
    assert await shop.connect().read("a") == 1


@unsharded
async def test_waiting_writes_take_no_slot_and_delay_no_write_of_another_document(shop: Shop) -> None:
    owner = shop.connect()
    await owner.write("a", 1)
    views = asyncio.gather(*(shop.connect().count_view() for _ in range(6)))
    others = [shop.connect().send(update="stock", updates=[{"q": {"_id": "b"}, "u": ADD}]) for _ in range(6)]
    writing = asyncio.gather(*others)
    await let_pass(LEASE_S / 4)
    assert (writing.done(), views.done()) == (True, False)
    assert not any(shop.world.node(id).admission.count_requests() for id in shop.world.ids)
    await owner.commit()
    await views


@unsharded
async def test_waiting_writes_leave_room_in_the_queue_for_the_holder(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals, "BLOCKED_MAX", 2)
    owner = shop.connect()
    await owner.write("a", 1)
    body = {"filter": {"_id": "a"}, "update": ADD}
    sent = [shop.connect("http").send("POST", "dbs/shop/collections/stock/update", body) for _ in range(5)]
    writing = asyncio.gather(*sent)
    await let_pass(LEASE_S / 4)
    await owner.commit()
    assert [body.get("code") for _, body in await writing].count("over_budget") >= 3


@pytest.mark.parametrize("lost", ["connection", "node"])
async def test_vanished_driver_blocks_no_plain_write(shop: Shop, lost: str) -> None:
    owner, viewer = shop.connect(), shop.connect()
    await owner.write("a", 1)
    if lost == "node":
        await shop.world.kill(owner.gateway._database.node)
    else:
        close_connection(owner)
    await viewer.count_view(maxTimeMS=8000)


@unsharded
@pytest.mark.parametrize("is_balanced", [True, False])
async def test_closed_connection_aborts_its_transaction_only_behind_a_load_balancer(
    shop: Shop, is_balanced: bool
) -> None:
    owner, successor = shop.connect_to_one_node("driver", 2)
    await owner.send(hello=1, loadBalanced=is_balanced)
    await owner.write("a", 1)
    close_connection(owner)
    assert (await successor.send(serverStatus=1))["transactions"]["currentOpen"] == int(not is_balanced)
    owner._transport = successor._transport
    (result,) = await asyncio.gather(owner.commit(), return_exceptions=True)
    assert (isinstance(result, Conflict), await shop.connect().read("a")) == (is_balanced, int(not is_balanced))


@also_keyed
@pytest.mark.parametrize("name", PLAIN_WRITES)
async def test_plain_write_gets_through_a_stream_of_transactions(shop: Shop, name: str) -> None:
    async def buy(ids: str) -> None:
        client = shop.connect()
        while not write.done():
            await increment(client, ids)

    async def write_later() -> None:
        await let_pass(0.1)
        await shop.connect().send(update="stock", **PLAIN_WRITES[name], maxTimeMS=1500)

    write = asyncio.ensure_future(write_later())
    await asyncio.gather(write, *map(buy, ["ab", "ac", "a", "cd"]))


@also_keyed
async def test_update_does_not_starve_while_transactions_keep_taking_its_match(shop: Shop) -> None:
    mover, move_count = shop.connect(), 0
    await shop.connect().send(update="stock", updates=[{"q": {"_id": "a"}, "u": {"$set": {"n": 1}}}])

    async def move() -> None:
        nonlocal move_count
        while not updating.done():
            mover.begin()
            with suppress(Conflict):
                await mover.write("abcd"[move_count % 4], 0)
                await mover.write("abcd"[(move_count + 1) % 4], 1)
                await let_pass(0.05)
                await mover.commit()
                move_count += 1

    async def update() -> None:
        for _ in shop.world.ids:
            await let_pass(0.02)
            await shop.connect().send(update="stock", updates=[{"q": {"n": 1}, "u": {"$inc": {"views": 1}}}])

    updating = asyncio.ensure_future(update())
    await asyncio.gather(updating, move())
    assert move_count < 20


async def test_updates_whose_match_a_transaction_moves_send_no_command_that_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    commit, commits = FirstMatchUpdate.commit, list[object]()
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {})
        shop = Shop(world)
        await shop.connect().send(insert="stock", documents=[{"_id": id, "n": int(id == "a")} for id in "ab"])
        monkeypatch.setattr(FirstMatchUpdate, "commit", lambda *args: commits.append(args) or commit(*args))
        mover, update = shop.connect(), {"q": {"n": 1}, "u": {"$inc": {"views": 1}}}
        await mover.write("a", 0)
        await mover.write("b", 1)
        views = [asyncio.ensure_future(shop.connect().send(update="stock", updates=[update])) for _ in range(4)]
        await let_pass(LEASE_S)
        await mover.commit()
        assert [each["n"] for each in await asyncio.gather(*views)] == [1] * 4
        found = await shop.connect().send(find="stock", filter={"views": 4})
        assert [each["_id"] for each in found["cursor"]["firstBatch"]] == ["b"]
        assert (len(commits), count_holds(world)) == (4, 0)


@pytest.mark.parametrize("parts", [1, 3])
async def test_writers_wait_and_make_progress_at_the_previous_cluster_version(parts: int) -> None:
    async with InProcessCluster(3, old=["n3"], old_level=Feature.WAIT_TABLES - 1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
        shop = Shop(world)
        await shop.connect().send(insert="stock", documents=[build_stock(id) for id in "ab"])
        await test_plain_write_through_any_node_waits_for_the_transaction_that_has_written_its_document(shop, "by id")
        await asyncio.gather(*(increment(shop.connect(), ids) for ids in ("ab", "ba", "ab")))
        assert await shop.connect().read("a") == 34
        for kind in ("driver", "http"):
            await test_turns.test_transaction_commits_among_a_stream_of_plain_writes(shop, kind)


@unsharded
async def test_write_intent_of_the_previous_release_conflicts_only_while_its_owner_is_writing(shop: Shop) -> None:
    database, is_writing = shop.world.database("n1"), [True]
    database.waits.create_open_writer("shop", "old", 1, (1,), lambda: is_writing[0])

    async def intend(session: str, age: int) -> bool:
        owner, dispatcher = ("n1", session, 1, (age,)), database.components.dispatcher
        return await dispatcher.dispatch_to_node("n2", TAKE_WRITE_INTENTS, shop.world.request(), owner, [b"digest"])

    assert [await intend("old", 1), await intend("young", 2)] == [True, False]
    is_writing[0] = False
    assert await intend("young", 2)


async def test_update_loses_at_most_one_target_to_the_transactions_that_move_its_match(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    change, losses = ShardedSingleUpdates.change, list[int]()
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 3})
        shop = Shop(world)
        client, mover = shop.connect(), shop.connect()
        await client.send(insert="stock", documents=[{"_id": id, "n": int(id == "a")} for id in "abcd"])
        monkeypatch.setattr(
            ShardedSingleUpdates, "change", lambda *args: losses.append(args[-1].total) or change(*args)
        )

        async def count_views() -> None:
            for _ in range(10):
                update = {"q": {"n": 1}, "u": {"$inc": {"views": 1}}}
                assert (await client.send(update="stock", updates=[update]))["n"] == 1

        views = asyncio.ensure_future(count_views())
        for current, following in takewhile(lambda _: not views.done(), pairwise(cycle("abcd"))):
            while True:
                mover.begin()
                with suppress(Conflict):
                    await mover.write(current, 0)
                    await mover.write(following, 1)
                    await mover.commit()
                    break
        await views
    assert set(losses) == {1}


@unsharded
async def test_release_of_a_reservation_on_another_node_does_not_end_the_next_one(shop: Shop) -> None:
    world = shop.world
    database = world.database(min({"n1", "n2"} - {await world.wait_for_leader()}))
    reservation = DocumentReservation(database.waits, world.request(), "shop", "stock")
    for _ in range(2):
        reservation.release()
        await reservation.reserve_collection([database.record_of("shop").group])
    await let_pass(0.1)
    assert count_holds(world) == 1
