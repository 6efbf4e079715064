"""An ordered bulk over parts, whose collection is created again as a whole one."""

from __future__ import annotations

from functools import partial
from typing import Any

import orjson
import pytest
from world import World

from raftdoc.database.transactions.bulks import JoinedBulks
from raftdoc.database.writes.bulk_writes import BulkItem, BulkResult
from raftdoc.errors import DuplicateKey, KeyExpired
from raftdoc.statemachine.update_steps import Mode, insert


async def test_a_bulk_ends_if_home_remembers_the_refusal_of_a_line(monkeypatch: pytest.MonkeyPatch) -> None:
    async with World(1) as world:
        database, write = world.database("n1"), JoinedBulks.write
        await database.create_database(world.request(), "work", {"parts": 3})

        async def replace_and_write(*arguments: Any, **options: Any) -> BulkResult:
            await database.drop_collection(world.request(), "work", "jobs")
            await database.create_collection(world.request(), "work", "jobs", {"whole": True})
            await database.create_document(world.request(), "work", "jobs", 5, b'{"_id":5}')
            return await write(*arguments, **options)

        monkeypatch.setattr(JoinedBulks, "write", replace_and_write)
        items = [BulkItem(id, insert(id, orjson.dumps({"_id": id})), None, 9) for id in range(9)]
        send = partial(database.write_bulk, mode=Mode.ORDERED, bytes_max=1000)
        with pytest.raises(KeyExpired, match="created again"):
            await send(world.request(key="k"), "work", "jobs", items)
        with pytest.raises(DuplicateKey):
            await send(world.request(key="k"), "work", "jobs", items)
        assert (await database.collection_info(world.request(), "work", "jobs")).document_count == 1
