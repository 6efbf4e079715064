"""Merges the feeds of the primary shard and all other shards into one feed. No I/O.

Each group reports its changes in log order. There are two ordering rules between groups.

First, a collection is dropped or renamed on the primary shard, and each other shard applies that a little later. The
shard then logs an `align` record, which says how far it has applied the primary shard's log. The merged order is:

    1. the shard's changes before its `align`
    2. the primary shard's `drop`
    3. the shard's changes after its `align`

So a `drop` is held back until every shard has reported its changes to the collection, and a shard's changes to a new
collection of the same name are held back until the `drop`. The same applies to a `rename`.

Second, before shard B stores a document whose id was last on shard A, B logs a `follow` record. B's later changes are
held back until A's earlier changes are reported, so that the changes of one id stay in order.

All other events are reported as soon as they are known, oldest first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from heapq import heappop, heappush
from typing import NamedTuple

from raftdoc.database.changes.batches import (
    CONCURRENT_SNAPSHOTS_MAX,
    INDEX_AFTER_ALL,
    ChangeFeedEvent,
    EventBatch,
    FeedBatch,
)
from raftdoc.database.changes.head_start import RangeWatermarks
from raftdoc.database.changes.token import (
    INITIAL_ID_WATERMARK,
    INITIAL_WATERMARK,
    FeedPosition,
    ShardedFeedPosition,
    list_first_hashes,
)
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.statemachine.changes.log import SHARD_NUMBERS
from raftdoc.statemachine.changes.retention import entry_end_position

ALIGN_OPERATION = "align"
"""The operation that records that a shard has caught up with the primary shard. It is not shown to readers."""
FOLLOW_OPERATION = "follow"
MARKER_OPERATIONS = (ALIGN_OPERATION, FOLLOW_OPERATION)
PRIMARY_SHARD_OPERATIONS = ("drop", "rename")


class _GroupMergeState:
    """The part of one group's batch that has not yet been merged."""

    __slots__ = ("aligned", "end", "events")

    def __init__(self, feed_batch: FeedBatch) -> None:
        self.events = deque(feed_batch.batch.events)
        self.end = feed_batch.batch.reached
        self.aligned = feed_batch.aligned

    def has_passed(self, index: Index) -> bool:
        """Return whether this group has no more events to report at or before the log index `index`."""
        if self.events:
            return self.events[0].reached.position > entry_end_position(index)
        return self.aligned == INDEX_AFTER_ALL or self.end.position >= entry_end_position(index)

    def has_caught_up_to(self, index: Index) -> bool:
        """Return whether a shard has reported all changes that precede its alignment with the primary's `index`."""
        if not self.events:
            return self.aligned >= index
        return self.events[0].operation == ALIGN_OPERATION and self.events[0].revision >= index


def find_deferred_groups(reached: Sequence[FeedPosition]) -> frozenset[int]:
    """Return the groups whose initial snapshot has to wait until other groups have finished theirs."""
    left = [number for number, each in enumerate(reached) if each.watermark is not None]
    # Prefer the groups that have already started their snapshot.
    left.sort(key=lambda number: reached[number].watermark in (INITIAL_WATERMARK, INITIAL_ID_WATERMARK))
    return frozenset(left[CONCURRENT_SNAPSHOTS_MAX:])


def is_reported_by_shard(event: ChangeFeedEvent) -> bool:
    """Return whether readers see an event of a shard. Only the primary shard reports drops, renames and definitions."""
    is_definition = event.document is not None and not event.id
    return not is_definition and event.operation not in (*MARKER_OPERATIONS, *PRIMARY_SHARD_OPERATIONS)


def build_sharded_position(
    reached: Sequence[FeedPosition], number: int, marks: RangeWatermarks = ()
) -> ShardedFeedPosition:
    """Return the position of a feed after an event of group `number`. It has `marks` until the snapshot is complete."""
    unfinished = next(filter(None, [each.watermark for each in reached]), None)
    first_hash = list_first_hashes(len(reached))[number]
    return ShardedFeedPosition(
        reached[number].position, unfinished, first_hash, tuple(reached), marks if unfinished else ()
    )


class MergedBatch(NamedTuple):
    batch: EventBatch
    reached: tuple[FeedPosition, ...]
    """The feed's position in each group."""
    is_waiting: bool
    """True if an event of one group is held back until another group catches up."""


def merge_batches(
    starts: Sequence[FeedPosition], feed_batches: Sequence[FeedBatch], marks: RangeWatermarks = ()
) -> MergedBatch:
    """Merge one batch from each group into the next batch of the feed.

    The arguments list the primary shard first. `starts` has the feed's position in each group, and `feed_batches` the
    batch that follows that position. The resulting positions include `marks` until the initial snapshot is complete.
    """
    groups = list(map(_GroupMergeState, feed_batches))
    primary, *shards = groups
    reached = list(starts)
    events: list[ChangeFeedEvent] = []
    ready: list[tuple[int, int]] = []
    """A heap of (time, group number) for each group whose next event can be reported immediately."""
    held: set[int] = set()
    """The groups whose next event may have to wait for others."""

    def examine_next_event(number: int) -> None:
        group = groups[number]
        if not group.events:
            assert isinstance(group.end, FeedPosition)
            reached[number] = group.end
        elif group.events[0].operation in (PRIMARY_SHARD_OPERATIONS if group is primary else MARKER_OPERATIONS):
            held.add(number)
        else:
            heappush(ready, (group.events[0].time_ms, number))

    def find_awaited(shard: _GroupMergeState) -> _GroupMergeState | None:
        """Return the shard whose earlier changes must be reported before the next event of `shard`, or None."""
        if not shard.events or shard.events[0].operation != FOLLOW_OPERATION:
            return None
        index, number = divmod(shard.events[0].revision, SHARD_NUMBERS)
        return None if shards[number].has_passed(Index(index)) else shards[number]

    def has_caught_up(shard: _GroupMergeState, index: Index) -> bool:
        # Return whether the primary shard's event at `index`, such as a drop, can be reported as far as `shard` is
        # concerned. Normally `shard` must first have reported all its earlier changes.
        #
        # If `shard` is itself waiting for the changes of another shard, check that other shard instead. If the other
        # shard has caught up, then `shard` began to wait after the drop, and making the drop wait for `shard` would
        # deadlock.
        other = find_awaited(shard)
        return shard.has_caught_up_to(index) if other is None else has_caught_up(other, index)

    def can_emit_next(number: int) -> bool:
        event = groups[number].events[0]
        if event.operation == FOLLOW_OPERATION:
            return find_awaited(groups[number]) is None
        if number:
            return primary.has_passed(Index(event.revision))
        index = Index(event.reached.position >> REVISION_ORDINAL_BITS)
        return all(has_caught_up(shard, index) for shard in shards)

    for number in range(len(groups)):
        examine_next_event(number)
    while True:
        if ready:
            _, number = heappop(ready)
        elif (free := next(filter(can_emit_next, sorted(held)), None)) is not None:
            number = free
            held.remove(number)
        else:
            break
        event = groups[number].events.popleft()
        assert isinstance(event.reached, FeedPosition)
        reached[number] = event.reached
        now = build_sharded_position(reached, number, marks)
        # Only the last group to finish its snapshot reports `ready`.
        if (not number or is_reported_by_shard(event)) and (event.operation != "ready" or now.watermark is None):
            events.append(event._replace(reached=now))
        examine_next_event(number)
    return MergedBatch(EventBatch(tuple(events), build_sharded_position(reached, 0, marks)), tuple(reached), bool(held))
