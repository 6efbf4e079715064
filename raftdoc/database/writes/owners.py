"""Finds the group that has a request's documents in a sharded database, when this node's routing data may be stale.

The caller sends the request itself, and passes each rejection to one of these classes before it retries. `Redirects`
handles `Moved` errors for any read or write of documents. `OwnerSearch` also chooses the group for a single-document
write, whose retry must reach the group that has recorded the first attempt.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from raftdoc.database.descriptions import has_executed
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId
from raftdoc.errors import KeyExpired, Moved, NotFound, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.primitives.records import Record
from raftdoc.routing.outcomes import KEY_REUSED_MESSAGE
from raftdoc.routing.requests import Request

Owner: TypeAlias = GroupId | str
"""The group to send a write to. A string is the collection's shard key: the caller must then choose the shard."""

OWNER_ERRORS: Final = (Moved, NotFound, KeyExpired)
"""The errors after which a write may succeed in another group. Pass them to `OwnerSearch.find`."""
IMMEDIATE_REDIRECTS_MAX: Final = 2
"""The number of redirects that are followed without backoff.

The first write to a collection may need two: one to learn the distribution, and one to create the collection.
"""


class Redirects(Record):
    """Handles the redirects (`Moved` errors) that one step of a request receives.

    After a redirect, the caller retries only that step. It does not restart the whole request, because the earlier
    steps may have registered the request's idempotency key.
    """

    _primary: PrimaryShard
    _request: Request
    _database: str
    _collection: str
    _ids: Sequence[DocumentId] = ()
    """The ids of the documents that the step writes."""
    _count: int = 0

    async def follow(self, moved: Moved) -> None:
        """Learn the collection's distribution from a rejection, or create the collection. The step can then run again.

        Raises:
            Moved: other groups have applied their share of the step.
            DeadlineExceeded: the groups did not agree on the collection before the deadline.
            KeyExpired: see `PrimaryShard.is_done_on_primary`.
        """
        if moved.outcome == "unknown":
            raise moved
        primary, names = self._primary, (self._database, self._collection)
        self._count += 1
        if self._count > IMMEDIATE_REDIRECTS_MAX:
            await primary.router.back_off(self._count, self._request.deadline_ns, moved)
        if not moved.is_missing:
            primary.placements.update_distribution(*names, moved)
        elif not await primary.is_done_on_primary(self._request, *names, self._ids):
            await primary.create_collection(self._request, *names)


class OwnerSearch(Redirects):
    """Finds the group that has the document of a write, or that has the outcome of an earlier attempt."""

    _is_collection_missing: bool = False
    _has_found_outcome: bool = False

    async def find(self, rejection: RaftdocError | None) -> Owner:
        """Return where to send the write next. `rejection` is the error of the last attempt, or None before the first.

        Raises:
            KeyExpired: the idempotency key was used for an earlier collection of this name, and no group has an
                outcome for that key.
            RaftdocError: `rejection` itself, if sending the write to another group would not help.
        """
        primary, request, names = self._primary, self._request, (self._database, self._collection)
        if rejection is None:
            record = await primary.register_key(request, *names)
            # An earlier collection with this name may have had the document in another group.
            if record and not record.is_of_this_collection and (group := await self._find_outcome()):
                return group
        elif self._has_found_outcome:
            raise rejection
        else:
            try:
                await self._recover(rejection)
            except KeyExpired:
                if (group := await self._find_outcome()) is None:
                    raise
                return group
        if (shard_key := primary.placements.shard_key(*names)) is not None:
            return shard_key
        return (await primary.placements.find(*names, *self._ids, deadline_ns=request.deadline_ns)).group

    async def _recover(self, rejection: RaftdocError) -> None:
        """Update this node's routing data after a rejection, so that the write can be resent. Otherwise raise."""
        if isinstance(rejection, Moved):
            try:
                return await self.follow(rejection)
            except NotFound as error:
                rejection = error
        if not isinstance(rejection, NotFound) or rejection.what != "collection":
            raise rejection
        if self._is_collection_missing:
            # The collection is reported missing for the second time. After the first time, `is_done_on_primary` changed
            # this node's cached distribution, so that the write would go to the primary shard and replay its outcome. A
            # concurrent request has since overwritten that cache entry. Fail instead of looping.
            raise KeyExpired(KEY_REUSED_MESSAGE) from rejection
        self._is_collection_missing, self._count = True, 0
        if not await self._primary.is_done_on_primary(self._request, self._database, self._collection, self._ids):
            if self._request.has_fresh_key and rejection.outcome == "not_applied":
                await self._primary.record_missing_collection(self._request, self._database)
            raise rejection
        return None

    async def _find_outcome(self) -> GroupId | None:
        """Return the group that has recorded an outcome for the write, or None."""
        found = await self._primary.find_outcomes(self._request, self._database)
        self._has_found_outcome = bool(found)
        return max(found, key=lambda group: has_executed(found[group]), default=None)
