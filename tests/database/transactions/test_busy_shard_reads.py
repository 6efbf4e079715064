"""Queries of a shard in which committed transactions keep waiting for their last step."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.store import find_first_page
from raftdoc.document import id_key
from raftdoc.ids import GroupId
from raftdoc.limits import TRANSACTION_MS
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.outcome import Idempotency, Outcome
from tests.database.world import InProcessCluster


class BusyShard:
    """Runs transactions whose coordinator stops before FINISH, each followed by a plain write."""

    def __init__(self, world: InProcessCluster) -> None:
        self.world = world
        self.record = world.processes[world.ids[0]].directory.catalog.databases["shop"]
        self.group = self.record.parts[0]
        self.acknowledged: list[str] = []

    async def _send(self, group: GroupId, command: bytes) -> Outcome:
        outcome = await self.world.router("n1").write(group, command, self.world.request().deadline_ns, has_key=True)
        assert outcome.is_ok, outcome
        return outcome

    async def _prepare(self, name: str) -> tuple[bytes, Any]:
        step = update_steps.insert_step(name, orjson.dumps({"_id": name}))
        id = commands.build_transaction_id(self.world.database("n1").wall_ms() + TRANSACTION_MS, name[-7:].encode())
        share = commands.ParticipantShare([], [("events", step)], [], ([], [0]))
        return id, (await self._send(self.group, commands.prepare(id, share))).data["results"]

    async def write(self) -> None:
        number = len(self.acknowledged)
        committed, plain = f"a:{number:03}-txn", f"a:{number:03}-put"
        await self._prepare(f"a:{number:03}-und")
        aborted, _ = await self._prepare(f"a:{number:03}-abo")
        await self._send(self.record.group, commands.resolve(aborted))
        id, results = await self._prepare(committed)
        key, own = Idempotency(committed, bytes(16)), commands.ParticipantShare()
        await self._send(
            self.record.group, commands.decide(id, own, groups=[self.group], results=results, idempotency=key)
        )
        await self._send(self.group, commands.put("events", plain, orjson.dumps({"_id": plain})))
        self.acknowledged += committed, plain


@pytest_asyncio.fixture
async def shard(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[BusyShard]:
    async with InProcessCluster(1) as world:
        database, wait = world.database("n1"), DocumentReads._wait_for_consistency
        await database.create_database(world.request(), "shop", {"parts": 2})
        await database.create_collection(world.request(), "shop", "events", {"near": ":"})
        shard, request = BusyShard(world), world.request()
        await database.create_document(request, "shop", "events", "a:", b'{"_id":"a:"}')
        await database.delete_document(world.request(), "shop", "events", "a:", if_match=None)
        ((shard.group, _),) = request.report.indexes

        async def write_then_wait(reads: DocumentReads, request: Request, name: str) -> Any:
            if request.shard == shard.group:
                await shard.write()
            return await wait(reads, request, name)

        monkeypatch.setattr(DocumentReads, "_wait_for_consistency", write_then_wait)
        yield shard


async def test_query_never_sees_a_write_without_a_transaction_that_ended_before_it(shard: BusyShard) -> None:
    world = shard.world
    found, _ = await find_first_page(world.database("n1"), world.request(), "shop", "events", {})
    # The shard goes on writing after the time of the query's snapshot.
    assert {each["_id"] for each in found} == set(shard.acknowledged[: max(2, len(found))])


async def test_views_of_a_busy_shard_have_the_commits_and_identify_the_collection(shard: BusyShard) -> None:
    world = shard.world
    reads, request = world.database("n1").components.reads, world.request().for_shard(shard.group)
    reader = await reads.pin_view(request, "shop", DatabaseMachine.open_reader)
    assert reader.collection("events").epoch
    reader.close()
    reader = (await reads.pin_view(request, "shop", DatabaseMachine.open_draft)).reader()
    assert [key for key, _ in reader.iter_after("events", b"")] == sorted(map(id_key, shard.acknowledged))
    reader.close()
