"""Timeouts work normally in a task that is cleaning up after a cancellation."""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import suppress

import pytest

from raftdoc.client.nodes import NodeState
from raftdoc.client.options import ClientOptions
from raftdoc.client.pool import Dialler
from raftdoc.client.timeouts import timeout_at


async def test_silent_node_raises_timeout_even_in_previously_cancelled_task() -> None:
    """After a timeout the client tries the next node, whereas a cancellation would end the call silently."""

    async def dial_after_cancellation(port: int) -> None:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
        with pytest.raises(TimeoutError):
            await Dialler(asyncio.get_running_loop(), NodeState("127.0.0.1", port, True), ClientOptions()).dial(
                0, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            )

    with socket.create_server(("127.0.0.1", 0)) as silent:
        task = asyncio.create_task(dial_after_cancellation(silent.getsockname()[1]))
        await asyncio.wait([task])
    assert not task.cancelled()
    task.result()


async def test_cancellation_simultaneous_with_timeout_is_not_lost() -> None:
    async def wait() -> None:
        async with timeout_at(0):
            task.cancel()
            await asyncio.Event().wait()

    task = asyncio.create_task(wait())
    await asyncio.wait([task])
    assert task.cancelled()
