"""Batches the BIND commands of a node's concurrent requests, with one command for each home shard.

A BIND that is in flight delays the next BIND for the same collection and home, and that next batch collects ids in the
meantime. So batches grow with the load, and a request that is alone waits only for the end of the event loop's
iteration.

This is a fast path. If a batch fails, each of its requests sends a BIND of its own, which is safe because a BIND is
idempotent. So a locked id, or a request that is cancelled or late, fails no other request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftdoc.ids import GroupId
from raftdoc.routing.claims import KEYS_PER_COMMAND
from raftdoc.statemachine.commands.bindings import Places, Route, bind
from raftdoc.statemachine.outcome import Outcome

SHARED_IDS_MAX: Final = 16
"""A request with more ids for one home sends its own BIND, so that the chunks of a bulk don't wait for each other."""

Sender: TypeAlias = Callable[[GroupId, bytes, int, bool], Awaitable[Outcome]]
"""Sends a command to a group before a deadline. The last argument says whether to wait for locks."""


@dataclass(slots=True)
class _Batch:
    places: dict[bytes, int | None]
    deadline_ns: int
    is_sent: bool = False
    outcome: Outcome | None = None
    """Set only on success. Its bindings are mapped by id key."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class BindBatcher:
    def __init__(self, send: Sender, is_far: Callable[[GroupId], bool]) -> None:
        self._send = send
        self._is_far = is_far
        self._latest: dict[tuple[GroupId, str, str], _Batch] = {}
        """The newest unfinished batch for each home, collection and shard key."""

    async def bind(self, home: GroupId, route: Route, deadline_ns: int) -> Outcome:
        """Return the outcome of a BIND for the ids and places in a route."""
        name, shard_key, places = route[:3]
        batch = self._latest.get(scope := (home, name, shard_key))
        if len(places) <= SHARED_IDS_MAX and (batch is None or _can_wait_for(batch, places, deadline_ns)):
            if batch is not None and not batch.is_sent and len(batch.places) + len(places) <= KEYS_PER_COMMAND:
                batch.places |= places
                await batch.ended.wait()
            else:
                previous, batch = batch, _Batch({**places}, deadline_ns)
                await self._run_batch(scope, batch, previous)
            if batch.outcome is not None:
                collection_id, bindings = batch.outcome.data
                return batch.outcome._replace(data=(collection_id, [bindings[key] for key in places]))
        return await self._send(home, bind(name, shard_key, places), deadline_ns, True)

    async def _run_batch(self, scope: tuple[GroupId, str, str], batch: _Batch, previous: _Batch | None) -> None:
        home, name, shard_key = scope
        self._latest[scope] = batch
        try:
            # Wait for the previous batch, unless the home is in another region, where a round trip takes too long.
            await (asyncio.sleep(0) if previous is None or self._is_far(home) else previous.ended.wait())
            batch.is_sent = True
            outcome = await self._send(home, bind(name, shard_key, batch.places), batch.deadline_ns, False)
            if outcome.is_ok:
                collection_id, bindings = outcome.data
                batch.outcome = outcome._replace(data=(collection_id, dict(zip(batch.places, bindings, strict=True))))
        finally:
            batch.ended.set()
            if self._latest.get(scope) is batch:
                del self._latest[scope]


def _can_wait_for(batch: _Batch, places: Places, deadline_ns: int) -> bool:
    """Return whether a request may join or follow a batch, instead of sending its own BIND."""
    # A BIND names one place for an id. If each rival followed in a new batch, they would delay all later requests.
    has_rival = not batch.is_sent and any(batch.places.get(key, place) != place for key, place in places.items())
    # Waiting for a batch has no timeout, so the batch's deadline must not be after the request's.
    return not has_rival and batch.deadline_ns <= deadline_ns
