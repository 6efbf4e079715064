"""A request is applied exactly once, whether a split happens in the middle of it or before its retry."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import pytest

from raftdoc.database.request_status import attempt_key
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.errors import KeyExpired, KeyReused, RaftdocError
from raftdoc.ids import GroupId, make_time_based_uuid
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, ReturnDocument
from raftdoc.statemachine.idempotency.sessions import RESULTS_MAX, SESSION_RETENTION_MS_MAX
from tests.database.resharding.shop import NAME, ShopFixture, encode_document, increment_item
from tests.support.long import long_case

pytestmark = [pytest.mark.asyncio, pytest.mark.extended]

INC = {"$inc": {"n": 1}}
Write = Callable[[ShopFixture, Request, list[str]], Awaitable[Any]]


async def patch_one(shop: ShopFixture, request: Request, ids: list[str]) -> Any:
    done = await shop.database.patch_document(
        request, NAME, "orders", ids[0], kind=ChangeKind.UPDATE, body=INC, if_match=None, bytes_max=MIB
    )
    return done.revision


async def insert_one(shop: ShopFixture, request: Request, ids: list[str]) -> Any:
    return (
        await shop.database.create_document(
            request, NAME, "new", request.idempotency.key, encode_document(request.idempotency.key)
        )
    ).revision  # type: ignore[union-attr]


async def change_documents(shop: ShopFixture, request: Request, spec: UpdateSpec) -> Any:
    done = await shop.database.change_documents(request, NAME, "orders", spec)
    return done.matched, done.modified, done.document


def update_one(shop: ShopFixture, request: Request, ids: list[str]) -> Any:
    return change_documents(
        shop, request, UpdateSpec(filter={"n": {"$gte": 0}}, update=INC, answer=ReturnDocument.AFTER)
    )


def update_many(shop: ShopFixture, request: Request, ids: list[str]) -> Any:
    return change_documents(shop, request, UpdateSpec(filter={}, update=INC, multi=True))


async def commit_transaction(shop: ShopFixture, request: Request, ids: list[str]) -> Any:
    writes = [TransactionWrite("orders", increment_item(id)) for id in ids]
    return (await shop.database.commit_transaction(request, NAME, [], writes, bytes_max=MIB)).results


def make_bulk_writer(mode: BulkMode) -> Write:
    async def write(shop: ShopFixture, request: Request, ids: list[str]) -> Any:
        items = [*map(increment_item, ids)]
        return (await shop.database.write_bulk(request, NAME, "orders", items, mode=mode, bytes_max=MIB)).results

    return write


def make_insert_writer(*, atomic: bool) -> Write:
    async def write(shop: ShopFixture, request: Request, ids: list[str]) -> Any:
        items = [(f"{id}{request.idempotency and request.idempotency.key}", b"") for id in ids]
        done = await shop.database.create_documents(
            request, NAME, "new", [(id, encode_document(id)) for id, _ in items], atomic=atomic
        )
        return [(each.code, each.revision) for each in done]

    return write


ORDERED = make_bulk_writer(BulkMode.ORDERED)
WRITES: list[Write] = [
    patch_one,
    insert_one,
    update_one,
    update_many,
    commit_transaction,
    *map(make_bulk_writer, (BulkMode.UNORDERED, BulkMode.ORDERED, BulkMode.ATOMIC)),
    make_insert_writer(atomic=False),
    make_insert_writer(atomic=True),
]


@pytest.mark.parametrize("counts", [(1, 3, 2), long_case((2, 5))])
async def test_a_retry_after_splits_gets_the_original_result(shop: ShopFixture, counts: tuple[int, ...]) -> None:
    ids = await shop.create(counts[0], 12)
    numbers, now_ms = count(), shop.database.wall_ms()
    cases = [
        (write, make_time_based_uuid(now_ms, next(numbers)) if is_uuid else f"m:{next(numbers)}", is_fresh, some)
        for write in WRITES
        for is_uuid, is_fresh in ((True, True), (False, True), (False, False))
        for some in (ids, ids[:2], ids[2:4], ids[4:5])
    ]
    first = [await write(shop, shop.request(key, is_fresh=is_fresh), some) for write, key, is_fresh, some in cases]
    documents = await shop.find(), await shop.find("new")
    for parts in counts[1:]:
        await shop.split(parts)
        shop.node = "n4"
        again = [await write(shop, shop.request(key, is_fresh=is_fresh), some) for write, key, is_fresh, some in cases]
        assert again == first
        assert (await shop.find(), await shop.find("new")) == documents
    for _, key, _, _ in cases:
        assert (await shop.database.get_request_status(shop.request(), NAME, key)).outcome.is_ok, key
    with pytest.raises(KeyReused):
        await patch_one(shop, shop.world.request(key=cases[4][1], print_of=b"other"), ids)


@pytest.mark.parametrize("counts", [(1, 3), (3, 2)])
async def test_a_session_replays_its_latest_write_and_repeats_no_earlier_one(
    shop: ShopFixture, counts: tuple[int, int]
) -> None:
    ids = await shop.create(counts[0], 12)
    cases = [*enumerate((write, some) for write in WRITES for some in (ids, ids[:2], ids[4:5]))]

    async def send_all(number: int) -> list[Any]:
        """Send each case in its own session. The result is None for a write whose result was discarded."""
        results = []
        for session, (write, some) in cases:
            request = shop.request(f"m:{session:032x}:{number}", is_fresh=True)
            request = request._replace(idempotency=request.idempotency._replace(retention_ms=SESSION_RETENTION_MS_MAX))
            try:
                results.append(await write(shop, request, some))
            except KeyExpired:
                results.append(None)
        return results

    earlier, *_, latest = [await send_all(number) for number in range(RESULTS_MAX + 1)]
    assert None not in earlier + latest
    documents = await shop.find(), await shop.find("new")

    async def check_retries() -> None:
        again = await send_all(0)
        assert None in again
        for first, second in zip(earlier, again, strict=True):
            # An unordered bulk reports the error for each document of a shard that has discarded the result.
            assert second in (None, first) or "key_expired" in repr(second)
        assert await send_all(RESULTS_MAX) == latest
        assert (await shop.find(), await shop.find("new")) == documents

    await check_retries()
    await shop.split(counts[1])
    await check_retries()
    await shop.wait_until_archived()
    await check_retries()


@pytest.mark.parametrize("write", [update_many, make_bulk_writer(BulkMode.UNORDERED)])
async def test_status_is_unknown_if_only_a_later_chunk_has_lost_its_result(shop: ShopFixture, write: Write) -> None:
    ids, session = await shop.create(1, 1200), f"m:{0:032x}"

    def build_request(key: str) -> Request:
        request = shop.request(key, is_fresh=True)
        return request._replace(idempotency=request.idempotency._replace(retention_ms=SESSION_RETENTION_MS_MAX))

    await write(shop, build_request(f"{session}:0"), ids)
    last = next(
        number
        for number in count()
        if not shop.database.components.reads.has_local_outcome(
            shop.request(), NAME, attempt_key(f"{session}:0", number + 1)
        )
    )
    assert last
    for number in range(1, RESULTS_MAX + 1):
        await patch_one(shop, build_request(attempt_key(f"{session}:{number}", last)), ids)
    documents = await shop.find()
    await shop.split(2)
    with pytest.raises(KeyExpired):
        await write(shop, build_request(f"{session}:0"), ids)
    assert await shop.find() == documents


class WriteInterrupter:
    """Lets the first `passing` document writes through, and holds or fails later ones until `release` is called."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, passing: int, *, is_lost: bool) -> None:
        self.reached, self.is_over = asyncio.Event(), False
        attempt, numbers, held = Router._attempt, count(1), []

        def intercept_write(router: Router, group: GroupId, command: bytes, *rest: Any) -> None:
            if self.is_over or not commands.writes_documents(command) or next(numbers) <= passing:
                attempt(router, group, command, *rest)
                return
            self.reached.set()
            if is_lost:
                raise RaftdocError("the node has died", outcome="unknown")
            held.append(lambda: attempt(router, group, command, *rest))

        self._held = held
        monkeypatch.setattr(Router, "_attempt", intercept_write)

    def release(self) -> None:
        self.is_over = True
        for send in self._held:
            send()


@pytest.mark.parametrize("counts", [(1, 3), (2, 3)])
@pytest.mark.parametrize("way", ["without key", "with key", "retried", "retried from the archive"])
@pytest.mark.parametrize(
    "write",
    [update_many, make_bulk_writer(BulkMode.UNORDERED), ORDERED, make_insert_writer(atomic=False)],
    ids=["many", "unordered", "ordered", "inserts"],
)
async def test_a_request_interrupted_by_the_switch_is_applied_once(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, counts: tuple[int, int], way: str, write: Write
) -> None:
    ids = await shop.create(counts[0], 400)
    await shop.database.create_collection(shop.request(), NAME, "new", {})
    key = None if way == "without key" else make_time_based_uuid(shop.database.wall_ms(), 1)
    is_joined = counts[0] > 1 and write is ORDERED
    interruption = WriteInterrupter(monkeypatch, 3 if is_joined else 1, is_lost=way.startswith("retried"))
    first = asyncio.ensure_future(write(shop, shop.request(key, is_fresh=True), ids))
    await interruption.reached.wait()
    await shop.split(counts[1])
    if way == "retried from the archive":
        await shop.wait_until_archived()
    interruption.release()
    if way.startswith("retried"):
        await asyncio.gather(first, return_exceptions=True)
        first = asyncio.ensure_future(write(shop, shop.request(key, is_fresh=True), ids))
    answer = await first
    if write is update_many:
        assert answer == (400, 400, None)
    else:
        assert [each[0] for each in answer] == ["ok"] * 400
    new = await shop.find("new")
    assert len(new) == 400 or [each["n"] for each in await shop.find()] == [1] * 400
    if key is not None:
        assert await write(shop, shop.request(key, is_fresh=True), ids) == answer
        assert {each["n"] for each in await shop.find()} == {0 if new else 1}
        status = await shop.database.get_request_status(shop.request(), NAME, key)
        assert (status.outcome.code, status.done) == ("ok", 400)
