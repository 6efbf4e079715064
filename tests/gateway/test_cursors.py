"""The budget for open cursors: however a cursor ends, its share is released."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
from pymongo.errors import OperationFailure

from raftdoc.errors import OverBudget, TooLarge
from raftdoc.gateway.change_streams.streams import ChangeStream
from raftdoc.gateway.commands.batches import CursorDependencies, PipelineBatchSource
from raftdoc.gateway.reads.cursors import BATCH_BYTES, HELD_BYTES_MAX, IDLE_S_MAX, CursorBatch, CursorRegistry
from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.limits import MIB, MONGO_DOCUMENT_BYTES_MAX, MONGO_MESSAGE_BYTES_MAX, NS_PER_S
from raftdoc.query.reads.answers import FindResult, ReadStats
from tests.database.world import InProcessCluster

NAMESPACE = "shop.orders"


class ManualClock:
    def __init__(self) -> None:
        self.now_ns = 0

    def __call__(self) -> int:
        return self.now_ns


def new_cursors(clock: ManualClock) -> CursorRegistry:
    return CursorRegistry(clock, Random(1), TransactionRegistry(clock))


def find_command(size: int = 0) -> MongoCommand:
    return MongoCommand({"find": "orders", "$db": "shop"}, ConnectionSession(1), 0, size)


async def open_cursor(cursors: CursorRegistry, batches: list[CursorBatch | Exception]) -> int:
    """Open a cursor whose command uses half of the memory budget, and return its id."""
    left = iter(batches)

    async def fetch(_: MongoCommand, __: int | None) -> CursorBatch:
        batch = next(left)
        if isinstance(batch, Exception):
            raise batch
        return batch

    answer = await cursors.open(find_command(HELD_BYTES_MAX // 2), NAMESPACE, fetch, None)
    return int(answer["cursor"]["id"])


async def kill_cursor(cursors: CursorRegistry, _: ManualClock, id: int) -> None:
    assert cursors.kill(find_command(), [id]) == ([id], [])


async def read_to_its_end(cursors: CursorRegistry, _: ManualClock, id: int) -> None:
    await cursors.get_more(find_command(), id, NAMESPACE, None)
    await cursors.get_more(find_command(), id, NAMESPACE, None)


async def read_to_an_error(cursors: CursorRegistry, _: ManualClock, id: int) -> None:
    await cursors.get_more(find_command(), id, NAMESPACE, None)
    with pytest.raises(TooLarge):
        await cursors.get_more(find_command(), id, NAMESPACE, None)


async def let_cursor_expire(cursors: CursorRegistry, clock: ManualClock, _: int) -> None:
    clock.now_ns += (IDLE_S_MAX + 1) * NS_PER_S
    cursors.close_idle()


@pytest.mark.parametrize("end", [kill_cursor, read_to_its_end, read_to_an_error, let_cursor_expire])
async def test_a_cursors_memory_budget_is_released_however_it_ends(
    end: Callable[[CursorRegistry, ManualClock, int], Awaitable[None]],
) -> None:
    clock = ManualClock()
    cursors = new_cursors(clock)
    last: CursorBatch | Exception = (
        TooLarge("a batch", limit=1) if end is read_to_an_error else CursorBatch([], is_last=True)
    )
    for _ in range(3):
        id = await open_cursor(cursors, [CursorBatch([], False, 9), CursorBatch([], False, 1), last])
        with pytest.raises(OverBudget, match=f"cursors .* {HELD_BYTES_MAX} bytes"):
            await open_cursor(cursors, [CursorBatch([], False)])
        await end(cursors, clock, id)
        assert not cursors.count


async def test_a_cursors_buffer_counts_even_if_its_first_batch_is_empty(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_many([{"_id": number, "note": "x" * 100} for number in range(50)])
    monkeypatch.setattr("raftdoc.gateway.reads.cursors.HELD_BYTES_MAX", 5000)
    with pytest.raises(OperationFailure, match=r"cursors .* 5000 bytes"):
        await orders.database.command("aggregate", "orders", pipeline=[], cursor={"batchSize": 0})


async def test_exceeding_the_cursor_limit_reports_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.gateway.reads.cursors.CURSORS_MAX", 0)
    with pytest.raises(OverBudget, match="limit of 0 open cursors"):
        await open_cursor(new_cursors(ManualClock()), [CursorBatch([], False)])


async def insert_three(client: Any, **options: Any) -> Any:
    ops = [{"insert": 0, "document": {"_id": number}} for number in range(3)]
    return await client.admin.command("bulkWrite", ops=ops, nsInfo=[{"ns": NAMESPACE}], **options)


async def test_a_bulk_returns_all_results_in_one_batch_if_no_cursor_is_available(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.gateway.reads.cursors.CURSORS_MAX", 0)
    answer = await insert_three(client, cursor={"batchSize": 1})
    assert (answer["nInserted"], answer["cursor"]["id"]) == (3, 0)
    assert [line["idx"] for line in answer["cursor"]["firstBatch"]] == [0, 1, 2]


async def test_a_bulk_with_invalid_result_options_writes_nothing(client: Any) -> None:
    for name, value in (("cursor", "x"), ("cursor", {"batchSize": -1}), ("errorsOnly", "x")):
        with pytest.raises(OperationFailure, match="must be"):
            await insert_three(client, **{name: value})
        assert not await client.shop.orders.count_documents({})


async def test_a_batch_rejected_by_a_busy_node_can_be_fetched_again() -> None:
    cursors = new_cursors(ManualClock())
    id = await open_cursor(
        cursors, [CursorBatch([1], False), OverBudget("too much at once"), CursorBatch([2], is_last=True)]
    )
    with pytest.raises(OverBudget):
        await cursors.get_more(find_command(), id, NAMESPACE, None)
    assert (await cursors.get_more(find_command(), id, NAMESPACE, None))["cursor"]["nextBatch"] == [2]


def test_a_batch_fits_a_message_with_the_largest_document_at_its_end() -> None:
    """Numbers can be six times larger in BSON. With 1 MiB documents, a batch is no larger than MongoDB's."""
    assert 6 * (BATCH_BYTES + MIB) < MONGO_DOCUMENT_BYTES_MAX
    assert 6 * BATCH_BYTES + MONGO_DOCUMENT_BYTES_MAX < MONGO_MESSAGE_BYTES_MAX


async def test_a_pipeline_cursor_retains_only_the_documents_it_accounts_for() -> None:
    class PassthroughConverter:
        async def convert(self, texts: list[bytes], _deadline_ns: int) -> list[bytes]:
            return texts

    documents = [b'{"_id":1}', b'{"_id":2}', b'{"_id":3}']
    sources = CursorDependencies(
        cast(Any, SimpleNamespace(now_ns=lambda: 0)), cast(Any, PassthroughConverter()), new_cursors(ManualClock())
    )
    batch = await PipelineBatchSource(sources, FindResult(documents, None, ReadStats(0, 0, None)), None).fetch(
        find_command(), 2
    )
    assert batch.held_bytes == sum(map(len, documents)) == 9


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("has_room", [True, False])
async def test_a_stream_buffers_events_only_within_budget_and_delivers_each_once(
    world: InProcessCluster, orders: Any, monkeypatch: pytest.MonkeyPatch, parts: int, has_room: bool
) -> None:
    streams: list[ChangeStream] = []

    def record_stream(*arguments: Any) -> ChangeStream:
        streams.append(ChangeStream(*arguments))
        return streams[-1]

    monkeypatch.setattr("raftdoc.gateway.commands.reads.ChangeStream", record_stream)
    monkeypatch.setattr("raftdoc.gateway.reads.cursors.HELD_BYTES_MAX", HELD_BYTES_MAX if has_room else 2000)
    await world.database("n1").create_database(world.request(), "shop", {"parts": parts})
    async with await orders.watch(batch_size=1) as early:
        token = early.resume_token
        await orders.insert_many([{"_id": number, "note": "x" * 2000} for number in range(9)])
        await orders.drop()
        async with await orders.watch(batch_size=1, resume_after=token) as resumed:
            for stream, kept in zip((early, resumed), streams, strict=True):
                events = [await stream.next()]
                assert bool(kept._left) == has_room
                events += [await stream.next() for _ in range(10)]
                assert sorted(event["documentKey"]["_id"] for event in events[:9]) == [*range(9)]
                assert [event["operationType"] for event in events[9:]] == ["drop", "invalidate"]


async def test_buffered_stream_events_leave_half_of_the_budget_to_other_cursors() -> None:
    cursors = new_cursors(ManualClock())
    freed: list[int] = []

    async def fetch(_: MongoCommand, __: int | None) -> CursorBatch:
        return CursorBatch([], False, HELD_BYTES_MAX // 4, let_go=lambda: freed.append(cursors.count))

    for _ in range(5):
        await cursors.open(find_command(), NAMESPACE, fetch, None)
    assert freed == [2, 3, 4]
    await open_cursor(cursors, [CursorBatch([], False)])


async def test_later_batches_show_the_writes_of_the_transaction(client: Any, orders: Any) -> None:
    await orders.insert_many([{"_id": id} for id in range(5)])
    async with client.start_session() as session, await session.start_transaction():
        cursor = orders.find(batch_size=2, session=session)
        await cursor.to_list(2)
        await orders.update_one({"_id": 3}, {"$set": {"n": 1}}, session=session)
        await orders.delete_one({"_id": 4}, session=session)
        await orders.insert_many([{"_id": -1}, {"_id": 5}], session=session)
        assert await cursor.to_list() == [{"_id": 2}, {"_id": 3, "n": 1}, {"_id": 5}]


@pytest.mark.usefixtures("serializable")
async def test_commit_checks_a_document_that_a_delete_brings_within_the_limit(client: Any, orders: Any) -> None:
    await orders.insert_many([{"_id": id} for id in range(5)])
    async with client.start_session() as session:
        await session.start_transaction()
        cursor = orders.find(limit=3, batch_size=2, session=session)
        await cursor.to_list(2)
        await orders.delete_one({"_id": 2}, session=session)
        assert await cursor.to_list() == [{"_id": 3}]
        await orders.update_one({"_id": 3}, {"$set": {"n": 1}})
        with pytest.raises(OperationFailure, match="WriteConflict"):
            await session.commit_transaction()


@pytest.mark.parametrize("size", [0, 1])
async def test_a_cursor_counts_its_copy_of_the_writes_of_its_transaction(
    client: Any, orders: Any, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr("raftdoc.gateway.reads.cursors.HELD_BYTES_MAX", 9000)
    async with client.start_session() as session:
        await session.start_transaction()
        await orders.insert_many([{"note": "x" * 2000} for _ in range(3)], session=session)
        await client.shop.command("find", "orders", batchSize=size, session=session)
        with pytest.raises(OperationFailure, match=r"cursors .* 9000 bytes"):
            await client.shop.command("find", "orders", batchSize=size, session=session)


@pytest.mark.parametrize("limit", [None, ("CURSORS_MAX", 1), ("HELD_BYTES_MAX", 3000)])
@pytest.mark.parametrize("end", ["commit", "abort", "error", "time"])
async def test_a_cursors_budget_is_released_when_its_transaction_ends(
    gateway: GatewayServer, client: Any, monkeypatch: pytest.MonkeyPatch, end: str, limit: tuple[str, int] | None
) -> None:
    cursors = gateway._dispatcher.cursors
    find = {"find": "orders", "batchSize": 0, "comment": "x" * 2000}
    async with client.start_session() as session:
        await session.start_transaction()
        await client.shop.command(find, session=session)
        cursors.close_idle()
        assert cursors.count == 1
        if end == "time":
            monkeypatch.setattr("raftdoc.database.interactive.transaction.LIFETIME_S_MAX", -1)
            gateway._dispatcher.transactions.evict_expired()
        elif end == "error":
            with pytest.raises(OperationFailure):
                await client.shop.orders.insert_many([{"_id": 1}, {"_id": 1}], session=session)
        else:
            await (session.commit_transaction() if end == "commit" else session.abort_transaction())
        if limit is None:
            cursors.close_idle()
            assert not cursors.count
        else:
            monkeypatch.setattr(f"raftdoc.gateway.reads.cursors.{limit[0]}", limit[1])
            await client.shop.command(find)
            assert cursors.count == 1
