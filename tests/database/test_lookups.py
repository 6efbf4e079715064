"""Races the removal of a member with its reads and live queries on every node, through a failover and a split."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from raftdoc.access.grants import parse_grants
from raftdoc.errors import TRANSIENT_ERRORS
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.routing.requests import Request
from tests.database.live.readers import open_live, request_of
from tests.database.resharding.shop import ShopFixture
from tests.database.shards.costs import metered_database
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.gateway.users import add_user
from tests.support.long import extended_case, long_case

JOINED = {"room": {"$inLookup": {"from": "members", "field": "room", "filter": {"_id": "$user.name"}}}}
GRANTS = parse_grants([{"database": "shop", "collection": "orders", "verbs": {"read": {"filter": JOINED}}}])


async def renew_caller(database: Any, request: Any) -> Any:
    await database.lookups.renew(owner := SimpleNamespace(request=request))
    return owner.request


class Chat(ShopFixture):
    phase: tuple[bool, int] | None = None
    """Whether bob is a member, and the number of the change that decided it. None during a change."""

    def __init__(self, world: InProcessCluster) -> None:
        super().__init__(world)
        self.checked = Counter[tuple[str, bool]]()

    def request(self, key: str | None = None, *, is_fresh: bool = False) -> Request:
        return self.database.access.build_internal_request(30_000)

    async def remove_and_readmit(self, number: int) -> None:
        """The order `secret` is in the room only while bob is not."""
        self.phase = None
        await self.put("bob", "members")
        self.phase = False, number
        await self.put("secret", room=1)
        await let_pass(0.2)
        await self.put("secret")
        self.phase = None
        await self.put("bob", "members", room=1)
        self.phase = True, number
        await let_pass(0.2)

    async def keep_reading(self, node: str) -> None:
        database, query = self.world.database(node), PreparedRead.from_request(parse_find({}), make_find_work)
        caller = request_of(self.world, "bob", node).caller
        while True:
            await let_pass(0.04)
            request, phase = self.world.request(timeout_ms=300), self.phase
            request = request._replace(caller=caller, consistency="stale")
            with suppress(*TRANSIENT_ERRORS):
                request = await renew_caller(database, request)
                found = await database.run_query(request, "shop", "orders", query, max_time_ms=None)
                if phase is not None and phase == self.phase:
                    assert [orjson.loads(each)["_id"] for each in found.documents] == ["open"] * phase[0], node
                    self.checked["read", phase[0]] += 1

    async def keep_following(self, node: str) -> None:
        while True:
            with suppress(*TRANSIENT_ERRORS):
                async with open_live(self.world, {"all": {"collection": "orders"}}, on=node, user="bob") as reader:
                    while True:
                        assert reader.ids("all") in ([], ["open"]), node
                        self.checked["live", bool(reader.ids("all"))] += 1
                        await reader.read_change()
            await let_pass(0.2)

    async def fail_over(self) -> None:
        """Cut off the leader, which may go on believing that it leads."""
        replicas = {node: self.world.node(node).replicas[self.record.group] for node in self.record.replicas}
        leader = next(node for node, replica in replicas.items() if replica.is_leader)
        for node in self.world.ids:
            if node != leader:
                self.world.hub.cut(leader, node)
        del replicas[leader]
        await self.world.wait_until("a new leader", lambda: any(each.is_leader for each in replicas.values()))
        self.node = next(node for node, replica in replicas.items() if replica.is_leader)


@pytest.mark.parametrize(
    ("node_count", "event"), [(1, ""), extended_case(4, "failover"), extended_case(1, "split"), long_case(4, "split")]
)
async def test_nothing_that_follows_a_removal_uses_the_old_membership(node_count: int, event: str) -> None:
    async with InProcessCluster(node_count) as world:
        chat = Chat(world)
        await chat.create(1)
        await chat.put("open", room=1)
        await add_user(world, "ada", "root")
        await add_user(world, "bob", grants=GRANTS)
        await chat.put("bob", "members", room=1)
        async with asyncio.TaskGroup() as group:
            work: list[Any] = [each(node) for node in world.ids for each in (chat.keep_reading, chat.keep_following)]
            tasks = [*map(group.create_task, work)]
            await chat.remove_and_readmit(0)
            if event:
                await (chat.begin_split(2) if event == "split" else chat.fail_over())
            await chat.remove_and_readmit(1)
            world.hub.heal()
            await chat.wait_for_split_end()
            await chat.remove_and_readmit(2)
            for task in tasks:
                task.cancel()
        assert len(chat.checked) == 4, chat.checked


@pytest.mark.extended
async def test_lookup_checks_only_the_shard_of_its_matches_and_follows_a_replaced_source() -> None:
    condition = {"room": {"$inLookup": {"from": "members", "field": "room", "filter": {"user": "$user.name"}}}}
    grants = parse_grants([{"database": "shop", "collection": "orders", "verbs": {"read": {"filter": condition}}}])
    async with metered_database(4, {}, 3) as shop:
        world, chat = shop.world, Chat(shop.world)
        await add_user(world, "ada", "root")
        await add_user(world, "bob", grants=grants)

        async def look_up() -> list[Any]:
            results = []
            for node in world.ids:
                request = await renew_caller(world.database(node), request_of(world, "bob", node))
                results += map(orjson.loads, request.caller.rights.bindings.values())
            return results

        for options, group_count in [
            ({"shard_key": "user"}, 1),
            ({"shard_key": "room"}, 4),
            ({"whole": True}, 1),
            ({}, 4),
        ]:
            await chat.database.create_collection(chat.request(), "shop", "members", options)
            await chat.database.create_index(chat.request(), "shop", "members", {"fields": {"user": 1}})
            await let_pass(1)
            for room in range(4):
                assert await look_up() == [[*range(room)]] * 3
                await chat.put(f"m{room}", "members", user="bob", room=room)
            await shop.measure(look_up, warm_up_count=2)
            assert len(shop.groups_asked) == group_count
            await chat.database.drop_collection(chat.request(), "shop", "members")


@pytest.mark.extended
async def test_lookup_by_id_follows_a_source_whose_distribution_the_node_has_evicted() -> None:
    async with metered_database(4, {}, 1) as shop:
        world, chat = shop.world, Chat(shop.world)
        await add_user(world, "ada", "root")
        await add_user(world, "bob", grants=GRANTS)

        async def look_up_and_evict() -> Any:
            chat.database.components.placements._distributions.clear()
            request = await renew_caller(chat.database, request_of(world, "bob", world.ids[0]))
            return orjson.loads(*request.caller.rights.bindings.values())

        for options in [{"whole": True}, {"shard_key": "team"}, {}]:
            assert await look_up_and_evict() == []
            await chat.database.create_collection(chat.request(), "shop", "members", options)
            for room in range(3):
                await chat.put("bob", "members", team=1, room=room)
                assert await look_up_and_evict() == [room], options
            await chat.database.drop_collection(chat.request(), "shop", "members")
