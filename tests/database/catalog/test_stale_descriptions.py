"""A stale read of database info takes settings and sizes from local replicas, so it reports their staleness."""

from __future__ import annotations

import pytest

from tests.database.world import InProcessCluster


@pytest.mark.parametrize("parts", [1, 2])
async def test_stale_database_info_reports_the_staleness_of_its_stalest_group(
    parts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        _, shop = await database.create_database(world.request(), "shop", {"parts": parts})
        monkeypatch.setattr(type(world.node("n1").staleness), "staleness_ms", lambda _, replica, now_ns: replica.group)
        request = world.request()._replace(consistency="stale")
        await database.database_info(request, "shop")
        assert request.report.staleness_ms == max(each.group for each in (shop, *shop.parts))


@pytest.mark.parametrize("parts", [1, 2])
async def test_session_token_covers_a_change_of_database_settings(parts: int) -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        _, shop = await database.create_database(world.request(), "shop", {"parts": parts})
        before, request = world.request(), world.request()
        await database.list_collections(before, "shop")
        await database.enable_change_log(request, "shop", old=True, keep_ms=None)
        assert dict(request.report.indexes).get(shop.group, 0) > dict(before.report.indexes)[shop.group]
