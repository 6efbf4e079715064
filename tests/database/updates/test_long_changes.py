"""An update that would be slow to apply is precomputed before it is proposed, with the same result."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.document import id_key
from raftdoc.errors import NotFound, PreconditionFailed, UpdateRefused
from raftdoc.ids import REVISION_ORDINAL_BITS
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents.update_steps import ChangeKind, ReturnDocument
from raftdoc.statemachine.outcome import Outcome, StoredDocument
from raftdoc.statemachine.shards.service import DEFAULT_DISTRIBUTION
from tests.database.shards.keyed import KEYED, find_values
from tests.database.world import InProcessCluster

ELEMENTS = 20_000
PULL = {"$pull": {"a": {"$in": [1, 2, *range(-30, -1)]}}, "$inc": {"n": 1}}
BYTES_MAX = 1 << 20


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        body = orjson.dumps({"_id": "long", "n": 0, "s": "text", "a": list(range(ELEMENTS))})
        await world.database("n1").create_document(world.request(), "shop", "c", "long", body)
        yield world


async def patch(world: InProcessCluster, body: Any, *, key: str | None = None, if_match: int | None = None) -> Outcome:
    # Use a long timeout, because slow updates wait for each other and the test machine may be busy.
    request = world.request(key=key, timeout_ms=60_000)
    return await world.database("n1").patch_document(
        request, "shop", "c", "long", kind=ChangeKind.UPDATE, body=body, if_match=if_match, bytes_max=BYTES_MAX
    )


async def change(world: InProcessCluster, **wanted: Any) -> FilterUpdateResult:
    return await world.database("n1").change_documents(world.request(), "shop", "c", UpdateSpec(**wanted))


async def stored_document(world: InProcessCluster) -> dict[str, Any]:
    page = await world.database("n1").list_documents(world.request(), "shop", "c", after=None, limit=1)
    document: dict[str, Any] = orjson.loads(page.documents[0].body)
    return document


def off_loop_entry_count(world: InProcessCluster) -> float:
    return world.node("n1").metrics.entries_beside.value


async def test_a_slow_update_is_precomputed_before_apply(world: InProcessCluster) -> None:
    outcome = await patch(world, PULL)
    document = await stored_document(world)
    assert (document["n"], len(document["a"]), document["a"][:2]) == (1, ELEMENTS - 2, [0, 3])
    assert outcome.data == {"modified": True, "document": None}
    assert off_loop_entry_count(world) == 0


@pytest.mark.extended
async def test_a_large_document_is_read_once_for_its_change(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, get, sizes = world.database("n1"), DatabaseMachine.get, []
    await database.create_document(world.request(), "shop", "c", "a", b'{"_id":"a","s":"%b"}' % (b"x" * 5 * BYTES_MAX))

    def record_get(machine: DatabaseMachine, collection: str, key: bytes) -> StoredDocument | None:
        stored = get(machine, collection, key)
        sizes.append(stored and len(stored.body))
        return stored

    monkeypatch.setattr(DatabaseMachine, "get", record_get)
    terms: dict[str, Any] = {"kind": ChangeKind.UPDATE, "if_match": None, "bytes_max": 6 * BYTES_MAX}
    await database.patch_document(world.request(timeout_ms=60_000), "shop", "c", "a", body={"$inc": {"n": 1}}, **terms)
    assert len(sizes) == 1


async def test_changes_over_an_entrys_work_budget_are_applied_once_in_the_next_entry(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.statemachine.documents.writes.ENTRY_WORK_BYTES_MAX", 1)
    database = world.database("n1")
    await database.create_document(world.request(), "shop", "c", "a", b'{"_id":"a","n":0}')
    terms: dict[str, Any] = {"kind": ChangeKind.UPDATE, "if_match": None, "bytes_max": BYTES_MAX}
    outcomes = await asyncio.gather(
        *[
            database.patch_document(world.request(key=key), "shop", "c", "a", body={"$inc": {"n": 1}}, **terms)
            for key in (None, None, "once")
        ]
    )
    assert len({outcome.revision >> REVISION_ORDINAL_BITS for outcome in outcomes}) == 3
    assert (await stored_document(world))["n"] == 3


async def test_a_slow_update_is_precomputed_in_a_sharded_database(world: InProcessCluster) -> None:
    database = world.database("n1")
    await database.create_database(world.request(), "spread", {"parts": 2})
    body = orjson.dumps({"_id": "long", "n": 0, "a": list(range(ELEMENTS))})
    await database.create_document(world.request(), "spread", "c", "long", body)
    before = off_loop_entry_count(world)
    wanted = UpdateSpec(filter={"_id": "long"}, update=PULL, answer=ReturnDocument.NONE)
    changed = await database.change_documents(world.request(), "spread", "c", wanted)
    assert (changed.modified, off_loop_entry_count(world)) == (1, before)


@pytest.mark.parametrize("options", [{}, KEYED], ids=["by id", "keyed"])
async def test_a_slow_patch_is_precomputed_in_a_sharded_database(
    world: InProcessCluster, options: dict[str, object]
) -> None:
    database = world.database("n1")
    await database.create_database(world.request(), "spread", {"parts": 2})
    await database.create_collection(world.request(), "spread", "c", options)
    tenant = next(find_values(2, 1 - DEFAULT_DISTRIBUTION.shard_of(id_key("long"), 2)))
    body = orjson.dumps({"_id": "long", "tenant": tenant, "n": 0, "a": list(range(ELEMENTS))})
    await database.create_document(world.request(), "spread", "c", "long", body)
    before, request = off_loop_entry_count(world), world.request(key="once")
    for replayed in (False, True):
        outcome = await database.patch_document(
            request, "spread", "c", "long", kind=ChangeKind.UPDATE, body=PULL, if_match=None, bytes_max=BYTES_MAX
        )
        assert (outcome.replayed, off_loop_entry_count(world)) == (replayed, before)


async def test_a_feed_reports_a_precomputed_patch_as_an_update(world: InProcessCluster) -> None:
    database, scope = world.database("n1"), FeedScope(FeedScopeParameters("c"))
    told = await database.follow_feed(world.request(), "shop", scope, "now", wait_ms=0)
    patches: dict[ChangeKind, Any] = {
        ChangeKind.UPDATE: PULL,
        ChangeKind.MERGE_PATCH: {"b": list(range(30))},
        ChangeKind.JSON_PATCH: [{"op": "add", "path": "/c", "value": list(range(30))}],
    }
    for kind, body in patches.items():
        since, request = encode_token(told.epoch, scope.name, told.batch.reached), world.request(timeout_ms=60_000)
        await database.patch_document(
            request, "shop", "c", "long", kind=kind, body=body, if_match=None, bytes_max=BYTES_MAX
        )
        told = await database.follow_feed(request, "shop", scope, since, wait_ms=30_000)
        assert [event.operation for event in told.batch.events] == ["update"], kind
    assert off_loop_entry_count(world) == 0


async def test_a_precomputed_update_is_applied_once_when_retried(world: InProcessCluster) -> None:
    first = await patch(world, PULL, key="once")
    again = await patch(world, PULL, key="once")
    assert (again.replayed, again.revision) == (True, first.revision)
    assert (await stored_document(world))["n"] == 1


async def test_an_invalid_slow_update_is_rejected_by_apply_and_replayed_on_retry(world: InProcessCluster) -> None:
    refused = {"$inc": {"s": 1}, "$pull": PULL["$pull"]}
    for is_replayed in (False, True):
        with pytest.raises(UpdateRefused) as refusal:
            await patch(world, refused, key="refused")
        assert refusal.value.replayed is is_replayed
    assert len((await stored_document(world))["a"]) == ELEMENTS


async def test_a_precomputed_update_honours_if_match(world: InProcessCluster) -> None:
    revision = (await patch(world, {"$set": {"n": 7}})).revision
    with pytest.raises(PreconditionFailed):
        await patch(world, PULL, if_match=revision - 1)
    await patch(world, PULL, if_match=revision)
    assert (await stored_document(world))["n"] == 8


async def test_a_filter_that_does_not_match_changes_nothing(world: InProcessCluster) -> None:
    changed = await change(world, filter={"_id": "long", "a": -1}, update=PULL)
    assert (changed.matched, changed.modified) == (0, 0)
    changed = await change(world, filter={"_id": "long", "a": 5}, update=PULL, answer=ReturnDocument.BEFORE)
    assert (changed.matched, changed.modified) == (1, 1)
    assert changed.document is not None
    assert len(orjson.loads(changed.document)["a"]) == ELEMENTS


@pytest.mark.extended
async def test_concurrent_slow_updates_of_one_document_are_all_applied(world: InProcessCluster) -> None:
    await asyncio.gather(*[patch(world, PULL) for _ in range(8)])
    assert (await stored_document(world))["n"] == 8


async def test_a_slow_update_of_a_concurrently_deleted_document_is_not_found(world: InProcessCluster) -> None:
    async with asyncio.TaskGroup() as tasks:
        deleting = tasks.create_task(
            world.database("n1").delete_document(world.request(), "shop", "c", "long", if_match=None)
        )
        await asyncio.sleep(0)
        with pytest.raises(NotFound):
            await patch(world, PULL)
        await deleting
