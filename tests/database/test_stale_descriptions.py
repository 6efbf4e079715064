"""A stale description of a database has settings and sizes from the replicas here, so it tells their age."""

from __future__ import annotations

import pytest
from world import World


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_stale_description_has_the_age_of_its_oldest_group(parts: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async with World(1) as world:
        database = world.database("n1")
        _, shop = await database.create_database(world.request(), "shop", {"parts": parts})
        monkeypatch.setattr(type(world.node("n1").staleness), "staleness_ms", lambda _, replica, now_ns: replica.group)
        request = world.request()
        request.consistency = "stale"
        await database.database_info(request, "shop")
        assert request.staleness_ms == max(each.group for each in (shop, *shop.parts))
