"""What explain, the slow log and the health report say about shards and their keys."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.client import AsyncClient
from raftdoc.placement import GroupLoad
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster


@pytest_asyncio.fixture
async def desk(world: InProcessCluster) -> AsyncIterator[Any]:
    """A database of four shards, through the Python client. Only `tickets` has a shard key."""
    server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
    await server.start("127.0.0.1", 0)
    async with AsyncClient([f"http://127.0.0.1:{server.port}"]) as own:
        desk = await own.create_database("desk", {"parts": 4})
        await desk.create_collection("tickets", {"shard_key": "tenant"})
        for name in ("tickets", "notes"):
            await desk[name].insert_many([{"_id": id, "tenant": "acme" if id % 4 else id} for id in range(16)])
        yield desk
    await server.close(drain_s=5)


def field_of(described: dict[str, Any]) -> str | None:
    scatter = described.get("scatter")
    assert scatter is None or (scatter["shards"] == 4 and scatter["field"] in scatter["advice"])
    return scatter and scatter["field"]


async def test_explain_names_the_field_that_would_spare_shards(desk: Any, client: Any) -> None:
    await client.desk.notes.create_index("email", unique=True, sparse=True)
    for collection, filter_, field in (
        ("tickets", {"tenant": "acme"}, None),
        ("tickets", {"state": "open"}, "tenant"),
        ("notes", {"_id": 1}, None),
        ("notes", {"email": "ada@example.com"}, None),
        ("notes", {"done": False, "at": {"$gt": 1}, "$and": [{"tenant": {"$eq": "acme"}}]}, "tenant"),
        ("notes", {}, "_id"),
    ):
        assert field_of(await desk[collection].find(filter_).explain()) == field, filter_
        assert field_of((await client.desk[collection].find(filter_).explain())["queryPlanner"]) == field, filter_


async def test_slow_log_names_the_field_that_would_spare_shards(
    world: InProcessCluster, desk: Any, client: Any
) -> None:
    slow, change = world.database("n1").diagnostics.slow, {"$set": {"seen": True}}
    join = {"$lookup": {"from": "notes", "localField": "tenant", "foreignField": "tenant", "as": "notes"}}
    slow.after_ns = 0
    for tickets in (desk["tickets"], client.desk.tickets):
        for filter_, field in (({"tenant": "acme"}, None), ({"state": "open"}, "tenant")):
            for method, *more in (("find_one",), ("update_many", change), ("update_one", change)):
                await getattr(tickets, method)(filter_, *more)
                assert field_of(slow.list_local_requests(world.request())[0]) == field, method
        await tickets.aggregate([{"$match": {"tenant": "acme"}}, join])
        assert slow.list_local_requests(world.request())[0]["scatter"]["collection"] == "notes"


@pytest.mark.parametrize(
    ("heavy", "text"),
    [
        (GroupLoad(3 << 20), "has 50% of the data of 4 shards. About "),
        (GroupLoad(1 << 20, 0, 200_000), "has 100% of the CPU time of 4 shards. About "),
        (GroupLoad(2 << 20, 0, 50_000), None),
    ],
)
async def test_health_names_an_uneven_shard_and_its_dominant_value(
    world: InProcessCluster, desk: Any, monkeypatch: pytest.MonkeyPatch, heavy: GroupLoad, text: str | None
) -> None:
    (part,) = (await desk["tickets"].find({"tenant": "acme"}).explain())["parts"]
    database = world.database("n1")
    shard = database.record_of("desk").parts[part["part"] - 1]
    monkeypatch.setattr(
        "raftdoc.node.loads.LoadTracker.group_load", lambda _, group: heavy if group == shard else GroupLoad(1 << 20)
    )
    findings = (await database.diagnostics.health.evaluate(world.request())).findings
    found = [each.text for each in findings if each.code == "shard_uneven"]
    assert len(found) == (text is not None)
    for each in found:
        assert each.startswith(f"desk (shard {part['part']}) {text}")
        assert each.endswith('of its documents in tickets have tenant = "acme".')
