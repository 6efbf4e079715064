"""Schema validation on in-process nodes: it applies on any node to every kind of write, once all nodes support it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.errors import InvalidRequest, NotFound, SchemaViolation
from raftdoc.limits import MIB
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.update_steps import STEPS_MAX, BulkMode, insert_step
from tests.database.world import InProcessCluster

QTY = {"properties": {"qty": {"type": "integer", "minimum": 0}}}
TOLD = "/qty must be at least 0, not -1"


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        yield world


def id_and_body(id: str, **members: Any) -> tuple[str, bytes]:
    return id, orjson.dumps({"_id": id, **members})


async def put(world: InProcessCluster, on: str, id: str, request: Request | None = None, **members: Any) -> None:
    await world.database(on).put_document(
        request or world.request(), "shop", "c", *id_and_body(id, **members), if_match=None, if_none_match=False
    )


async def test_schemas_hold_on_every_node_for_updates_by_filter_and_bulks(world: InProcessCluster) -> None:
    database = world.database("n2")
    _, info = await database.create_collection(world.request(), "shop", "c", {"schema": QTY})
    assert info.options == {"schema": QTY, "on_violation": "refuse"}
    with pytest.raises(SchemaViolation, match=TOLD) as caught:
        await put(world, "n3", "a", qty=-1)
    assert (caught.value.pointer, caught.value.rule) == ("/qty", "/properties/qty/minimum")
    outcomes = await database.create_documents(
        world.request(),
        "shop",
        "c",
        [id_and_body("a", qty=0), id_and_body("b", qty=-1), id_and_body("d", qty=5)],
        atomic=False,
    )
    assert [(outcome.code, outcome.data) for outcome in outcomes] == [
        ("ok", None), ("schema_violation", {"detail": TOLD}), ("ok", None),
    ]  # fmt: skip
    wanted = UpdateSpec(filter={}, update={"$inc": {"qty": -1}}, multi=True)
    changed = await database.change_documents(world.request(), "shop", "c", wanted)
    assert (changed.modified, changed.refused, changed.errors[0].id) == (1, 1, "a")
    assert isinstance(changed.errors[0].error, SchemaViolation)
    with pytest.raises(SchemaViolation) as caught:
        await database.create_documents(
            world.request(), "shop", "c", [id_and_body("e"), id_and_body("f", qty="x")], atomic=True
        )
    assert caught.value.detail == 'item 2, document f: /qty must be an integer, not "x"'


@pytest.mark.parametrize("parts", [1, 2])
async def test_violations_are_counted_for_every_kind_of_request(parts: int) -> None:
    """Batch lines and MongoDB commands have no HTTP response of their own, so the count cannot be taken there."""
    async with InProcessCluster(1) as world:
        database, counter = world.database("n1"), world.node("n1").metrics.violations
        await database.create_database(world.request(), "shop", {"parts": parts})
        await database.create_collection(world.request(), "shop", "c", {"schema": QTY, "on_violation": "warn"})
        await put(world, "n1", "one", qty=-1)
        await put(world, "n1", "good", qty=1)
        assert counter.value == 1
        for atomic in (False, True):
            documents = [id_and_body(f"{atomic}-{number}", qty=-1) for number in range(8)]
            await database.create_documents(world.request(), "shop", "c", documents, atomic=atomic)
        assert counter.value == 17
        wanted = UpdateSpec(filter={"qty": -1}, update={"$inc": {"qty": -1}}, multi=True)
        await database.change_documents(world.request(), "shop", "c", wanted)
        assert counter.value == 34


async def test_a_schema_warning_is_returned_with_the_write_and_violations_are_listed(world: InProcessCluster) -> None:
    for number in range(5):
        await put(world, "n1", str(number), qty=number - 2)
    database = world.database("n3")
    await database.set_collection_options(world.request(), "shop", "c", {"schema": QTY, "on_violation": "warn"})
    for on in world.ids:
        request = world.request()
        await put(world, on, "9", request, qty=-1)
        assert request.report.violations == (1, TOLD)
    request = world.request()
    await database.change_documents(
        request, "shop", "c", UpdateSpec(filter={"qty": {"$lte": 0}}, update={"$inc": {"qty": -1}}, multi=True)
    )
    assert request.report.violations is not None
    assert request.report.violations[0] == 4
    asked = PreparedRead.from_request(requests.parse_violations({"limit": 3}), answers.make_violations_work)
    page = await database.run_query(world.request(), "shop", "c", asked, max_time_ms=None)
    assert [orjson.loads(told)["_id"] for told in page.documents] == ["0", "1", "2"]
    assert page.after is not None


async def test_invalid_schema_options_are_rejected_before_anything_is_written(world: InProcessCluster) -> None:
    database = world.database("n1")
    with pytest.raises(InvalidRequest, match="use 'pattern'"):
        await database.create_collection(world.request(), "shop", "c", {"schema": {"patern": "a"}})
    with pytest.raises(NotFound):
        await database.set_collection_options(world.request(), "shop", "c", {"schema": QTY})
    await database.create_collection(world.request(), "shop", "c", {})
    with pytest.raises(InvalidRequest, match="can only be used with a schema"):
        await database.set_collection_options(world.request(), "shop", "c", {"on_violation": "warn"})


@pytest.mark.parametrize("mode", BulkMode)
async def test_a_bulk_over_shards_counts_a_violation_once(mode: BulkMode) -> None:
    async with InProcessCluster(1) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        await database.create_collection(world.request(), "shop", "c", {"schema": QTY, "on_violation": "warn"})
        documents = [id_and_body(str(number), qty=number - 1) for number in range(4 * STEPS_MAX)]
        items = [BulkItem(id, insert_step(id, text), None, len(text)) for id, text in documents]
        request = world.request(timeout_ms=60_000)
        await database.write_bulk(request, "shop", "c", items, mode=mode, bytes_max=MIB)
        assert request.report.violations == (1, TOLD)
