"""A stale read keeps its token and tells a true age, also on a node that has missed something."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from world import World

from raftdoc.api.protocol.answers import state_fields
from raftdoc.api.protocol.request_fields import indexes_of
from raftdoc.database.requests import Request
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.statemachine.outcome import StoredDocument

TURNS = 50
"""Of the loop: enough for a read that waits for nothing."""
OLD, NEW = b'{"_id":"x","v":1}', b'{"_id":"x","v":2}'


async def put(world: World, database: str, body: bytes) -> Request:
    request = world.request()
    await world.database("n1").put_document(request, database, "orders", "x", body, if_match=None, if_none_match=False)
    return request


async def read(world: World, on: str, token: tuple[tuple[GroupId, Index], ...]) -> bytes | None:
    request = replace(world.request(), consistency="stale", min_index=token)
    found = world.database(on).get_document(request, "shop", "orders", "x")
    document = found if found is None or isinstance(found, StoredDocument) else await found
    return None if document is None else document.body


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("way", ["created", "renamed", "restored"])
async def test_a_token_keeps_a_read_from_the_earlier_database_of_a_name(way: str, parts: int) -> None:
    async with World() as world:
        database = world.database("n1")
        await database.create_database(world.request(), "next", {"parts": parts})
        if way == "restored":
            await database.note_restore(world.request(), "next", {"of": "shop"}, None)
        await database.create_database(world.request(), "shop", {"parts": parts})
        assert await read(world, "n3", (await put(world, "shop", OLD)).indexes) == OLD
        for other in world.ids[:2]:
            world.hub.cut(NodeId("n3"), other)
        replicas = world.node("n1").replicas.values()
        await world.until("the others lead", lambda: all(each.core.leader in ("n1", "n2") for each in replicas))
        await database.rename_database(world.request(), "shop", "before")
        if way == "created":
            await database.create_database(world.request(), "shop", {})
        else:
            await database.rename_database(world.request(), "next", "shop")
        fields = state_fields(await put(world, "shop", NEW), database.renamed_at)
        token = indexes_of("token", fields.splitlines()[0].removeprefix("Raftdoc-Index: ").encode())
        reading = asyncio.ensure_future(read(world, "n3", token))
        for _ in range(TURNS):
            await asyncio.sleep(0)
        world.hub.heal()
        assert await reading == NEW


async def test_a_token_of_a_group_that_never_existed_is_not_waited_for() -> None:
    async with World(1) as world:
        await world.create()
        await put(world, "shop", OLD)
        assert await read(world, "n1", ((GroupId(99), Index(5)),)) == OLD


@pytest.mark.parametrize(("age_ms", "told"), [(70, ["Raftdoc-Staleness: 70ms"]), (None, [])])
async def test_an_answer_has_an_age_only_if_each_of_its_parts_has_one(
    monkeypatch: pytest.MonkeyPatch, age_ms: int | None, told: list[str]
) -> None:
    async with World(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
        node = world.node("n1")
        last = max(node.replicas)
        monkeypatch.setattr(node.staleness, "staleness_ms", lambda replica, _: age_ms if replica.group == last else 5)
        request = replace(world.request(), consistency="stale")
        await world.database("n1").collections(request, "shop")
        fields = state_fields(request, world.database("n1").renamed_at)
        assert [line for line in fields.splitlines() if "Staleness" in line] == told
