"""Feeds across a split: a token from an earlier layout reads the old groups to their end, then their successors.

The change logs of the new shards start where those of the old groups end, and the copying of documents appears in
neither. So no change is missed or reported twice.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftdoc.database.changes.batches import INDEX_AFTER_ALL, ChangeFeedEvent, EventBatch, FeedBatch
from raftdoc.database.changes.head_start import RangeWatermarks, combine_watermarks
from raftdoc.database.changes.joining import merge_batches
from raftdoc.database.changes.rpcs import DRAIN
from raftdoc.database.changes.scope import FeedScope
from raftdoc.database.changes.token import (
    DATABASE_REPLACED_MESSAGE,
    INITIAL_ID_WATERMARK,
    INITIAL_WATERMARK,
    FeedPosition,
    ShardedFeedPosition,
    is_in_epoch,
    is_in_id_order,
    sharded_epoch_of,
    shards_of,
)
from raftdoc.database.rpcs import COLLECTIONS
from raftdoc.errors import Compacted, DatabaseReplaced
from raftdoc.ids import GroupId
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.changes.retention import entry_end_position


class RetiredLayoutFeeds:
    def __init__(self, dispatcher: RpcDispatcher) -> None:
        self._dispatcher = dispatcher

    async def find_oldest_layout(
        self, request: Request, record: DatabaseRecord, scope: FeedScope
    ) -> tuple[int, tuple[FeedPosition, ...]] | None:
        """Return the earliest layout from which all changes are retained, and its start positions.

        Return None if it is the current one.
        """
        layouts, number = record.resharding.layouts, record.layout
        while number and not layouts[number - 1].is_forgotten:
            shards = (record.parts if number == record.layout else layouts[number].parts), layouts[number - 1].starts
            try:
                await self._read_group_batches(
                    request, record, scope, shards[0], [FeedPosition(entry_end_position(index)) for index in shards[1]]
                )
            except Compacted:
                break
            number -= 1
        if number == record.layout:
            return None
        groups = record.group, *layouts[number].parts
        return number, tuple(
            map(
                start_position_of,
                await self._read_group_batches(request, record, scope, groups, ["start"] * len(groups)),
            )
        )

    async def follow(
        self,
        request: Request,
        record: DatabaseRecord,
        number: int,
        scope: FeedScope,
        epoch: bytes | None,
        since: ShardedFeedPosition,
    ) -> FeedBatch | ShardedFeedPosition:
        """Return the next batch from an earlier layout or, at the layout's end, the feed's position in the next layout.

        Raises:
            Compacted: the changes are no longer retained.
            DatabaseReplaced: a group has lost the tail of its log.
        """
        layout = record.resharding.layouts[number]
        if layout.is_forgotten:
            raise Compacted(0, 0, "the changes that follow are no longer kept: begin again, without a token")
        groups, ends = (record.group, *layout.parts), [*map(entry_end_position, layout.ends)]
        reached, until = since.groups, _find_end_positions(record, number, scope, ends, since.groups)
        in_group = FeedScope(scope.subject._replace(shard_count=len(layout.parts), marks=since.marks))
        answers = await self._read_group_batches(request, record, in_group, groups, reached)
        epoch = _validate_epoch(record, number, epoch, answers)
        batches = [*map(_truncate_batch, answers, reached, until or ends)]
        batch, now = batches[0].batch, [each.batch.reached for each in batches]
        if layout.parts:
            batch, now, _ = merge_batches(reached, batches, since.marks)  # type: ignore[assignment]
        is_over = all(each.position >= end for each, end in zip(now, until or ends, strict=True))
        if is_over and until:
            return FeedBatch(epoch, EventBatch((*batch.events, ChangeFeedEvent("end", batch.reached)), batch.reached))
        if batch.events or not is_over:
            # Report ends past those of this layout, because the next layout's changes follow.
            return FeedBatch(epoch, batch, ends=tuple([end + 1 for end in ends]))
        marks = combine_watermarks(since.marks, [each.watermark for each in (now[1:] or now)])
        watermark = next((mark for _, mark in marks if mark is not None), None)
        if watermark is not None:
            if len(since.marks) > 1:
                await self._check_marks_comparable(request, record, number)
            watermark = INITIAL_ID_WATERMARK if is_in_id_order(watermark) else INITIAL_WATERMARK
        shards = [FeedPosition(entry_end_position(index), watermark) for index in layout.starts]
        return combine_positions((FeedPosition(now[0].position, now[0].watermark), *shards), marks if watermark else ())

    async def _check_marks_comparable(self, request: Request, record: DatabaseRecord, number: int) -> None:
        """Raise Compacted if a layout has placed a collection in another way than the one before it."""
        own = self._dispatcher.internal_subrequest(request)
        infos = await self._dispatcher.dispatch_to_group(record.group, COLLECTIONS, own, record.name, None)
        if any(info.options.get("placed_by_split") == number for info in infos):
            raise Compacted(0, 0, "the database was split twice before all documents were sent: begin again")

    async def _read_group_batches(
        self,
        request: Request,
        record: DatabaseRecord,
        scope: FeedScope,
        groups: Sequence[GroupId],
        since: Sequence[object],
    ) -> list[FeedBatch]:
        # Defer the initial snapshot: the documents that it has yet to report are in the current shards.
        scope = FeedScope(scope.subject._replace(until=(), is_put_off=True))
        ask = self._dispatcher.dispatch_to_group
        return await fan_out(
            ask(group, DRAIN, request, record.name, scope, each, 0) for group, each in zip(groups, since, strict=True)
        )


def _find_end_positions(
    record: DatabaseRecord, number: int, scope: FeedScope, ends: Sequence[int], reached: Sequence[FeedPosition]
) -> list[int]:
    """Return the feed's end position in each group if `until` is a state of this layout, or else an empty list."""
    groups = record.group, *shards_of(record, number)
    until = [end for group in groups if (end := scope.end_position(group)) is not None]
    # A state of a later layout also includes the primary shard, so check the other groups.
    later = [group for each in range(number + 1, record.layout + 1) for group in shards_of(record, each)]
    is_later = any(scope.end_position(group) is not None for group in later)
    is_within = len(until) == len(groups) and until[0] <= ends[0] and not is_later
    return until if is_within and all(each.watermark is None for each in reached) else []


def _validate_epoch(record: DatabaseRecord, number: int, epoch: bytes | None, answers: Sequence[FeedBatch]) -> bytes:
    epochs = [each.epoch for each in answers]
    now = epochs[0] if len(epochs) == 1 else sharded_epoch_of(record.group, record.created_ms, epochs, number)
    if epoch is not None and not all(is_in_epoch(epoch, group, each) for group, each in enumerate(epochs)):
        raise DatabaseReplaced(DATABASE_REPLACED_MESSAGE)
    return now


def _truncate_batch(answer: FeedBatch, start: FeedPosition, end: int) -> FeedBatch:
    """Truncate a group's batch at a position. The primary shard continues after that position, in the next layout."""
    batch = answer.batch
    if batch.reached.position < end:
        return answer
    events = tuple([event for event in batch.events if event.reached.position <= end])
    last = batch.reached if len(events) == len(batch.events) else events[-1].reached if events else start
    return FeedBatch(
        answer.epoch, EventBatch(events, FeedPosition(max(end, start.position), last.watermark)), INDEX_AFTER_ALL
    )


def combine_positions(groups: tuple[FeedPosition, ...], marks: RangeWatermarks = ()) -> ShardedFeedPosition:
    """Return the position of a feed, given its position in each group."""
    return ShardedFeedPosition(groups[0].position, None, None, groups, marks)


def start_position_of(answer: FeedBatch) -> FeedPosition:
    """Return the position at which a group's feed started, given its first batch."""
    batch = answer.batch
    return FeedPosition(batch.events[0].reached.position - 1 if batch.events else batch.reached.position)
