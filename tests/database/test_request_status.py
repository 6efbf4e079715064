"""Outcome lookup by idempotency key: any node reports the whole request, and a retry resumes from there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.descriptions import RequestStatus
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import get_document_or_none
from raftdoc.database.writes.bulk import CHUNK_DOCUMENTS, CHUNKS_IN_FLIGHT
from raftdoc.document import id_key
from raftdoc.errors import DuplicateKey, InvalidQuery, KeyExpired, NotFound, RaftdocError, UpdateRefused
from raftdoc.ids import NodeId
from raftdoc.levels import CLUSTER_VERSION_MAX, SERVED_VERSION_MIN
from raftdoc.limits import IDEMPOTENCY_RETENTION_MS, MIB
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import STEPS_MAX, BulkMode, ChangeKind, ReturnDocument
from raftdoc.statemachine.idempotency.records import EVICTIONS_PER_ENTRY_MAX, IdempotencyLimits
from tests.database.world import DayOffsetClock, InProcessCluster, SteadyClock

COUNT = (2 * CHUNKS_IN_FLIGHT + 3) * CHUNK_DOCUMENTS + 5
TIMEOUT_MS = 60_000
UPDATE = {"filter": {}, "update": {"$inc": {"n": 1}}, "multi": True}

Send = Callable[[InProcessCluster, str], Awaitable[Any]]


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        yield world


def machine_on(world: InProcessCluster, on: str = "n1") -> DatabaseMachine:
    replica = world.processes[NodeId(on)].directory.database_replica("shop")
    assert replica is not None
    return database_machine(replica)


async def load_documents(world: InProcessCluster, count: int, **members: Any) -> None:
    items = [(number, orjson.dumps({"_id": number, "n": 0, **members})) for number in range(count)]
    await world.database("n1").create_documents(world.request(timeout_ms=TIMEOUT_MS), "shop", "c", items, atomic=False)


async def change(world: InProcessCluster, on: str = "n1", key: str | None = None, **wanted: Any) -> Any:
    return await world.database(on).change_documents(
        world.request(timeout_ms=TIMEOUT_MS, key=key), "shop", "c", UpdateSpec(**wanted)
    )


async def request_status(world: InProcessCluster, on: str = "n2", key: str = "k") -> RequestStatus:
    return await world.database(on).get_request_status(world.request(timeout_ms=TIMEOUT_MS), "shop", key)


async def create_documents(world: InProcessCluster, on: str) -> Any:
    items = [(number, orjson.dumps({"_id": number, "n": 1})) for number in range(COUNT)]
    return await world.database(on).create_documents(
        world.request(timeout_ms=TIMEOUT_MS, key="k"), "shop", "c", items, atomic=False
    )


def make_bulk_sender(mode: BulkMode) -> Send:
    async def send(world: InProcessCluster, on: str) -> Any:
        bodies = [orjson.dumps({"_id": number, "n": 1}) for number in range(COUNT)]
        items = [BulkItem(n, update_steps.insert_step(n, body), None, len(body)) for n, body in enumerate(bodies)]
        return await world.database(on).write_bulk(
            world.request(timeout_ms=TIMEOUT_MS, key="k"), "shop", "c", items, mode=mode, bytes_max=MIB
        )

    return send


async def update(world: InProcessCluster, on: str) -> Any:
    return await change(world, on, key="k", **UPDATE)


async def cancel_halfway(world: InProcessCluster, send: Send) -> RequestStatus:
    """Cancel a request as soon as its first command is applied, and return its status at that point."""
    sending = asyncio.ensure_future(send(world, "n1"))
    await world.wait_until("something was done", lambda: machine_on(world).request_outcome("k"))
    sending.cancel()
    with pytest.raises(asyncio.CancelledError):
        await sending
    return await request_status(world)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    "send",
    [create_documents, make_bulk_sender(BulkMode.ORDERED), make_bulk_sender(BulkMode.UNORDERED), update],
    ids=["create", "ordered", "unordered", "update"],
)
async def test_a_half_finished_request_is_reported_as_unfinished_and_its_retry_resumes(
    world: InProcessCluster, send: Send
) -> None:
    if send is update:
        await load_documents(world, COUNT)
    told = await cancel_halfway(world, send)
    assert (told.is_finished, told.outcome.code, told.total) == (False, "outcome_unknown", COUNT)
    assert told.done is not None
    assert 0 < told.done < COUNT
    leader = await world.wait_for_leader("shop")
    await world.kill(leader)
    await world.start(leader)
    await send(world, "n3")
    told = await request_status(world)
    assert (told.is_finished, told.outcome.code, told.done, told.total) == (True, "ok", COUNT, COUNT)
    page = await world.database("n2").list_documents(
        world.request(timeout_ms=TIMEOUT_MS), "shop", "c", after=None, limit=2 * COUNT
    )
    assert [orjson.loads(stored.body)["n"] for stored in page.documents] == [1] * COUNT


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    "send", [create_documents, make_bulk_sender(BulkMode.UNORDERED), update], ids=["create", "bulk", "update"]
)
async def test_request_that_was_begun_before_an_upgrade_continues_after_it(send: Send) -> None:
    async with InProcessCluster(old=["n3"]) as world:
        await world.create("shop")
        assert world.database("n1").level == SERVED_VERSION_MIN
        if send is update:
            await load_documents(world, COUNT)
        await cancel_halfway(world, send)
        await world.stop(NodeId("n3"))
        world.members[NodeId("n3")].is_old = False
        await world.start(NodeId("n3"))
        await world.wait_until(
            "all are ready", lambda: world.database("n1").cluster_status().upgrade == (CLUSTER_VERSION_MAX, ())
        )
        await world.database("n1").finish_upgrade(world.request(timeout_ms=TIMEOUT_MS))
        await world.wait_until(
            "all know", lambda: all(p.database.level == CLUSTER_VERSION_MAX for p in world.processes.values())
        )
        await send(world, "n3")
        page = await world.database("n2").list_documents(
            world.request(timeout_ms=TIMEOUT_MS), "shop", "c", after=None, limit=2 * COUNT
        )
        assert [orjson.loads(stored.body)["n"] for stored in page.documents] == [1] * COUNT
        assert (await request_status(world)).is_finished


async def test_an_update_rejected_by_every_document_is_reported_as_not_applied(world: InProcessCluster) -> None:
    await load_documents(world, STEPS_MAX + 2, text="x")
    with pytest.raises(UpdateRefused):
        await change(world, key="k", filter={}, update={"$inc": {"text": 1}}, multi=True)
    told = await request_status(world)
    assert (told.outcome.code, told.done, told.total) == ("update_refused", 0, STEPS_MAX + 2)


async def test_a_retry_reports_the_same_count_of_rejected_documents(world: InProcessCluster) -> None:
    await load_documents(world, 4)
    await change(world, filter={"_id": 1}, update={"$set": {"n": "text"}})
    # An update pipeline is evaluated before its command is sent, so its rejections are not in the command's results.
    wanted = {"filter": {}, "update": [{"$set": {"n": {"$add": ["$n", 1]}}}], "multi": True}
    first = await change(world, key="k", **wanted)
    await change(world, filter={"_id": 1}, is_delete=True)
    again = await change(world, on="n3", key="k", **wanted)
    for changed in (first, again):
        assert (changed.matched, changed.modified, changed.refused) == (4, 3, 1)
        assert changed.errors[0].id == 1
    told = await request_status(world)
    assert (told.outcome.code, told.refused, told.done, told.total) == ("ok", 1, 3, 4)


async def test_an_update_reports_rejected_documents_by_their_stored_ids() -> None:
    ids = [1.0, {"$numberDecimal": "2.50"}, {"$date": "2026-01-01T00:00:00Z"}]
    items = [(id, orjson.dumps({"_id": id, "n": "text"})) for id in ids]
    async with InProcessCluster(1) as world:
        await world.create("shop")
        await load_documents(world, 1)
        await world.database("n1").create_documents(world.request(), "shop", "c", items, atomic=False)
        for _ in range(2):
            changed = await change(world, key="k", **UPDATE)
            assert orjson.dumps([each.id for each in changed.errors]) == orjson.dumps(ids)


async def test_a_bulk_in_which_every_line_failed_is_reported_as_not_applied(world: InProcessCluster) -> None:
    await load_documents(world, 3)
    items = [(number, b'{"_id":%d}' % number) for number in range(3)]
    await world.database("n1").create_documents(
        world.request(timeout_ms=TIMEOUT_MS, key="k"), "shop", "c", items, atomic=False
    )
    told = await request_status(world)
    assert (told.is_finished, told.outcome.code, told.refused, told.done) == (True, "duplicate_key", 3, 0)


async def test_an_ordered_bulk_that_stopped_at_an_error_is_reported_as_finished(world: InProcessCluster) -> None:
    await load_documents(world, 1)
    bodies = [orjson.dumps({"_id": -number}) for number in range(3 * STEPS_MAX)]
    items = [BulkItem(-n, update_steps.insert_step(-n, body), None, len(body)) for n, body in enumerate(bodies)]
    items = items[1 : STEPS_MAX + 10] + items
    await world.database("n1").write_bulk(
        world.request(timeout_ms=TIMEOUT_MS, key="k"), "shop", "c", items, mode=BulkMode.ORDERED, bytes_max=MIB
    )
    told = await request_status(world)
    assert (told.is_finished, told.outcome.code, told.refused, told.done) == (True, "ok", 1, STEPS_MAX + 9)


async def test_an_ordered_bulk_skips_missing_documents_and_applies_the_rest(world: InProcessCluster) -> None:
    await load_documents(world, 2 * STEPS_MAX)
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
    numbers = [*range(-STEPS_MAX, 2 * STEPS_MAX), 0]
    items = [BulkItem(number, update_steps.update_step(id_key(number)), change, 40) for number in numbers]
    items.insert(-1, BulkItem(1, update_steps.insert_step(1, b'{"_id":1}'), None, 9))
    request = world.request(timeout_ms=TIMEOUT_MS, key="k")
    done = await world.database("n1").write_bulk(
        request, "shop", "c", items, mode=BulkMode.ORDERED_PAST_MISSING, bytes_max=MIB
    )
    codes = ["document_not_found"] * STEPS_MAX + ["ok"] * 2 * STEPS_MAX + ["duplicate_key"]
    assert [result.code for result in done.results] == codes
    told = await request_status(world)
    assert (told.is_finished, told.outcome.code, told.refused, told.done) == (True, "ok", STEPS_MAX + 1, 2 * STEPS_MAX)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("mode", [BulkMode.ORDERED, BulkMode.UNORDERED])
async def test_a_bulk_on_large_documents_is_split_into_as_many_commands_as_needed(
    world: InProcessCluster, mode: BulkMode
) -> None:
    await load_documents(world, 12, text="x" * 500_000)
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
    items = [BulkItem(number, update_steps.update_step(id_key(number)), change, 40) for number in range(12)]
    for on in ("n1", "n2"):
        request = world.request(timeout_ms=TIMEOUT_MS, key="k")
        done = await world.database(on).write_bulk(request, "shop", "c", items, mode=mode, bytes_max=MIB)
        assert (done.is_ok, len(done.results), done.replayed) == (True, 12, on == "n2")
    told = await request_status(world)
    assert (told.is_finished, told.outcome.code, told.done, told.total) == (True, "ok", 12, 12)
    page = await world.database("n2").list_documents(
        world.request(timeout_ms=TIMEOUT_MS), "shop", "c", after=None, limit=20
    )
    assert [orjson.loads(stored.body)["n"] for stored in page.documents] == [1] * 12


async def test_an_evicted_key_is_reported_as_expired_not_as_unused(world: InProcessCluster) -> None:
    old, new = "018bcfe5-6800-7abc-8def-000000000000", "018bcfe5-6801-7abc-8def-000000000000"
    for id in world.ids:
        machine_on(world, id)._state.requests._bounds = IdempotencyLimits(records=0)
    for key in (old, new):
        await world.database("n1").put_document(
            world.request(timeout_ms=TIMEOUT_MS, key=key),
            "shop",
            "c",
            key,
            b'{"_id":"x"}',
            if_match=None,
            if_none_match=False,
        )
    with pytest.raises(KeyExpired) as expired:
        await request_status(world, key=old)
    assert expired.value.outcome == "unknown"
    with pytest.raises(NotFound):
        await request_status(world, key="order-17")


# Concurrent upserts under a unique index --------------------------------------------------------------


async def create_unique_page_index(world: InProcessCluster) -> None:
    await world.database("n1").create_index(
        world.request(timeout_ms=TIMEOUT_MS), "shop", "c", {"fields": {"page": 1}, "unique": True}
    )

    await world.wait_until("it counts", lambda: machine_on(world).indexes("c")[0].state == "ready")


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    "wanted",
    [
        {"update": {"$inc": {"hits": 1}}},
        {"update": {"$inc": {"hits": 1}}, "multi": True},
        {"update": {"$inc": {"hits": 1}}, "multi": True, "atomic": True},
        {"update": {"$inc": {"hits": 1}}, "answer": ReturnDocument.AFTER},
        {"update": [{"$set": {"hits": {"$add": [{"$ifNull": ["$hits", 0]}, 1]}}}]},
    ],
    ids=["one", "multi", "atomic", "find-and-modify", "pipeline"],
)
async def test_concurrent_upserts_under_a_unique_index_are_all_applied(
    world: InProcessCluster, wanted: dict[str, Any]
) -> None:
    await create_unique_page_index(world)

    async def upsert_and_retry(number: int) -> Any:
        on, key = f"n{number % 3 + 1}", f"k{number}"
        changes = {"filter": {"page": "home"}, "upsert": True, "new_id": number, **wanted}
        first = await change(world, on, key, **changes)
        again = await change(world, "n1", key, **changes)
        assert (again.upserted_id, again.matched, again.replayed) == (first.upserted_id, first.matched, True)
        return first

    results = await asyncio.gather(*map(upsert_and_retry, range(12)))
    assert sum(changed.upserted_id is not None for changed in results) == 1
    page = await world.database("n1").list_documents(
        world.request(timeout_ms=TIMEOUT_MS), "shop", "c", after=None, limit=9
    )
    assert [orjson.loads(stored.body)["hits"] for stored in page.documents] == [12]
    assert all([(await request_status(world, key=f"k{number}")).is_finished for number in range(12)])


async def test_concurrent_replace_upserts_under_a_unique_index_insert_one_document(world: InProcessCluster) -> None:
    await create_unique_page_index(world)
    wanted = [{"update": {"page": "home", "by": number}, "new_id": number} for number in range(8)]
    results = await asyncio.gather(
        *(change(world, key=f"k{n}", filter={"page": "home"}, upsert=True, **each) for n, each in enumerate(wanted))
    )
    assert sum(changed.upserted_id is not None for changed in results) == 1


@pytest.mark.parametrize("extent", [{}, {"multi": True}, {"multi": True, "atomic": True}])
async def test_an_upsert_fails_if_a_non_matching_document_has_its_unique_value(
    world: InProcessCluster, extent: Any
) -> None:
    await create_unique_page_index(world)
    await change(world, filter={"page": "home"}, update={"$set": {"open": False}}, upsert=True, new_id=1)
    wanted = {"filter": {"page": "home", "open": True}, "update": {"$inc": {"hits": 1}}, "upsert": True, "new_id": 2}
    for _ in range(2):
        with pytest.raises(DuplicateKey) as refused:
            await change(world, key="k", **wanted, **extent)
        assert (refused.value.index, refused.value.outcome) == ("page_1", "not_applied")
    with suppress(NotFound):
        assert (await request_status(world)).outcome.code == "duplicate_key"


async def test_a_retry_whose_large_result_was_evicted_reports_applied(world: InProcessCluster) -> None:
    await load_documents(world, 1, text="x" * 100_000)
    wanted = {
        "filter": {"_id": 0},
        "update": {"$inc": {"n": 1}},
        "answer": ReturnDocument.AFTER,
        "projection": {"n": 1},
    }
    first = await change(world, key="k", **wanted)
    again = await change(world, key="k", **wanted)
    assert first.document == again.document == b'{"_id":0,"n":1}'
    for id in world.ids:
        machine_on(world, id)._state.requests._bounds = IdempotencyLimits(answer_bytes=0)
    await change(world, filter={"_id": 0}, update={"$inc": {"n": 1}})
    with pytest.raises(RaftdocError) as forgotten:
        await change(world, key="k", **wanted)
    assert (forgotten.value.code, forgotten.value.outcome) == ("answer_forgotten", "applied")


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_a_retry_of_a_fully_rejected_update_is_reported_as_a_replay(
    options: dict[str, object],
) -> None:
    """Otherwise a client that lost the first response could not tell that nothing was applied."""
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", options)
        await load_documents(world, 4, text="x")
        for key, is_replayed in ((None, False), ("k", False), ("k", True)):
            with pytest.raises(RaftdocError) as refusal:
                await change(world, key=key, filter={}, update=[{"$set": {"n": {"$abs": "$text"}}}], multi=True)
            assert refusal.value.replayed is is_replayed


async def test_a_bulk_that_reuses_an_expired_key_is_applied_on_every_idle_shard() -> None:
    """Otherwise one shard would apply its share, while another replayed the success of the earlier request."""
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", {"parts": 2})
        await load_documents(world, 8)
        add = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
        items = [BulkItem(number, update_steps.update_step(id_key(number)), add, 0) for number in range(8)]

        async def put(key: str) -> None:
            request = world.request(timeout_ms=TIMEOUT_MS, key=key)
            await database.put_document(request, "shop", "c", "a", b'{"_id":"a"}', if_match=None, if_none_match=False)

        async def run_nightly_bulk() -> None:
            request = world.request(timeout_ms=TIMEOUT_MS, key="nightly")
            done = await database.write_bulk(request, "shop", "c", items, mode=BulkMode.UNORDERED, bytes_max=MIB)
            assert not done.replayed

        await asyncio.gather(*[put(f"k{number}") for number in range(EVICTIONS_PER_ENTRY_MAX + 10)])
        await run_nightly_bulk()
        clock.days = 30
        machines = [replica.machine for replica in world.node("n1").replicas.values()]
        idle = [each for each in machines if isinstance(each, DatabaseMachine)]
        await world.wait_until("they are swept", lambda: not any(each.needs_sweep(clock.wall_ms()) for each in idle))
        await run_nightly_bulk()
        stored = [await get_document_or_none(database, world.request(), "shop", "c", number) for number in range(8)]
        assert [each and orjson.loads(each.body)["n"] for each in stored] == [2] * 8


@pytest.mark.parametrize("multi", [False, True])
async def test_an_update_with_an_expired_key_is_not_replayed_by_an_idle_group(
    multi: bool,
) -> None:
    clock = DayOffsetClock()
    async with InProcessCluster(1, clock=clock) as world:
        await world.create("shop")
        await load_documents(world, 1, n=1)
        wanted = {"filter": {"$expr": {"$abs": "$n"}}, "update": {"$set": {"n": "text"}}, "multi": multi}
        await change(world, key="nightly", **wanted)
        clock.days = 2
        with pytest.raises(RaftdocError, match="needs a number"):
            await change(world, key="nightly", **wanted)


async def test_a_multi_upsert_rejected_for_a_duplicate_id_is_reported_as_finished() -> None:
    async with InProcessCluster(1) as world:
        await world.create("shop")
        await load_documents(world, 1)
        wanted = {"filter": {"n": 7}, "update": {"$set": {"m": 1}}, "upsert": True, "multi": True, "new_id": 0}
        refusals = []
        for _ in range(2):
            with pytest.raises(DuplicateKey) as refused:
                await change(world, key="k", **wanted)
            refusals.append((refused.value.detail, refused.value.key, refused.value.outcome))
            told = await request_status(world, "n1")
            assert (told.is_finished, told.outcome.code) == (True, "duplicate_key")
        assert refusals[0] == refusals[1]


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
async def test_a_multi_upsert_that_cannot_build_a_document_is_reported_as_finished(options: dict[str, object]) -> None:
    """Regression test: the lookup returned `unknown` until the key expired."""
    updates = [{"$inc": {"n": 1}}, [{"$set": {"n": {"$add": ["$n", 1]}}}]]
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", options)
        for id, update in enumerate(updates):
            wanted = {"filter": {"_id": id, "n": 1, "n.m": 1}, "update": update, "upsert": True, "multi": True}
            refusals = []
            for _ in range(2):
                with pytest.raises(InvalidQuery) as refused:
                    await change(world, key=f"k{id}", **wanted)
                error = refused.value
                refusals.append((error.code, error.detail, error.pointer, error.mongo_code, error.outcome))
                told = await world.database("n1").get_request_status(world.request(), "shop", f"k{id}")
                assert told.outcome.code == error.code
            assert refusals[0] == refusals[1]


class StrictlyIncreasingClock(SteadyClock):
    """A clock that never returns the same wall time twice."""

    _ahead_ms = 0

    def wall_ms(self) -> int:
        self._ahead_ms += 1
        return super().wall_ms() + self._ahead_ms


@pytest.mark.parametrize("options", [{}, {"parts": 2}])
@pytest.mark.parametrize("mode", [BulkMode.ORDERED, BulkMode.UNORDERED, None], ids=["ordered", "unordered", "update"])
async def test_key_expiry_is_based_on_the_time_of_the_requests_first_command(
    options: dict[str, object], mode: BulkMode | None
) -> None:
    """Otherwise `Idempotency-Expires` would be too late, and a retry before that time could be applied again."""
    async with InProcessCluster(1, clock=StrictlyIncreasingClock()) as world:
        database = world.database("n1")
        await database.create_database(world.request(), "shop", options)
        await load_documents(world, STEPS_MAX + 1)
        add = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
        items = [BulkItem(number, update_steps.update_step(id_key(number)), add, 0) for number in range(STEPS_MAX + 1)]
        if mode is None:
            done = await update(world, "n1")
        else:
            done = await database.write_bulk(world.request(key="k"), "shop", "c", items, mode=mode, bytes_max=MIB)
        assert done.time_ms + IDEMPOTENCY_RETENTION_MS == (await request_status(world, "n1")).expires_ms
