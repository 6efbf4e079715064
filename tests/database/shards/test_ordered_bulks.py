"""Tests for an ordered bulk on shards whose collection is recreated with different `whole` or `near` options."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import orjson
import pytest

from raftdoc.database.bulks.cross_shard import CrossShardBulks
from raftdoc.database.bulks.earlier_chunks import RecordedChunks
from raftdoc.database.statements.items import BulkItem, BulkResult
from raftdoc.document import id_key
from raftdoc.errors import KeyExpired
from raftdoc.statemachine.documents.update_steps import STEPS_MAX, BulkMode, ChangeKind, insert_step, update_step
from tests.database.world import InProcessCluster


async def test_a_bulk_terminates_if_the_primary_shard_recorded_a_rejected_line(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(1) as world:
        database, write = world.database("n1"), CrossShardBulks.write
        await database.create_database(world.request(), "work", {"parts": 3})

        async def replace_and_write(*arguments: Any, **options: Any) -> BulkResult:
            await database.drop_collection(world.request(), "work", "jobs")
            await database.create_collection(world.request(), "work", "jobs", {"whole": True})
            await database.create_document(world.request(), "work", "jobs", 5, b'{"_id":5}')
            return await write(*arguments, **options)

        monkeypatch.setattr(CrossShardBulks, "write", replace_and_write)
        items = [BulkItem(id, insert_step(id, orjson.dumps({"_id": id})), None, 9) for id in range(9)]
        send = partial(database.write_bulk, mode=BulkMode.ORDERED, bytes_max=1000)
        with pytest.raises(KeyExpired, match="created again"):
            await send(world.request(key="k"), "work", "jobs", items)
        # Otherwise the recorded rejection of line 6 would be read as the result of the whole bulk, and the earlier
        # lines would be reported as stored.
        with pytest.raises(KeyExpired, match="created again"):
            await send(world.request(key="k"), "work", "jobs", items)
        assert (await database.collection_info(world.request(), "work", "jobs")).document_count == 1


def increments(ids: list[str]) -> list[BulkItem]:
    change = int(ChangeKind.UPDATE), b'{"$inc":{"n":1}}', None, None
    return [BulkItem(id, update_step(id_key(id), base=orjson.dumps({"_id": id})), change, 40) for id in ids]


async def attempt_bulk(world: InProcessCluster, items: list[BulkItem]) -> None:
    request = world.request(key="k", timeout_ms=30_000)._replace(is_key_fresh=True)
    with suppress(KeyExpired):
        await world.database("n1").write_bulk(request, "work", "jobs", items, mode=BulkMode.ORDERED, bytes_max=1000)


async def read_counter(world: InProcessCluster, id: str) -> Any:
    found = world.database("n1").get_document(world.request(), "work", "jobs", id)
    stored = found if found is None or isinstance(found, tuple) else await found
    assert stored is not None
    return orjson.loads(stored.body)["n"]


@pytest.mark.parametrize("is_retry_first", [False, True])
@pytest.mark.parametrize("earlier_count", [0, STEPS_MAX], ids=["first chunk", "later chunk"])
async def test_no_line_is_applied_twice_if_one_shard_gets_all_documents_during_a_bulk(
    monkeypatch: pytest.MonkeyPatch, earlier_count: int, is_retry_first: bool
) -> None:
    async with InProcessCluster(1) as world:
        database, write_chunk = world.database("n1"), CrossShardBulks._write_chunk
        await database.create_database(world.request(), "work", {"parts": 3})
        ids = [f"ada:{number}" for number in range(earlier_count + 9)]
        items = increments(ids)

        async def replace_and_write(*arguments: Any) -> Any:
            if items[earlier_count:] in arguments:
                await database.drop_collection(world.request(), "work", "jobs")
                await database.create_collection(world.request(), "work", "jobs", {"near": ":"})
                if is_retry_first:
                    await attempt_bulk(world, items)
            return await write_chunk(*arguments)

        monkeypatch.setattr(CrossShardBulks, "_write_chunk", replace_and_write)
        await attempt_bulk(world, items)
        await attempt_bulk(world, items)
        assert (await database.collection_info(world.request(), "work", "jobs")).options == {"near": ":"}
        assert await read_counter(world, ids[-1]) == 1


async def test_the_primary_shard_does_not_repeat_a_line_applied_in_the_new_collection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with InProcessCluster(1) as world:
        database, replay_or_send = world.database("n1"), RecordedChunks.replay_or_send
        await database.create_database(world.request(), "work", {"parts": 3})
        await database.create_collection(world.request(), "work", "jobs", {"near": ":"})
        # The last id is in the same shard with and without `near`.
        items = increments([*(f"ada:{number}" for number in range(STEPS_MAX)), "ada"])

        async def send_and_replace(*arguments: Any) -> Any:
            monkeypatch.setattr(RecordedChunks, "replay_or_send", replay_or_send)
            outcome = await replay_or_send(*arguments)
            await database.drop_collection(world.request(), "work", "jobs")
            await database.create_collection(world.request(), "work", "jobs", {})
            return outcome

        monkeypatch.setattr(RecordedChunks, "replay_or_send", send_and_replace)
        for _ in range(2):
            await attempt_bulk(world, items)
            assert await read_counter(world, "ada") == 1
