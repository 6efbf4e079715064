"""Finds the addresses of a peer's host, also if the resolver is slow or one of the addresses is silent."""

from __future__ import annotations

import asyncio
import socket
from ipaddress import ip_address


class Addresses:
    """The addresses of one host, for one dial after the other."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._lookup: asyncio.Task[list[str] | OSError | UnicodeError] | None = None
        self._skipped_count = 0

    @property
    def is_awaited(self) -> bool:
        """Whether the resolver has not answered the last call of `find`."""
        return self._lookup is not None

    async def find(self) -> list[str]:
        """Return the addresses in the order in which to try them.

        If the caller gives up, the lookup goes on, and the next call gets its result. A resolver may need longer than
        a dial may take. And nobody can stop a lookup: new ones would pile up in front of those of other peers.

        Raises:
            OSError, UnicodeError: the name has no address.
        """
        try:
            ip_address(self._host)
        except ValueError:
            self._lookup = self._lookup or asyncio.create_task(self._look_up())
        else:
            return [self._host]
        found = await asyncio.shield(self._lookup)
        self._lookup = None
        if not isinstance(found, list):
            raise found
        first = self._skipped_count % len(found)
        return found[first:] + found[:first]

    def skip(self) -> None:
        """Begin with the next address from now on: a silent one takes all the time of a dial."""
        self._skipped_count += 1

    def close(self) -> None:
        if self._lookup is not None:
            self._lookup.cancel()

    async def _look_up(self) -> list[str] | OSError | UnicodeError:
        """Return an error instead of raising it, because nobody may be waiting any more."""
        try:
            found = await asyncio.get_running_loop().getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            return error
        return list(dict.fromkeys(str(address[0]) for *_, address in found))
