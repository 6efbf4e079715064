"""A backfill sizes its transactions by the time that their documents cost. The node runs in virtual time."""

from __future__ import annotations

import asyncio
import re
from itertools import pairwise

import raftdoc
from raftdoc import AsyncClient, AsyncDatabase, CallOptions, ClientOptions
from raftdoc.api.server import HttpServer
from raftdoc.api.settings import HttpSettings
from raftdoc.client.migrations.steps import CHUNK_DOCUMENTS_FIRST
from raftdoc.telemetry.metrics import Registry
from tests.database.serial_model.loopback import HOST, LoopbackLoop
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

PORT = 8100


class SlowSender:
    """Delays each request by a function of its body, once the first chunk has been reported."""

    def __init__(self, sender, compute_delay_s):
        self._sender, self._compute_delay_s, self.totals = sender, compute_delay_s, [0]

    def __getattr__(self, name):
        return getattr(self._sender, name)

    def report(self, text):
        self.totals += map(int, re.findall(r"(\d+) documents", text))

    async def call(self, *arguments, **details):
        if len(self.totals) > 1:
            await let_pass(self._compute_delay_s(details.get("body", b"")))
        return await self._sender.call(*arguments, **details)


def list_chunk_sizes(folder, monkeypatch, compute_delay_s):
    (folder / "0001_a.py").write_text("async def up(db):\n    await db['c'].update_many({}, {'$set': {'n': 1}})\n")

    async def migrate():
        async with InProcessCluster(1) as world:
            server = HttpServer(world.database("n1"), HttpSettings(), Registry(), world.members["n1"].fatal.append)
            await server.start(HOST, PORT)
            async with AsyncClient([f"http://{HOST}:{PORT}"], ClientOptions(discover=False)) as client:
                database = await client.create_database("shop")
                await database["c"].insert_many([{"_id": f"item-{number}"} for number in range(240)])
                sender = SlowSender(database._caller, compute_delay_s)
                await raftdoc.migrate_async(AsyncDatabase(sender, "shop", CallOptions()), folder, report=sender.report)
            await server.close(drain_s=0)
        return sender.totals

    with asyncio.Runner(loop_factory=lambda: LoopbackLoop(0, monkeypatch)) as runner:
        return [after - before for before, after in pairwise(runner.run(migrate()))]


def test_chunks_keep_growing_when_every_request_becomes_slow(tmp_path, monkeypatch):
    assert list_chunk_sizes(tmp_path, monkeypatch, lambda body: 0.3) == [16, 32, 64, 128]


def test_chunks_shrink_when_every_document_becomes_slow(tmp_path, monkeypatch):
    sizes = list_chunk_sizes(tmp_path, monkeypatch, lambda body: 0.005 * body.count(b"item-"))
    assert max(sizes[-5:]) < CHUNK_DOCUMENTS_FIRST
