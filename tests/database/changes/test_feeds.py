"""Tests for feeds on in-process nodes: any node can resume a feed where another node stopped."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson
import pytest

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.database.changes import feeds
from raftdoc.database.changes.batches import BATCH_BYTES, ChangeFeedEvent, FeedBatch, read_batch
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.tail import ChangeLogTail
from raftdoc.database.changes.token import FeedPosition, encode_token
from raftdoc.database.files.versions import build_delete
from raftdoc.errors import Compacted, DatabaseReplaced, DeadlineExceeded, InvalidRequest, NotFound
from raftdoc.ids import NodeId
from raftdoc.limits import MIB
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.commands import ChangesAction, set_changes
from tests.database.world import DayOffsetClock, InProcessCluster

ORDERS = FeedScopeParameters("orders")


async def put(
    world: InProcessCluster, node: str, id: str, document: dict[str, Any], collection: str = "orders"
) -> None:
    body = orjson.dumps({"_id": id, **document})
    await world.database(node).put_document(
        world.request(), "shop", collection, id, body, if_match=None, if_none_match=False
    )


def has_waiting_feed(world: InProcessCluster, node: str) -> bool:
    """Return whether a feed on the node is waiting for the next change."""
    replica = world.processes[NodeId(node)].directory.database_replica("shop")
    return replica is not None and bool(replica.reads.applying)


def knows_its_staleness(world: InProcessCluster, node: str) -> bool:
    process = world.processes[NodeId(node)]
    replica = process.directory.database_replica("shop")
    return replica is not None and process.node.staleness.staleness_ms(replica, process.node.clock.now_ns()) is not None


async def stop_change_log(world: InProcessCluster) -> None:
    replica = world.processes[NodeId("n1")].directory.database_replica("shop")
    assert replica is not None
    deadline_ns = world.request().deadline_ns
    await world.router("n1").write(replica.group, set_changes(ChangesAction.STOP), deadline_ns, has_key=True)


class Feed:
    """A feed reader that resumes from its last token on whichever node is given."""

    def __init__(
        self, world: InProcessCluster, subject: FeedScopeParameters = ORDERS, since: FeedStart = "now"
    ) -> None:
        self._world = world
        self._subject = subject
        self.since = since

    async def next(self, node: str, wait_ms: int = 5000) -> list[ChangeFeedEvent]:
        database = self._world.database(node)
        told: FeedBatch = await database.follow_feed(
            self._world.request(), "shop", FeedScope(self._subject), self.since, wait_ms=wait_ms
        )
        self.since = encode_token(told.epoch, FeedScope(self._subject).name, told.batch.reached)
        return list(told.batch.events)


def summarize(events: list[ChangeFeedEvent]) -> list[tuple[str, str]]:
    return [(event.operation, orjson.loads(event.id) if event.id else "") for event in events]


async def create_shop(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {})


async def test_a_feed_continues_on_any_node() -> None:
    async with InProcessCluster(3) as world:
        await create_shop(world)
        feed = Feed(world)
        assert await feed.next("n1", 0) == []
        for number, node in enumerate(["n2", "n3", "n1", "n2"]):
            await put(world, node, str(number), {"n": number})
            assert summarize(await feed.next(node)) == [("insert", str(number))]


async def test_delete_event_has_the_id_exactly_as_it_was_written_in_the_document() -> None:
    day = {"$date": "2020-01-01T00:00:00Z"}
    ids: list[Any] = [day, 1.0, 2, "a,}", {"$numberDecimal": "8.00"}, {"day": day, 'a"},\\': [{}, 1.0]}, {}]
    async with InProcessCluster(1) as world:
        await create_shop(world)
        feed, database = Feed(world), world.database("n1")
        await feed.next("n1", 0)
        for id in ids:
            for rest in ({}, {"n": {}}):
                body = orjson.dumps({"_id": id, **rest})
                await database.put_document(
                    world.request(), "shop", "orders", id, body, if_match=None, if_none_match=False
                )
                await database.delete_document(world.request(), "shop", "orders", id, if_match=None)
            events = await feed.next("n1")
            assert [event.id for event in events] == [orjson.dumps(id)] * 4
            assert [event.document for event in events[1::2]] == [None, None]


async def test_starting_a_feed_on_a_database_being_dropped_raises_not_found() -> None:
    async with InProcessCluster(3) as world:
        await create_shop(world)
        record = world.processes[NodeId("n1")].directory.database_record("shop")
        assert record is not None
        close = commands.close_database("shop")
        await world.router("n1").write(record.group, close, world.request().deadline_ns, has_key=True)
        with pytest.raises(NotFound, match="database"):
            await Feed(world).next("n1", 0)


async def test_waiting_readers_wake_on_a_matching_change_or_on_shutdown() -> None:
    async with InProcessCluster(3) as world:
        await create_shop(world)
        feeds = [
            Feed(world, subject)
            for subject in (ORDERS, ORDERS, FeedScopeParameters("orders", {"n": 1}), FeedScopeParameters("carts"))
        ]
        for feed in feeds:
            await feed.next("n2", 0)
        waiting = [asyncio.ensure_future(feed.next("n2")) for feed in feeds]
        await world.wait_until("they wait", lambda: has_waiting_feed(world, "n2"))
        await put(world, "n1", "a", {"n": 1})
        assert [summarize(await task) for task in waiting[:3]] == [[("insert", "a")]] * 3
        world.database("n2").end_feeds()
        assert await waiting[3] == []
        assert await feeds[3].next("n2") == [], "a node that stops keeps nobody waiting"


async def test_node_without_a_replica_forwards_feed_reads() -> None:
    async with InProcessCluster(4) as world:
        await create_shop(world)
        (node,) = set(world.ids) - set(world.processes[NodeId("n1")].directory.database_record("shop").replicas)
        feed = Feed(world, FeedScopeParameters(None, {"n": {"$in": [1, 2]}}), "documents")
        await put(world, node, "a", {"n": 1, "list": [1, {"a": []}]})
        assert summarize(await feed.next(node, 0)) == [("insert", "a"), ("ready", "")]
        waiting = asyncio.ensure_future(feed.next(node))
        await put(world, node, "a", {"n": 3})
        assert summarize(await waiting) == [("leave", "a")]


async def test_log_entry_above_the_rpc_size_limit_passes_through_a_node_without_a_replica(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftdoc.routing.rpc.client.ANSWERS_BYTES_MAX", 300_000)
    async with InProcessCluster(4) as world:
        await create_shop(world)
        (node,) = set(world.ids) - set(world.processes[NodeId("n1")].directory.database_record("shop").replicas)
        for id in "abcd":
            await put(world, node, id, {"text": "x" * 100_000})
        feed = Feed(world, FeedScopeParameters("orders", with_old=True))
        await feed.next(node, 0)
        writes = [build_delete("orders", id) for id in "abcd"]
        await world.database(node).commit_transaction(world.request(), "shop", [], writes, bytes_max=MIB)
        assert summarize(await feed.next(node)) == [("delete", id) for id in "abcd"]


async def test_feed_on_a_lagging_replica_waits_instead_of_moving_backwards() -> None:
    async with InProcessCluster(3) as world:
        await create_shop(world)
        leader = await world.wait_for_leader("shop")
        behind, other = [id for id in world.ids if id != leader]
        feed = Feed(world)
        await feed.next(leader, 0)
        for id in (leader, other):
            world.hub.cut(behind, id)
        await put(world, leader, "a", {"n": 1})
        assert summarize(await feed.next(leader)) == [("insert", "a")]
        token = feed.since
        assert await feed.next(behind, 20) == []
        assert feed.since == token
        await put(world, leader, "b", {"n": 1})
        waiting = asyncio.ensure_future(feed.next(behind))
        world.hub.heal()
        assert summarize(await waiting) == [("insert", "b")]


async def test_feed_on_a_partitioned_node_raises_instead_of_reporting_no_changes(monkeypatch) -> None:
    monkeypatch.setattr(feeds, "STALENESS_MS_MAX", 50)
    async with InProcessCluster(3) as world:
        await create_shop(world)
        leader = await world.wait_for_leader("shop")
        lost, other = [id for id in world.ids if id != leader]
        feed = Feed(world)
        await feed.next(leader, 0)
        await world.wait_until("it knows how old its state is", lambda: knows_its_staleness(world, lost))
        for id in (leader, other):
            world.hub.cut(lost, id)
        await put(world, leader, "a", {"n": 1})
        # The node cannot forward the read to another replica either.
        with pytest.raises(DeadlineExceeded, match="has lost the leader"):
            await feed.next(lost, 200)
        assert summarize(await feed.next(other)) == [("insert", "a")]


async def test_token_is_rejected_after_the_database_is_dropped_and_recreated() -> None:
    async with InProcessCluster(1) as world:
        await create_shop(world)
        feed = Feed(world)
        await feed.next("n1", 0)
        await world.database("n1").drop_database(world.request(), "shop")
        with pytest.raises(NotFound):
            await feed.next("n1")
        await create_shop(world)
        with pytest.raises(DatabaseReplaced):
            await feed.next("n1")


async def begin_epoch(world: InProcessCluster, node: str = "n1") -> None:
    """Record in the database that the tail of its log was lost, as `raftdoc cluster recover` does."""
    replica = world.processes[NodeId(node)].directory.database_replica("shop")
    assert replica is not None
    await world.router(node).write(replica.group, commands.begin_epoch(1000), world.request().deadline_ns, has_key=True)


async def test_token_from_before_a_recovery_is_rejected() -> None:
    async with InProcessCluster(3) as world:
        await create_shop(world)
        before, after = Feed(world), Feed(world)
        await before.next("n1", 0)
        await begin_epoch(world)
        await after.next("n1", 0)
        await put(world, "n1", "a", {"n": 1})
        with pytest.raises(DatabaseReplaced, match="has lost"):
            await before.next("n2")
        assert summarize(await after.next("n2")) == [("insert", "a")]


async def test_replica_that_lags_behind_a_recovery_rejects_only_tokens_from_before_it() -> None:
    async with InProcessCluster(3) as world:
        await create_shop(world)
        leader = await world.wait_for_leader("shop")
        behind, other = [id for id in world.ids if id != leader]
        before, after = Feed(world), Feed(world)
        await before.next(leader, 0)
        await before.next(behind, 0)
        for id in (leader, other):
            world.hub.cut(behind, id)
        await put(world, leader, "a", {"n": 1})
        assert summarize(await before.next(leader)) == [("insert", "a")]
        await begin_epoch(world, leader)
        await after.next(leader, 0)
        await put(world, leader, "b", {"n": 1})
        waiting = [asyncio.ensure_future(feed.next(behind)) for feed in (before, after)]
        # Let both requests arrive before the replica receives any new entries.
        await asyncio.sleep(0)
        world.hub.heal()
        with pytest.raises(DatabaseReplaced, match="has lost"):
            await waiting[0]
        assert summarize(await waiting[1]) == [("insert", "b")]


async def test_feed_raises_compacted_after_the_change_log_is_switched_off() -> None:
    async with InProcessCluster(1) as world:
        await create_shop(world)
        feed = Feed(world)
        await feed.next("n1", 0)
        waiting = asyncio.ensure_future(feed.next("n1"))
        await world.wait_until("it waits", lambda: has_waiting_feed(world, "n1"))
        await stop_change_log(world)
        with pytest.raises(Compacted, match="no longer kept"):
            await waiting
        with pytest.raises(Compacted, match="no longer kept"):
            await feed.next("n1")
        anew = Feed(world)
        await anew.next("n1", 0)
        await put(world, "n1", "a", {"n": 1})
        assert summarize(await anew.next("n1")) == [("insert", "a")]


async def test_reader_that_arrives_as_the_last_reader_leaves_waits_its_full_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise it would get an empty batch immediately, and a polling reader would busy-loop."""
    monkeypatch.setattr("raftdoc.database.changes.tail.READ_DELAY_S", 0)
    async with InProcessCluster(1) as world:
        await create_shop(world)
        await Feed(world).next("n1", 0)
        replica = world.processes[NodeId("n1")].directory.database_replica("shop")
        assert replica is not None
        tail = ChangeLogTail(world.node("n1"), replica, world.database("n1")._queries)
        position = entry_end_position(replica.machine.applied_index)
        for id in ("a", "b"):
            writing = asyncio.ensure_future(put(world, "n1", id, {"n": 1}))
            batch = await tail.wait(FeedScope(ORDERS), position, 5)
            assert batch is not None
            assert summarize(list(batch.events)) == [("insert", id)]
            assert isinstance(batch.reached, FeedPosition)
            position = batch.reached.position
            # The tail finds that it has no waiters left, and stops in this iteration of the event loop.
            await asyncio.sleep(0)
        await writing


async def test_polling_an_idle_database_keeps_its_change_log_enabled() -> None:
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        await create_shop(world)
        feed = Feed(world)
        await feed.next("n1", 0)
        replica = world.processes[NodeId("n1")].directory.database_replica("shop")
        assert replica is not None
        clock.days, before = 2, replica.machine.applied_index
        assert await feed.next("n1", 0) == []
        await world.wait_until("that is noted", lambda: replica.machine.applied_index > before)
        clock.days = 8
        await put(world, "n1", "a", {"n": 1})
        assert summarize(await feed.next("n1")) == [("insert", "a")]


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_reader_already_at_its_end_position_keeps_the_change_log_enabled(options: dict[str, Any]) -> None:
    """A backup reads this way in every unchanged group, and the primary shard hardly ever changes."""
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        await world.database("n1").create_database(world.request(), "shop", options)
        await put(world, "n1", "a", {"n": 1})
        feed = Feed(world)
        await feed.next("n1", 0)
        request = world.request()._replace(consistency="snapshot")
        await world.database("n1").list_collections(request, "shop")
        ending = Feed(world, FeedScopeParameters("orders", until=request.report.indexes), feed.since)
        await ending.next("n1")
        machines = [database_machine(world.node("n1").replicas[group]) for group, _ in request.report.indexes]
        clock.days, read_ms = 2, clock.wall_ms() + feeds.MARK_IN_USE_INTERVAL_MS
        assert summarize(await ending.next("n1")) == [("end", "")]
        await world.wait_until(
            "that is noted", lambda: all(each.change_log and each.change_log.read_ms > read_ms for each in machines)
        )
        clock.days = 8
        await put(world, "n1", "b", {"n": 1})
        assert summarize(await feed.next("n1")) == [("insert", "b")]


async def test_large_snapshot_resumes_on_other_nodes_while_documents_change() -> None:
    async with InProcessCluster(3) as world:
        await create_shop(world)
        items = [(f"{n:04}", orjson.dumps({"_id": f"{n:04}", "n": 0, "text": "x" * 1000})) for n in range(1000)]
        await world.database("n1").create_documents(world.request(), "shop", "orders", items, atomic=False)
        feed = Feed(world, since="documents")
        copy: dict[str, int] = {}
        batches, is_ready = 0, False
        while not is_ready or copy["0999"] < batches:
            events = await feed.next(world.ids[batches % 3])
            assert events, "there is more to tell"
            copy |= {orjson.loads(event.id): orjson.loads(event.document)["n"] for event in events if event.document}
            is_ready = is_ready or events[-1].operation == "ready"
            if not is_ready:
                batches += 1
                await put(world, "n1", "0000", {"n": batches})
                await put(world, "n2", "0999", {"n": batches})
        assert batches > 2
        assert copy == {f"{n:04}": batches if n in (0, 999) else 0 for n in range(1000)}


async def test_feed_with_until_ends_at_the_state_of_an_earlier_response() -> None:
    async with InProcessCluster(3) as world:
        await create_shop(world)
        feed = Feed(world)
        await feed.next("n1", 0)
        await put(world, "n1", "a", {"n": 1})
        request = world.request()
        await world.database("n2").list_collections(request, "shop")
        await put(world, "n1", "b", {"n": 1})
        feed._subject = FeedScopeParameters("orders", until=request.report.indexes)
        assert summarize(await feed.next("n3")) == [("insert", "a"), ("end", "")]
        assert summarize(await feed.next("n3")) == [("end", "")]
        feed._subject = ORDERS
        assert summarize(await feed.next("n1")) == [("insert", "b")]
        feed._subject = FeedScopeParameters(
            "orders", until=((request.report.indexes[0][0] + 7, request.report.indexes[0][1]),)
        )
        with pytest.raises(InvalidRequest, match="of this database"):
            await feed.next("n1")


async def test_snapshot_of_a_state_later_than_until_is_rejected() -> None:
    async with InProcessCluster(1) as world:
        await create_shop(world)
        await put(world, "n1", "a", {"n": 1})
        await Feed(world).next("n1", 0)
        request = world.request()
        await world.database("n1").list_collections(request, "shop")
        until = FeedScopeParameters("orders", until=request.report.indexes)
        assert summarize(await Feed(world, until, "documents").next("n1")) == [
            ("insert", "a"),
            ("ready", ""),
            ("end", ""),
        ]
        await put(world, "n1", "b", {"n": 1})
        with pytest.raises(InvalidRequest, match="later state"):
            await Feed(world, until, "documents").next("n1")


async def test_reader_with_a_row_filter_sees_no_hidden_changes_logged_without_old_documents() -> None:
    rights = Rights("bob", [Grant("shop", "orders", {Verb.READ: {"of": "bob"}})])
    bob = Caller(Identity("bob", "password"), rights, 0)
    async with InProcessCluster(1) as world:
        await create_shop(world)
        feed = Feed(world)
        await feed.next("n1", 0)
        for n in range(2):
            await put(world, "n1", "secret", {"of": "ada", "n": n})
        database, scope = world.database("n1"), FeedScope(FeedScopeParameters("orders", {"of": "bob"}))

        async def follow(since: FeedStart) -> FeedBatch:
            told: FeedBatch = await database.follow_feed(
                world.request()._replace(caller=bob), "shop", scope, since, wait_ms=0
            )
            return told

        told = await follow("start")
        assert summarize(list(told.batch.events)) == []
        with pytest.raises(Compacted, match="begin again"):
            await follow(feed.since)
        await put(world, "n1", "secret", {"of": "ada", "n": 2})
        await put(world, "n1", "open", {"of": "bob"})
        told = await follow(encode_token(told.epoch, scope.name, told.batch.reached))
        assert summarize(list(told.batch.events)) == [("insert", "open")]


async def test_feeds_yield_to_the_event_loop_between_reads_of_a_large_write(monkeypatch: pytest.MonkeyPatch) -> None:
    async with InProcessCluster(1) as world:
        await create_shop(world)
        readers = [Feed(world) for _ in range(3)]
        for feed in readers:
            await feed.next("n1", 0)
        waiting = [asyncio.ensure_future(feed.next("n1", 60_000)) for feed in readers]
        await world.wait_until("they wait", lambda: has_waiting_feed(world, "n1"))
        steps: list[str] = []

        def read_batch_and_record(*arguments: Any) -> Any:
            steps.append("read")
            asyncio.get_running_loop().call_soon(steps.append, "other work")
            return read_batch(*arguments)

        monkeypatch.setattr(feeds, "read_batch", read_batch_and_record)
        # In virtual time even a large read takes almost no time, so shorten the time slice.
        monkeypatch.setattr("raftdoc.routing.pacing.ITERATION_BUDGET_NS", 1)
        await put(world, "n1", "a", {"text": "x" * BATCH_BYTES})
        assert [summarize(await task) for task in waiting] == [[("insert", "a")]] * 3
        assert steps == ["read", "other work"] * 3
