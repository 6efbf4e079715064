"""The source of a change stream of the whole cluster: merges the feeds of all databases that the reader may read.

    msgpack [[primary shard, name, feed token], ...]

A position has the feed token of each database. The key is the primary shard, because another database can take over a
name. A database that the position lacks was created later, and is read from its first change. That change is in the
log because the stream registers with the catalog (`DatabaseCatalog.follow_cluster`). If it is not, the stream fails
instead of skipping it. A database that only the position has was dropped, and one with another name was renamed.

A feed has one filter for all collections, but grants differ by collection. So the node reads the feeds with its own
rights, and `_restrict_events` applies the reader's.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any, Final, TypeAlias, TypeVar

import msgpack

from raftdoc.access.grants import Verb
from raftdoc.access.rights import AllDocuments, Rights
from raftdoc.auth.permissions import can_see
from raftdoc.database.changes.batches import EVENT_OVERHEAD_BYTES, ChangeFeedEvent
from raftdoc.database.changes.feeds import SCOPE_WITH_OLD_DOCUMENTS
from raftdoc.database.changes.scope import WRITE_OPERATIONS, FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import FeedPosition, TokenHolder
from raftdoc.database.database import Database
from raftdoc.errors import Compacted, DatabaseReplaced, NotFound
from raftdoc.errors.mongo_codes import INVALID_OPTIONS
from raftdoc.gateway.change_streams.event_times import EventClusterTimes
from raftdoc.gateway.change_streams.sources import LogEnds, SourceBatch, StreamEvent, StreamStart, build_source_batch
from raftdoc.gateway.change_streams.tokens import ANY_DATABASE
from raftdoc.gateway.protocol.failures import CHANGE_STREAM_FATAL_ERROR, CHANGE_STREAM_HISTORY_LOST, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import ADMIN_DATABASE, MongoCommand
from raftdoc.ids import GroupId, Index
from raftdoc.limits import MIB, NS_PER_MS
from raftdoc.node.parser import InputParser
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.operation_time import first_operation_time_at, operation_time_to_ms

T = TypeVar("T")
Position: TypeAlias = Mapping[GroupId, tuple[str, bytes]]

CLUSTER_OPTION: Final = "allChangesForCluster"
DATABASE_RENAME: Final = "renameDatabase"
"""MongoDB has no such event, and consumers skip events that they do not know. So an `invalidate` follows it."""
DATABASES_MAX: Final = 256
"""The token of every event has some 70 bytes for each database or shard, and every batch polls all of them."""
MERGED_BYTES_MAX: Final = 4 * MIB
"""Once a batch has this size, the changes of further databases are left for the next one."""
INTERNAL_DATABASES: Final = frozenset({ADMIN_DATABASE, "config", "local"})
"""The databases that MongoDB's stream omits."""
BEFORE_ALL_CHANGES: Final = first_operation_time_at(365 * 24 * 3600 * 1000)
"""A time in 1971. A change log reaches back to it only if it has every change of its database."""


def is_cluster_stream(body: Body) -> bool:
    """Return whether an `aggregate` opens a change stream of the whole cluster."""
    match body:
        case {"pipeline": [{"$changeStream": {"allChangesForCluster": True}}, *_]}:
            return True
    return False


def find_cluster_holder(command: MongoCommand) -> TokenHolder:
    """Return the `TokenHolder` that encrypts the caller's resume tokens for a cluster-wide stream."""
    caller = command.request.caller
    if caller is None or isinstance(caller.rights.get_permit(Verb.READ, ANY_DATABASE), AllDocuments):
        return TokenHolder.for_reader(ANY_DATABASE, None)
    grants = [_list_read_grants(rights) for rights in (caller.rights, caller.rights.within) if rights is not None]
    if not all(grants):
        raise caller.rights.missing_right_error(Verb.READ)
    # A row filter can refer to the user's name, and to lookups.
    return TokenHolder.for_reader(ANY_DATABASE, repr((caller.name, grants, *caller.rights.bindings.items())))


def extract_database_position(position: bytes, database: str) -> bytes | None:
    """Extract one database's position from a cluster-wide position.

    Return None if the database was created after the cluster-wide position was recorded.
    """
    return dict(_decode_position(position).values()).get(database)


class ClusterSource:
    """See `EventSource`."""

    def __init__(self, database: Database, parser: InputParser, command: MongoCommand, collection: str | None) -> None:
        if command.database != ADMIN_DATABASE or collection is not None:
            detail = f"a change stream with {CLUSTER_OPTION} may only be opened on the database admin"
            raise CommandRefused(f"{detail}, and with no collection name", INVALID_OPTIONS)
        self._database = database
        self._catalog = database.components.catalog
        self._parser = parser

    def find_holder(self, command: MongoCommand) -> TokenHolder:
        return find_cluster_holder(command)

    async def find_start(self, command: MongoCommand, time: int) -> tuple[bytes, int]:
        records, _ = await self._list_databases(command)
        starts = await self._run_in_each(command, records, partial(self._find_token_at, time))
        position = {record.group: (record.name, token) for record, (token, _) in starts}
        return _encode_position(position), min([ms for _, (_, ms) in starts], default=operation_time_to_ms(time))

    async def widen_position(self, command: MongoCommand, database: str, reached: bytes, time: int) -> bytes:
        """Convert one database's position to a cluster-wide position. The other databases start at `time`."""
        records, _ = await self._list_databases(command)
        position = {record.group: (database, reached) for record in records if record.name == database}
        if not position:
            detail = f"the resume token is from the database {database}, which was dropped or renamed"
            raise CommandRefused(detail, CHANGE_STREAM_HISTORY_LOST)
        others = [record for record in records if record.name != database]
        starts = await self._run_in_each(command, others, partial(self._find_token_at, time))
        return _encode_position(position | {record.group: (record.name, token) for record, (token, _) in starts})

    async def read(self, command: MongoCommand, since: StreamStart, wait_ms: int, ends: LogEnds) -> SourceBatch:
        records, index = await self._list_databases(command)
        if not isinstance(since, bytes):
            feeds = await self._run_in_each(command, records, partial(self._read_database, None, ends))
            position = {record.group: (record.name, feed.reached) for record, feed in feeds}
            return SourceBatch([], _encode_position(position), has_backlog=False)
        batch = await self._poll(command, records, _decode_position(since), ends)
        if batch.events or batch.reached != since or not wait_ms:
            return batch
        await self._wait_for_change(command, records, index, _decode_position(since), wait_ms)
        records, _ = await self._list_databases(command)
        return await self._poll(command, records, _decode_position(since), ends)

    async def _list_databases(self, command: MongoCommand) -> tuple[list[DatabaseRecord], Index]:
        """Return the databases to follow, and a catalog index after which the list may be outdated."""
        request, caller = _build_node_request(command), command.request.caller
        index = await self._catalog.follow_cluster(request)
        records = [
            record
            for record in await self._database.list_records(request)
            if record.name not in INTERNAL_DATABASES
            and not self._database.may_be_restoring(record.name)
            # Safety: use only the grants that `find_holder` compares. A database that left the list because another
            # right was revoked would be reported as dropped.
            and (caller is None or caller.rights.can_read_in(record.name))
        ]
        if len(records) > DATABASES_MAX:
            detail = f"a change stream of the cluster follows at most {DATABASES_MAX} databases, not {len(records)}"
            raise CommandRefused(
                f"{detail}: watch single databases, or as a user who reads fewer", CHANGE_STREAM_FATAL_ERROR
            )
        return records, index

    async def _run_in_each(
        self,
        command: MongoCommand,
        records: Sequence[DatabaseRecord],
        run: Callable[[Request, DatabaseRecord], Awaitable[T]],
    ) -> list[tuple[DatabaseRecord, T]]:
        """Run a read in all databases concurrently. Omit those that were dropped or renamed in the meantime."""

        async def run_in(record: DatabaseRecord) -> list[tuple[DatabaseRecord, T]]:
            try:
                return [(record, await run(_build_node_request(command, record), record))]
            except (NotFound, DatabaseReplaced, Compacted) as error:
                current = await self._database.list_records(_build_node_request(command))
                if any((each.name, each.group) == (record.name, record.group) for each in current):
                    error.detail = f"in the database {record.name}, {error.detail}"
                    raise
                return []

        return [pair for found in await fan_out(map(run_in, records)) for pair in found]

    async def _find_token_at(self, time: int, request: Request, record: DatabaseRecord) -> tuple[bytes, int]:
        return await self._database.history.feed_token_at(request, record.name, time)

    async def _read_database(
        self, position: Position | None, ends: LogEnds, request: Request, record: DatabaseRecord, wait_ms: int = 0
    ) -> SourceBatch:
        """Read the feed of a database after a position, or from now on if it is None."""
        since: StreamStart = "now" if position is None else position[record.group][1]
        changes = await self._database.follow_feed(
            request, record.name, SCOPE_WITH_OLD_DOCUMENTS, since, wait_ms=wait_ms
        )
        # A split may have added a layout during the read.
        current = self._database.record_of(record.name)
        if current is None or current.group != record.group:
            raise NotFound("database", record.name)
        return build_source_batch(record.name, changes, EventClusterTimes(current, changes.epoch), ends)

    async def _poll(
        self, command: MongoCommand, records: Sequence[DatabaseRecord], position: Position, ends: LogEnds
    ) -> SourceBatch:
        """Return the changes that the databases have now, without waiting."""
        if dropped := position.keys() - {record.group for record in records}:
            # Report a drop first, because a new database may have the same name.
            after = dict(position)
            name, _ = after.pop(min(dropped))
            return self._build_catalog_batch("dropDatabase", name, after)
        if renamed := _find_next_rename(position, records):
            group, name = renamed
            after = {**position, group: (name, position[group][1])}
            return self._build_catalog_batch(DATABASE_RENAME, position[group][0], after, to=name)
        new = [record for record in records if record.group not in position]
        starts = await self._run_in_each(command, new, partial(self._find_token_at, BEFORE_ALL_CHANGES))
        position = {**position, **{record.group: (record.name, token) for record, (token, _) in starts}}
        known = [record for record in records if record.group in position]
        feeds = await self._run_in_each(command, known, partial(self._read_database, position, ends))
        # Oldest first, so that a busy database cannot starve another.
        feeds.sort(key=lambda pair: pair[1].events[0].time if pair[1].events else 0)
        taken: list[tuple[DatabaseRecord, SourceBatch]] = []
        byte_count = 0
        for record, feed in feeds:
            if byte_count < MERGED_BYTES_MAX:
                byte_count += sum(EVENT_OVERHEAD_BYTES + event.change.byte_count for event in feed.events)
                taken.append(
                    (record, feed._replace(events=await self._apply_rights(command, record.name, feed.events)))
                )
        return _merge_feeds(position, taken, has_more=len(taken) < len(known))

    def _build_catalog_batch(self, operation: str, database: str, after: Position, to: str = "") -> SourceBatch:
        reached, now_ms = _encode_position(after), self._database.wall_ms()
        change = ChangeFeedEvent(operation, FeedPosition(0), time_ms=now_ms, to=to)
        event = StreamEvent(database, change, first_operation_time_at(now_ms), lambda: reached)
        return SourceBatch([event], reached, has_backlog=True)

    async def _wait_for_change(
        self, command: MongoCommand, records: Sequence[DatabaseRecord], index: Index, position: Position, wait_ms: int
    ) -> None:
        """Wait until a database or the catalog has changed. An error ends the wait too, and the next poll raises it."""
        waits: list[Awaitable[Any]] = [
            self._read_database(position, {}, _build_node_request(command, record), record, wait_ms)
            for record in records
            if record.group in position
        ]
        waits.append(self._catalog.wait_for_change(index, self._database.now_ns() + wait_ms * NS_PER_MS))
        tasks = [*map(asyncio.ensure_future, waits)]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _apply_rights(self, command: MongoCommand, database: str, events: list[StreamEvent]) -> list[StreamEvent]:
        """Return the events as the reader may see them."""
        caller = command.request.caller
        if caller is None or isinstance(caller.rights.get_permit(Verb.READ, database), AllDocuments):
            return events
        scopes: dict[str, FeedScope] = {}
        for collection in {event.change.collection for event in events}:
            if (permit := caller.rights.get_permit(Verb.READ, database, collection)) is not None:
                scopes[collection] = FeedScope(
                    FeedScopeParameters(filter=None if isinstance(permit, AllDocuments) else permit)
                )
        events = [
            event._replace(change=event.change._replace(to=""))
            if event.change.to and not can_see(command.request, database, event.change.to)
            else event
            for event in events
            if event.change.collection in scopes
        ]
        if all(scope.filter is None for scope in scopes.values()):
            return events
        work = partial(_restrict_events, events, scopes)
        return await self._parser.run_without_rejecting(work, sum(event.change.byte_count for event in events))


def _find_next_rename(position: Position, records: Sequence[DatabaseRecord]) -> tuple[GroupId, str] | None:
    """Return a renamed database and the name to report, or None if the position has the current names.

    A consumer can repeat the renames in the order reported, because no other database of the position has that name.
    If databases have swapped names, one of them gets a temporary name first.
    """
    taken = {name for name, _ in position.values()}
    renamed = [each for each in records if each.group in position and position[each.group][0] != each.name]
    for record in renamed:
        if record.name not in taken:
            return record.group, record.name
    if not renamed:
        return None
    taken |= {record.name for record in records}
    return renamed[0].group, next(name for number in count() if (name := f"renaming-{number}") not in taken)


def _restrict_events(events: list[StreamEvent], scopes: Mapping[str, FeedScope]) -> list[StreamEvent]:
    """Apply the row filter of each collection, as the stream of that collection would. This runs in a thread.

    Raises:
        Compacted: a change lacks the old document, so it is not known whether the reader may see it.
    """
    visible = []
    for event in events:
        change, scope = event.change, scopes[event.change.collection]
        if scope.filter is None or change.operation not in WRITE_OPERATIONS:
            visible.append(event)
            continue
        if change.old is None and change.operation != "insert":
            raise Compacted(0, 0, "it is not known which changes you may see: begin again, without a token")
        was_visible, is_visible = (
            each is not None and scope.matches_filter(each) for each in (change.old, change.document)
        )
        if was_visible and is_visible:
            visible.append(event)
        elif is_visible:
            visible.append(event._replace(change=change._replace(operation="insert", old=None)))
        elif was_visible:
            visible.append(event._replace(change=change._replace(operation="delete", document=None)))
    return visible


def _merge_feeds(
    position: Position, feeds: Sequence[tuple[DatabaseRecord, SourceBatch]], *, has_more: bool
) -> SourceBatch:
    """Merge the events by time, without changing the order within a database."""
    last: dict[GroupId, StreamEvent] = {}

    def encode_after(events: Mapping[GroupId, StreamEvent]) -> bytes:
        return _encode_position(
            {**position, **{group: (each.database, each.encode_position()) for group, each in events.items()}}
        )

    merged = []
    runs = [[(record.group, event) for event in feed.events] for record, feed in feeds]
    for group, event in heapq.merge(*runs, key=lambda pair: pair[1].time):
        last = {**last, group: event}
        merged.append(event._replace(encode_position=partial(encode_after, last)))
    reached = {**position, **{record.group: (record.name, feed.reached) for record, feed in feeds}}
    return SourceBatch(merged, _encode_position(reached), has_more or any(feed.has_backlog for _, feed in feeds))


def _build_node_request(command: MongoCommand, record: DatabaseRecord | None = None) -> Request:
    """Return a request with the rights of the node, which can reach no other database under the record's name."""
    return Request(command.request.deadline_ns, RequestReport(), bound_to=record, asks_once=command.request.asks_once)


def _list_read_grants(rights: Rights) -> list[tuple[str, str, Any]]:
    return [
        (grant.database, grant.collection, grant.verbs[Verb.READ])
        for grant in rights.grants
        if Verb.READ in grant.verbs
    ]


def _encode_position(position: Position) -> bytes:
    encoded: bytes = msgpack.packb([(group, *position[group]) for group in sorted(position)])
    return encoded


def _decode_position(encoded: bytes) -> Position:
    return {group: (name, token) for group, name, token in msgpack.unpackb(encoded)}
