"""Feeds, change streams and live queries that name one value of a shard key follow only that value's shard."""

from __future__ import annotations

import asyncio
import cProfile
import pstats
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial
from random import Random
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.access.grants import parse_grants
from raftdoc.database.changes.keyed import BASELINE_AGE_NS_MAX
from raftdoc.database.changes.scope import FeedScopeParameters
from raftdoc.database.changes.token import decode_layout_token
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.errors import NoLeader, NotFound
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S
from raftdoc.routing.dispatcher import Handler
from raftdoc.routing.requests import Request
from raftdoc.statemachine.changes.retention import entry_end_position
from tests.database.live.readers import open_live, request_of
from tests.database.resharding.shop import ShopFixture
from tests.database.shards.costs import SHARD_COUNTS, Cost, MeteredDatabase, metered_database
from tests.database.shards.keyed import KEYED, find_values, ticket
from tests.database.shards.test_feeds import ShardedFeedReader, summarize_events
from tests.database.virtual_time import let_pass
from tests.gateway.users import PASSWORD, add_user, admin_request

OWN, OTHER = next(find_values(64, 0)), next(find_values(64, 63))
"""Tenants in the first and in the last shard, at any number of shards."""
OWN_FEED = FeedScopeParameters("tickets", {"tenant": OWN})
OWN_PAGE = {"page": {"collection": "tickets", "filter": {"tenant": OWN}, "sort": {"_id": 1}}}
BASELINE_AGE_S = BASELINE_AGE_NS_MAX / NS_PER_S
IDS = [next(find_values(4, shard)) for shard in range(4)]
"""Without a shard key, each of these is in another shard."""


@pytest_asyncio.fixture
async def shop() -> AsyncIterator[MeteredDatabase]:
    async with metered_database(4, {"tickets": KEYED, "comments": KEYED}) as shop:
        yield shop


async def put(shop: MeteredDatabase, id: str, tenant: str, collection: str = "tickets", **fields: Any) -> Request:
    request = admin_request(shop.world)
    await shop.world.database("n1").put_document(
        request, "shop", collection, id, ticket(id, tenant, **fields), if_match=None, if_none_match=False
    )
    return request


async def drain(feed: ShardedFeedReader, node: str = "n1") -> list[tuple[str, Any]]:
    events = []
    while batch := await feed.next_events(node, 100):
        events += summarize_events(batch)
    return events


async def measure_watched_write(shard_count: int, other_count: int) -> tuple[Cost, int]:
    """Return the cost and the calls of a write that a change stream and a live query report, while others wait."""
    async with metered_database(shard_count, {"tickets": KEYED}) as shop, AsyncExitStack() as stack:
        await put(shop, "a", OWN)
        for tenant, _ in zip(find_values(64, 0), range(1 + other_count), strict=False):
            if tenant != OWN:
                other = ShardedFeedReader(shop.world, OWN_FEED._replace(filter={"tenant": tenant}))
                await other.next_events("n1", 0)
                stack.callback(asyncio.ensure_future(other.next_events("n1", 5000)).cancel)
        stages = [{"$changeStream": {"fullDocument": "updateLookup"}}, {"$match": {"fullDocument.tenant": OWN}}]
        cursor = (await shop.send(aggregate="tickets", pipeline=stages, cursor={}))["cursor"]["id"]
        live = await stack.enter_async_context(open_live(shop.world, OWN_PAGE, on="n1"))

        async def write_and_read() -> None:
            await shop.run(update="tickets", updates=[{"q": {"tenant": OWN}, "u": {"$inc": {"n": 1}}}])
            (event,) = (await shop.send(getMore=cursor, collection="tickets"))["cursor"]["nextBatch"]
            assert (await live.read_change())["page"] == [event["fullDocument"]]
            await let_pass(0.01)

        cost = await shop.measure(write_and_read, warm_up_count=2)
        assert shop.groups_asked == {shop.record.parts[0]}
        with cProfile.Profile() as profile:
            await write_and_read()
        own = [entry[0] for (path, *_), entry in pstats.Stats(profile).stats.items() if "/raftdoc/database/" in path]  # type: ignore[attr-defined]
        return cost, sum(own)


async def test_watched_write_costs_the_same_at_any_number_of_shards_and_of_other_readers() -> None:
    cost, call_count = await measure_watched_write(4, 0)
    assert (cost.shard_entries, cost.primary_entries) == (1, 0)
    for shard_count in SHARD_COUNTS:
        its_cost, its_call_count = await measure_watched_write(shard_count, 20)
        assert its_cost == cost
        # A token has a position for each shard, which is decoded, validated and encoded.
        assert its_call_count <= 1.1 * call_count + 3 * shard_count


async def test_write_wakes_no_change_stream_of_another_value(shop: MeteredDatabase) -> None:
    neighbour = next(each for each in find_values(4, 0) if each != OWN)
    stages = [{"$changeStream": {}}, {"$match": {"fullDocument.tenant": OWN}}]
    cursor = (await shop.send(aggregate="tickets", pipeline=stages, cursor={}))["cursor"]["id"]

    async def write_during_wait() -> None:
        waiting = asyncio.ensure_future(shop.send(getMore=cursor, collection="tickets"))
        for id in IDS:
            await let_pass(0.1)
            await put(shop, id, neighbour)
        assert (await waiting)["cursor"]["nextBatch"] == []

    assert (await shop.measure(write_during_wait)).rpcs["follow_aligned"] == 1


async def test_readers_of_one_value_hold_back_no_writes_and_send_only_its_documents(shop: MeteredDatabase) -> None:
    await put(shop, "a", OWN)
    await put(shop, "b", OTHER)

    async def open_readers() -> None:
        feed = ShardedFeedReader(shop.world, OWN_FEED, "documents")
        assert await drain(feed) == [("insert", "a"), ("ready", "")]
        async with open_live(shop.world, OWN_PAGE, on="n1") as live:
            assert live.ids("page") == ["a"]
            # A write to another shard cannot change the result, so no client has to wait for it.
            assert live.has_write(await put(shop, "b", OTHER))
            assert not live.has_write(await put(shop, "a", OWN))

    cost = await shop.measure(open_readers)
    assert cost.rpcs.keys() <= {"feed_baseline", "follow_aligned", "follow", "shard_state", "shard_query", "put"}


async def test_positions_in_the_other_shards_keep_up(shop: MeteredDatabase) -> None:
    feed = ShardedFeedReader(shop.world, OWN_FEED)
    await drain(feed)
    index = dict((await put(shop, "b", OTHER)).report.indexes)[shop.record.parts[-1]]
    for _ in range(3):
        assert await feed.next_events("n1", int(BASELINE_AGE_S * 1000)) == []
    assert isinstance(feed.since, bytes)
    assert decode_layout_token(shop.record, 0, b"", feed.since)[1][-1].position >= entry_end_position(index)
    assert await drain(ShardedFeedReader(shop.world, FeedScopeParameters("tickets"), feed.since)) == []


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8)]])
async def test_feed_reports_each_change_once_across_recreations_and_splits(seed: int) -> None:
    random = Random(seed)
    async with metered_database(2, {"tickets": KEYED}, 4) as shop:
        world, database = shop.world, shop.world.database("n1")
        prompt, late = ShardedFeedReader(world, OWN_FEED), ShardedFeedReader(world, OWN_FEED)
        await drain(prompt)
        await drain(late)
        expected: list[set[tuple[str, Any]]] = [set()]
        """The inserts of each collection that has had the name."""
        seen: dict[ShardedFeedReader, list[tuple[str, Any]]] = {prompt: [], late: []}
        for step in range(60):
            if step % 20 == 19:
                await ShopFixture(world).split(2 + step // 19 % 2)
            elif step % 8 == 7:
                await database.drop_collection(world.request(), "shop", "tickets")
                await database.create_collection(world.request(), "shop", "tickets", random.choice([KEYED, KEYED, {}]))
                expected.append(set())
            else:
                await put(shop, f"t{step}", tenant := random.choice([OWN, OWN, OTHER]))
                expected[-1] |= {("insert", f"t{step}")} if tenant == OWN else set()
            await let_pass(random.choice([0, 0, 0, 1.1]))
            for feed in [prompt, late][: 1 + (random.random() < 0.2)]:
                seen[feed] += summarize_events(await feed.next_events(random.choice(world.ids), 0, most=2))
        for feed, events in seen.items():
            events.extend(await drain(feed))
            found: list[set[tuple[str, Any]]] = [set()]
            for event in events:
                if event[0] == "drop":
                    found.append(set())
                else:
                    found[-1].add(event)
            assert found == expected
            assert len(events) == sum(map(len, expected)) + len(expected) - 1


async def test_waiting_readers_widen_when_the_collection_loses_its_key(shop: MeteredDatabase) -> None:
    world, database = shop.world, shop.world.database("n1")
    await put(shop, "a", OWN)
    feed = ShardedFeedReader(world, OWN_FEED)
    await drain(feed)
    async with open_live(world, OWN_PAGE, on="n1") as live:
        waiting = asyncio.ensure_future(feed.read_until("n1", "drop"))
        await database.drop_collection(world.request(), "shop", "tickets")
        await waiting
        assert await live.read_change() == {"page": []}
        await let_pass(3)
        for count, id in enumerate(reversed(IDS), 1):
            await put(shop, id, OWN)
            assert summarize_events(await feed.next_events("n1")) == [("insert", id)]
            assert len((await live.read_change())["page"]) == count


@pytest.mark.parametrize("options", [KEYED, {}])
async def test_live_query_follows_one_shard_after_a_split(options: dict[str, Any]) -> None:
    async with metered_database(2, {"tickets": options}, 3) as shop, open_live(shop.world, OWN_PAGE) as live:
        await shop.world.database("n1").set_collection_options(shop.world.request(), "shop", "tickets", KEYED)
        await put(shop, "a", OWN)
        await live.read_change()
        await ShopFixture(shop.world).split(3)
        for ids in (["a", "b"], ["a", "b", "c"]):
            write = await put(shop, ids[-1], OWN)
            await live.read_change()
            assert live.ids("page") == ids
            assert live.has_write(write)
        assert [group for group, index in live.state.snapshot if index] == [ShopFixture(shop.world).record.parts[0]]


async def test_live_query_of_one_shard_ends_with_its_database(shop: MeteredDatabase) -> None:
    await put(shop, "a", OWN)
    async with open_live(shop.world, OWN_PAGE, on="n1") as live:
        await shop.world.database("n1").rename_database(shop.world.request(), "shop", "store")
        with pytest.raises(NotFound):
            await live.read_change()


async def grant_reading(shop: MeteredDatabase, filter: Any) -> None:
    if is_new := shop.world.database("n1").access.is_open:
        await add_user(shop.world, "ada", "root")
    grants = parse_grants(
        [
            {"database": "shop", "collection": name, "verbs": {"read": {"filter": filter}}}
            for name in ("tickets", "comments")
        ]
    )
    await add_user(shop.world, "bob", password=PASSWORD if is_new else None, grants=grants)


async def test_row_filter_routes_reads_and_live_queries(shop: MeteredDatabase) -> None:
    for tenant in (OWN, OTHER):
        await put(shop, tenant, tenant)
        await put(shop, f"on {tenant}", tenant, "comments", of=OWN)
    await grant_reading(shop, {"tenant": OWN})
    join = {"$lookup": {"from": "comments", "localField": "_id", "foreignField": "of", "as": "all"}}
    queries = {"joined": {"collection": "tickets", "pipeline": [join, {"$project": {"all._id": 1}}]}}

    async def read() -> None:
        found, _ = await find_first_page(
            shop.world.database("n1"), request_of(shop.world, "bob"), "shop", "tickets", {}
        )
        assert [each["_id"] for each in found] == [OWN]
        async with open_live(shop.world, queries, on="n1", user="bob") as live:
            assert live.results["joined"] == [{"_id": OWN, "all": [{"_id": f"on {OWN}"}]}]

    await shop.measure(read)
    assert shop.groups_asked == {shop.record.parts[0]}
    async with open_live(shop.world, queries, on="n1", user="bob") as live:
        await grant_reading(shop, {"tenant": OTHER})
        assert await live.read_change() == {"joined": [{"_id": OTHER, "all": []}]}


async def test_stream_with_a_lookup_in_another_shard_shows_no_write_after_a_removal(shop: MeteredDatabase) -> None:
    await shop.run(createIndexes="comments", indexes=[{"name": "user", "key": {"user": 1}}])
    await put(shop, "member", OTHER, "comments", user="bob", of=OWN)
    await put(shop, "open", OWN)
    lookup = {"from": "comments", "field": "of", "filter": {"user": "$user.name", "tenant": OTHER}}
    await grant_reading(shop, {"tenant": {"$inLookup": lookup}})
    async with open_live(shop.world, OWN_PAGE, on="n1", user="bob") as live:
        assert live.ids("page") == ["open"]
        await put(shop, "member", OTHER, "comments")
        await put(shop, "secret", OWN)
        assert await live.read_change() == {"page": []}


async def test_shard_rejects_a_route_by_outdated_rights(shop: MeteredDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    for tenant in (OWN, OTHER):
        await put(shop, tenant, tenant)
    await grant_reading(shop, {"tenant": {"$in": [OWN, OTHER]}})
    monkeypatch.setattr("raftdoc.database.shards.queries.find_permitted_shard", lambda *_: shop.record.parts[0])
    found, _ = await find_first_page(shop.world.database("n1"), request_of(shop.world, "bob"), "shop", "tickets", {})
    assert {each["_id"] for each in found} == {OWN, OTHER}


async def test_readers_of_one_value_go_on_without_the_other_groups(shop: MeteredDatabase) -> None:
    await put(shop, "a", OWN)
    feed = ShardedFeedReader(shop.world, OWN_FEED)
    await drain(feed)
    handlers = shop.world.database("n1").components.dispatcher._here
    handlers.update({name: partial(fail_outside, shop.record.parts[0], each) for name, each in handlers.items()})
    async with open_live(shop.world, OWN_PAGE, on="n1") as live:
        await let_pass(3 * BASELINE_AGE_S)
        await shop.world.database("n1").change_documents(
            shop.world.request(), "shop", "tickets", UpdateSpec(filter={"tenant": OWN}, update=None, is_delete=True)
        )
        assert await drain(feed) == [("delete", "a")]
        assert await live.read_change() == {"page": []}


def fail_outside(shard: GroupId, handler: Handler, request: Request, *arguments: Any) -> Any:
    if request.shard not in (None, shard):
        raise NoLeader("this group is down")
    return handler(request, *arguments)
