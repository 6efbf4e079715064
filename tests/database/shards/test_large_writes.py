"""A small request can change large documents in every shard, so it changes only a few of them at a time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import islice
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.bulks import cross_shard as bulks
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.store import find_first_page
from raftdoc.database.transactions.coordinator import DistributedTransaction, TwoPhaseCoordinator
from raftdoc.database.updates import updates
from raftdoc.database.updates.many_documents import MultiUpdate
from raftdoc.database.waits.leader import STALL_NS
from raftdoc.document import id_key
from raftdoc.errors import DeadlineExceeded, OutcomeUnknown
from raftdoc.ids import CATALOG_GROUP
from raftdoc.limits import MIB, NS_PER_S
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind
from tests.database.shards.keyed import Desk, find_values, increment_item
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

IDS = [f"d{number:02}" for number in range(16)]
SHARD_COUNT = 4
INCREMENT: Any = {"$inc": {"n": 1}}


def encode_document(id: str) -> bytes:
    return orjson.dumps({"_id": id, "n": 0})


DOCUMENT_BYTES = len(encode_document(IDS[0]))


async def create_and_load(world: InProcessCluster) -> None:
    await world.database("n1").create_database(world.request(), "shop", {"parts": SHARD_COUNT})
    items = [(id, encode_document(id)) for id in IDS]
    await world.database("n1").create_documents(world.request(), "shop", "scans", items, atomic=False)


@pytest_asyncio.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    monkeypatch.setattr(bulks, "STORED_BYTES_MAX", 5 * DOCUMENT_BYTES)
    monkeypatch.setattr(updates, "CHUNK_BYTES", DOCUMENT_BYTES - 1)
    async with InProcessCluster(1) as world:
        await create_and_load(world)
        yield world


async def stored_values(world: InProcessCluster) -> list[int]:
    documents, _ = await find_first_page(world.database("n1"), world.request(), "shop", "scans", {"sort": {"_id": 1}})
    return [each["n"] for each in documents]


# Ordered bulks ------------------------------------------------------------------------------------


def increments(ids: list[str]) -> list[BulkItem]:
    change = update_steps.encode_change(ChangeKind.UPDATE, INCREMENT)
    return [BulkItem(id, update_steps.update_step(id_key(id)), change, 0) for id in ids]


async def write_bulk(world: InProcessCluster, items: list[BulkItem], on: str = "n1") -> list[str]:
    request, write = world.request(key="k"), world.database(on).write_bulk
    done = await write(request, "shop", "scans", items, mode=BulkMode.ORDERED, bytes_max=MIB)
    return [result.code for result in done.results]


def record_transactions(monkeypatch: pytest.MonkeyPatch, *, lost: int = 0) -> list[int]:
    """Return a list that collects the write count of each transaction. Transaction number `lost` loses its response."""
    commit, counts = TwoPhaseCoordinator.commit, list[int]()

    async def commit_and_record(self: TwoPhaseCoordinator, work: DistributedTransaction, deadline_ns: int) -> Any:
        counts.append(sum(len(shard.writes) for shard in work.participants.values()))
        decided = await commit(self, work, deadline_ns)
        if len(counts) == lost:
            raise OutcomeUnknown("the link broke")
        return decided

    monkeypatch.setattr(TwoPhaseCoordinator, "commit", commit_and_record)
    return counts


async def test_an_ordered_bulk_is_chunked_by_the_size_of_the_stored_documents(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = record_transactions(monkeypatch)
    inserts = [
        BulkItem(id, update_steps.insert_step(id, encode_document(id)), None, DOCUMENT_BYTES) for id in ("a00", "a01")
    ]
    assert await write_bulk(world, inserts + increments(IDS)) == ["ok"] * 18
    assert counts == [7, 5, 5, 1]
    assert await stored_values(world) == [0, 0] + [1] * 16


@pytest.mark.parametrize("is_answered", [True, False])
async def test_a_node_without_shards_requests_document_sizes_but_works_without_them(
    monkeypatch: pytest.MonkeyPatch, is_answered: bool
) -> None:
    monkeypatch.setattr(bulks, "STORED_BYTES_MAX", 5 * DOCUMENT_BYTES)
    async with InProcessCluster(4) as world:
        await world.database("n1").drain_member(world.request(), world.ids[3], undo=False)
        await create_and_load(world)
        assert list(world.node("n4").replicas) == [CATALOG_GROUP]
        # The sizes come from a stale read, so let the followers catch up.
        await let_pass(1)
        if not is_answered:
            monkeypatch.setattr("raftdoc.database.bulks.sizes.WAIT_NS_MAX", 0)
        counts = record_transactions(monkeypatch)
        assert await write_bulk(world, increments(IDS), on="n4") == ["ok"] * 16
        assert counts == ([5, 5, 5, 1] if is_answered else [16])


@pytest.mark.parametrize("on", ["n1", "n4"], ids=["with shards", "without shards"])
async def test_an_ordered_bulk_separates_a_few_large_documents_among_many_small_ones(
    monkeypatch: pytest.MonkeyPatch, on: str
) -> None:
    monkeypatch.setattr(bulks, "STORED_BYTES_MAX", 2000)
    async with InProcessCluster(4) as world:
        await world.database("n1").drain_member(world.request(), world.ids[3], undo=False)
        await create_and_load(world)
        large = ["large0", "large1", "large2"]
        items = [(id, orjson.dumps({"_id": id, "n": 0, "filler": "x" * 1500})) for id in large]
        items += [(id, encode_document(id)) for id in map(str, range(400))]
        await world.database("n1").create_documents(world.request(), "shop", "scans", items, atomic=False)
        # The sizes come from a stale read, so let the followers catch up.
        await let_pass(1)
        counts = record_transactions(monkeypatch)
        assert await write_bulk(world, increments([*IDS[:3], *large, *IDS[3:5]]), on=on) == ["ok"] * 8
        assert counts == [4, 1, 3]


async def test_a_bulk_measures_the_documents_of_a_keyed_collection_where_they_are(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulks, "STORED_BYTES_MAX", 2000)
    desk = await Desk(world).create(SHARD_COUNT)
    tenant, large = next(find_values(SHARD_COUNT, 0)), [*islice(find_values(SHARD_COUNT, 1), 3)]
    await desk.insert_many(dict.fromkeys(range(30), tenant))
    await desk.insert_many(dict.fromkeys(large, tenant), filler="x" * 1500)
    counts, desk = record_transactions(monkeypatch), Desk(world, request=world.request(key="k"))
    assert await desk.bulk(*map(increment_item, ["absent", *large])) == [update_steps.NOT_FOUND_CODE] + ["ok"] * 3
    assert counts == [2, 1, 1]


@pytest.mark.parametrize("position", [4, 5, 6])
async def test_an_ordered_bulk_stops_at_a_failed_line_near_a_transaction_boundary(
    world: InProcessCluster, position: int
) -> None:
    codes = await write_bulk(world, increments([*IDS[:position], "absent", *IDS[position:]]))
    assert codes == ["ok"] * position + [update_steps.NOT_FOUND_CODE]
    assert await stored_values(world) == [1] * position + [0] * (16 - position)


@pytest.mark.parametrize("later_bytes", [1, MIB])
async def test_a_retry_with_a_different_size_estimate_applies_each_line_once(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, later_bytes: int
) -> None:
    record_transactions(monkeypatch, lost=2)
    assert (await write_bulk(world, increments(IDS))).count("ok") == 5
    monkeypatch.setattr(bulks, "STORED_BYTES_MAX", later_bytes)
    assert await write_bulk(world, increments(IDS)) == ["ok"] * 16
    assert await stored_values(world) == [1] * 16


async def test_an_unfinished_single_chunk_bulk_reports_its_total_line_count(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_transactions(monkeypatch, lost=2)
    await write_bulk(world, increments(IDS))
    request_status = await world.database("n1").get_request_status(world.request(), "shop", "k")
    assert (request_status.is_finished, request_status.done, request_status.total) == (False, 10, 16)


# Updates by a filter ------------------------------------------------------------------------------


async def update(world: InProcessCluster, matching: Any, timeout_ms: int = 10_000) -> FilterUpdateResult:
    request, wanted = (
        world.request(key="k", timeout_ms=timeout_ms),
        UpdateSpec(filter=matching, update=INCREMENT, multi=True),
    )
    return await world.database("n1").change_documents(request, "shop", "scans", wanted)


def delay_chunks(monkeypatch: pytest.MonkeyPatch, chunk_s: float) -> list[int]:
    """Delay the response to each chunk. Return a list that collects the number in flight whenever one is sent."""
    send, sending, counts = MultiUpdate._send_chunk, set[MultiUpdate](), list[int]()

    async def send_slowly(self: MultiUpdate, *arguments: Any) -> Any:
        sending.add(self)
        counts.append(len(sending))
        reached = await send(self, *arguments)
        await let_pass(chunk_s)
        sending.remove(self)
        return reached

    monkeypatch.setattr(MultiUpdate, "_send_chunk", send_slowly)
    return counts


@pytest.mark.parametrize(
    ("large_bytes", "n", "chunk_s", "at_once"),
    [
        (1, 0, 0.2, 1),
        (MIB, 0, 0.2, SHARD_COUNT),
        (1, 7, 0.2, SHARD_COUNT),
        (1, 0, 5 * STALL_NS / NS_PER_S, SHARD_COUNT),
    ],
    ids=["large", "small", "no match", "parts that hang"],
)
async def test_shards_take_turns_only_while_they_change_large_documents(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch, large_bytes: int, n: int, chunk_s: float, at_once: int
) -> None:
    monkeypatch.setattr(updates, "CHUNK_BYTES", large_bytes)
    counts = delay_chunks(monkeypatch, chunk_s)
    assert (await update(world, {"n": n})).modified == (0 if n else 16)
    assert max(counts) == at_once


async def test_each_retry_makes_progress_on_shards_not_yet_updated(
    world: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay_chunks(monkeypatch, 0.6)
    with pytest.raises(DeadlineExceeded, match="one after the other") as late:
        await update(world, {}, timeout_ms=1000)
    assert (late.value.outcome, late.value.changed_before) == ("unknown", sum(await stored_values(world)))
    assert (await update(world, {}, timeout_ms=1000)).modified == 16
    assert await stored_values(world) == [1] * 16
