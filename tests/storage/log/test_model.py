"""Compare the shared log with a reference model, under random writes, releases, restarts and crashes.

The steps are seeded and weighted by hand. A Hypothesis state machine would crash too often to ever fill a segment.
"""

from __future__ import annotations

from random import Random

import pytest

from raftdoc.ids import GroupId, Incarnation, Index, NodeId, Term
from raftdoc.raft import Configuration
from raftdoc.storage.log.frames import HEADER_BYTES
from raftdoc.storage.log.log import LogRecord, PendingWrite
from raftdoc.storage.log.memory_files import MemoryFiles
from tests.support.long import sample_cases

from .damage import read_files
from .model import GroupModel, LogModel, entries, make_hard_state, open_log, read_log_model

STEPS = 400


class LogSimulation:
    """A log on a disk that may crash, together with the model of its expected contents."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.files = MemoryFiles(auto_settle=False)
        self.epoch = 0
        self.group_count = self.random.randint(1, 5)
        self.entry_bytes = self.random.choice([0, 40, 400, 1500])
        self.segments_seen = 0
        self.released_count = 0
        self.acknowledged = LogModel({})
        self.reopen([self.acknowledged])

    def reopen(self, possible: list[LogModel]) -> None:
        self.epoch += 1
        self.log = open_log(self.files, epoch=self.epoch)
        self.acknowledged = read_log_model(self.log)
        assert self.acknowledged in possible
        self.newest = self.acknowledged
        self.waiting: list[tuple[PendingWrite, LogModel]] = []
        """The appended but unacknowledged frames, oldest first, each with the state of the log after it."""
        self.written_count = 0
        """The number of frames in `waiting` that have been written to the disk."""

    def step(self) -> None:
        actions = [self.append_random_frame] * 12 + [self.write] * 6 + [self.acknowledge] * 5 + [self.release] * 2
        self.random.choice([*actions, self.crash, self.kill, self.restart])()
        self.segments_seen = max(self.segments_seen, self.log.segment_count)

    def append_random_frame(self) -> None:
        records = [
            self.draw_record(GroupId(self.random.randint(1, self.group_count)))
            for _ in range(self.random.randint(1, 3))
        ]
        self.waiting.append((self.log.append(records), self.newest))

    def draw_record(self, group: GroupId) -> LogRecord:
        model = self.newest.groups.get(group, GroupModel())
        makers = (
            [self.make_append_record] * 10
            + [self.make_replace_record] * 2
            + [self.make_compaction_record] * 4
            + [self.make_vote_record] * 2
            + [self.make_relocation_record]
        )
        makers += [self.make_snapshot_record, self.make_tombstone_record] if self.random.random() < 0.2 else []
        record = self.random.choice(makers)(group, model)
        self.newest = self.newest.apply([record])
        return record

    def make_append_record(self, group: GroupId, model: GroupModel) -> LogRecord:
        term = max(1, model.last_term) + (self.random.random() < 0.1)
        first, count = model.last_index + 1, self.random.randint(1, 4)
        made = entries(first, first + count - 1, term, self.random.randbytes(self.random.randint(0, self.entry_bytes)))
        return LogRecord(group, hard_state=make_hard_state(term) if self.random.random() < 0.5 else None, entries=made)

    def make_replace_record(self, group: GroupId, model: GroupModel) -> LogRecord:
        first = max(model.compacted[0] + 1, model.last_index + 1 - self.random.randint(0, 6))
        made = entries(first, first + self.random.randint(-1, 4), model.last_term + 1, b"another")
        return LogRecord(group, truncate_from=Index(first), entries=made)

    def make_compaction_record(self, group: GroupId, model: GroupModel) -> LogRecord:
        gone = model.entries[: self.random.randint(0, len(model.entries))]
        return LogRecord(group, compacted=(gone[-1].index, gone[-1].term) if gone else model.compacted)

    def make_vote_record(self, group: GroupId, model: GroupModel) -> LogRecord:
        vote = self.random.choice([None, "n1", "n2"])
        configuration = Configuration((NodeId("n1"), NodeId("n3"))) if self.random.random() < 0.3 else None
        return LogRecord(
            group, hard_state=make_hard_state(self.random.randint(1, 99), vote), configuration=configuration
        )

    def make_relocation_record(self, group: GroupId, model: GroupModel) -> LogRecord:
        if not model.entries:
            return self.make_vote_record(group, model)
        start = self.random.randrange(len(model.entries))
        return LogRecord(group, relocated=True, entries=model.entries[start : start + self.random.randint(1, 5)])

    def make_snapshot_record(self, group: GroupId, model: GroupModel) -> LogRecord:
        point = (Index(model.last_index + self.random.randint(0, 9)), Term(model.last_term + 1))
        return LogRecord(
            group,
            hard_state=make_hard_state(point[1]),
            compacted=point,
            configuration=Configuration((NodeId("n1"),), (), (NodeId("n2"),)),
            incarnation=Incarnation(model.incarnation + 1),
        )

    def make_tombstone_record(self, group: GroupId, model: GroupModel) -> LogRecord:
        return LogRecord(group, tombstone=True)

    def write(self) -> None:
        self.log.write([pending for pending, _ in self.waiting[self.written_count :]])
        self.written_count = len(self.waiting)

    def acknowledge(self) -> None:
        """At random, make all written frames durable. Otherwise they may still be lost."""
        count = self.random.randint(0, self.written_count)
        if count == self.written_count:
            self.files.make_durable()
            for pending, model in self.waiting[:count]:
                self.log.durable(pending)
                self.acknowledged = model
            del self.waiting[:count]
            self.written_count = 0
        if not self.waiting:
            assert read_log_model(self.log) == self.acknowledged

    def release(self) -> None:
        self.released_count += len(self.log.release_segments())

    def crash(self) -> None:
        self.files.crash(self.random)
        self.reopen(self.possible_states())

    def kill(self) -> None:
        """Kill the process but keep the page cache. The next process treats the cached data as durable."""
        self.reopen(self.possible_states())

    def possible_states(self) -> list[LogModel]:
        return [self.acknowledged] + [model for _, model in self.waiting[: self.written_count]]

    def restart(self) -> None:
        self.write()
        self.files.make_durable()
        newest = self.newest
        self.log.close()
        self.files.make_durable()
        self.reopen([newest])


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("seed", [*sample_cases(range(30), every=4), 1039, 1042, 1073, 1239])
def test_log_matches_the_model_through_crashes_and_releases(seed: int) -> None:
    world = LogSimulation(seed)
    for _ in range(STEPS):
        world.step()


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("read_bytes", [HEADER_BYTES, HEADER_BYTES + 1, 97, 211, 1009])
@pytest.mark.parametrize("seed", range(4))
def test_log_matches_the_model_for_any_read_size(monkeypatch: pytest.MonkeyPatch, seed: int, read_bytes: int) -> None:
    """With the default sizes, a single read would cover a whole segment of these tests."""
    monkeypatch.setattr("raftdoc.storage.log.recovery.CHUNK_BYTES", read_bytes)
    monkeypatch.setattr("raftdoc.storage.log.reading.READ_AHEAD_BYTES", read_bytes)
    monkeypatch.setattr("raftdoc.storage.log.reading.OPEN_SEGMENTS_MAX", 1)
    world = LogSimulation(seed + read_bytes)
    for _ in range(STEPS):
        world.step()


@pytest.mark.extended
def test_random_runs_exercise_segment_rolls_and_releases() -> None:
    worlds = [LogSimulation(seed) for seed in range(12)]
    for world in worlds:
        for _ in range(STEPS):
            world.step()
    assert sum(world.segments_seen > 3 for world in worlds) > 5
    assert sum(world.released_count > 3 for world in worlds) > 5


class RetiringSimulation(LogSimulation):
    """Also retires segments and relocates their entries, at any moment."""

    def step(self) -> None:
        self.random.choice([super().step] * 12 + [self.relocate] * 3 + [self.log.retire_segments])()

    def relocate(self) -> None:
        if (pending := self.log.relocate(self.random.choice([1, 1000]))) is not None:
            self.waiting.append((pending, self.newest))

    def settle(self) -> None:
        self.write()
        while self.waiting:
            self.acknowledge()


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.extended_cases(6)
def test_retiring_erases_a_removed_group_from_all_files_and_keeps_the_others(seed: int) -> None:
    world, leaving, secret = RetiringSimulation(seed), GroupId(9), b"passport number"

    def append(record: LogRecord) -> None:
        world.newest = world.newest.apply([record])
        world.waiting.append((world.log.append([record]), world.newest))

    for step in range(STEPS):
        world.step()
        if step % 5 == 0:
            model = world.newest.groups.get(leaving, GroupModel())
            append(LogRecord(leaving, compacted=(model.last_index, model.last_term)))
            append(LogRecord(leaving, entries=entries(model.last_index + 1, model.last_index + 1, 1, secret)))
    append(LogRecord(leaving, tombstone=True))
    world.settle()
    assert any(secret in content for content in read_files(world.files))
    assert world.log.retire_segments()
    for _ in range(STEPS):
        if world.log.has_retired_segments:
            world.append_random_frame()
            world.relocate()
            world.settle()
            world.release()
    assert not world.log.has_retired_segments
    assert not any(secret in content for content in read_files(world.files))
    world.restart()
