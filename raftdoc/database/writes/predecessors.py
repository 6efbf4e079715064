"""Looks up an idempotency key in the groups that held a database's documents before a split.

New shards start without idempotency records. The old groups keep theirs, and accept no more writes. So their response
about a key is final: either they have applied the request or a part of it, or they never will.

Soon after a split, the primary shard has a copy of the retired shards' records (`statemachine.idempotency.archive`).
From then on, only the primary shard is queried.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database.descriptions import RequestStatus, RetiredShardStatuses
from raftdoc.database.rpcs import ARCHIVED_REQUEST_STATUS, RETIRED_REQUEST_STATUS
from raftdoc.errors import KeyExpired, KeyReused, NotFound
from raftdoc.ids import GroupId
from raftdoc.limits import IDEMPOTENCY_KEY_AHEAD_MS_MAX
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR, uuid7_time_ms
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.shards.service import REGISTERED_FIELD, is_key_registration


class PreSplitAttempt(NamedTuple):
    """The records that an earlier attempt of a request left before a split."""

    layout: int
    groups: tuple[GroupId, ...]
    """The shards of that layout, or only the primary shard if that executed or decided the request."""
    statuses: dict[GroupId, RequestStatus]
    """The statuses in the groups that have a record for the key. There is at least one."""
    is_on_primary: bool = False
    near: str | None = None
    """The `Distribution.rule` by which the request was divided, which may be empty, or None if it was not recorded."""
    collection_id: int | None = None
    """The collection that the request was divided for, if `near` was recorded."""

    @property
    def group(self) -> GroupId:
        """The group that executed the request, if it is a single command."""
        return next(iter(self.statuses))

    @property
    def status(self) -> RequestStatus:
        return self.statuses[self.group]


def remainder_key(key: str, layout: int) -> str:
    """Return the key under which new shards execute the part of a request that the groups of a layout left undone."""
    return f"{key}{DERIVED_KEY_SEPARATOR}s{layout}"


class PreSplitKeyLookup:
    def __init__(self, services: NodeServices) -> None:
        self._directory = services.directory
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._time_ms = services.node.time_lower_bound_ms

    def may_predate_split(self, database: str, key: Idempotency) -> bool:
        """Return whether a key may have been used before the last split."""
        record = self._directory.database_record(database) if database in self._directory.resharded else None
        return record is not None and bool(self._find_candidate_layouts(record, key))

    async def prepare_write(self, request: Request, database: str) -> tuple[Request, PreSplitAttempt | None]:
        """Look for an attempt of this write from before a split of the database.

        Return the request, tied to the current set of shards, and the earlier attempt or None. If another split happens
        after this lookup, the request's commands fail with Resharded, and `RoutingRetries` starts the write again.

        Raises:
            KeyReused, KeyExpired: the old groups reject the key.
        """
        key = request.idempotency
        if key is None or request.layout is not None:
            return request, None
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        earlier = await self._find_earlier_attempt(request, record, key) if record.resharding.layouts else None
        return request._replace(layout=record.layout), earlier

    def _find_candidate_layouts(self, record: DatabaseRecord, key: Idempotency) -> list[int]:
        """Return the earlier layouts in which a key may have been used and has not expired."""
        first_ms = uuid7_time_ms(key.key)
        first_ms = self._time_ms() - key.retention_ms if first_ms is None else first_ms
        layouts = enumerate(record.resharding.layouts)
        return [number for number, each in layouts if first_ms <= each.ended_ms + IDEMPOTENCY_KEY_AHEAD_MS_MAX]

    async def _find_earlier_attempt(
        self, request: Request, record: DatabaseRecord, key: Idempotency
    ) -> PreSplitAttempt | None:
        numbers, layouts = self._find_candidate_layouts(record, key), record.resharding.layouts
        if not numbers:
            return None
        own = self._dispatcher.internal_subrequest(request)
        lookups = [
            each for number in numbers for each in build_layout_lookups(self._dispatcher, own, record, number, key.key)
        ]
        in_primary = _query_group(self._dispatcher, own, record.name, key.key, record.group, record.layout)
        answers = await fan_out([*lookups, in_primary])
        known = {
            group: status
            for answer in answers
            for group, status in answer.statuses.items()
            if not is_key_registration(status.outcome.data)
        }
        for group, index in own.report.indexes:
            # The response to the retry depends on this state.
            if group in known:
                request.report.merge_log_index(group, index)
        for status in known.values():
            status.check_not_discarded()
        if any(status.fingerprint != key.fingerprint for status in known.values()):
            raise error_from_code(KeyReused.code, {})
        first = answers[-1].statuses.get(record.group)
        routing = first.outcome.data if first and is_key_registration(first.outcome.data) else {}
        near, collection_id = (routing["near"], routing[REGISTERED_FIELD]) if "near" in routing else (None, None)
        for number in numbers:
            if statuses := {group: known[group] for group in layouts[number].parts if group in known}:
                return PreSplitAttempt(number, layouts[number].parts, statuses, near=near, collection_id=collection_id)
        if known:
            return PreSplitAttempt(0, (record.group,), known, is_on_primary=True)
        is_forgotten = uuid7_time_ms(key.key) is not None and any(layouts[number].is_forgotten for number in numbers)
        if is_forgotten or any(answer.may_be_forgotten for answer in answers):
            raise error_from_code(KeyExpired.code, {})
        return None


def build_layout_lookups(
    dispatcher: RpcDispatcher, request: Request, record: DatabaseRecord, number: int, key: str
) -> list[Awaitable[RetiredShardStatuses]]:
    """Return the lookups of a key in the retired shards of a layout: one for each shard, or one in their archive."""
    layout = record.resharding.layouts[number]
    if layout.is_forgotten:
        return []
    if layout.is_archived:
        return [_query_archive(dispatcher, request, record, number, key)]
    return [_query_group(dispatcher, request, record.name, key, shard, number + 1) for shard in layout.parts]


async def _query_archive(
    dispatcher: RpcDispatcher, request: Request, record: DatabaseRecord, number: int, key: str
) -> RetiredShardStatuses:
    """Return the statuses for a key from the primary shard's archive of a layout."""
    layout = record.resharding.layouts[number]
    found = await dispatcher.dispatch_to_group(
        record.group, ARCHIVED_REQUEST_STATUS, request, record.name, key, number, layout.parts
    )
    for shard, end in zip(layout.parts, layout.ends[1:], strict=True):
        if shard in found.statuses:
            request.report.merge_log_index(shard, end)
    return found


async def _query_group(
    dispatcher: RpcDispatcher, request: Request, database: str, key: str, group: GroupId, next_layout: int
) -> RetiredShardStatuses:
    """Return a group's status for a key, from before the layout `next_layout` began."""
    try:
        status = await dispatcher.dispatch_to_group(group, RETIRED_REQUEST_STATUS, request, database, key, next_layout)
    except KeyExpired:
        return RetiredShardStatuses({}, may_be_forgotten=True)
    except NotFound as error:
        if error.what != "request":
            raise
        return RetiredShardStatuses({}, may_be_forgotten=False)
    return RetiredShardStatuses({group: status}, may_be_forgotten=False)
