"""Connects to a host by any of its addresses that answers.

A name can stand for several machines, or for one with two kinds of addresses. `create_connection` tries one after the
other, and a machine that is gone says nothing: the first address would take all the time.
"""

from __future__ import annotations

import asyncio
import ssl
from ipaddress import ip_address
from socket import SOCK_STREAM

from raftdoc.client.connection import Connection
from raftdoc.client.timeouts import timeout_at


class Dialler:
    def __init__(self, loop: asyncio.AbstractEventLoop, host: str, port: int) -> None:
        self._loop = loop
        self._host = host
        self._port = port
        self._answered = ""
        """The address that has answered last: it is tried first."""

    async def dial(self, timeout_s: float, tls: ssl.SSLContext | None) -> Connection:
        """Return a connection. Each address has an equal share of the time that is left.

        Raises:
            TimeoutError: the last one did not answer in time.
            OSError: it refused, or its handshake of TLS failed.
        """
        until_s = self._loop.time() + timeout_s
        async with timeout_at(until_s):
            addresses = await self._addresses()
        while True:
            address = addresses.pop(0)
            now_s = self._loop.time()
            try:
                async with timeout_at(now_s + (until_s - now_s) / (len(addresses) + 1)):
                    _, connection = await self._loop.create_connection(
                        lambda: Connection(self._loop),
                        address,
                        self._port,
                        ssl=tls,
                        server_hostname=None if tls is None else self._host,
                    )
            except ssl.SSLError:
                # It has answered.
                raise
            except OSError:
                if not addresses:
                    raise
            else:
                self._answered = address
                return connection

    async def _addresses(self) -> list[str]:
        try:
            ip_address(self._host)
        except ValueError:
            found = await self._loop.getaddrinfo(self._host, self._port, type=SOCK_STREAM)
            addresses = dict.fromkeys([str(address[0]) for *_, address in found])
            return sorted(addresses, key=lambda address: address != self._answered)
        return [self._host]
