"""Connects to a host by any of its addresses that answers.

A name can stand for several machines, or for one with two kinds of addresses. `create_connection` tries one after the
other, and a machine that is gone says nothing: the first address would take all the time.
"""

from __future__ import annotations

import asyncio
import ssl
from ipaddress import ip_address
from socket import SOCK_STREAM
from typing import Any, Final

from raftdoc.client.connection import Connection
from raftdoc.client.timeouts import timeout_at

LATE_LOOKUP_S_MAX: Final = 30.0
"""How long the result of a lookup is kept that no dial has waited for."""


class Dialler:
    def __init__(self, loop: asyncio.AbstractEventLoop, host: str, port: int) -> None:
        self._loop = loop
        self._host = host
        self._port = port
        self._answered = ""
        """The address that has answered last: it is tried first."""
        self._lookup: asyncio.Task[Any] | None = None
        """It outlasts a dial that gives up, and serves the next one: a resolver may take longer than a dial."""
        self._stale_at_s = float("inf")

    def close(self) -> None:
        if self._lookup is not None:
            self._lookup.cancel()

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
            found = await self._look_up()
            addresses = dict.fromkeys([str(address[0]) for *_, address in found])
            return sorted(addresses, key=lambda address: address != self._answered)
        return [self._host]

    async def _look_up(self) -> Any:
        lookup = self._lookup
        if lookup is None or (lookup.done() and self._loop.time() >= self._stale_at_s):
            lookup = self._loop.create_task(self._loop.getaddrinfo(self._host, self._port, type=SOCK_STREAM))
            lookup.add_done_callback(self._looked_up)
            self._lookup = lookup
        await asyncio.wait([lookup])
        if self._lookup is lookup:
            self._lookup = None
        if lookup.cancelled():
            raise ConnectionAbortedError("the client is closed")
        return lookup.result()

    def _looked_up(self, lookup: asyncio.Task[Any]) -> None:
        """Let a later dial use the addresses, but not the failure."""
        has_failed = lookup.cancelled() or lookup.exception() is not None
        self._stale_at_s = self._loop.time() + (0 if has_failed else LATE_LOOKUP_S_MAX)
