"""A split finishes while clients keep writing. The steps of the copy are scaled down, so that writers can outrun it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from random import Random
from typing import Any

import pytest
import pytest_asyncio

from raftdoc.database.resharding import backpressure, copying
from raftdoc.database.resharding.copying import SplitCopier
from raftdoc.errors import DuplicateKey
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.indexes import maintenance
from raftdoc.statemachine.resharding import export, filling, schema, shaping, survey
from tests.database.resharding.shop import NAME, CoordinatorGate, ShopFixture, check_digests
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]

PAGE = "x" * 2000
UNIQUE_USER = {"fields": {"user": 1}, "unique": True}


@pytest_asyncio.fixture
async def shop(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ShopFixture]:
    scale_down(monkeypatch)
    async with InProcessCluster(1) as world:
        yield ShopFixture(world)


def scale_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 2000)
    monkeypatch.setattr(export, "CHANGED_BYTES_MAX", 2000)
    monkeypatch.setattr(copying, "BACKPRESSURE_DELAY_MS", 20)
    monkeypatch.setattr(backpressure, "HOLD_MS_TARGET", 20)
    monkeypatch.setattr(copying, "IDLE_BACKPRESSURE_DELAY_MS", 40)


@asynccontextmanager
async def background_writers(write: Callable[[int], Awaitable[object]], writer_count: int = 1) -> AsyncIterator[None]:
    """Call `write` in a tight loop with increasing numbers, until the `with` block ends."""
    numbers, is_over = count(), False

    async def write_until_stopped() -> None:
        while not is_over:
            await write(next(numbers))

    async with asyncio.TaskGroup() as tasks:
        for _ in range(writer_count):
            tasks.create_task(write_until_stopped())
        yield
        is_over = True


def spy(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, note: Callable[..., object]) -> None:
    """Patch a function so that `note` is called with the result and the arguments of each call."""
    original = getattr(owner, name)

    def call(*arguments: Any) -> Any:
        result = original(*arguments)
        note(result, *arguments)
        return result

    monkeypatch.setattr(owner, name, call)


WRITES: dict[str, Callable[[int], tuple[str, str]]] = {
    "replace": lambda number: ("early", f"p{number % 64}"),
    "insert before the scan": lambda number: ("early", f"p{number:06d}"),
    "append ahead of the scan": lambda number: ("orders", f"p{number:06d}"),
}
"""Write patterns that map a number to (collection, id). The copy scans `early` first."""


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("pattern", WRITES)
async def test_backpressure_lets_a_split_finish_when_writers_outrun_the_copy(
    shop: ShopFixture, pattern: str, parts: int
) -> None:
    await shop.create(parts)
    await shop.put("first", "early")
    model = {("early", "first"): None} | {("orders", id): 0 for id in await shop.insert_orders(20)}

    async def write(number: int) -> None:
        collection, id = WRITES[pattern](number)
        await shop.put(id, collection, n=number, text=PAGE)
        model[collection, id] = max(number, model.get((collection, id)) or 0)

    async with background_writers(write, 6):
        await shop.split(3)
    found = {(name, each["_id"]): each.get("n") for name in ("early", "orders") for each in await shop.find(name)}
    assert found == model
    assert shop.split_metrics.held_seconds.value
    assert shop.record.resharding.ticket == 2, "the switch has taken several tries"


async def test_the_scan_advances_in_every_step_while_the_log_has_a_backlog(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(1)
    await shop.put("first", "early")
    await shop.insert_orders(40)
    scanning: list[tuple[bool, bool]] = []

    def record_step(step: export.CopyStep, _: object, since: export.CopyCursor, *__: object) -> None:
        if since.watermark != export.ALL_SCANNED:
            scanning.append((step.is_at_log_end, step.until.watermark > since.watermark))

    spy(monkeypatch, export.SplitExport, "read_step", record_step)
    async with background_writers(lambda number: shop.put(f"p{number}", "early", text=PAGE), 3):
        await shop.split(2)
    assert not all(is_at_log_end for is_at_log_end, _ in scanning)
    assert all(has_advanced for _, has_advanced in scanning)


async def test_writers_that_the_copy_keeps_up_with_are_never_held(shop: ShopFixture) -> None:
    await shop.create(1, 500)

    async def write(number: int) -> None:
        await shop.put(f"o{number * 7 % 500:04d}", n=number)
        await let_pass(0.005)

    async with background_writers(write):
        await shop.split(2)
    assert not shop.split_metrics.held_seconds.value


@pytest.mark.parametrize("is_index_late", [False, True], ids=["index before the split", "index during the copy"])
@pytest.mark.parametrize("parts", [1, 3])
async def test_transient_duplicates_fail_no_index_and_do_not_restart_the_scan(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, parts: int, is_index_late: bool
) -> None:
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 2)
    monkeypatch.setattr(copying, "CATCH_UP_MS", 10)
    await shop.create(parts)
    ids, random = {user: f"a{user}" for user in range(120)}, Random(1)
    for user, id in ids.items():
        await shop.put(id, "sessions", user=user)
    busy, failures, rewinds, left_out = set[int](), list[object](), list[object](), list[object]()
    spy(monkeypatch, DatabaseSlice, "fail_index", lambda *call: failures.append(call))
    spy(monkeypatch, maintenance, "_can_skip_duplicate", lambda is_left_out, *_: left_out.append(is_left_out))

    async def log_in(number: int) -> None:
        busy.add(user := random.choice(sorted(ids.keys() - busy)))
        await shop.database.delete_document(shop.request(), NAME, "sessions", ids[user], if_match=None)
        ids[user] = f"{random.choice('0z')}{number}"
        await shop.put(ids[user], "sessions", user=user)
        busy.remove(user)
        await let_pass(0.05)

    if not is_index_late:
        await shop.database.create_index(shop.request(), NAME, "sessions", UNIQUE_USER)
    gate = CoordinatorGate(monkeypatch, "_copy_round", skipped_calls=2)
    await shop.begin_split(2)
    await gate.reached.wait()
    spy(monkeypatch, shaping, "_rewind_cursors", lambda *call: rewinds.append(call))
    if is_index_late:
        await shop.database.create_index(shop.request(), NAME, "sessions", UNIQUE_USER)
    # With this backlog, the scan finds the new owner of a unique value before the log reports that the old owner was
    # deleted.
    await asyncio.gather(*map(log_in, range(-60, 0)))
    async with background_writers(log_in, 2):
        gate.open()
        await shop.wait_for_split_end()
    assert len(shop.record.parts) == 2, shop.record.resharding.note
    assert left_out
    assert not failures
    assert len(rewinds) == 2 * is_index_late, "only a new unique index needs another scan, once in each new shard"
    found = await shop.find("sessions", filter={"user": {"$gte": 0}}, hint="user_1")
    assert {each["user"]: each["_id"] for each in found} == ids
    for user in range(0, 120, 5):
        with pytest.raises(DuplicateKey):
            await shop.put(f"other{user}", "sessions", user=user)
    check_digests(shop.world)


async def test_a_split_never_switches_to_an_index_that_lacks_a_document(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.create(1)
    await shop.database.create_collection(shop.request(), NAME, "sessions", {"near": "/"})
    await shop.database.create_index(shop.request(), NAME, "sessions", UNIQUE_USER)
    await shop.put("ada/2", "sessions", user=1)
    monkeypatch.setattr(export, "STEP_CHANGES_MAX", 1)
    monkeypatch.setattr(filling, "retry_skipped_documents", lambda *_: None)
    gate = CoordinatorGate(monkeypatch, "refresh", skipped_calls=1)
    await shop.begin_split(2)
    await gate.reached.wait()
    # The first change of ada/2 is superseded by its last one, so ada/1 is copied first.
    await shop.put("ada/2", "sessions", user=2)
    await shop.put("ada/1", "sessions", user=1)
    await shop.put("ada/2", "sessions", user=3)
    gate.open()
    await shop.wait_for_split_end()
    assert not shop.record.parts
    assert "the unique index user_1 of sessions has duplicates" in shop.record.resharding.note


@pytest.mark.parametrize("parts", [1, 2])
async def test_the_freeze_handles_only_collections_that_have_just_changed(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    monkeypatch.setattr(export, "STEP_BYTES", 20_000)
    await shop.create(parts)
    tenants = [f"tenant{number}" for number in range(100)]
    await asyncio.gather(*[shop.put("a", name) for name in tenants])
    handled = Counter[str]()

    def count_if_frozen(name: str) -> None:
        split = shop.record.resharding.split
        handled[name] += split is not None and split.state == "frozen"

    spy(monkeypatch, survey, "_summarize_collection", lambda holding, _: count_if_frozen(holding.name))
    spy(monkeypatch, shaping, "_apply_description", lambda collection, *_: count_if_frozen(collection.name))
    spy(
        monkeypatch,
        filling,
        "required_claim_tables",
        lambda _, collections: [count_if_frozen(each.name) for each in collections],
    )
    async with background_writers(lambda number: shop.put("b", "tenant1", n=number)):
        await shop.split(4)
    assert handled.keys() == {*tenants}
    assert (+handled).keys() == {"tenant1"}
    assert [len(await shop.find(name)) for name in tenants[:3]] == [1, 2, 1]


@pytest.mark.parametrize("parts", [1, 2])
async def test_a_split_finishes_while_collections_are_created_renamed_and_dropped(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, parts: int
) -> None:
    monkeypatch.setattr(schema, "UPDATE_COLLECTIONS_MAX", 1)
    await shop.create(parts, 100)
    model = {"orders": 100, "left": 1, "right": 2}
    for name, id in (("left", "a"), ("right", "a"), ("right", "b")):
        await shop.put(id, name)

    async def change(number: int) -> None:
        await shop.database.create_index(shop.request(), NAME, f"tenant{number}", UNIQUE_USER)
        await shop.put("a", f"tenant{number}", user=1)
        model[f"tenant{number}"] = 1
        for name, new_name in (("left", "spare"), ("right", "left"), ("spare", "right")):
            await shop.database.rename_collection(shop.request(), NAME, name, new_name)
            model[new_name] = model.pop(name)
        if number % 2:
            await shop.database.drop_collection(shop.request(), NAME, f"tenant{number - 1}")
            del model[f"tenant{number - 1}"]

    async with background_writers(change):
        await shop.split(3)
    assert {
        each.name: each.document_count for each in await shop.database.list_collections(shop.request(), NAME)
    } == model
    for name in model.keys() - {"orders", "left", "right"}:
        with pytest.raises(DuplicateKey):
            await shop.put("b", name, user=1)
    check_digests(shop.world)


async def test_an_out_of_sequence_schema_update_is_rejected(shop: ShopFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.create(1, 10)
    copies = list[SplitCopier]()
    gate = CoordinatorGate(monkeypatch, "catch_up")
    spy(monkeypatch, SplitCopier, "begin", lambda _, copy: copies.append(copy))
    await shop.begin_split(2)
    await gate.reached.wait()
    # A deposed coordinator removes all collections from the new shards.
    _, as_of = shop.database.components.router.leader_and_applied_index(shop.record.group)
    await copies[0].broadcast(
        copies[0].new, commands.update_shard_schema(copies[0].ticket, as_of, None, 0, [0], [], [])
    )
    await shop.database.create_collection(shop.request(), NAME, "new", {})
    gate.open()
    await shop.wait_for_split_end()
    assert len(copies) > 1
    assert len(await shop.find()) == 10
