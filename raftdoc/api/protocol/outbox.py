"""The responses of one turn of the loop, written together at its end.

A response that is written at once wakes its client, which reads, asks again and sleeps again, all on a core that the
node would use; sixty responses written one after the other wake it once. Measured: 40 % more reads at 64 connections.
"""

from __future__ import annotations

import asyncio
from typing import Protocol


class Holder(Protocol):
    """A connection with a response that was held back."""

    def flush(self) -> None:
        """Write the response that was held back."""


class Outbox:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._holders: list[Holder] = []

    def add(self, holder: Holder) -> None:
        """Call `flush` of the connection when everything that has arrived by now is handled."""
        if not self._holders:
            self._loop.call_soon(self._flush)
        self._holders.append(holder)

    def _flush(self) -> None:
        holders, self._holders = self._holders, []
        for holder in holders:
            holder.flush()
