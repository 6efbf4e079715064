"""A cancelled write stops before its next step, on whichever node it runs."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson
import pytest

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.updates import many_documents
from raftdoc.database.updates.many_documents import MultiUpdate
from raftdoc.errors import Cancelled
from raftdoc.query.reads.answers import make_count_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_count
from raftdoc.routing.cancellation import Cancellation
from tests.database.world import InProcessCluster

COUNT = 200
CHUNK = 5


async def create_filled_database(world: InProcessCluster, parts: int) -> None:
    options = {"parts": parts} if parts > 1 else {}
    await world.database("n1").create_database(world.request(), "shop", options)
    items = [(f"o{n}", orjson.dumps({"_id": f"o{n}"})) for n in range(COUNT)]
    await world.database("n1").create_documents(world.request(), "shop", "orders", items, atomic=False)


async def changed_count(world: InProcessCluster) -> int:
    asked = PreparedRead.from_request(parse_count({"filter": {"done": True}}), make_count_work)
    found = await world.database("n1").run_query(world.request(), "shop", "orders", asked, max_time_ms=None)
    return int(found.members["count"])


@pytest.mark.parametrize("parts", [1, 4])
async def test_cancelled_update_stops_on_the_nodes_that_execute_it(parts: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(many_documents, "CHUNK_LIMITS", many_documents.CHUNK_LIMITS._replace(documents=CHUNK))
    async with InProcessCluster(4) as world:
        await create_filled_database(world, parts)
        here = next(
            id for id in world.ids if parts > 1 or world.processes[id].directory.database_replica("shop") is None
        )
        cancellation = Cancellation()
        request = world.request()._replace(cancellation=cancellation)
        send = MultiUpdate._send_chunk

        async def send_and_cancel(self: MultiUpdate, *arguments: Any) -> Any:
            sent = await send(self, *arguments)
            cancellation.cancel()
            own = self._loop.request.cancellation
            assert own is not None
            async with asyncio.timeout(30):
                while not own.is_requested:  # noqa: ASYNC110  # no event signals this condition
                    await asyncio.sleep(0)
            return sent

        monkeypatch.setattr(MultiUpdate, "_send_chunk", send_and_cancel)
        wanted = UpdateSpec(filter={}, update={"$set": {"done": True}}, multi=True)
        with pytest.raises(Cancelled) as caught:
            await world.database(here).change_documents(request, "shop", "orders", wanted)
        changed = await changed_count(world)
        assert 0 < changed <= CHUNK * parts
        assert caught.value.outcome == "unknown"
        assert f"; at least {changed} documents were already changed" in caught.value.detail


async def test_cancelled_bulk_starts_no_more_chunks() -> None:
    async with InProcessCluster(1) as world:
        await create_filled_database(world, 1)
        request = world.request()._replace(cancellation=Cancellation())
        request.cancellation.cancel()
        items = [(f"p{n}", orjson.dumps({"_id": f"p{n}", "done": True})) for n in range(COUNT)]
        with pytest.raises(Cancelled):
            await world.database("n1").create_documents(request, "shop", "orders", items, atomic=False)
        assert await changed_count(world) == 0


async def test_cancelled_update_stops_searching_for_its_document() -> None:
    async with InProcessCluster(1) as world:
        await create_filled_database(world, 1)
        request = world.request()._replace(cancellation=Cancellation())
        request.cancellation.cancel()
        # A filter with an expression runs in a thread, in time slices.
        wanted = UpdateSpec(filter={"$expr": {"$eq": ["$done", "never"]}}, update={"$set": {"done": True}})
        with pytest.raises(Cancelled) as caught:
            await world.database("n1").change_documents(request, "shop", "orders", wanted)
        assert caught.value.outcome == "not_applied"
