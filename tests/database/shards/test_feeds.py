"""Feeds on a sharded database with four nodes: no change is lost, duplicated or reordered."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.cluster.members import replica_scheduler
from raftdoc.database.changes import feeds
from raftdoc.database.changes import sharded as sharded_feeds
from raftdoc.database.changes.batches import ChangeFeedEvent, FeedBatch
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.rpcs import FOLLOW
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import Compacted, DatabaseReplaced, DiskFull, InvalidRequest, NoLeader
from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import MIB
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.log import decode_transaction_tag
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind
from tests.database.world import InProcessCluster

ORDERS = FeedScopeParameters("orders")
IDS = [f"order-{number}" for number in range(12)]


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(4) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 4})
        yield world


async def put(world: InProcessCluster, node: str, id: str, n: int, collection: str = "orders") -> None:
    body = orjson.dumps({"_id": id, "n": n})
    await world.database(node).put_document(
        world.request(), "shop", collection, id, body, if_match=None, if_none_match=False
    )


class ShardedFeedReader:
    """A feed reader that resumes from its last token on whichever node is given."""

    def __init__(
        self, world: InProcessCluster, subject: FeedScopeParameters = ORDERS, since: FeedStart = "now"
    ) -> None:
        self._world = world
        self._subject = subject
        self.since = since
        self.missing: tuple[GroupId, ...] = ()

    async def next_events(self, node: str, wait_ms: int = 3000, *, most: int = 1 << 30) -> list[ChangeFeedEvent]:
        """Return the next events. `most` simulates a reader that crashes after that many events and resumes there."""
        # The timeout must exceed the wait, even on a busy machine.
        request = self._world.request(timeout_ms=60_000)
        told: FeedBatch = await self._world.database(node).follow_feed(
            request, "shop", FeedScope(self._subject), self.since, wait_ms=wait_ms
        )
        self.missing = told.missing
        events = list(told.batch.events[:most])
        reached = told.batch.reached if len(events) == len(told.batch.events) else events[-1].reached
        self.since = encode_token(told.epoch, FeedScope(self._subject).name, reached)
        return events

    async def read_until(self, node: str, operation: str) -> list[ChangeFeedEvent]:
        """Return all events up to and including the first one with this operation."""
        events: list[ChangeFeedEvent] = []
        while not events or events[-1].operation != operation:
            events += await self.next_events(node, most=1)
        return events


def summarize_events(events: list[ChangeFeedEvent]) -> list[tuple[str, Any]]:
    return [(event.operation, orjson.loads(event.id) if event.id else event.collection) for event in events]


def event_value(event: ChangeFeedEvent) -> int:
    assert event.document is not None
    return int(orjson.loads(event.document)["n"])


@pytest.mark.extended
async def test_every_change_is_delivered_once_and_in_order_per_document(world: InProcessCluster) -> None:
    random, feed, is_over = Random(1), ShardedFeedReader(world), False
    await feed.next_events("n1", 0)

    async def write(number: int) -> None:
        for n in range(40):
            await put(world, f"n{(number + n) % 3 + 1}", IDS[number], n)

    async def read() -> dict[str, list[int]]:
        seen: dict[str, list[int]] = defaultdict(list)
        while sum(map(len, seen.values())) < 40 * len(IDS):
            assert not is_over or (await feed.next_events("n1", 500)), seen
            for event in await feed.next_events(f"n{random.randrange(3) + 1}", 200, most=random.randint(1, 60)):
                seen[orjson.loads(event.id)].append(event_value(event))
        return seen

    reading = asyncio.ensure_future(read())
    await asyncio.gather(*map(write, range(len(IDS))))
    assert await reading == {id: list(range(40)) for id in IDS}
    assert await feed.next_events("n4", 0) == []


async def test_a_feed_sends_the_snapshot_first_and_then_later_changes(world: InProcessCluster) -> None:
    for n, id in enumerate(IDS):
        await put(world, "n1", id, n)
    await world.database("n1").create_collection(world.request(), "shop", "sizes", {"whole": True})
    await put(world, "n2", "small", 1, "sizes")
    feed = ShardedFeedReader(world, FeedScopeParameters(), "documents")
    events = await feed.read_until("n4", "ready")
    assert sorted(summarize_events(events)) == sorted(
        [("ready", ""), ("insert", "small"), *[("insert", id) for id in IDS]]
    )
    await put(world, "n2", IDS[3], 100)
    assert summarize_events(await feed.next_events("n3")) == [("replace", IDS[3])]


async def test_a_filtered_feed_reports_enter_and_leave_events(world: InProcessCluster) -> None:
    feed = ShardedFeedReader(world, FeedScopeParameters("orders", {"n": {"$gte": 10}}))
    await feed.next_events("n1", 0)
    for id, n in ((IDS[0], 1), (IDS[0], 10), (IDS[0], 2), (IDS[1], 11)):
        await put(world, "n1", id, n)
    events: list[ChangeFeedEvent] = []
    while len(events) < 3:
        # Events from different shards have no defined order.
        events += await feed.next_events("n2", most=1)
    assert sorted(summarize_events(events)) == sorted([("enter", IDS[0]), ("leave", IDS[0]), ("insert", IDS[1])])


@pytest.mark.extended
async def test_a_dropped_collection_is_reported_once_between_its_epochs(world: InProcessCluster) -> None:
    feeds = [ShardedFeedReader(world), ShardedFeedReader(world, FeedScopeParameters())]
    for feed in feeds:
        await feed.next_events("n1", 0)
    for epoch in range(3):
        for id in IDS:
            await put(world, f"n{epoch + 1}", id, epoch)
        await world.database("n2").drop_collection(world.request(), "shop", "orders")
    for feed in feeds:
        for epoch in range(3):
            events = await feed.read_until(f"n{epoch + 2}", "drop")
            assert [event_value(event) for event in events[:-1]] == [epoch] * len(IDS)
        assert await feed.next_events("n1", 0) == []


async def test_changes_of_a_cross_shard_transaction_carry_its_id(world: InProcessCluster) -> None:
    for id in IDS:
        await put(world, "n1", id, 0)
    feed = ShardedFeedReader(world)
    await feed.next_events("n1", 0)
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
    writes = [TransactionWrite("orders", BulkItem(id, update_steps.update_step(id_key(id)), change, 0)) for id in IDS]
    await world.database("n1").commit_transaction(world.request(), "shop", [], writes, bytes_max=MIB)
    events: list[ChangeFeedEvent] = []
    while len(events) < len(IDS):
        events += await feed.next_events("n2", most=1)
    assert sorted(orjson.loads(event.id) for event in events) == sorted(IDS)
    assert len({decode_transaction_tag(event.over_groups)[0] for event in events}) == 1
    assert events[0].over_groups
    await put(world, "n1", IDS[0], 7)
    assert [event.over_groups for event in await feed.next_events("n2")] == [b""]


async def test_a_feed_continues_if_the_batches_of_all_shards_are_too_long_together(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for side in ("client", "server"):
        monkeypatch.setattr(f"raftdoc.routing.rpc.{side}.ANSWERS_BYTES_MAX", 400_000)
    async with InProcessCluster(5) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 4})
        start = ShardedFeedReader(world)
        await start.next_events("n1", 0)
        ids = {shard_of(hash_of(id_key(id)), 4): id for id in IDS}.values()
        for id in ids:
            body = orjson.dumps({"_id": id, "text": "x" * 300_000})
            await database.put_document(world.request(), "shop", "orders", id, body, if_match=None, if_none_match=False)
        for node in world.ids:
            feed, events = ShardedFeedReader(world, since=start.since), []
            while len(events) < len(ids):
                events += await feed.next_events(node)
            assert sorted(summarize_events(events)) == [("insert", id) for id in sorted(ids)]


async def test_a_feed_continues_when_a_node_is_lost(world: InProcessCluster) -> None:
    feed, seen = ShardedFeedReader(world), list[int]()
    await feed.next_events("n2", 0)
    for n in range(30):
        if n == 10:
            await world.kill(NodeId("n4"))
        await put(world, "n1", IDS[n % len(IDS)], n)
        if n % 7 == 0:
            seen += map(event_value, await feed.next_events(f"n{n % 3 + 1}"))
    while len(seen) < 30:
        seen += map(event_value, await feed.next_events("n3", 1000))
    assert sorted(seen) == list(range(30))


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("parts", [1, 2])
async def test_a_waiting_feed_continues_when_the_replica_moves_off_its_node(
    monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    monkeypatch.setattr(replica_scheduler, "IDLE_INTERVAL_S", 0.01)
    monkeypatch.setattr(replica_scheduler, "BUSY_INTERVAL_S", 0.01)
    async with InProcessCluster(4) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
        await put(world, "n1", IDS[0], 0)
        feed, node = ShardedFeedReader(world), world.node("n2")
        await feed.next_events("n2", 0)
        assert len(node.replicas) > 1
        waiting = asyncio.ensure_future(feed.next_events("n2", 30_000))
        await world.database("n1").drain_member(world.request(), NodeId("n2"), undo=False)
        await world.wait_until("only the catalog is left", lambda: len(node.replicas) == 1)
        await put(world, "n1", IDS[0], 1)
        assert list(map(event_value, await waiting)) == [1]


async def test_a_shard_without_a_leader_holds_up_only_its_own_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    # Long enough that a busy machine does not make the shards with a leader appear silent.
    monkeypatch.setattr(feeds, "STALENESS_MS_MAX", 1000)
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 4})
        for id in IDS:
            await put(world, "n1", id, 0)
        feed = ShardedFeedReader(world)
        await feed.next_events("n1", 0)
        lost, nodes = await world.break_shard_quorums("shop")
        record = world.processes[NodeId("n1")].directory.catalog.databases["shop"]
        late = [id for id in IDS if record.parts[shard_of(hash_of(id_key(id)), 4)] in lost]
        there = [id for id in IDS if id not in late]
        assert late
        assert there
        for id in there:
            await put(world, "n1", id, 1)
        seen = list[Any]()
        while len(seen) < len(there):
            seen += summarize_events(await feed.next_events("n1"))
        assert sorted(seen) == sorted(("replace", id) for id in there)
        while not feed.missing:
            assert await feed.next_events("n1", 100) == []
        assert sorted(feed.missing) == sorted(lost)
        monkeypatch.undo()
        for node in nodes:
            await world.start(node)
        for id in late:
            await put(world, "n1", id, 2)
        seen = []
        while len(seen) < len(late):
            seen += summarize_events(await feed.next_events("n1"))
        assert sorted(seen) == sorted(("replace", id) for id in late)
        while feed.missing:
            assert await feed.next_events("n1", 100) == []


async def test_a_feed_on_an_isolated_node_fails_instead_of_reporting_no_changes(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "STALENESS_MS_MAX", 50)
    feed = ShardedFeedReader(world)
    await feed.next_events("n1", 0)
    for node in ("n2", "n3", "n4"):
        world.hub.cut(NodeId("n1"), NodeId(node))

    async def read() -> None:
        while True:
            assert await feed.next_events("n1", 100) == []

    with pytest.raises(NoLeader):
        await read()


@pytest.mark.parametrize("number", [0, 3])
async def test_a_token_from_before_one_group_lost_changes_is_rejected(world: InProcessCluster, number: int) -> None:
    before, after = ShardedFeedReader(world), ShardedFeedReader(world)
    await before.next_events("n1", 0)
    record = world.processes[NodeId("n1")].directory.database_record("shop")
    assert record is not None
    group = (record.group, *record.parts)[number]
    node = next(node for node in world.ids if group in world.node(node).replicas)
    await world.router(node).write(group, commands.begin_epoch(1000), world.request().deadline_ns, has_key=True)
    await after.next_events("n1", 0)
    await put(world, "n1", IDS[0], 1)
    with pytest.raises(DatabaseReplaced, match="has lost"):
        await before.next_events("n2")
    assert summarize_events(await after.next_events("n2")) == [("insert", IDS[0])]


async def test_a_truncated_log_is_detected_while_another_shard_has_no_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(feeds, "STALENESS_MS_MAX", 1000)
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 4})
        feed = ShardedFeedReader(world)
        await feed.next_events("n1", 0)
        lost, _ = await world.break_shard_quorums("shop")
        while not feed.missing:
            await feed.next_events("n1", 100)
        record = world.processes[NodeId("n1")].directory.catalog.databases["shop"]
        group = next(group for group in record.parts if group not in lost)
        node = next(node for node in world.processes if group in world.node(node).replicas)
        await world.router(node).write(group, commands.begin_epoch(1000), world.request().deadline_ns, has_key=True)
        with pytest.raises(DatabaseReplaced, match="has lost"):
            await feed.next_events("n1")


async def test_a_token_is_rejected_after_its_database_is_recreated(world: InProcessCluster) -> None:
    feed = ShardedFeedReader(world)
    await feed.next_events("n1", 0)
    await world.database("n1").drop_database(world.request(), "shop")
    await world.database("n1").create_database(world.request(), "shop", {"parts": 4})
    for node in ("n1", "n4"):
        with pytest.raises(DatabaseReplaced):
            await feed.next_events(node, 0)


async def test_changes_by_filter_are_reported_by_every_shard(world: InProcessCluster) -> None:
    for id in IDS:
        await put(world, "n1", id, 0)
    feed = ShardedFeedReader(world, since="start")
    await feed.next_events("n1", 0)
    wanted = UpdateSpec(filter={}, update={"$set": {"n": 5}}, multi=True)
    await world.database("n3").change_documents(world.request(), "shop", "orders", wanted)
    events: list[ChangeFeedEvent] = []
    while len(events) < len(IDS):
        events += await feed.next_events("n2")
    assert sorted(summarize_events(events)) == sorted(("update", id) for id in IDS)


async def test_a_feed_can_end_at_a_cross_shard_snapshot(world: InProcessCluster) -> None:
    """So a copy can be compared at that snapshot, and the next feed resumes exactly after it."""
    for n, id in enumerate(IDS):
        await put(world, "n1", id, n)
    feed = ShardedFeedReader(world, FeedScopeParameters(), "documents")
    await feed.read_until("n2", "ready")
    await put(world, "n1", IDS[0], 100)
    request = world.request()._replace(consistency="snapshot")
    await world.database("n3").list_collections(request, "shop")
    await put(world, "n1", IDS[0], 101)
    feed._subject = FeedScopeParameters(until=request.report.indexes)
    events = await feed.read_until("n4", "end")
    assert [event_value(event) for event in events[:-1]] == [100]
    assert summarize_events(await feed.next_events("n1")) == [("end", "")]
    feed._subject = FeedScopeParameters()
    assert [event_value(event) for event in await feed.next_events("n1")] == [101]
    feed._subject = FeedScopeParameters(until=request.report.indexes[1:])
    with pytest.raises(InvalidRequest, match="snapshot"):
        await feed.next_events("n1")


@pytest.mark.parametrize("subject", [ORDERS, FeedScopeParameters("carts", {"n": -1})])
async def test_an_empty_poll_advances_the_token_past_all_examined_changes(
    subject: FeedScopeParameters, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a polling reader would fall further behind a busy shard with each poll, until its token expired."""
    monkeypatch.setattr("raftdoc.database.changes.batches.EXAMINED_COUNT_MAX", 1)
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
        for collection in ("orders", "carts"):
            await put(world, "n1", "first", 1, collection)
        feed = ShardedFeedReader(world, subject)
        await feed.next_events("n1", 0)
        for id in IDS:
            await put(world, "n1", id, 1, "carts")
        assert await feed.next_events("n1", 300) == []
        await put(world, "n1", "last", -1, subject.collection or "")
        assert summarize_events(await feed.next_events("n1", 0)) == [("insert", "last")]


async def test_a_reader_can_be_cancelled_just_after_a_shard_has_woken_it(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    feed, follow, is_waiting = ShardedFeedReader(world), RpcDispatcher.dispatch_to_group, asyncio.Event()
    await put(world, "n1", IDS[0], 0)
    await feed.next_events("n1", 0)

    async def cancel_reader_on_wake(*arguments: Any) -> Any:
        if arguments[-1]:
            is_waiting.set()
        try:
            return await follow(*arguments)
        except asyncio.CancelledError:
            # The reader is cancelling its waits on the other shards.
            if not reading.cancelling():
                reading.cancel()
            raise

    with monkeypatch.context() as patch:
        patch.setattr(RpcDispatcher, "dispatch_to_group", cancel_reader_on_wake)
        reading = asyncio.create_task(feed.next_events("n1", 50_000))
        await is_waiting.wait()
    await put(world, "n1", IDS[0], 1)
    with pytest.raises(asyncio.CancelledError):
        await reading


def record_follow_calls(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that collects the wait time of each FOLLOW call that a feed sends to a group."""
    do_in = RpcDispatcher.dispatch_to_group
    waits: list[int] = []

    async def record_call(*arguments: Any) -> Any:
        if arguments[2] is FOLLOW:
            waits.append(arguments[-1])
        return await do_in(*arguments)

    monkeypatch.setattr(RpcDispatcher, "dispatch_to_group", record_call)
    return waits


async def test_many_feeds_send_a_bounded_number_of_calls_per_loop_iteration(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sharded_feeds, "RPCS_PER_ITERATION_MAX", 10)
    feed = ShardedFeedReader(world)
    await feed.next_events("n1", 0)
    await put(world, "n1", IDS[0], 0)
    await ShardedFeedReader(world, since=feed.since).read_until("n1", "insert")
    questions, most = record_follow_calls(monkeypatch), 0
    reading = asyncio.gather(
        *[ShardedFeedReader(world, since=feed.since).read_until("n1", "insert") for _ in range(20)]
    )
    while not reading.done():
        await asyncio.sleep(0)
        most = max(most, questions.count(0))
        questions.clear()
    assert list(map(summarize_events, await reading)) == [[("insert", IDS[0])]] * 20
    assert most == 10


async def test_slow_shard_reads_of_a_feed_are_spread_over_loop_iterations(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    feed, read, reads, most = ShardedFeedReader(world), feeds.FeedService._read_from_log, list[feeds.FeedService](), 0
    await feed.next_events("n1", 0)
    monkeypatch.setattr("raftdoc.routing.pacing.ITERATION_BUDGET_NS", 1)
    monkeypatch.setattr(
        feeds.FeedService, "_read_from_log", lambda self, *more: reads.append(self) or read(self, *more)
    )
    reading = asyncio.ensure_future(feed.next_events("n1", 0))
    while not reading.done():
        await asyncio.sleep(0)
        most = max([most, *map(reads.count, reads)])
        reads.clear()
    assert (await reading, most) == ([], 1)


async def test_an_idle_feed_does_not_poll_the_shards_again_after_its_wait(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    feed = ShardedFeedReader(world)
    await feed.next_events("n1", 0)
    questions = record_follow_calls(monkeypatch)
    # On a busy machine, the time can run out before the wait begins.
    while not any(questions):
        questions.clear()
        assert await feed.next_events("n1", 100) == []
    assert questions.count(0) == 5
    await put(world, "n1", IDS[0], 0)
    assert summarize_events(await feed.read_until("n2", "insert")) == [("insert", IDS[0])]


@pytest.mark.parametrize("stops", [False, True])
async def test_a_feed_starts_even_if_a_full_shard_rejects_new_change_log_settings(
    monkeypatch: pytest.MonkeyPatch, stops: bool
) -> None:
    write = Router.write

    async def fail_on_last_shard(router: Router, group: GroupId, *more: Any, **named: Any) -> Any:
        if group == info.parts[-1].group:
            raise DiskFull("the leader's disk is full")
        return await write(router, group, *more, **named)

    async def change() -> None:
        if stops:
            await database.disable_change_log(world.request(key="k"), "shop")
        else:
            await database.enable_change_log(world.request(key="k"), "shop", old=None, keep_ms=3_600_000)

    async with InProcessCluster(1) as world:
        database, feed = world.database("n1"), ShardedFeedReader(world)
        _, info = await database.create_database(world.request(), "shop", {"parts": 2})
        await database.enable_change_log(world.request(), "shop", old=None, keep_ms=None)
        with monkeypatch.context() as full:
            full.setattr(Router, "write", fail_on_last_shard)
            with pytest.raises(DiskFull):
                await change()
            assert await feed.next_events("n1", wait_ms=0) == []
        await change()
        await put(world, "n1", "a", 1)
        if stops:
            with pytest.raises(Compacted):
                await feed.next_events("n1")
        else:
            assert summarize_events(await feed.read_until("n1", "insert")) == [("insert", "a")]


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("before", "after"), [(1, 1), (1, 2), (2, 1), (2, 3)])
@pytest.mark.parametrize("is_renamed", [False, True])
async def test_a_feed_resumes_on_a_node_that_missed_the_replacement_of_its_database(
    before: int, after: int, is_renamed: bool
) -> None:
    async with InProcessCluster() as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": before})
        await ShardedFeedReader(world).next_events("n3", 0)
        for other in world.ids[:2]:
            world.hub.cut(NodeId("n3"), other)
        if is_renamed:
            await database.rename_database(world.request(key="rename"), "shop", "earlier")
        else:
            await database.drop_database(world.request(key="drop"), "shop")
        await database.create_database(world.request(key="create"), "shop", {"parts": after})
        feed = ShardedFeedReader(world)
        await feed.next_events("n1", 0)
        await put(world, "n1", "a", 1)
        state = world.request()._replace(consistency="snapshot")
        await database.list_collections(state, "shop")
        ending = ShardedFeedReader(world, ORDERS._replace(until=state.report.indexes), feed.since)
        reading = asyncio.gather(feed.next_events("n3", 30_000), ending.next_events("n3", 30_000))
        await asyncio.sleep(0)
        world.hub.heal()
        assert [events[0].operation for events in await reading] == ["insert", "insert"]
