"""A reader that rarely saves its token may resume from any earlier token, and still ends with a correct copy."""

from __future__ import annotations

from random import Random

import orjson
import pytest

from raftdoc.database.changes import batches
from raftdoc.database.changes.batches import ChangeFeedEvent, FeedBatch, read_batch
from raftdoc.database.changes.joining import ALIGN_OPERATION, find_deferred_groups, merge_batches
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import (
    INITIAL_WATERMARK,
    FeedPosition,
    ShardedFeedPosition,
    choose_initial_watermark,
)
from raftdoc.document import id_key
from raftdoc.errors import Compacted
from raftdoc.ids import Index
from raftdoc.query.context import QueryBudget
from raftdoc.statemachine.changes.retention import entry_end_position
from tests.database.change_log import ChangeLog, Key

NAMES = "abc"
IDS = "stuvwxyz"
HIDDEN = "z"
"""This document never matches the filter."""
EVEN = {"n": {"$mod": [2, 0]}}
SEEDS = range(40)


class Mirror:
    """A database with a random history, and a reader that keeps a copy of it."""

    def __init__(self, random: Random, subject: FeedScopeParameters, is_in_id_order: bool) -> None:
        # The token of an old release continues in name order.
        self._watermark = choose_initial_watermark(subject.collection) if is_in_id_order else INITIAL_WATERMARK
        self._random = random
        self._subject = subject
        self._logs = [ChangeLog() for _ in range(subject.shard_count + 1)]
        for _ in range(20):
            self.write()
        self._restart_snapshot()

    def _restart_snapshot(self) -> None:
        self.copy: dict[Key, bytes] = {}
        self._tokens = [
            tuple(FeedPosition(entry_end_position(Index(log.index)), self._watermark) for log in self._logs)
        ]
        self._furthest = 0

    def write(self) -> None:
        name, id, value = map(self._random.choice, (NAMES, IDS, (None, None, 1, 2, 4)))
        parts = self._logs[1:] or self._logs
        # The first collection is unsharded, so the primary shard holds all of it.
        log = self._logs[0] if name == NAMES[0] else parts[IDS.index(id) % len(parts)]
        log.write((name, id, 1 if value and id == HIDDEN else value))

    def drop(self) -> None:
        name, (primary, *parts) = self._random.choice(NAMES), self._logs
        primary.drop(name)
        for shard in parts:
            shard.drop(name)
            shard.align(primary.index)

    def rename(self) -> None:
        if not self._subject.shard_count:
            self._logs[0].rename(*self._random.sample(NAMES, 2))

    def rewind_to_earlier_token(self) -> None:
        del self._tokens[self._random.randint(1, len(self._tokens)) :]

    def read(self) -> None:
        """Apply the next batch, or a random prefix of it."""
        starts = self._tokens[-1]
        try:
            told = [self._read_group(number, starts) for number in range(len(starts))]
        except Compacted:
            self._restart_snapshot()
            return
        batch = merge_batches(starts, told).batch if self._subject.shard_count else told[0].batch
        for event in batch.events:
            if event.operation == "rename" and not self._can_rename(event):
                self._restart_snapshot()
                return
            self._apply(event)
            self._save_token(event.reached)
            if self._random.random() < 0.1:
                return
        self._save_token(batch.reached)

    def _read_group(self, number: int, starts: tuple[FeedPosition, ...]) -> FeedBatch:
        """Read a batch from a replica of group `number`, which may lag."""
        log, scope = (
            self._logs[number],
            FeedScope(self._subject._replace(is_put_off=number in find_deferred_groups(starts))),
        )
        moment = log.at(max(0, log.index - self._random.choice((0, 0, 3))))
        *_, batch = read_batch(moment, moment, scope, starts[number], QueryBudget(on_loop=True))
        assert batch is not None
        passed = [change for change in log.changes if change.position <= batch.reached.position]
        return FeedBatch(
            b"", batch, Index(max([0, *[each.revision for each in passed if each.operation == ALIGN_OPERATION]]))
        )

    def _save_token(self, reached: FeedPosition | ShardedFeedPosition) -> None:
        self._tokens.append(reached.groups if isinstance(reached, ShardedFeedPosition) else (reached,))
        self._furthest = max(self._furthest, reached.position)

    def _can_rename(self, event: ChangeFeedEvent) -> bool:
        """Return False if the copy is newer than the rename, or lacks the documents of the renamed collection."""
        return event.reached.position > self._furthest and event.to != self._subject.collection

    def _apply(self, event: ChangeFeedEvent) -> None:
        if event.operation in ("drop", "rename"):
            gone = {key: self.copy.pop(key) for key in list(self.copy) if key[0] == event.collection}
            if event.to and self._subject.collection is None:
                self.copy |= {(event.to, key[1]): body for key, body in gone.items()}
        elif event.id:
            id = orjson.loads(event.id)
            assert self._subject.filter is None or id != HIDDEN
            if event.document is None:
                self.copy.pop((event.collection, id_key(id)), None)
            else:
                self.copy[event.collection, id_key(id)] = event.document
        assert event.operation in ("ready", "rename") or self._subject.collection in (None, event.collection)

    def drain(self) -> None:
        while [each[:2] for each in self._tokens[-1]] != [
            (entry_end_position(Index(log.index)), None) for log in self._logs
        ]:
            self.read()

    def wanted(self) -> dict[Key, bytes]:
        scope = FeedScope(self._subject)
        bodies = {key: document.body for log in self._logs for key, document in log.documents.items()}
        return {
            key: body for key, body in bodies.items() if scope.covers_collection(key[0]) and scope.matches_filter(body)
        }


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("shard_count", [0, 4])
@pytest.mark.parametrize(
    "subject",
    [FeedScopeParameters(), FeedScopeParameters("b"), FeedScopeParameters(None, EVEN), FeedScopeParameters("b", EVEN)],
)
def test_reader_that_resumes_from_any_earlier_token_ends_with_a_correct_copy(
    monkeypatch: pytest.MonkeyPatch, subject: FeedScopeParameters, shard_count: int
) -> None:
    for seed in SEEDS:
        random = Random(seed)
        monkeypatch.setattr(batches, "EXAMINED_COUNT_MAX", random.choice((1, 3, 20)))
        mirror = Mirror(random, subject._replace(shard_count=shard_count), seed % 2 == 0)
        steps = mirror.write, mirror.read, mirror.rewind_to_earlier_token, mirror.drop, mirror.rename
        for step in random.choices(steps, (10, 8, 3, 1, seed % 3), k=30):
            step()
        mirror.drain()
        assert mirror.copy == mirror.wanted(), seed
