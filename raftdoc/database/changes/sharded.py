"""Feeds of a sharded database. The node that serves the reader follows every group, and merges their batches.

No state is kept between batches, because the token has the feed's position in each group. So any node can continue the
feed, wherever the groups have moved in the meantime.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.changes.batches import ChangeFeedEvent, EventBatch, FeedBatch
from raftdoc.database.changes.earlier_layouts import RetiredLayoutFeeds, combine_positions, start_position_of
from raftdoc.database.changes.feeds import FeedStart, has_ended
from raftdoc.database.changes.head_start import RangeWatermarks
from raftdoc.database.changes.joining import find_deferred_groups, merge_batches
from raftdoc.database.changes.keyed import KeyedFeeds
from raftdoc.database.changes.rpcs import FOLLOW
from raftdoc.database.changes.scope import FeedScope
from raftdoc.database.changes.token import (
    DATABASE_REPLACED_MESSAGE,
    FeedPosition,
    ShardedFeedPosition,
    choose_initial_watermark,
    decode_layout_token,
    extract_epoch,
    extract_watermarks,
    is_in_epoch,
    layout_of,
    sharded_epoch_of,
)
from raftdoc.database.snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.errors import DatabaseReplaced, InvalidRequest, OverBudget, RaftdocError, Resharded
from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.attempts import FAILOVER_ERRORS
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.changes.retention import entry_end_position

POLL_DELAY_S: Final = 0.02
"""The delay before all groups are polled again when none of them will wake the feed, because a shard first has to align
with the primary shard.
"""
NO_LEADER_POLL_DELAY_S: Final = 0.2
"""The polling delay while a group has no leader."""
RPCS_PER_ITERATION_MAX: Final = 256
"""The number of RPCs that all feeds with the same group count may start in one event loop iteration."""


class ShardedFeeds:
    def __init__(
        self, services: NodeServices, primary: PrimaryShard, snapshots: SnapshotCoordinator, keyed: KeyedFeeds
    ) -> None:
        self._keyed = keyed
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._primary = primary
        self._snapshots = snapshots
        self._now_ns = services.node.clock.now_ns
        self._earlier = RetiredLayoutFeeds(services.dispatcher)
        self._slots: dict[int, asyncio.Semaphore] = {}
        """The semaphores that throttle feeds, by the number of groups that a feed reads."""

    async def follow(
        self, request: Request, database: str, scope: FeedScope, since: FeedStart, wait_ms: int
    ) -> FeedBatch:
        """Return a feed's next batch, or an empty one if nothing changes within `wait_ms`. See `FeedService.follow`.

        A group without a leader delays only the events that must follow its changes. But a new feed, or a feed with
        `until`, needs all groups.
        """
        until_ns = min(self._now_ns() + wait_ms * NS_PER_MS, request.deadline_ns)
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        if record.layout:
            earlier = await self._follow_retired_layouts(request, record, scope, since)
            if isinstance(earlier, FeedBatch):
                return earlier
            since = since if earlier is None else earlier
        if since in ("now", "documents"):
            since = await self._keyed.start(request, record, scope, since) or since
        if isinstance(since, bytes) and (found := await self._keyed.follow(request, record, scope, since, until_ns)):
            return found
        return await self._follow_current_shards(request, record, scope, since, until_ns)

    async def _follow_current_shards(
        self, request: Request, record: DatabaseRecord, scope: FeedScope, since: FeedStart, until_ns: int
    ) -> FeedBatch:
        """Return the next batch from the current shards."""
        database, request = record.name, request._replace(asks_once=False)
        _check_end_covers_groups(scope, (record.group, *record.parts))
        groups, marks = (record.group, *record.parts), _watermarks_of(since)
        shard_scope = scope.for_shards(len(record.parts), marks)
        first: Sequence[FeedBatch] | None = None
        epoch: bytes | None = None
        if isinstance(since, bytes):
            epoch, reached = decode_layout_token(record, record.layout, scope.name, since)
        elif since == "start":
            first = await self._read_group_batches(request, database, shard_scope, groups, [since] * len(groups))
            reached = tuple(map(start_position_of, first))
        else:
            reached = await self._find_start_positions(request, database, shard_scope, groups, since)
        while True:
            needs_all = epoch is None or bool(scope.subject.until)
            feed_batches = first or await self._read_group_batches(
                request, database, shard_scope, groups, reached, needs_all=needs_all
            )
            missing = tuple([group for each in feed_batches for group in each.missing])
            if epoch is None:
                epoch = sharded_epoch_of(
                    record.group, record.created_ms, [each.epoch for each in feed_batches], record.layout
                )
            elif others := [
                number for number, each in enumerate(feed_batches) if not is_in_epoch(epoch, number, each.epoch)
            ]:
                # The replica may be behind, and not know yet that the tail of its log was lost. Check the group's
                # current epoch.
                doubted = [groups[number] for number in others]
                now = await self._read_group_batches(request, database, shard_scope, doubted, ["now"] * len(doubted))
                if not all(is_in_epoch(epoch, number, each.epoch) for number, each in zip(others, now, strict=True)):
                    raise DatabaseReplaced(DATABASE_REPLACED_MESSAGE)
            joined = merge_batches(reached, feed_batches, marks)
            if scope.subject.until and not joined.is_waiting and _has_ended(scope, groups, joined.reached):
                events, last = joined.batch
                return FeedBatch(epoch, EventBatch((*events, ChangeFeedEvent("end", last)), last))
            left_ns = until_ns - self._now_ns()
            if joined.batch.events or left_ns <= 0:
                return FeedBatch(
                    epoch, joined.batch, missing=missing, ends=tuple([each.ends[0] for each in feed_batches])
                )
            reached, first = joined.reached, None
            heard: dict[int, FeedBatch] = {}
            if not missing and not joined.is_waiting:
                waiting = request._replace(asks_once=not needs_all)
                heard = await self._wait_for_events(
                    waiting, database, shard_scope, groups, reached, left_ns // NS_PER_MS
                )
                reached = _skip_examined_changes(reached, heard, epoch)
            if not any(each.batch.events for each in heard.values()):
                await asyncio.sleep(min(NO_LEADER_POLL_DELAY_S if missing else POLL_DELAY_S, left_ns / NS_PER_S))
                if len(heard) == len(groups) and self._now_ns() >= until_ns:
                    # Reuse these responses: every group has just reported that it has no events.
                    first = [heard[number] for number in range(len(groups))]

    # Start position ---------------------------------------------------------------------------------

    async def _follow_retired_layouts(
        self, request: Request, record: DatabaseRecord, scope: FeedScope, since: FeedStart
    ) -> FeedBatch | ShardedFeedPosition | None:
        """Return the next batch from before the last split or, if there is none, the position in the current shards.

        Return None if the feed starts in the current shards.
        """
        epoch, number, reached = None, record.layout, None
        if isinstance(since, bytes):
            number = layout_of(record, extract_epoch(since))
            epoch, reached = (
                decode_layout_token(record, number, scope.name, since) if number < record.layout else (None, None)
            )
        elif since == "start":
            number, reached = await self._earlier.find_oldest_layout(request, record, scope) or (number, None)
        if reached is None:
            return None
        joint = combine_positions(reached, _watermarks_of(since))
        while number < record.layout:
            found = await self._earlier.follow(request, record, number, scope, epoch, joint)
            if isinstance(found, FeedBatch):
                return found
            epoch, number, joint = None, number + 1, found
        return joint

    async def _find_start_positions(
        self, request: Request, database: str, scope: FeedScope, groups: Sequence[GroupId], since: FeedStart
    ) -> tuple[FeedPosition, ...]:
        """Return the feed's start position in each group.

        If `since` is a position, return it. Otherwise find one from which all changes are retained, and at which every
        shard has the same collections as the primary shard.
        """
        if isinstance(since, ShardedFeedPosition):
            return since.groups
        await self._read_group_batches(request, database, scope, groups, ["now"] * len(groups))
        watermark = choose_initial_watermark(scope.collection) if since == "documents" else None

        async def positions_if_in_sync(as_of: Request) -> tuple[FeedPosition, ...] | None:
            assert as_of.snapshot is not None
            if [each.group for each in as_of.snapshot.pinned] != [*groups]:
                raise Resharded
            primary = as_of.snapshot.pinned[0]
            if not await self._dispatcher.dispatch_to_replica(
                primary.node, primary.group, rpcs.ARE_COLLECTIONS_IN_SYNC, as_of, database
            ):
                return None
            return tuple(
                [FeedPosition(entry_end_position(Index(each.index)), watermark) for each in as_of.snapshot.pinned]
            )

        while (reached := await self._snapshots.run_with_snapshot(request, database, positions_if_in_sync)) is None:
            record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
            await self._primary.propagate_to_shards(record, request.deadline_ns)
            # Aligning the shards may have disabled a shard's change log, so enable it again.
            await self._read_group_batches(request, database, scope, groups, ["now"] * len(groups))
        return reached

    async def are_collections_in_sync_here(self, request: Request, database: str) -> bool:
        """Return whether all shards had the primary shard's collections as of the request's snapshot."""
        assert request.shard is not None, database
        with self._snapshots.pins.open_reader(request, request.shard) as reader:
            return reader.is_settled

    # Next batch -------------------------------------------------------------------------------------

    async def _read_group_batches(
        self,
        request: Request,
        database: str,
        scope: FeedScope,
        groups: Sequence[GroupId],
        since: Sequence[FeedStart],
        *,
        needs_all: bool = True,
    ) -> list[FeedBatch]:
        """Read each group's next batch without waiting.

        Unless `needs_all`, a group without a leader gives an empty one.
        """
        await self._wait_for_slot(len(groups))
        waiting = find_deferred_groups([each for each in since if isinstance(each, FeedPosition)])
        scopes = [scope] * len(groups)
        if waiting:
            later = FeedScope(scope.subject._replace(is_put_off=True))
            scopes = [later if number in waiting else scope for number in range(len(groups))]
        request = request._replace(asks_once=not needs_all)
        refusals: list[RaftdocError] = []

        async def read_group_batch(group: GroupId, its_scope: FeedScope, each: FeedStart) -> FeedBatch:
            try:
                return await self._dispatcher.dispatch_to_group(group, FOLLOW, request, database, its_scope, each, 0)
            except FAILOVER_ERRORS as error:
                if needs_all:
                    raise
                assert isinstance(each, FeedPosition), each
                refusals.append(error)
                return FeedBatch(b"", EventBatch((), each), missing=(group,))

        try:
            feed_batches = await fan_out(map(read_group_batch, groups, scopes, since))
        except OverBudget:
            # The batches are too large to be fetched together, and would be again on a retry. Fetch them one by one,
            # which nodes always accept.
            refusals.clear()
            feed_batches = [await work for work in map(read_group_batch, groups, scopes, since)]
        if len(refusals) == len(groups):
            # This node can reach none of the groups. Raise, so that the client tries another node.
            raise refusals[0]
        return feed_batches

    async def _wait_for_slot(self, group_count: int) -> None:
        """Let only a few feeds continue in each event loop iteration.

        One change can wake thousands of feeds. Together they would make iterations last seconds, and every other
        request needs several iterations. A `Throttle` would not help: it measures the time spent in this iteration, but
        the RPCs run in tasks of later ones.
        """
        if group_count not in self._slots:
            self._slots[group_count] = asyncio.Semaphore(max(1, RPCS_PER_ITERATION_MAX // group_count))
        async with self._slots[group_count]:
            await asyncio.sleep(0)

    async def _wait_for_events(
        self,
        request: Request,
        database: str,
        scope: FeedScope,
        groups: Sequence[GroupId],
        reached: Sequence[FeedPosition],
        wait_ms: int,
    ) -> dict[int, FeedBatch]:
        """Wait until some group has events or has no leader, or until `wait_ms` has passed.

        Return the responses received by then, keyed by the group's number.
        """
        left_out = find_deferred_groups(reached)
        follow = self._dispatcher.dispatch_to_group
        waiting: dict[asyncio.Future[FeedBatch], int] = {
            asyncio.ensure_future(follow(group, FOLLOW, request, database, scope, each, wait_ms)): number
            for number, (group, each) in enumerate(zip(groups, reached, strict=True))
            if number not in left_out
        }
        heard: dict[int, FeedBatch] = {}
        try:
            left = set(waiting)
            while left:
                done, left = await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
                if request.asks_once and any(isinstance(task.exception(), FAILOVER_ERRORS) for task in done):
                    break
                heard |= {waiting[task]: task.result() for task in done}
                if any(task.result().batch.events for task in done):
                    break
            return heard
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)


def _watermarks_of(since: FeedStart) -> RangeWatermarks:
    if isinstance(since, bytes):
        return extract_watermarks(since)
    return since.marks if isinstance(since, ShardedFeedPosition) else ()


def _check_end_covers_groups(scope: FeedScope, groups: Sequence[GroupId]) -> None:
    """Check that the feed's end state, `until`, includes all groups.

    Raises:
        InvalidRequest: a group is missing from `until`.
    """
    if scope.subject.until and any(scope.end_position(group) is None for group in groups):
        detail = (
            "until must be the Raftdoc-Index of a response from a consistent snapshot: Raftdoc-Consistency: snapshot"
        )
        raise InvalidRequest(detail, pointer="/until")


def _has_ended(scope: FeedScope, groups: Sequence[GroupId], reached: Sequence[FeedPosition]) -> bool:
    ends = [scope.end_position(group) for group in groups]
    return all(end is not None and has_ended(each, end) for end, each in zip(ends, reached, strict=True))


def _skip_examined_changes(
    reached: Sequence[FeedPosition], heard: Mapping[int, FeedBatch], epoch: bytes
) -> tuple[FeedPosition, ...]:
    """Advance the feed's positions past the changes that the groups examined during a wait but did not report."""
    further = list(reached)
    for number, feed_batch in heard.items():
        if not is_in_epoch(epoch, number, feed_batch.epoch):
            continue
        if not feed_batch.batch.events:
            assert isinstance(feed_batch.batch.reached, FeedPosition)
            further[number] = feed_batch.batch.reached
        elif reached[number].watermark is None:
            further[number] = start_position_of(feed_batch)
    return tuple(further)
