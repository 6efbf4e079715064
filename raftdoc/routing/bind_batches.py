"""Batches the BIND commands of a node's concurrent requests.

In a collection with a shard key, a BIND records which shard stores the document with a given id. It goes to the id's
*home*: the shard that the id hashes to.

While a BIND is in flight, the next BIND for the same collection and home shard waits, and collects the ids of the
requests that arrive meanwhile. So batches grow with the load. If no BIND is in flight, a request waits only for the end
of the event loop's current iteration.

Batching is only a fast path. If a batch fails, each of its requests sends a BIND of its own, which is safe because a
BIND is idempotent. So if one request has a locked id, is cancelled or misses its deadline, the other requests in its
batch do not fail.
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
"""A request with more ids than this for one shard sends its own BIND command instead of joining a batch.

Batches for one shard are sent one at a time, so without this limit the chunks of a bulk write would wait for each
other.
"""

Sender: TypeAlias = Callable[[GroupId, bytes, int, bool], Awaitable[Outcome]]
"""Sends a command to a group before a deadline. The last argument says whether to wait for locks."""


@dataclass(slots=True)
class _Batch:
    places: dict[bytes, int | None]
    deadline_ns: int
    is_sent: bool = False
    outcome: Outcome | None = None
    """Set only on success. Its data is (collection id, {id key: binding})."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class BindBatcher:
    def __init__(self, send: Sender, is_far: Callable[[GroupId], bool]) -> None:
        self._send = send
        self._is_far = is_far
        self._latest: dict[tuple[GroupId, str, str], _Batch] = {}
        """The newest unfinished batch for each (destination shard, collection, shard key)."""

    async def bind(self, home: GroupId, route: Route, deadline_ns: int) -> Outcome:
        """Send a BIND for the route's ids to the shard `home`, in a shared batch if possible. Return its outcome."""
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
            # Delay this batch until the previous batch has finished, so that other requests can add their ids
            # meanwhile. If the shard is in another region, that delay would be too long, so wait for only one iteration
            # of the event loop.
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
    """Return whether a request may join `batch` or queue behind it, instead of sending its own BIND command."""
    # One BIND can assign an id to only one shard. So a request cannot join the unsent batch if that batch has one of
    # its ids with a different shard key hash. Such a request sends its own BIND, because queueing a new batch for each
    # such request would delay all later requests.
    has_rival = not batch.is_sent and any(batch.places.get(key, place) != place for key, place in places.items())
    # A request waits for its batch without a timeout of its own. So the batch's deadline must not be later than the
    # request's deadline.
    return not has_rival and batch.deadline_ns <= deadline_ns
