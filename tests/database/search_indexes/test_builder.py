"""A snapshot sees each of its documents exactly once, whatever the builder is doing or a crash left on disk."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from random import Random

import pytest

from raftdoc.database.search_indexes import builder as builder_module
from raftdoc.database.search_indexes.builder import SearchIndexBuilder
from raftdoc.document import id_key, with_id
from raftdoc.errors import Unavailable
from raftdoc.query.context import QueryBudget
from raftdoc.query.indexes import kinds
from raftdoc.query.indexes.entries import IndexEntries
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.search_indexes import generation, rows, view
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents import update_steps
from raftdoc.storage.memory import MemoryEngine
from raftdoc.storage.segments import SegmentStore
from tests.statemachine.histories import KEYS, MachineRunner
from tests.statemachine.index_histories import finish_builds

SECOND_NS = 10**9


class FakeIndexKind:
    """A fake kind of derived index that just copies the documents. It also acts as its own key maker."""

    option_names = frozenset()
    keys_are_values = False
    library = "copy"
    source_fields = None

    def matches_fields(self, fields):
        return "copy" in fields.values()

    def parse(self, specification, pointer):
        return tuple(specification["fields"].items()), {}

    def create_key_maker(self, index):
        return self

    def build_entries(self, document, work=None):
        return IndexEntries({}, (False,))

    def ranges(self, index, conditions):
        return None


class FakeSearchLibrary:
    format_version = "1"

    def __init__(self):
        self.row_count = 0
        self.is_full = False

    def create_writer(self, index, folder):
        return FakeSegmentWriter(self, Path(folder, "rows"))

    def open_searcher(self, index, folder):
        return Path(folder, "rows").read_bytes().splitlines()


class FakeSegmentWriter:
    def __init__(self, library, path):
        self._library, self._path, self._bodies = library, path, []

    @property
    def peak_memory_bytes(self):
        return 1000 * len(self._bodies)

    def add(self, bodies):
        if self._library.is_full:
            raise OSError("no space")
        self._library.row_count += len(bodies)
        self._bodies += bodies

    def finish(self):
        self._path.write_bytes(b"\n".join(self._bodies))


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(kinds, "INDEX_KINDS", (FakeIndexKind(), *kinds.INDEX_KINDS))
    monkeypatch.setattr(builder_module, "SEGMENT_ROWS_MAX", 12)
    monkeypatch.setattr(generation, "REPAIR_STEP_ROWS", 11)


class BuilderHarness:
    """A state machine and a builder, whose steps the test interleaves."""

    def __init__(self, folder, document_count=0, job_bytes_max=10**9):
        self.job_bytes_max = job_bytes_max
        self.folder, self.library, self.runner = folder, FakeSearchLibrary(), MachineRunner()
        self.name, self.now_ns, self.version, self.jobs = "c", 0, 0, {}
        for number in range(document_count):
            self.put(number)
        self.runner.run_one(commands.create_index("c", parse_index_definition({"fields": {"a": "copy"}})))
        finish_builds(self.runner.machine)
        self.restart(self.runner.engine)

    def restart(self, engine):
        """Start as after a crash, when only the engine and the segment files are left."""
        self.jobs.clear()
        self.runner = MachineRunner(DatabaseMachine(engine, KEYS), engine)
        (collection,) = self.runner.machine.index_work.search_indexed_collections()
        (self.index,), self.name = collection.derived.indexes.values(), collection.name
        self.builder = SearchIndexBuilder(
            self.index,
            collection.indexes[0],
            "i",
            self.library,
            SegmentStore(self.folder),
            self.job_bytes_max,
            step_rows=2,
        )

    def next_body(self, id_):
        self.version += 1
        return with_id(b'{"a":%d}' % self.version, id_)

    def put(self, id_):
        assert self.runner.run_one(commands.put(self.name, id_, self.next_body(id_))).is_ok

    def reader(self):
        return self.runner.machine.open_reader().collection(self.name)

    def begin_job(self):
        self.now_ns += SECOND_NS
        mark = self.runner.machine.index_work.search_indexed_collections()[0].derived.mark
        if (kind := self.builder.next_job(mark, list(self.jobs), self.now_ns)) is not None:
            self.jobs[kind] = self.builder.create_job(kind, self.reader(), mark, self.now_ns)
            self.step(kind)

    def step(self, kind):
        if next(self.jobs[kind], True):
            del self.jobs[kind]

    def run_until_idle(self):
        for _ in range(30):
            self.begin_job()
            while self.jobs:
                self.step(next(iter(self.jobs)))


def segments_and_delta(reader):
    """Return how a snapshot's documents divide into segments and delta, or None if the reader has to wait."""
    try:
        next(reader.search_index_view(reader.indexes[0]).partition_snapshot(QueryBudget()))
    except StopIteration as end:
        return end.value
    return None


def assert_index_matches_snapshot(reader):
    if (split := segments_and_delta(reader)) is None:
        return
    seen = [(key, body) for key in split.delta if (body := reader.get(key)) is not None]
    for segment, live in split.segments:
        seen += [(segment.rows.id_key(row), body) for row, body in enumerate(segment.searcher) if live[row]]
    assert sorted(seen) == list(reader.scan(b"", None))


def copy_engine(engine):
    copy = MemoryEngine()
    copy.write(dict(engine.scan(*KEYS.range())))
    return copy


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("seed", range(15))
@pytest.mark.extended_cases(3)
def test_every_snapshot_sees_each_of_its_documents_once(tmp_path, seed):
    random = Random(seed)
    world = BuilderHarness(tmp_path, random.choice([0, 30]), random.choice([5000, 10**9]))
    readers, flushed = [world.reader()], copy_engine(world.runner.engine)
    for _ in range(300):
        id_, draw = random.randrange(30), random.random()
        if draw < 0.25:
            world.put(id_)
        elif draw < 0.33:
            world.runner.run_one(commands.delete(world.name, id_))
        elif draw < 0.5:
            world.begin_job()
        elif draw < 0.9 and world.jobs:
            world.step(random.choice(list(world.jobs)))
        elif draw < 0.95:
            readers = [*readers[-2:], world.reader()]
        elif draw < 0.97:
            draft = world.runner.machine.open_draft()
            writes = [update_steps.delete_step(id_key(id_)), update_steps.insert_step(99, world.next_body(99))]
            draft.apply_command(commands.transaction([], [(world.name, write) for write in writes], []))
            readers.append(draft.reader().collection(world.name))
        elif draw < 0.98:
            assert world.runner.run_one(commands.rename_collection(world.name, world.name + "c")).is_ok
            world.name += "c"
        elif draw < 0.99:
            flushed = copy_engine(world.runner.engine)
        else:
            # The segments are newer than this state. Later revisions must differ from the lost ones.
            applied_index = world.runner.machine.applied_index
            world.restart(copy_engine(flushed))
            while world.runner.machine.applied_index < applied_index:
                world.runner.run(commands.sweep(1))
        for reader in (*readers, world.reader()):
            assert_index_matches_snapshot(reader)
    world.run_until_idle()
    assert segments_and_delta(world.reader()).delta == []
    assert_index_matches_snapshot(world.reader())


def test_a_restart_reindexes_only_changed_documents(tmp_path):
    world = BuilderHarness(tmp_path, 30)
    world.run_until_idle()
    world.put(7)
    world.restart(world.runner.engine)
    world.begin_job()
    while world.jobs:
        world.step("repair")
    assert segments_and_delta(world.reader()).delta == [id_key(7)]


@pytest.mark.parametrize("damage", ["rows", "seal", "format"])
def test_a_damaged_segment_or_one_in_another_format_is_rebuilt(tmp_path, damage):
    world = BuilderHarness(tmp_path, 10)
    world.run_until_idle()
    for path in tmp_path.rglob(damage):
        path.write_bytes(path.read_bytes()[:-1] + b"?")
    world.library.format_version += "2" * (damage == "format")
    world.restart(world.runner.engine)
    world.library.row_count = 0
    world.run_until_idle()
    assert world.library.row_count == 10
    assert_index_matches_snapshot(world.reader())


def test_segments_respect_the_memory_limit_and_merging_terminates(tmp_path):
    world = BuilderHarness(tmp_path, 30, job_bytes_max=4000)
    world.run_until_idle()
    assert {len(each.live) for each in segments_and_delta(world.reader()).segments} == {4, 2}
    row_count = world.library.row_count
    world.run_until_idle()
    assert world.library.row_count == row_count
    assert_index_matches_snapshot(world.reader())


def test_a_failed_build_keeps_the_index_correct_and_leaves_no_files(tmp_path):
    world = BuilderHarness(tmp_path, 10)
    world.run_until_idle()
    world.put(3)
    world.library.is_full = True
    with pytest.raises(OSError, match="no space"):
        world.run_until_idle()
    world.jobs.clear()
    assert segments_and_delta(world.reader()).delta == [id_key(3)]
    world.library.is_full = False
    world.run_until_idle()
    folders = {str(path) for path in (tmp_path / "i").iterdir()}
    assert folders == {each.segment.folder for each in segments_and_delta(world.reader()).segments}


def test_a_read_waits_for_a_lagging_index_unless_its_build_has_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(view, "DELTA_DOCUMENTS_MAX", 5)
    world = BuilderHarness(tmp_path, 10)
    reader = world.reader()
    assert segments_and_delta(reader) is None
    world.index.failure = "no library"
    with pytest.raises(Unavailable, match="no library"):
        segments_and_delta(reader)
    world.begin_job()
    assert len(segments_and_delta(reader).delta) == 10
    world.index.failure = ""
    assert segments_and_delta(reader) is None
    world.run_until_idle()
    for number in range(10):
        world.put(number)
    world.run_until_idle()
    assert len(segments_and_delta(reader).delta) == 10


def test_a_small_delta_is_flushed_early_only_while_clients_read(tmp_path, monkeypatch):
    monkeypatch.setattr(builder_module, "FLUSH_ROWS", 2)
    world = BuilderHarness(tmp_path)
    world.run_until_idle()
    world.put(1)
    world.put(2)
    mark = world.runner.machine.index_work.search_indexed_collections()[0].derived.mark
    assert world.builder.next_job(mark, [], world.now_ns) is None
    segments_and_delta(world.reader())
    assert world.builder.next_job(mark, [], world.now_ns) == "flush"


def test_a_row_lookup_matches_whole_ids_not_substrings(monkeypatch):
    monkeypatch.setattr(rows, "BLOCK_ROWS", 4)
    random = Random(1)
    keys = sorted([bytes(key) for length in (1, 2, 3, 4) for key in product(b"ab", repeat=length)])
    for count in range(len(keys)):
        stored = sorted(random.sample(keys, count))
        assert [*rows.SegmentRows.from_ids(stored, [0] * count).find_rows(keys)] == [*range(count)]
