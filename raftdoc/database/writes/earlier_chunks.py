"""What earlier attempts at a bulk have done, from this node's own records.

A retry that sent each chunk through the log again would use up its time before it got to new ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from raftdoc.auth.permissions import redacted_outcome
from raftdoc.database.writes.bulk import chunk_key, rest_key
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import Idempotency, Outcome

FindReplay: TypeAlias = Callable[[Request, str, Idempotency], Outcome | None]
"""See `Reads.replay_here`."""

RECORDS_AT_ONCE: Final = 16
"""A retry reads this many records before the loop gets its turn."""


class EarlierChunks:
    """The caller reads the records, and then sends the first command. So the index of its answer covers them all."""

    def __init__(self, request: Request, database: str, collection: str) -> None:
        self._request = request
        self._database = database
        self._collection = collection
        self._outcomes: dict[str, Outcome] = {}
        self._is_confirmed = False

    async def read(self, find: FindReplay, request: Request, chunk_count: int) -> None:
        """Read the outcomes that this node has under the keys of a request, in the group that it is for."""
        for position in range(chunk_count):
            key, number = chunk_key(request.idempotency, position), 0
            while key is not None and (outcome := find(request, self._database, key)) is not None and outcome.is_ok:
                self._outcomes[key.key] = outcome
                number += 1
                key = rest_key(request.idempotency, position, number)
                if len(self._outcomes) % RECORDS_AT_ONCE == 0:
                    await asyncio.sleep(0)
            if not self._outcomes:
                return

    async def replay_or_send(self, key: Idempotency | None, send: Callable[[], Awaitable[Outcome]]) -> Outcome:
        """Return the recorded outcome of a command, or send it."""
        if key is not None and self._is_confirmed and key.key in self._outcomes:
            await asyncio.sleep(0)
            return redacted_outcome(self._request, self._database, self._collection, self._outcomes[key.key])
        outcome = await send()
        self._confirm(key, outcome)
        return outcome

    def _confirm(self, key: Idempotency | None, outcome: Outcome) -> None:
        """Take the answer of the log to a command. The first one decides whether the records count."""
        if key is None or self._is_confirmed:
            return
        self._is_confirmed = True
        first = self._outcomes.get(key.key)
        # Safety: a node that is behind may have the records of an older request with this key.
        if first is None or not outcome.replayed or first.time_ms != outcome.time_ms:
            self._outcomes.clear()
        self._outcomes = {name: each for name, each in self._outcomes.items() if each.time_ms >= outcome.time_ms}
