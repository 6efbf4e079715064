"""The source of a change stream's events, and its implementation for one database or collection."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of, require_whole_database
from raftdoc.database.changes.batches import ChangeFeedEvent, FeedBatch
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters, RequiredKeys
from raftdoc.database.changes.token import TokenHolder, encode_token
from raftdoc.database.database import Database
from raftdoc.document import JsonValue
from raftdoc.errors import NotFound
from raftdoc.gateway.change_streams.event_times import EventClusterTimes
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.databases import write_creating_database
from raftdoc.statemachine.documents.guards import check_size_with_grants

ROW_FILTER_OPERATION_NAMES: Final = {"enter": "insert", "leave": "delete"}
"""The operation to report for an update that moves a document into or out of the reader's row filter."""

StreamStart: TypeAlias = "Literal['now'] | bytes"
LogEnds: TypeAlias = dict[str, tuple[int, ...]]
"""For each database, the ends of its change logs when a command first read them.

The command catches up only to there: in a busy database the ends keep advancing.
"""


class StreamEvent(NamedTuple):
    database: str
    change: ChangeFeedEvent
    time: int
    """The `clusterTime`, as an operation time."""
    encode_position: Callable[[], bytes]
    """Returns the position of the stream after this event."""


class SourceBatch(NamedTuple):
    events: list[StreamEvent]
    reached: bytes
    """The position of the stream after the batch."""
    has_backlog: bool
    """Whether the position is still before the command's `LogEnds`."""


class EventSource(Protocol):
    """Reads the changes that a reader may see. It has no position of its own, so a failed read can be repeated."""

    def find_holder(self, command: MongoCommand) -> TokenHolder:
        """Return the holder of the tokens under the reader's current rights. Raises AccessDenied if it has none."""

    async def find_start(self, command: MongoCommand, time: int) -> tuple[bytes, int]:
        """Return the position for a start time. See `DatabaseHistory.feed_token_at`."""

    async def read(self, command: MongoCommand, since: StreamStart, wait_ms: int, ends: LogEnds) -> SourceBatch:
        """Return the next events, or none after `wait_ms`. Raises the errors of `FeedService.follow`."""


class DatabaseSource:
    """The events of a collection, or of a database. A position is the token of an HTTP feed."""

    def __init__(self, database: Database, command: MongoCommand, collection: str | None) -> None:
        self._database = database
        self._name = command.database
        self._collection = collection
        row_filter = _find_row_filter(command, self._name, collection)
        check_size_with_grants(row_filter)
        self._scope = FeedScope(FeedScopeParameters(collection, row_filter, with_old=True))
        self._times: EventClusterTimes | None = None

    def require_keys(self, required: RequiredKeys) -> None:
        """Let the source omit the writes that lack these keys: see `FeedScopeParameters.required`."""
        self._scope = FeedScope(self._scope.subject._replace(required=required))

    def find_holder(self, command: MongoCommand) -> TokenHolder:
        return find_database_holder(command, self._name, self._collection)

    async def find_start(self, command: MongoCommand, time: int) -> tuple[bytes, int]:
        find = partial(self._database.history.feed_token_at, command.request, self._name, time)
        return await write_creating_database(self._database, command, find)

    async def read(self, command: MongoCommand, since: StreamStart, wait_ms: int, ends: LogEnds) -> SourceBatch:
        changes = await self._database.follow_feed(command.request, self._name, self._scope, since, wait_ms=wait_ms)
        if self._times is None or self._times.epoch != changes.epoch:
            record = self._database.record_of(self._name)
            if record is None:
                raise NotFound("database", self._name)
            self._times = EventClusterTimes(record, changes.epoch)
        return build_source_batch(self._name, changes, self._times, ends)


def find_database_holder(command: MongoCommand, database: str, collection: str | None) -> TokenHolder:
    """Return the `TokenHolder` that encrypts the caller's resume tokens for a collection's or a database's stream."""
    return TokenHolder.for_reader(database, _find_row_filter(command, database, collection))


def _find_row_filter(command: MongoCommand, database: str, collection: str | None) -> JsonValue:
    """Return the reader's row filter, or None if the reader may see all documents."""
    caller = command.request.caller
    if caller is not None and collection is None:
        require_whole_database(caller, Verb.READ, database, "follow")
    return grant_filter_of(command.request, Verb.READ, database, collection or "")


def build_source_batch(database: str, changes: FeedBatch, times: EventClusterTimes, ends: LogEnds) -> SourceBatch:
    # A token names its scope only during an initial snapshot, which a change stream does not have.
    encode = partial(encode_token, changes.epoch, b"")
    events = [
        StreamEvent(database, _map_row_filter_operation(each), times.time_of(each), partial(encode, each.reached))
        for each in changes.batch.events
    ]
    has_backlog = changes.is_before(ends.setdefault(database, changes.ends))
    return SourceBatch(events, encode(changes.batch.reached), has_backlog)


def _map_row_filter_operation(event: ChangeFeedEvent) -> ChangeFeedEvent:
    operation = ROW_FILTER_OPERATION_NAMES.get(event.operation)
    return event if operation is None else event._replace(operation=operation)
