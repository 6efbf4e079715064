"""How a connection ends, as its node sees it."""

from __future__ import annotations

import asyncio
import socket

import pytest

from raftdoc.client.connection import Connection


async def test_a_request_that_is_given_up_ends_with_a_reset() -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        _, connection = await loop.create_connection(lambda: Connection(loop), *listening.getsockname())
        with listening.accept()[0] as node:
            node.setblocking(False)
            connection.send(b"PUT", has_body=True)
            assert await loop.sock_recv(node, 3) == b"PUT"
            connection.abort()
            with pytest.raises(ConnectionResetError):
                await asyncio.wait_for(loop.sock_recv(node, 1), 60)
