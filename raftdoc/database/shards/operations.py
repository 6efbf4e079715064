"""Looks up a document, or the status of a request, in the groups of a sharded database."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

from raftdoc.cluster.descriptions import OperationInfo
from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.descriptions import (
    RequestStatus,
    RetiredShardStatuses,
    has_executed,
    has_succeeded,
)
from raftdoc.database.request_status import combine_shard_statuses, combine_split_statuses, progress_of_change
from raftdoc.database.writes.owners import Redirects
from raftdoc.database.writes.predecessors import build_layout_lookups, remainder_key
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId, id_key
from raftdoc.document.shard_hash import place_of_hash, shard_hash_ranges, shard_of_place
from raftdoc.errors import (
    KeyExpired,
    Moved,
    NotFound,
    RaftdocError,
    Resharded,
    suppress_missing,
)
from raftdoc.ids import GroupId
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.outcome import (
    StoredDocument,
)
from raftdoc.statemachine.shards.service import is_key_registration


class ShardedOperations:
    """The sharded handlers of the RPCs for documents and request statuses: see `database.rpc_handlers`."""

    def __init__(self, services: NodeServices, primary: PrimaryShard) -> None:
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._primary = primary

    # Documents ------------------------------------------------------------------------------------

    async def get(self, request: Request, database: str, collection: str, id: DocumentId) -> StoredDocument | None:
        redirects = Redirects(self._primary, request, database, collection)
        while True:
            try:
                if (shard_key := self._placements.shard_key(database, collection)) is not None:
                    return await self._get_keyed(request, database, collection, shard_key, id)
                group = (await self._placements.find(database, collection, id, deadline_ns=request.deadline_ns)).group
                return await self._dispatcher.dispatch_to_group(group, rpcs.GET, request, database, collection, id)
            except Moved as moved:
                await redirects.follow(moved)

    async def _get_keyed(
        self, request: Request, database: str, collection: str, shard_key: str, id: DocumentId
    ) -> StoredDocument | None:
        """Read a document by id from a collection with a shard key.

        The id's *binding*, a record in the shard that the id hashes to, names the shard that has the document. The
        document can move during the read, so it counts as missing only if a second lookup finds the same binding.
        """
        key, known = id_key(id), None
        is_current = request.consistency == "linearizable" and request.snapshot is None and not request.at
        if is_current and (guess := self._placements.guess_shard(request, database, collection, shard_key, id)):
            with suppress(Moved, NotFound):
                stored = await self._dispatcher.dispatch_to_group(guess, rpcs.GET, request, database, collection, id)
                if stored is not None:
                    return stored

        def get_at(place: int) -> Awaitable[StoredDocument | None]:
            routed = request._replace(routes=(found.route._replace(bindings={}, place=place),))
            group = found.shards[shard_of_place(place, len(found.shards))]
            return self._dispatcher.dispatch_to_group(group, rpcs.GET, routed, database, collection, id)

        while True:
            found = await self._primary.locator.locate_reads(request, database, collection, shard_key, [key])
            if (bound := found.bindings[key]) is None or (known and known.ballot == bound.ballot):
                return None
            for place in (bound.place, bound.target):
                if place is not None and (stored := await get_at(place)) is not None:
                    return stored
            if not is_current:
                # Search all shards. `bound` records which shard has the document, but a stale read or a snapshot read
                # may see that record and the shards at different times. So the document may be in a shard that the
                # record does not name.
                places = [place_of_hash(span.lo) for span in shard_hash_ranges(len(found.shards))]
                return next(filter(None, await fan_out(map(get_at, places))), None)
            known = bound

    # Requests -------------------------------------------------------------------------------------

    async def get_request_status(self, request: Request, database: str, key: str) -> RequestStatus:
        """Return the status of the write with an idempotency key, combined from the groups that executed it.

        Raises:
            KeyExpired: a shard has a record that may be only its share, and the primary shard may have evicted the
                registration.
            RaftdocError: a group does not respond, and the others do not prove that the whole write was applied.
        """
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        found = await self._collect_request_status(request, record, key)
        for number in range(0 if found.is_finished else record.layout):
            with suppress_missing("request"):
                return combine_split_statuses(
                    found, await self.get_request_status(request, database, remainder_key(key, number))
                )
        return found

    async def get_operation(self, request: Request, database: str, id: str) -> OperationInfo:
        """Return the progress of a change by filter. Raises NotFound if it does not exist, or has expired."""
        _, group, key = id.split("-", 2)
        if int(group) == (await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)).group:
            return progress_of_change(id, await self.get_request_status(request, database, key))
        return await self._dispatcher.dispatch_to_group(
            GroupId(int(group)), rpcs.OPERATION_PROGRESS, request, database, id
        )

    async def _collect_request_status(self, request: Request, record: DatabaseRecord, key: str) -> RequestStatus:
        database, primary, shards = record.name, record.group, record.parts
        lookups = [
            self._dispatcher.dispatch_to_group(group, rpcs.REQUEST_STATUS, request, database, key)
            for group in (primary, *shards)
        ]
        layouts = [
            build_layout_lookups(self._dispatcher, request, record, number, key) for number in range(record.layout)
        ]
        answers: Sequence[Any] = await asyncio.gather(*lookups, *chain(*layouts), return_exceptions=True)
        statuses, missing, silence = _classify_lookups(key, answers)
        done = [request_status for request_status in statuses if not is_key_registration(request_status.outcome.data)]
        if not done:
            if statuses and record.layout and silence is None:
                # The key was only registered before a split, and the new shards may have executed the whole bulk.
                with suppress_missing("request"):
                    return (await self._collect_request_status(request, record, remainder_key(key, 0)))._replace(
                        key=key
                    )
            raise silence or missing
        # Several groups can have a record of the key: if the collection was dropped, an earlier attempt or a retry may
        # have been routed to another group. Prefer the record of the group that executed the write.
        found = max(done, key=lambda request_status: (has_succeeded(request_status), has_executed(request_status)))
        on_primary = answers[0]
        if not isinstance(on_primary, RequestStatus) and found.done is not None:
            # Only the primary shard knows whether this is one share of several. Query it again, because it may have
            # responded before the write began.
            with suppress_missing("request"):
                on_primary = await self._dispatcher.dispatch_to_group(
                    primary, rpcs.REQUEST_STATUS, request, database, key
                )
        if isinstance(on_primary, RequestStatus) and on_primary.groups is not None:
            found = combine_shard_statuses(on_primary, done)
        if silence is not None and not has_succeeded(found):
            raise silence
        return found


def _classify_lookups(
    key: str, answers: Sequence[RequestStatus | RetiredShardStatuses | BaseException]
) -> tuple[list[RequestStatus], RaftdocError, RaftdocError | None]:
    """Return the statuses that a key's lookups found, the error to raise if there are none, and any lookup failure."""
    missing: RaftdocError = NotFound("request", key)
    silence: RaftdocError | None = None
    statuses = []
    for answer in answers:
        if isinstance(answer, RequestStatus):
            statuses.append(answer)
        elif isinstance(answer, RetiredShardStatuses):
            statuses += answer.statuses.values()
            missing = error_from_code(KeyExpired.code, {}) if answer.may_be_forgotten else missing
        elif not isinstance(answer, RaftdocError) or isinstance(answer, Resharded):
            raise answer
        elif isinstance(answer, KeyExpired):
            missing = answer
        elif not isinstance(answer, NotFound) or answer.what != "request":
            # Safety: a group whose database has lost its name says nothing about the key, so treat this as a failed
            # lookup.
            silence = answer
    return statuses, missing, silence
