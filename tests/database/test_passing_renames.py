"""A database that has lost its name still has its documents. A request must not take it for a dropped one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from broken_requests import ORDERS, Ask, Client
from world import World

from raftdoc.database.calls.values import CHANGE
from raftdoc.database.road import Road

INCREASE = {"update": {"$inc": {"n": 1}}}


@pytest_asyncio.fixture
async def world() -> AsyncIterator[World]:
    async with World(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 2})
        await Client(world, "n1").send(Ask("PUT", f"{ORDERS}/docs/a", {"n": 1}))
        yield world


async def test_an_update_that_all_parts_have_done_succeeds(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    do_in, shares = Road.do_in, []

    async def do_and_rename(road: Road, group: Any, kind: Any, *arguments: Any) -> Any:
        share = await do_in(road, group, kind, *arguments)
        if kind is CHANGE:
            shares.append(share)
        if len(shares) == 2:
            await world.database("n1").rename_database(world.request(), "shop", "away")
        return share

    monkeypatch.setattr(Road, "do_in", do_and_rename)
    ask = Ask("POST", f"{ORDERS}/update", {"filter": {}, "multi": True} | INCREASE)
    answer = await Client(world, "n1").send(ask, Idempotency_Key="k")
    assert (answer.status, answer.json().get("modified"), len(shares)) == (200, 1, 2)
