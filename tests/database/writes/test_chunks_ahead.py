"""Across regions, the chunks of a bulk are sent before their turn. The results stay those of sending them in turn."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from random import Random
from typing import Any

import pytest

from raftdoc.database.statements.items import BulkItem
from raftdoc.database.writes import bulk
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import id_key
from raftdoc.errors import KeyReused, OutcomeUnknown, OverBudget, RaftdocError
from raftdoc.ids import REVISION_ORDINAL_BITS
from raftdoc.limits import MIB
from raftdoc.routing.router import Router
from raftdoc.statemachine.commands.ops import OP_OFFSET, Op
from raftdoc.statemachine.documents import update_steps, updates
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.statemachine.outcome import Idempotency, Outcome
from tests.database.world import InProcessCluster

CHUNK_DOCUMENTS = 2
Send = Callable[[], Awaitable[Outcome]]


@asynccontextmanager
async def three_regions(monkeypatch: pytest.MonkeyPatch, **options: Any) -> AsyncIterator[InProcessCluster]:
    monkeypatch.setattr(bulk, "CHUNK_DOCUMENTS", CHUNK_DOCUMENTS)
    async with InProcessCluster(localities=["eu", "uk", "us"]) as world:
        await world.wait_until(
            "the regions are known", lambda: all(len(p.node.round_trips.remote) == 2 for p in world.processes.values())
        )
        await world.database("n1").create_database(world.request(), "shop", options)
        yield world


def intercept_chunks(monkeypatch: pytest.MonkeyPatch, handle: Callable[[Send, bool], Awaitable[Outcome]]) -> None:
    """Pass each chunk to `handle`, with the function that sends it, and whether it is sent ahead."""
    write = CommandWriter.write

    def intercepted(*arguments: Any, **options: Any) -> Awaitable[Outcome]:
        if "after" not in options:
            return write(*arguments, **options)
        return handle(lambda: write(*arguments, **options), options["after"] is not None)

    monkeypatch.setattr(CommandWriter, "write", intercepted)


async def disturb(random: Random, send: Send, _: bool) -> Outcome:
    """Delay a chunk at random, and sometimes reject it or lose its outcome."""
    while random.random() < 0.2:  # noqa: ASYNC110  # a random delay, in virtual time
        await asyncio.sleep(random.random() / 100)
    if random.random() < 0.03:
        raise OverBudget("busy")
    outcome = await send()
    if random.random() < 0.03:
        raise OutcomeUnknown("lost")
    return outcome


async def insert(
    world: InProcessCluster, collection: str, ids: Sequence[int], mode: BulkMode, fingerprint: bytes | None = b"f" * 16
) -> list[str]:
    """Insert documents under a key that depends only on the collection, or under none. Return their codes."""
    items = [BulkItem(id, update_steps.insert_step(id, b'{"_id":%d}' % id), None, 10) for id in ids]
    request = world.request()._replace(
        idempotency=None if fingerprint is None else Idempotency(collection, fingerprint)
    )
    done = await world.database("n1").write_bulk(request, "shop", collection, items, mode=mode, bytes_max=MIB)
    return [result.code for result in done.results]


async def count_documents(world: InProcessCluster, collection: str) -> int:
    infos = await world.database("n1").list_collections(world.request(), "shop")
    return sum(info.document_count for info in infos if info.name == collection)


def expected_codes(ids: Sequence[int], mode: BulkMode) -> list[str]:
    codes = ["duplicate_key" if id in ids[:position] else "ok" for position, id in enumerate(ids)]
    return codes[: codes.index("duplicate_key") + 1] if mode.is_ordered and "duplicate_key" in codes else codes


@pytest.mark.parametrize("fingerprint", [b"f" * 16, None], ids=["key", "no key"])
@pytest.mark.parametrize("mode", [BulkMode.ORDERED, BulkMode.UNORDERED])
async def test_all_chunks_are_in_flight_together_and_none_is_sent_twice(
    monkeypatch: pytest.MonkeyPatch, mode: BulkMode, fingerprint: bytes | None
) -> None:
    events = []

    async def record(send: Send, _: bool) -> Outcome:
        events.append("sent")
        outcome = await send()
        await world.wait_until("all chunks are sent", lambda: events.count("sent") >= 24)
        events.append("applied")
        return outcome

    async with three_regions(monkeypatch) as world:
        intercept_chunks(monkeypatch, record)
        assert await insert(world, "c", range(24 * CHUNK_DOCUMENTS), mode, fingerprint) == ["ok"] * 24 * CHUNK_DOCUMENTS
    assert events == ["sent"] * 24 + ["applied"] * 24


@pytest.mark.extended
async def test_results_match_a_model_however_chunks_are_delayed_rejected_or_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    random = Random(1)
    async with three_regions(monkeypatch) as world:
        intercept_chunks(monkeypatch, partial(disturb, random))
        for number in range(24):
            name, mode = f"c{number}", BulkMode.ORDERED if number % 3 else BulkMode.UNORDERED
            ids = [random.randrange(id + 1) if mode.is_ordered and random.random() < 0.06 else id for id in range(21)]
            wanted, codes = expected_codes(ids, mode), list[str]()
            while not codes or {"over_budget", "outcome_unknown"} & {*codes}:
                before = await count_documents(world, name)
                try:
                    codes = await insert(world, name, ids, mode)
                    possible = codes.count("ok") + codes.count("outcome_unknown")
                except RaftdocError as error:
                    codes, possible = [], len(ids) if error.outcome == "unknown" else 0
                # No attempt writes a document that it reports as not written.
                assert await count_documents(world, name) - before <= possible
            assert codes == wanted
            assert await count_documents(world, name) == wanted.count("ok")


@pytest.mark.extended
async def test_unordered_lines_for_one_document_keep_their_order_across_failures_and_retries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    random, left_count = Random(2), 0
    async with three_regions(monkeypatch) as world:
        intercept_chunks(monkeypatch, partial(disturb, random))
        for number in range(24):
            ids = [random.randrange(5) for _ in range(21)]
            steps = [
                update_steps.replace_step(id_key(id), b'{"_id":%d,"n":%d}' % (id, n), upsert=True)
                for n, id in enumerate(ids)
            ]
            items, done = [BulkItem(id, step, None, 10) for id, step in zip(ids, steps, strict=True)], None
            while done is None or not done.is_ok:
                request = world.request()._replace(idempotency=Idempotency(f"k{number}", b"f" * 16))
                with suppress(OutcomeUnknown, OverBudget):
                    done = await world.database("n1").write_bulk(
                        request, "shop", f"c{number}", items, mode=BulkMode.UNORDERED, bytes_max=MIB
                    )
                    left_count += [result.code for result in done.results].count("unavailable")
            for id in set(ids):
                revisions = [result.revision for each, result in zip(ids, done.results, strict=True) if each == id]
                assert revisions == sorted(set(revisions))
    assert left_count


@pytest.mark.parametrize("is_busy", [True, False])
async def test_chunk_with_a_delayed_first_attempt_is_never_reported_as_not_applied(
    monkeypatch: pytest.MonkeyPatch, *, is_busy: bool
) -> None:
    attempt, retry_finished = Router._attempt, asyncio.Event()
    delayed: list[tuple[Any, ...]] = []

    def delay_first_early_attempt(router: Router, group: Any, command: bytes, *rest: Any) -> None:
        if command[OP_OFFSET] == Op.FOLLOWING and not delayed:
            delayed.append((group, command, rest[0]))
            raise OutcomeUnknown("the leader stopped answering")
        attempt(router, group, command, *rest)

    async def let_the_retry_overtake(send: Send, is_ahead: bool) -> Outcome:
        if is_busy and retry_finished.is_set():
            raise OverBudget("busy")
        if not is_ahead:
            await retry_finished.wait()
        try:
            return await send()
        finally:
            retry_finished.set()

    async with three_regions(monkeypatch) as world:
        monkeypatch.setattr(Router, "_attempt", delay_first_early_attempt)
        intercept_chunks(monkeypatch, let_the_retry_overtake)
        codes = await insert(world, "c", range(4), BulkMode.ORDERED)
        await world.router("n1").write(*delayed[0], has_key=True)
        assert await count_documents(world, "c") == 4
    assert codes[:3] == ["ok", "ok", "outcome_unknown" if is_busy else "ok"]


@pytest.mark.parametrize("mode", [BulkMode.ORDERED, BulkMode.UNORDERED])
async def test_longer_bulk_under_a_used_key_writes_nothing(monkeypatch: pytest.MonkeyPatch, mode: BulkMode) -> None:
    async with three_regions(monkeypatch) as world:
        await insert(world, "c", range(4), mode)
        with pytest.raises(KeyReused):
            await insert(world, "c", range(10, 30), mode, b"g" * 16)
        assert await count_documents(world, "c") == 4


@pytest.mark.parametrize("mode", [BulkMode.ORDERED, BulkMode.UNORDERED])
async def test_no_chunk_overtakes_the_deferred_rest_of_an_earlier_one(
    monkeypatch: pytest.MonkeyPatch, mode: BulkMode
) -> None:
    async with three_regions(monkeypatch) as world:
        monkeypatch.setattr(updates, "CHUNK_LIMIT", updates.CHUNK_LIMIT._replace(work_bytes=1))
        steps = [update_steps.replace_step(id_key(1), b'{"_id":1,"n":%d}' % n, upsert=True) for n in range(6)]
        items = [BulkItem(1, step, None, 10) for step in steps]
        done = await world.database("n1").write_bulk(world.request(), "shop", "c", items, mode=mode, bytes_max=MIB)
    revisions = [result.revision for result in done.results]
    assert done.is_ok
    assert revisions == sorted(set(revisions))
    assert len({revision >> REVISION_ORDINAL_BITS for revision in revisions}) == len(steps)


async def test_shards_apply_inserts_that_are_sent_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    applied_ahead = []

    async def record(send: Send, is_ahead: bool) -> Outcome:
        outcome = await send()
        applied_ahead.append(is_ahead)
        return outcome

    async with three_regions(monkeypatch, parts=2) as world:
        intercept_chunks(monkeypatch, record)
        request, items = world.request(), [(id, b'{"_id":%d}' % id) for id in [*range(30), 0]]
        request = request._replace(idempotency=Idempotency("k", b"f" * 16))
        outcomes = await world.database("n1").create_documents(request, "shop", "c", items, atomic=False)
        assert [outcome.code for outcome in outcomes] == ["ok"] * 30 + ["duplicate_key"]
        assert await count_documents(world, "c") == 30
    assert applied_ahead.count(False) == 2
