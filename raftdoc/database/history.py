"""Past states of a database: snapshots for repeated reads, and the mapping of operation times to log positions.

    snapshot = await history.take_snapshot(request, "shop")
    request = request._replace(at=snapshot.indexes)     the request's queries now see that state, on any node

A snapshot is just one log index per group. A replica reconstructs that state by undoing the changes logged since then
(see `statemachine.changes.rewind`). So a snapshot survives the loss of any node and does not have to be closed. For a
recent snapshot there is little to undo: see `reads.earlier_states`.

If the database keeps history, queries can also read at a past time: see `resolve_time`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import Final, TypeVar

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.changes.feeds import FeedService
from raftdoc.database.changes.token import FeedPosition, build_layout_token, shards_of
from raftdoc.database.changes.versions import build_no_history_error
from raftdoc.database.reads.documents import DocumentReads, find_hidden_name
from raftdoc.database.reads.earlier_states import RecentStateCache
from raftdoc.database.reads.past import list_layouts_after
from raftdoc.database.snapshots.standstill import HistorySnapshot, StandstillSnapshots
from raftdoc.errors import Compacted, Conflict, DeadlineExceeded, InvalidRequest, Resharded
from raftdoc.ids import GroupId, Index
from raftdoc.levels import Feature
from raftdoc.limits import NS_PER_MS, WALL_CLOCK_SKEW_MS_MAX
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import PastTime, Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.changes.times import ChangeTimeline, find_logged_ms
from raftdoc.statemachine.commands import ChangesAction, set_changes
from raftdoc.statemachine.operation_time import (
    first_operation_time_at,
    last_operation_time_at,
    matches_entry_time,
    operation_time,
    operation_time_to_ms,
)

T = TypeVar("T")

BACKOFF_MS_MIN: Final = 2


class DatabaseHistory:
    def __init__(
        self,
        services: NodeServices,
        reads: DocumentReads,
        feeds: FeedService,
        snapshots: StandstillSnapshots,
        earlier_states: RecentStateCache,
    ) -> None:
        self._node = services.node
        self._directory = services.directory
        self._router = services.router
        self._placements = services.placements
        self._retries = services.retries
        self._dispatcher = services.dispatcher
        self._reads = reads
        self._feeds = feeds
        self._snapshots = snapshots
        self._earlier_states = earlier_states

    # On the node that received the request --------------------------------------------------------

    async def take_snapshot(self, request: Request, database: str) -> HistorySnapshot:
        """Return a snapshot that contains every acknowledged write and no partial transaction.

        This enables the change log, including old documents.
        """
        return await self._retries.run(self._snapshots.take, request, database)

    async def take_shard_snapshot(
        self, request: Request, database: str, shard: GroupId
    ) -> tuple[tuple[GroupId, Index], ...]:
        """Like `take_snapshot`, for one shard. Return () if it lacks a committed cross-shard transaction."""
        look = self._dispatcher.dispatch_to_group(shard, rpcs.SHARD_STATE, request, database)
        return () if (index := await look) is None else ((shard, index),)

    async def snapshot_at(self, request: Request, database: str, time: int) -> HistorySnapshot:
        """Return the state of a database at an operation time. Wait if the time is slightly in the future.

        Raises:
            Compacted: the change log does not reach back that far. Also raised if the database is sharded and has
                changed since that time, because the shards' clocks cannot tell whether a transaction was before or
                after it.
        """
        return await self._retries.run(self._snapshot_at, request, database, time)

    async def _snapshot_at(self, request: Request, database: str, time: int) -> HistorySnapshot:
        groups = await self._get_groups(request, database)
        indexes = await self._dispatcher.dispatch_to_groups(
            groups, rpcs.INDEX_AT_TIME, request.subrequest(), database, time
        )
        if len(groups) == 1:
            return HistorySnapshot(((groups[0], indexes[0]),), time)
        now = await self._snapshots.take(request, database)
        indexes = await self._dispatcher.dispatch_to_groups(
            groups, rpcs.INDEX_AT_TIME, request.subrequest(), database, time
        )
        if any(then < index for then, (_, index) in zip(indexes, now.indexes, strict=True)):
            raise Compacted(0, 0, f"{database} has shards and has changed since that time, which no snapshot of it has")
        return now._replace(time=time)

    async def resolve_time(self, request: Request, database: str, time: int) -> PastTime:
        """Check that the database can be read as of `time`, and return the value to use as `Request.at`.

        If `time` is slightly in the future, wait until it has passed.

        Raises:
            Conflict: the database keeps no history.
            Compacted: the database's history begins after `time`.
            InvalidRequest: `time` is further in the future than clock skew can explain.
        """
        if operation_time_to_ms(time) > self._node.time_ms() + WALL_CLOCK_SKEW_MS_MAX:
            raise InvalidRequest("at must not be later than the present", pointer="/at")
        if self._node.level < Feature.HISTORY:
            raise build_no_history_error(database)
        return await self._retries.run(self._resolve_time, request, database, time)

    async def _resolve_time(self, request: Request, database: str, time: int) -> PastTime:
        record, step = await self._get_record(request, database), request.subrequest()._replace(at=(), barriers=None)

        def ask(groups: Sequence[GroupId], until: int | None) -> Awaitable[list[tuple[int | None, int]]]:
            return self._dispatcher.dispatch_to_groups(groups, rpcs.HISTORY_START, step, database, until)

        if record.parts:
            time = last_operation_time_at(operation_time_to_ms(time))
        current = await ask((record.group, *record.parts), time)
        if current[0][1] > record.layout:
            raise Resharded
        starts = [start for start, _ in current if start is not None]
        if len(starts) < len(current):
            raise build_no_history_error(database)
        for layout in list_layouts_after(record, time):
            end = last_operation_time_at(layout.ended_ms)
            retired = [(None, 0)] if layout.is_forgotten else await ask(layout.parts, None)
            starts += [end if start is None else min(start, end) for start, _ in retired]
        # Reject a time before this database was created, because its name may have belonged to another database then.
        if time < (start := max(*starts, first_operation_time_at(record.created_ms))):
            earliest = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=operation_time_to_ms(start))
            text = earliest.isoformat(timespec="milliseconds").replace("+00:00", "Z")
            raise Compacted(0, 0, f"the history of {database} begins after that time: the earliest time is {text}")
        return PastTime(time)

    async def feed_token_at(self, request: Request, database: str, time: int) -> tuple[bytes, int]:
        """Return a feed token that covers every change from an operation time on.

        Also return the earliest wall-clock time, in milliseconds, that such a change can have, allowing for clock skew.

        Raises:
            Compacted: the change log does not reach back that far.
        """
        skew_ms = self._node.clock_spread_ms()
        token = await self._retries.run(self._token_at, request, database, time, skew_ms)
        return token, operation_time_to_ms(time) - skew_ms

    async def _token_at(self, request: Request, database: str, time: int, skew_ms: int) -> bytes:
        """Return a token for the most recent layout whose change logs reach back to a time.

        Safety: a token for an earlier layout cannot hide a gap. Its feed either reads the later shards from their
        beginning, or fails.
        """
        record = await self._get_record(request, database)
        layout = record.layout
        while True:
            groups = record.group, *shards_of(record, layout)
            kind = rpcs.FEED_START_AT_TIME if layout == record.layout else rpcs.RETIRED_FEED_START_AT_TIME
            try:
                starts = await self._dispatcher.dispatch_to_groups(
                    groups, kind, request.subrequest(), database, time, skew_ms
                )
            except Compacted:
                if not layout or record.resharding.layouts[layout - 1].is_forgotten:
                    raise
                layout -= 1
            else:
                return build_layout_token(
                    record, layout, [(FeedPosition(entry_end_position(index)), above) for index, above in starts]
                )

    async def find_feed_end(self, request: Request, database: str, time_ms: int) -> tuple[tuple[GroupId, Index], ...]:
        """Return, for each group, the log index at which a feed must end to include every write up to `time_ms`.

        The feed may then also include a few later writes.

        Raises:
            Conflict: the database keeps no history.
        """
        return await self._retries.run(self._find_feed_end, request, database, time_ms)

    async def _find_feed_end(self, request: Request, database: str, time_ms: int) -> tuple[tuple[GroupId, Index], ...]:
        # Safety: take a snapshot, in which all cross-shard commits are finished, and never let the feed end after it.
        # To find the feed's end, a shard must know how long after its commit time each transaction was logged. The
        # shard records that delay only when the commit finishes, so it may not know it for commits after the snapshot.
        now = dict((await self._snapshots.take(request, database)).indexes)
        record = await self._get_record(request, database)
        groups, limits = (record.group, *record.parts), [*now.values()]
        if groups != (*now,):
            raise Resharded
        for layout in record.resharding.layouts:
            if not layout.is_forgotten and time_ms + 2 * WALL_CLOCK_SKEW_MS_MAX < layout.ended_ms:
                groups, limits = (record.group, *layout.parts), [*layout.ends]
                break
        ends = await self._dispatcher.dispatch_to_groups(
            groups, rpcs.FEED_END_AT_TIME, request.subrequest(), database, time_ms
        )
        return tuple([(group, min(end, limit)) for group, end, limit in zip(groups, ends, limits, strict=True)])

    def local_operation_time(self, database: str) -> int:
        """Return an operation time up to which this node has applied all groups of a database.

        Return 0 if it lacks a replica.
        """
        record = self._directory.database_record(database)
        groups = () if record is None else (record.group, *record.parts)
        replicas = [*takewhile(bool, map(self._directory.group_replica, groups))]
        return min(map(_operation_time_of, filter(None, replicas)), default=0) if len(replicas) == len(groups) else 0

    async def _get_groups(self, request: Request, database: str) -> Sequence[GroupId]:
        record = await self._get_record(request, database)
        return record.group, *record.parts

    async def _get_record(self, request: Request, database: str) -> DatabaseRecord:
        return await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)

    # On a node that hosts the group ---------------------------------------------------------------

    async def get_state_here(self, request: Request, database: str) -> tuple[Index, int, bool]:
        """Return a group's applied index, its operation time, and whether a cross-shard transaction has locks there."""
        replica = await self._feeds.get_replica_with_change_log(request, database)
        self._earlier_states.cache_current_state(replica)
        return replica.machine.applied_index, _operation_time_of(replica), database_machine(replica).has_locks

    async def get_shard_state_here(self, request: Request, database: str) -> Index | None:
        replica = await self._feeds.get_replica_with_change_log(request, database)
        self._earlier_states.cache_current_state(replica)
        index = replica.machine.applied_index
        return None if await self._reads.lacks_commits(request, replica) else index

    async def find_index_at_time_here(self, request: Request, database: str, time: int) -> Index:
        replica = await self._wait_for_time(request, database, time)
        return _search_timeline(replica, lambda timeline: timeline.index_at_time(time))

    async def find_history_start_here(
        self, request: Request, database: str, time: int | None
    ) -> tuple[int | None, int]:
        """Return the earliest time at which this group can be read (None without history), and its layout number.

        The layout number increases each time the database is resharded.

        If `time` is given, first wait until the group's log has reached that time. The caller passes None for an old
        shard that resharding has replaced.
        """
        assert request.shard is not None, database
        replica = await self._router.read_barrier(request.shard, request.deadline_ns)
        log = database_machine(replica).change_log
        if time is not None and log is not None and log.keeps_history:
            replica = await self._wait_for_time(request, database, time)
            database_machine(replica).changes.check_time_ordered(time)
        machine = database_machine(replica)
        start, hidden = machine.changes.find_history_start(), find_hidden_name(request, database, replica)
        if start is not None and hidden.time_ms:
            start = max(start, last_operation_time_at(hidden.time_ms))
        return start, machine.split_participation.layout

    async def _wait_for_time(self, request: Request, database: str, time: int) -> Replica:
        replica = await self._feeds.get_replica_with_change_log(request, database)
        # Safety: until the log reaches that time, a new write could still get an earlier time and change the state.
        while (now := _operation_time_of(replica)) < time and not matches_entry_time(time, now):
            wait_ms = max(BACKOFF_MS_MIN, operation_time_to_ms(time) - self._node.time_ms())
            if self._reads.now_ns() + wait_ms * NS_PER_MS >= request.deadline_ns:
                raise DeadlineExceeded("the deadline would pass before the time of the snapshot has come")
            await asyncio.sleep(wait_ms / 1000)
            await self._router.write(
                replica.group, set_changes(ChangesAction.FOLLOW), request.deadline_ns, has_key=True
            )
            replica = await self._feeds.get_replica_with_change_log(request, database)
        return replica

    async def find_feed_start_here(self, request: Request, database: str, time: int, skew_ms: int) -> tuple[Index, int]:
        """Return the entry after which a feed begins in a group, and the `revision_offset` of the group."""
        return _find_feed_start(await self._feeds.get_replica_with_change_log(request, database), time, skew_ms)

    async def find_retired_feed_start_here(
        self, request: Request, database: str, time: int, skew_ms: int
    ) -> tuple[Index, int]:
        """Like `find_feed_start_here`, but for a group of an earlier layout. Does not enable the group's change log."""
        assert request.shard is not None, database
        replica = await self._router.read_barrier(request.shard, request.deadline_ns)
        if database_machine(replica).change_log is None:
            raise Compacted(0, 0, f"the change log was off when {database} got other shards, after that time")
        return _find_feed_start(replica, time, skew_ms)

    async def find_feed_end_here(self, request: Request, database: str, time_ms: int) -> Index:
        assert request.shard is not None, database
        replica = await self._router.read_barrier(request.shard, request.deadline_ns)
        machine = database_machine(replica)
        if (log := machine.change_log) is None or not log.keeps_history:
            raise Conflict(f"the database {database} has no history of that time")
        logged_ms = time_ms if machine.shard_role is None else find_logged_ms(log, time_ms)
        return _search_timeline(replica, lambda timeline: timeline.feed_end_index(logged_ms))


def _operation_time_of(replica: Replica) -> int:
    return operation_time(replica.group, replica.machine.applied_index, replica.machine.log_time_ms)


def _find_feed_start(replica: Replica, time: int, skew_ms: int) -> tuple[Index, int]:
    index = _search_timeline(replica, lambda timeline: timeline.feed_start_index(time, skew_ms))
    return index, database_machine(replica).revision_offset


def _search_timeline(replica: Replica, find: Callable[[ChangeTimeline], T]) -> T:
    view = database_machine(replica).changes.change_view()
    assert view is not None, replica.group
    with view:
        return find(ChangeTimeline(view, replica.group, _operation_time_of(replica)))
