"""The client works with eager tasks, which can finish before `create_task` returns."""

from __future__ import annotations

import asyncio
import sys

import pytest

from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import Unreachable
from raftdoc.client.health_probe import HealthProbe
from raftdoc.client.nodes import NodeState
from raftdoc.client.options import ClientOptions
from raftdoc.client.pool import ConnectionPool
from tests.client.scripted import Received, ScriptedServer, http_response, run_servers
from tests.support.descriptors import no_descriptors_left


@pytest.fixture(autouse=True)
async def eager_tasks() -> None:
    if sys.version_info >= (3, 12):
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    else:
        pytest.skip("eager tasks need Python 3.12")


async def respond_with_document(request: Received, writer: asyncio.StreamWriter) -> None:
    writer.write(http_response(200, b'{"_id":"a"}'))


async def test_client_recovers_after_connection_fails_synchronously() -> None:
    async with run_servers(ScriptedServer(respond_with_document)) as urls, AsyncClient(urls) as client:
        docs = client["d"]["c"]
        with no_descriptors_left(), pytest.raises(Unreachable):
            await docs.with_options(timeout_s=0.2).get("a")
        assert await docs.get("a") == {"_id": "a"}


async def test_health_probe_reports_not_ready_if_connection_fails_synchronously() -> None:
    loop = asyncio.get_running_loop()
    async with run_servers(ScriptedServer(respond_with_document)) as (url,):
        pool = ConnectionPool(NodeState("127.0.0.1", int(url.rpartition(":")[2]), is_tls=False), ClientOptions(), loop)
        with no_descriptors_left():
            assert not await HealthProbe(loop).is_ready(pool, None, 10)
