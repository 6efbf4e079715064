from __future__ import annotations

from collections.abc import AsyncIterator

import pytest_asyncio

from tests.database.resharding.shop import Shop
from tests.database.world import World


@pytest_asyncio.fixture
async def shop() -> AsyncIterator[Shop]:
    async with World(4) as world:
        yield Shop(world)
