"""HTTP requests to other nodes, on the event loop that nodes use."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
from pathlib import Path

import pytest
import uvloop

from raftdoc.api.other_nodes import send_node_request
from tests.support.silent_server import cancel_at_timeout


@pytest.mark.extended
def test_cancelled_request_does_not_close_a_file_that_reuses_its_descriptor(tmp_path: Path) -> None:
    """Before 0.23, uvloop closed a socket twice if it was cancelled while taking the socket over from aiohttp."""

    async def cancel_after(turn_count: int, url: str) -> None:
        call = asyncio.create_task(send_node_request("GET", url))
        for _ in range(turn_count):
            await asyncio.sleep(0)
        call.cancel()
        await asyncio.wait([call])
        with (tmp_path / "file").open("wb") as file:
            del call
            await asyncio.sleep(0)
            gc.collect()
            assert os.path.samestat(os.fstat(file.fileno()), (tmp_path / "file").stat())

    with socket.create_server(("127.0.0.1", 0)) as silent:
        for turn_count in range(10):
            uvloop.run(cancel_after(turn_count, f"http://127.0.0.1:{silent.getsockname()[1]}/"))


def test_a_timeout_does_not_swallow_a_cancellation() -> None:
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cancel_at_timeout(lambda port: send_node_request("GET", f"http://127.0.0.1:{port}/")))
