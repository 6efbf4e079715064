"""A read at a past time finds the old documents, and examines few other changes."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftdoc.document import id_key
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes import log
from raftdoc.statemachine.changes.log import LoggedChange
from raftdoc.statemachine.changes.past import OldDocumentCollector, PastChanges, WantedCollection
from raftdoc.statemachine.commands.authors import wrap_with_author
from raftdoc.statemachine.operation_time import last_operation_time_at, operation_time_to_ms
from raftdoc.storage.keyspace import KeyKind
from raftdoc.storage.rocksdb import RocksEngine
from tests.statemachine.histories import KEYS, MachineRunner, document

from .test_versions import HOUR_MS, ON, count_keys, put

STEP_COUNT = 100


@pytest.fixture
def runner(tmp_path: Path) -> Iterator[MachineRunner]:
    """A machine on RocksDB, because the engine in memory is too slow for a million changes."""
    with closing(RocksEngine(tmp_path / "state")) as engine:
        yield MachineRunner(engine=engine)


def read_past(runner: MachineRunner, time_ms: int, name: str, ids: Collection[str] | None) -> tuple[list, int]:
    """Return the old documents, and the number of steps that found them."""
    wanted = WantedCollection(runner.machine.collection_id(name), ids and [*map(id_key, ids)])
    with runner.machine.changes.change_view() as view:
        changes = PastChanges(view, KEYS.group, last_operation_time_at(time_ms))
        *pauses, found = changes.find_old_documents({name: wanted}, OldDocumentCollector())
    return [old.body for _, old in sorted(found.items())], len(pauses)


@pytest.mark.parametrize("change_count", [200, 4000, pytest.param(1_000_000, marks=pytest.mark.long)])
def test_cost_of_a_read_does_not_grow_with_the_other_changes(
    runner: MachineRunner, change_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = change_count // STEP_COUNT
    runner.run(ON)
    for step in range(STEP_COUNT):
        items = [(id := f"{step}.{number}", document(id, 0)) for number in range(others)]
        bulk = wrap_with_author(commands.create_many("c", items, atomic=False), "", "")
        quiet = wrap_with_author(commands.put("quiet", "q", document("q", step)), "", "")
        runner.run(bulk, time_ms=2000 + step)
        runner.run(put("a", step), quiet, time_ms=2000 + step)
    runner.run(put("a", -1), time_ms=3000)
    decoded, decode = list[bytes](), log.decode_change

    def record_and_decode(position: int, value: bytes) -> tuple[LoggedChange, int]:
        decoded.append((result := decode(position, value))[0].id_key)
        return result

    monkeypatch.setattr(log, "decode_change", record_and_decode)
    for step in range(-1, STEP_COUNT):
        decoded.clear()
        assert read_past(runner, 2000 + step, "c", ["a"])[0] == [None if step < 0 else document("a", step)]
        assert {*decoded} == {id_key("a")}
        assert len(decoded) <= 3 * STEP_COUNT.bit_length()
    # A whole collection costs the shorter of its own history and the log since that time.
    for name, time_ms, old in (("quiet", 2001, document("q", 1)), ("c", 2999, document("a", STEP_COUNT - 1))):
        decoded.clear()
        found, step_count = read_past(runner, time_ms, name, None)
        assert (found, step_count <= 4, len(decoded) < 120) == ([old], True, True)


def test_history_starts_after_the_last_change_that_it_lacks(runner: MachineRunner) -> None:
    runner.run(commands.set_changes(commands.ChangesAction.FOLLOW, old=True))
    runner.run(put("a", 1), time_ms=2000)
    assert runner.machine.changes.find_history_start() is None
    runner.run(ON, time_ms=3000)
    runner.run(put("a", 2), commands.drop_collection("c"), time_ms=4000)
    assert operation_time_to_ms(runner.machine.changes.find_history_start()) == 2000
    while runner.machine.needs_sweep(3 * HOUR_MS):
        runner.run(commands.sweep(100), time_ms=3 * HOUR_MS)
    assert operation_time_to_ms(runner.machine.changes.find_history_start()) == 4000
    assert count_keys(runner, KeyKind.VERSION) == 0
