"""Creates several indexes atomically, and changes the options of an index. Works on any node: commands are routed."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.cluster.services import NodeServices
from raftdoc.database.descriptions import IndexStatus
from raftdoc.database.indexes.collations import IndexCollations
from raftdoc.database.indexes.indexes import add_index_name_to_errors, find_created_index, find_index_by_name
from raftdoc.database.rpcs import INDEXES
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    Conflict,
    DeadlineExceeded,
    DuplicateKey,
    NotFound,
    UnknownOption,
    escape_pointer_token,
    format_for_message,
    suppress_missing,
)
from raftdoc.limits import INDEXES_MAX, NS_PER_S
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.query.indexes.definition import (
    ANALYSIS_OPTIONS,
    ID_INDEX_NAME,
    INTERNAL_INDEX_NAMES,
    NO_REBUILD_OPTIONS,
    SEARCH_QUERY_OPTIONS,
    IndexDefinition,
    build_invalid_index_error,
)
from raftdoc.query.indexes.kinds import (
    apply_definition_changes,
    define_unique_replacement,
    parse_index_definition,
    with_implied_segmentation,
)
from raftdoc.routing.outcomes import mark_errors_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.growth import OVER_QUOTA_WORDS
from raftdoc.statemachine.outcome import Outcome

CHANGEABLE_OPTIONS: Final = (
    *NO_REBUILD_OPTIONS,
    "suspended",
    "fields",
    "vectors",
    "languages",
    "definition",
    *ANALYSIS_OPTIONS,
    *SEARCH_QUERY_OPTIONS,
)
"""The options that can be changed. Those after `suspended` apply only to search indexes."""
BUILD_POLL_S: Final = 0.05
BUILD_POLL_S_MAX: Final = 0.5


class CreatedIndexes(NamedTuple):
    outcome: Outcome
    indexes: list[IndexStatus]
    """All requested indexes, in the order of the request."""
    names: Sequence[str]
    """The names of the indexes that did not exist before."""
    last_request: str
    """The value to pass to `IndexService.drop_failed`."""


class ChangedIndex(NamedTuple):
    outcome: Outcome
    before: IndexDefinition
    status: IndexStatus


class IndexChanges:
    def __init__(self, services: NodeServices, writes: CommandWriter, collations: IndexCollations) -> None:
        self._now_ns = services.node.clock.now_ns
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._writes = writes
        self._collations = collations

    async def create_all(
        self, request: Request, database: str, collection: str, specifications: Sequence[Mapping[str, Any]]
    ) -> CreatedIndexes:
        """Create all missing indexes, or none of them. They become ready together, or all fail.

        Raises:
            InvalidQuery, UnknownOption: a definition is not valid.
            Conflict: a definition conflicts with an existing index, or with another definition in the request.
            LimitReached: the collection would have too many indexes.
        """
        if not 0 < len(specifications) <= INDEXES_MAX:
            raise build_invalid_index_error(
                f"there must be 1 to {INDEXES_MAX} indexes, not {len(specifications)}", "/indexes"
            )
        define = partial(self._collations.resolve_definition, request, database, collection)
        wanted = [
            (await define(each, f"/indexes/{at}")).validate_for_creation() for at, each in enumerate(specifications)
        ]
        failed = await self._find_failed_in_shards(request, database, collection)
        command = commands.create_indexes(collection, wanted, failed, idempotency=request.idempotency)
        outcome = await self._writes.write(request, database, command, collection=collection)
        with mark_errors_applied():
            statuses = await self._dispatcher.read_after_write(INDEXES, request, database, collection)
            last_request, names = outcome.data["last_request"], outcome.data["names"]
            return CreatedIndexes(outcome, [find_created_index(statuses, each) for each in wanted], names, last_request)

    async def _find_failed_in_shards(self, request: Request, database: str, collection: str) -> list[tuple[str, int]]:
        """Return the name and creation time of each index that has failed in a shard.

        The primary shard does not know of these failures.
        """
        if await self._placements.has_shards(database, request.deadline_ns):
            with suppress(NotFound):
                statuses = await self._dispatcher.dispatch(INDEXES, request.subrequest(), database, collection)
                failed = [each.info for each in statuses if each.info.definition.state == "failed"]
                return [(each.definition.name, each.created_ms) for each in failed]
        return []

    async def change(
        self, request: Request, database: str, collection: str, name: str, changes: dict[str, Any]
    ) -> ChangedIndex:
        """Change an index's options without a rebuild, or the definition of a search index. Null removes an option.

        The exception is `suspended: false`, which starts a build.

        Raises:
            InvalidQuery, UnknownOption: the options are not valid for this index.
            Conflict: the index would conflict with another one, or `unique` is set without the index that replaces it.
        """
        for member, value in changes.items():
            if member not in CHANGEABLE_OPTIONS:
                detail = (
                    f"only {', '.join(CHANGEABLE_OPTIONS)} can be changed in an index, not {format_for_message(member)}"
                )
                raise UnknownOption(detail, pointer=f"/{escape_pointer_token(member)}")
            if member in ("unique", *ANALYSIS_OPTIONS) and value is not True:
                raise build_invalid_index_error(
                    f"{member} can only be changed to true, not to {format_for_message(value)}", f"/{member}"
                )
        changes = with_implied_segmentation(changes)
        if "suspended" not in changes:
            command = commands.set_index(collection, name, changes, idempotency=request.idempotency)
        elif len(changes) > 1 or not isinstance(changes["suspended"], bool):
            raise build_invalid_index_error("suspended must be true or false, and the only change", "/suspended")
        else:
            tables = None if changes["suspended"] else await self._collations.get_tables_version(request)
            command = commands.rebuild_index(collection, name, tables, idempotency=request.idempotency)
        with add_index_name_to_errors(name):
            outcome = await self._writes.write(request, database, command, collection=collection)
        with mark_errors_applied():
            statuses = await self._dispatcher.read_after_write(INDEXES, request, database, collection)
            status = find_index_by_name(statuses, name)
            while changes.get("prepare_unique") and status.info.definition.state == "building":
                # The shards first have to claim the keys of their documents. Until then, they may accept duplicates.
                await self._sleep_before_poll(request, name)
                statuses = await self._dispatcher.read_after_write(INDEXES, request, database, collection)
                status = find_index_by_name(statuses, name)
            if "suspended" in changes:
                await self._collations.truncate_logs(request)
            return ChangedIndex(outcome, parse_index_definition(orjson.loads(outcome.data)), status)

    async def make_unique(
        self, request: Request, database: str, collection: str, name: str, changes: dict[str, Any]
    ) -> ChangedIndex | IndexStatus:
        """Like `change` with `unique`, but first build the index that replaces this one.

        If that takes half of the request's time, return the status of the unchanged index. The build continues, and
        the same request completes the change, on any node.

        Raises:
            DuplicateKey, Conflict: the build has failed. The index is unchanged, and the replacement was dropped.
        """
        indexes = await self._list_by_name(request, database, collection)
        try:
            unchanged = await self._build_replacement(request, database, collection, name, changes, indexes)
            return unchanged or await self.change(request, database, collection, name, changes)
        except (*TRANSIENT_ERRORS, NotFound) as error:
            # The replacement may exist, and reject duplicates. So the request must not start again in another database
            # that has taken the name.
            if not isinstance(error, NotFound) or error.what == "database":
                error.outcome = "unknown"
            raise

    async def _list_by_name(self, request: Request, database: str, collection: str) -> dict[str, IndexStatus]:
        with suppress_missing("collection"):
            listed = await self._dispatcher.dispatch(INDEXES, request.subrequest(), database, collection)
            return {each.info.definition.name: each for each in listed}
        return {}

    async def _build_replacement(
        self,
        request: Request,
        database: str,
        collection: str,
        name: str,
        changes: dict[str, Any],
        indexes: dict[str, IndexStatus],
    ) -> IndexStatus | None:
        """Return None when `change` can proceed or will reject the request, and otherwise the index's status."""
        stop_ns = (self._now_ns() + request.deadline_ns) // 2
        requested: IndexDefinition | None = None
        conflict: Conflict | None = None
        for poll in count():
            others = await self._list_by_name(request, database, collection) if poll else indexes
            status = others.pop(name, None)
            if status is None or not _needs_replacement(status.info.definition, changes):
                if requested is not None and conflict is None and requested.name in others:
                    # A concurrent request has dropped the index or made it unique.
                    await self._drop_replacement(request, database, collection, requested)
                break
            wanted = apply_definition_changes(status.info.definition, changes)
            found = next((each.info for each in others.values() if each.info.definition.has_same_entries(wanted)), None)
            # Repeat a build that had failed before this request, because the duplicates may be gone by now.
            if found is None or (found.definition.state == "failed" and poll == 0):
                if conflict is not None:
                    raise conflict
                requested = define_unique_replacement(status.info.definition)
                specification = requested.to_specification()
                try:
                    with suppress_missing("index"):
                        await self.create_all(request.subrequest(), database, collection, [specification])
                except Conflict as error:
                    # The next poll shows whether a concurrent request has just completed the change.
                    conflict = error
            elif found.definition.state == "ready":
                break
            elif found.definition.state == "failed":
                await self._drop_replacement(request, database, collection, found.definition)
                failure = found.failure.replace(f"index {found.definition.name} ", f"index {name} ")
                detail = f"the index {name} cannot become unique: {failure}"
                raise Conflict(detail) if OVER_QUOTA_WORDS in failure else DuplicateKey(detail, index=name)
            elif (left_s := (stop_ns - self._now_ns()) / NS_PER_S) <= 0:
                return status
            else:
                await asyncio.sleep(exponential_backoff(BUILD_POLL_S, poll, bound=min(left_s, BUILD_POLL_S_MAX)))
        return None

    async def _drop_replacement(self, request: Request, database: str, collection: str, index: IndexDefinition) -> None:
        command = commands.drop_index_with_fields(collection, index.name, index.fields)
        with suppress(NotFound):
            await self._writes.write(request.subrequest(), database, command, collection=collection)

    async def add_id_index(self, request: Request, database: str, collection: str) -> None:
        """Start to build the index of the ids in a collection from an earlier cluster version."""
        command = commands.rebuild_index(collection, ID_INDEX_NAME, await self._collations.get_tables_version(request))
        # The collection may have been dropped or replaced.
        with suppress(NotFound):
            await self._writes.write(request, database, command, collection=collection)

    async def _sleep_before_poll(self, request: Request, name: str) -> None:
        if self._now_ns() >= request.deadline_ns:
            raise DeadlineExceeded(f"the deadline passed before the index {name} was ready, and its build continues")
        await asyncio.sleep(BUILD_POLL_S)


def _needs_replacement(index: IndexDefinition, changes: Mapping[str, Any]) -> bool:
    is_replaceable = index.state != "failed" and not index.is_suspended and index.name not in INTERNAL_INDEX_NAMES
    return is_replaceable and not index.unique and changes.keys() <= {*NO_REBUILD_OPTIONS}
