"""Tests that a call is cancellable at the moment its timeout expires, using a server that never responds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from typing import Any

import pytest


async def cancel_at_timeout(call: Callable[[int], Coroutine[Any, Any, object]]) -> None:
    """Run `call` against a silent server, and deliver its timeout and a cancellation in one loop iteration.

    This can happen after the machine has been paused.
    """
    connections = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]()
    server = await asyncio.start_server(lambda *streams: connections.put_nowait(streams), "127.0.0.1", 0)
    calling = asyncio.create_task(call(server.sockets[0].getsockname()[1]))
    reader, writer = await connections.get()
    with closing(server), closing(writer), pytest.MonkeyPatch.context() as patch:
        await reader.readuntil(b"\r\n\r\n")
        loop = asyncio.get_running_loop()
        time = loop.time
        loop.call_later(3600, calling.cancel)
        patch.setattr(loop, "time", lambda: time() + 3600)
        await calling
