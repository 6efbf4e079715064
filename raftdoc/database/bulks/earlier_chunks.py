"""Finds the chunks that earlier attempts of a bulk have applied, from this node's own records.

A retry that sent each chunk through the log again would run out of time before it reached new chunks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from raftdoc.auth.permissions import redact_outcome
from raftdoc.database.writes.bulk import chunk_key, follow_up_key
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import Idempotency, Outcome

ReplayLookup: TypeAlias = Callable[[Request, str, Idempotency], Outcome | None]
"""See `DocumentReads.get_local_outcome`."""

RECORDS_PER_YIELD: Final = 16
"""The number of records that a retry reads before yielding to the event loop."""


class RecordedChunks:
    """The recorded outcomes of a bulk's chunks.

    The caller reads the records and then sends the first command, so the index in that response covers all of them.
    """

    def __init__(self, request: Request, database: str, collection: str) -> None:
        self._request = request
        self._database = database
        self._collection = collection
        self._outcomes: dict[str, Outcome] = {}
        self._is_confirmed = False

    async def load(self, find: ReplayLookup, request: Request, chunk_count: int) -> None:
        """Read the local outcomes under a request's keys, in the group that the request is addressed to."""
        for position in range(chunk_count):
            key, number = chunk_key(request.idempotency, position), 0
            while key is not None and (outcome := find(request, self._database, key)) is not None and outcome.is_ok:
                self._outcomes[key.key] = outcome
                number += 1
                key = follow_up_key(request.idempotency, position, number)
                if len(self._outcomes) % RECORDS_PER_YIELD == 0:
                    await asyncio.sleep(0)
            if not self._outcomes:
                return

    def has_outcome(self, key: Idempotency | None) -> bool:
        return key is not None and key.key in self._outcomes

    async def replay_or_send(self, key: Idempotency | None, send: Callable[[], Awaitable[Outcome]]) -> Outcome:
        """Return the recorded outcome of a command if there is one. Otherwise send the command."""
        if key is not None and self._is_confirmed and key.key in self._outcomes:
            await asyncio.sleep(0)
            return redact_outcome(self._request, self._database, self._collection, self._outcomes[key.key])
        outcome = await send()
        self._discard_inconsistent(key, outcome)
        return outcome

    def _discard_inconsistent(self, key: Idempotency | None, outcome: Outcome) -> None:
        """Discard the local records that do not agree with the log's outcome for the first command."""
        if key is None or self._is_confirmed:
            return
        self._is_confirmed = True
        first = self._outcomes.get(key.key)
        # Safety: a lagging node may have the records of an older request with this key.
        if first is None or not outcome.replayed or first.time_ms != outcome.time_ms:
            self._outcomes.clear()
        self._outcomes = {name: each for name, each in self._outcomes.items() if each.time_ms >= outcome.time_ms}
