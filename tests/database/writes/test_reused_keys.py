"""A caller's key expires for all parts of its request at once, a retention period after the first attempt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.outputs import outputs
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import find_first_page
from raftdoc.document import id_key
from raftdoc.errors import NoLeader, RaftdocError
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, encode_change, update_step
from raftdoc.statemachine.outcome import Idempotency
from tests.database.resharding.shop import ShopFixture
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import CommitHookDatabase, write

IDS = list(range(12))
PLACE = "shop", "counters"
INCREMENT = {"$inc": {"n": 1}}
RETENTION_S = 16


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": 3})
        items = [(id, orjson.dumps({"_id": id, "n": 0})) for id in IDS]
        await world.database("n1").create_documents(world.request(), *PLACE, items, atomic=False)
        yield world


def keyed_request(world: InProcessCluster, content: bytes = b"first") -> Request:
    return world.request()._replace(idempotency=Idempotency("nightly", content.ljust(16), RETENTION_S * 1000))


async def read_counters(world: InProcessCluster) -> list[int]:
    found, _ = await find_first_page(world.database("n1"), world.request(), *PLACE, {})
    return [each["n"] for each in found]


def update_many(world: InProcessCluster, request: Request) -> Awaitable[Any]:
    return world.database("n1").change_documents(request, *PLACE, UpdateSpec(filter={}, update=INCREMENT, multi=True))


def write_bulk(world: InProcessCluster, request: Request) -> Awaitable[Any]:
    items = [BulkItem(id, update_step(id_key(id)), encode_change(ChangeKind.UPDATE, INCREMENT), 20) for id in IDS]
    return world.database("n1").write_bulk(request, *PLACE, items, mode=BulkMode.UNORDERED, bytes_max=MIB)


@pytest.mark.parametrize("content", [b"first", b"other"])
@pytest.mark.parametrize("send", [update_many, write_bulk])
@pytest.mark.parametrize("splits", [False, True])
async def test_expired_key_is_new_in_a_shard_that_only_a_late_retry_reached(
    world: InProcessCluster,
    monkeypatch: pytest.MonkeyPatch,
    send: Callable[[InProcessCluster, Request], Awaitable[Any]],
    content: bytes,
    splits: bool,
) -> None:
    late, start_write = world.processes[world.ids[0]].directory.catalog.databases["shop"].parts[0], Router.start_write

    def fail_in_one_shard(router: Router, group: Any, *arguments: Any, **options: Any) -> Any:
        if group == late:
            raise NoLeader("none")
        return start_write(router, group, *arguments, **options)

    with monkeypatch.context() as patch, suppress(RaftdocError):
        patch.setattr(Router, "start_write", fail_in_one_shard)
        await send(world, keyed_request(world)._replace(deadline_ns=world.request(timeout_ms=200).deadline_ns))
    assert set(await read_counters(world)) == {0, 1}
    await let_pass(RETENTION_S / 2)
    await send(world, keyed_request(world))
    assert await read_counters(world) == [1] * len(IDS)
    expiring = asyncio.ensure_future(let_pass(RETENTION_S / 2 + 0.1))
    if splits:
        await ShopFixture(world).split(6)
    await expiring
    for _ in range(2):
        await send(world, keyed_request(world, content))
        assert await read_counters(world) == [2] * len(IDS)


@pytest.mark.parametrize("content", [b"first", b"other"])
async def test_expired_key_is_new_for_all_steps_of_an_unfinished_merge(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, content: bytes
) -> None:
    monkeypatch.setattr(outputs, "MERGE_STEP_DOCUMENTS_MAX", 2)
    stage = {"$merge": {"into": "counters", "whenMatched": [{"$set": {"n": {"$add": ["$n", 1]}}}]}}

    async def fail() -> None:
        raise NoLeader("none")

    async def merge(request: Request, store: Any = None) -> None:
        await write(world, stage, [{"_id": id} for id in IDS], request=request, store=store)

    for commit_count in (1, 3):
        with pytest.raises(RaftdocError):
            await merge(keyed_request(world), CommitHookDatabase(world.database("n1"), commit_count, fail))
        await let_pass(RETENTION_S / 2 + 0.1)
    before = await read_counters(world)
    assert before.count(1) > 2
    for _ in range(2):
        await merge(keyed_request(world, content))
        assert await read_counters(world) == [count + 1 for count in before]
