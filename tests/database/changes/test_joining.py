"""Randomized tests for merging the feeds of the primary shard and all other shards into one feed.

The histories, the batch sizes and the points at which a reader resumes are all random.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import NamedTuple

import pytest

from raftdoc.database.changes.batches import INDEX_BEFORE_ALL, ChangeFeedEvent, EventBatch, FeedBatch
from raftdoc.database.changes.joining import ALIGN_OPERATION, find_deferred_groups, merge_batches
from raftdoc.database.changes.token import (
    EPOCH_BYTES,
    INITIAL_WATERMARK,
    FeedPosition,
    ShardedFeedPosition,
    TokenHolder,
    encode_token,
    list_first_hashes,
)
from raftdoc.database.reads.cursors import CursorKey
from raftdoc.document import id_key
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.limits import (
    COLLECTION_NAME_BYTES_MAX,
    CURSOR_BYTES_MAX,
    DOCUMENT_ID_BYTES_MAX,
    NAME_LENGTH_MAX,
    SHARDS_MAX,
)
from raftdoc.statemachine.changes.retention import entry_end_position

PARTS = 3


class Log(NamedTuple):
    """The events of one group, and after each event the primary shard index that the group is aligned with."""

    events: list[ChangeFeedEvent]
    aligned: list[int]

    def add(self, operation: str, revision: int, epoch: int, time_ms: int) -> None:
        index = len(self.events) + 1
        position = (index << REVISION_ORDINAL_BITS) + 1
        self.events.append(
            ChangeFeedEvent(operation, FeedPosition(position), "orders", b"1", revision, time_ms, b"%d" % epoch)
        )
        before = self.aligned[-1] if self.aligned else 0
        self.aligned.append(revision if operation == ALIGN_OPERATION else before)

    def events_since(self, start: FeedPosition, count: int) -> FeedBatch:
        """Return up to `count` events after position `start`."""
        behind = [event for event in self.events if event.reached.position > start.position]
        if count < len(behind):
            return FeedBatch(b"", EventBatch(tuple(behind[:count]), behind[count - 1].reached if count else start))
        end = FeedPosition(max(start.position, entry_end_position(Index(len(self.events)))))
        return FeedBatch(
            b"", EventBatch(tuple(behind), end), Index(self.aligned[-1]) if self.aligned else INDEX_BEFORE_ALL
        )


def random_history(random: Random) -> list[Log]:
    """Return random logs for the primary shard and all other shards.

    The primary shard repeatedly drops and recreates a collection, and the other shards follow later.
    """
    primary, *parts = logs = [Log([], []) for _ in range(PARTS + 1)]
    epochs = [0] * PARTS
    epoch = 0
    for time_ms in range(random.randint(20, 120)):
        number = random.randrange(PARTS)
        chance = random.random()
        if chance < 0.1:
            primary.add("drop", 0, epoch, time_ms)
            epoch += 1
        elif chance < 0.3 and epochs[number] < epoch:
            parts[number].add("drop", 0, epochs[number], time_ms)
            parts[number].add(ALIGN_OPERATION, len(primary.events), epoch, time_ms)
            epochs[number] = epoch
        elif chance < 0.35:
            parts[number].add(ALIGN_OPERATION, max(parts[number].aligned[-1:], default=0), epoch, time_ms)
        else:
            parts[number].add("insert", time_ms + 1, epochs[number], time_ms)
    for number, shard in enumerate(parts):
        if epochs[number] < epoch:
            shard.add(ALIGN_OPERATION, len(primary.events), epoch, 1000)
    return logs


def read(random: Random, logs: Sequence[Log]) -> list[ChangeFeedEvent]:
    """Return all events that a reader receives if it sometimes crashes after an event and resumes from there."""
    reached = tuple([FeedPosition(0)] * len(logs))
    found: list[ChangeFeedEvent] = []
    for _ in range(2000):
        told = [log.events_since(each, random.randint(0, 12)) for log, each in zip(logs, reached, strict=True)]
        joined = merge_batches(reached, told)
        events = joined.batch.events
        if events and random.random() < 0.4:
            events = events[: random.randint(1, len(events))]
            last = events[-1].reached
            assert isinstance(last, ShardedFeedPosition)
            reached = last.groups
        else:
            reached = joined.reached
        found += events
    return found


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("seed", range(40))
@pytest.mark.extended_cases(9)
def test_merged_feed_delivers_events_once_in_shard_order_with_drops_between_epochs(seed: int) -> None:
    random = Random(seed)
    logs = random_history(random)
    found = read(random, logs)
    for first_hash, log in zip(list_first_hashes(len(logs))[1:], logs[1:], strict=True):
        of_part = [event.reached.position for event in found if event.reached.first_hash == first_hash]
        assert of_part == [event.reached.position for event in log.events if event.operation == "insert"]
    drops = [event for event in found if event.operation == "drop"]
    assert len(drops) == len(logs[0].events)
    epoch = 0
    for event in found:
        if event.operation == "drop":
            epoch += 1
        else:
            assert event.document == b"%d" % epoch


def test_token_fits_the_size_limit_with_the_longest_ids_and_the_most_shards() -> None:
    """The token contains the last document id of each shard that is in the middle of its snapshot."""
    key = CursorKey(bytes(32))
    epoch = bytes(EPOCH_BYTES * (SHARDS_MAX + 2))
    longest = "n" * COLLECTION_NAME_BYTES_MAX, id_key("\1" * DOCUMENT_ID_BYTES_MAX)
    reached = [FeedPosition(1 << 60, INITIAL_WATERMARK, 1 << 42)] * (SHARDS_MAX + 1)
    while left := [number for number, each in enumerate(reached) if each.watermark is not None]:
        told = [number for number in left if number not in find_deferred_groups(reached)]
        assert told
        for number in told:
            # The shard starts its snapshot on the first request, and finishes it on the second.
            reached[number] = FeedPosition(
                1 << 60, longest if reached[number].watermark == INITIAL_WATERMARK else None, 1 << 42
            )
            token = encode_token(epoch, b"12345678", ShardedFeedPosition(0, longest, None, tuple(reached)))
            assert (
                len(TokenHolder.for_reader("d" * NAME_LENGTH_MAX, None).encrypt_token(key, token)) <= CURSOR_BYTES_MAX
            )
