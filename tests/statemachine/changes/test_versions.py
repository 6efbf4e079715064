"""With history, the change log names the author of each change, and is indexed by document."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from raftdoc.document import id_key
from raftdoc.limits import CHANGES_HOLD_MS
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes import hold, log
from raftdoc.statemachine.changes.hold import PERIOD_MS, is_held
from raftdoc.statemachine.changes.log import LoggedChange
from raftdoc.statemachine.changes.retention import ChangeLog, ChangeLogLimits, ChangeLogSegment, trim_expired
from raftdoc.statemachine.changes.times import FINISH_LAG_MS, LATE_COMMITS_MAX, find_logged_ms, record_commit
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.commands.authors import EXPIRY_AUTHOR, UNATTRIBUTED, Author, wrap_with_author
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.storage.keyspace import KeyKind
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.histories import KEYS, MachineRunner, contents, document, entry

HOUR_MS = 3600 * 1000
ON = commands.set_changes(ChangesAction.KEEP, keep_ms=2 * HOUR_MS, history=True)
OFF = commands.set_changes(ChangesAction.KEEP, history=False)
STOP = commands.set_changes(ChangesAction.STOP)
HOLD = commands.set_changes(ChangesAction.HOLD)


def put(id: str, number: int, label: str = "step", **options: Any) -> bytes:
    command = commands.put("c", id, document(id, number), **options)
    return wrap_with_author(command, "ada", f"{label} {number}", is_held=label == "migration")


def read_versions(runner: MachineRunner, id: str) -> list[LoggedChange]:
    if (view := runner.machine.changes.change_view()) is None:
        return []
    with view:
        return [*view.read_versions(1, id_key(id), 1 << 62)]


def read_held(runner: MachineRunner) -> list[LoggedChange]:
    with runner.machine.changes.held_view() as view:
        changes = view.read(view.first_position, 1 << 30)
        return [each for each in changes if each.id_key and is_held(each.id_key, each.author)]


def count_keys(runner: MachineRunner, kind: KeyKind) -> int:
    return len([*runner.engine.scan(*KEYS.kind_range(kind))])


def test_write_without_an_author_is_rejected_from_the_next_entry_on_and_keeps_its_key_free() -> None:
    runner, key = MachineRunner(), Idempotency("k", b"f" * 16)
    plain = commands.put("c", "a", document("a", 1))
    assert [each.code for each in runner.run(ON, plain)] == ["ok", "ok"]
    assert runner.run_one(commands.put("c", "a", document("a", 2), idempotency=key)).code == UNATTRIBUTED
    assert [each.replayed for each in runner.run(*[put("a", 2, idempotency=key)] * 2)] == [False, True]
    assert [(each.author, each.old) for each in read_versions(runner, "a")] == [(["ada", "step 2"], document("a", 1))]
    runner.run(OFF)
    assert [each.code for each in runner.run(plain, put("a", 3))] == ["ok", "ok"]
    assert read_versions(runner, "a") == []


def test_readers_and_other_settings_leave_history_on() -> None:
    runner = MachineRunner()
    runner.run(ON)
    runner.run(commands.set_changes(ChangesAction.FOLLOW, old=False), commands.set_changes(ChangesAction.BORROW))
    runner.run(commands.set_changes(ChangesAction.KEEP, keep_ms=HOUR_MS))
    assert runner.run_one(commands.set_changes(ChangesAction.KEEP, old=False)).code == "conflict"
    info = runner.machine.changes.changes_info()
    assert (info.history, info.old, info.keep_ms) == (True, True, HOUR_MS)


def test_expiry_is_its_own_author() -> None:
    runner = MachineRunner()
    definition = parse_index_definition({"fields": {"at": 1}, "expire_after_s": 0})
    runner.run(commands.create_index("c", definition), ON)
    runner.run(
        wrap_with_author(commands.put("c", "a", b'{"_id":"a","at":{"$date":"1970-01-01T00:00:00.000Z"}}'), "", "")
    )
    runner.run(commands.expire("c", 1, 1, 10, (b"", 1000)), put("b", 1))
    assert [Author(*each.author or ()) for each in read_versions(runner, "a")] == [EXPIRY_AUTHOR, Author()]
    assert [each.author for each in read_versions(runner, "b")] == [["ada", "step 1"]]


def test_only_an_atomic_command_ties_its_changes_together() -> None:
    runner = MachineRunner()
    runner.run(ON)
    bulks = [commands.create_many("c", [(id, document(id, 1))], atomic=id == "b") for id in "abc"]
    runner.run(*[wrap_with_author(each, "", "") for each in bulks])
    assert [each.atomic_command for id in "abc" for each in read_versions(runner, id)] == [None, 1, None]


def test_size_never_trims_history() -> None:
    runner = MachineRunner()
    runner.run(ON)
    assert runner.machine.change_log is not None
    large = runner.machine.change_log._replace(segments=(ChangeLogSegment(5 << 20, 0, 1 << 40, 0),))
    for settings, time_ms, count in (
        (large, 2 * HOUR_MS - 1, 1),
        (large, 2 * HOUR_MS, 0),
        (large._replace(first_history=0), HOUR_MS, 0),
    ):
        trimmed = trim_expired(settings, time_ms, 0, ChangeLogLimits())
        assert trimmed is not None
        assert len(trimmed.segments) == count


@pytest.mark.parametrize("settings", [None, ON, commands.set_changes(ChangesAction.KEEP, keep_ms=HOUR_MS, old=False)])
@pytest.mark.parametrize("is_set_first", [True, False])
def test_hold_retains_only_the_changes_of_migrations_and_each_for_a_week(
    settings: bytes | None, is_set_first: bool
) -> None:
    held, plain = MachineRunner(), MachineRunner()
    for command in filter(None, (settings, HOLD) if is_set_first else (HOLD, settings)):
        held.run(command)
    plain.run(*filter(None, [settings]))
    for runner in (held, plain):
        runner.run(put("a", 0), put("a", 1, "migration"))
    for hours in range(1, 9 * 24):
        for runner in (held, plain):
            runner.run(put("b", hours), *[HOLD] * (hours == 24 and runner is held), time_ms=hours * HOUR_MS)
            runner.run(put("a", 2, "migration") if hours == 24 else put("b", 0), time_ms=hours * HOUR_MS)
        if hours % 24 == 23:
            held.machine = DatabaseMachine(held.engine, KEYS)
            numbers = [1] * (hours < 7 * 24) + [2] * (24 < hours < 8 * 24)
            assert [each.old for each in read_held(held)] == [document("a", number - 1) for number in numbers]
            # The other change is the creation of the collection.
            extra = count_keys(held, KeyKind.CHANGE) - count_keys(plain, KeyKind.CHANGE)
            assert extra == len(numbers) + (1 in numbers)
    assert held.machine.changes.changes_info() == plain.machine.changes.changes_info()


@pytest.mark.parametrize("label", ["migration 1_fix", "undo 1"])
def test_label_does_not_make_a_change_held(label: str) -> None:
    runner = MachineRunner()
    runner.run(HOLD)
    runner.run(put("a", 1, label))
    assert read_held(runner) == []


def test_hold_ends_when_its_unexpired_changes_exceed_the_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hold, "CHANGES_BYTES_MAX", 2000)
    runner = MachineRunner()
    for day in range(30):
        runner.run(HOLD, time_ms=(time_ms := 1 + day * 24 * HOUR_MS))
        runner.run(put("a", day, "migration"), *[put("b", day)] * 50, time_ms=time_ms)
        runner.machine = DatabaseMachine(runner.engine, KEYS)
    assert (runner.machine.changes.changes_info().hold[0], len(read_held(runner))) == (1, 7)
    for number in range(40):
        runner.run(put("a", number, "migration"), time_ms=time_ms)
    assert runner.machine.changes.changes_info().hold is None
    assert count_keys(runner, KeyKind.CHANGE) == 0
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_idle_group_deletes_its_held_changes() -> None:
    runner = MachineRunner()
    runner.run(HOLD, time_ms=PERIOD_MS)
    runner.run(put("a", 1, "migration"), time_ms=PERIOD_MS)
    end_ms = PERIOD_MS + CHANGES_HOLD_MS
    assert [runner.machine.needs_sweep(time_ms) for time_ms in (end_ms - 1, end_ms)] == [False, True]
    runner.run(commands.sweep(100), time_ms=end_ms)
    assert count_keys(runner, KeyKind.CHANGE) == 0


@pytest.mark.parametrize("seed", range(6))
def test_held_changes_survive_whatever_the_log_does(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "SCAN_SLICE_BYTES", 200)
    random, runner, time_ms, entries = Random(seed), MachineRunner(), 1000, []
    readers = [commands.set_changes(action) for action in (ChangesAction.FOLLOW, ChangesAction.BORROW)]
    periods: list[tuple[int, list[bytes]]] = []
    for number in range(150):
        time_ms += random.choice([0, 1000, HOUR_MS, 24 * HOUR_MS])
        other = random.choice([HOLD] * 6 + [ON, OFF, STOP, *readers * 3] + [put("b", number)] * 20)
        label = random.choice(["migration", "step"])
        entries.append(entry(number + 1, [put("a", number, label), other, put("c", number, label)], time_ms))
        runner.machine.apply(entries[-1:])
        periods = [each for each in periods if time_ms < each[0] and other is not STOP]
        if periods and label == "migration":
            periods[-1][1].extend([document("a", number), document("c", number)])
        if other is HOLD:
            until_ms = time_ms + CHANGES_HOLD_MS
            is_joined = periods and periods[-1][0] // PERIOD_MS == until_ms // PERIOD_MS
            periods.append((until_ms, periods.pop()[1] if is_joined else []))
        assert [each.document for each in read_held(runner)] == [body for _, bodies in periods for body in bodies]
        assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
    batched = DatabaseMachine(engine := MemoryEngine(), KEYS)
    while batched.applied_index < len(entries):
        batched.apply(entries[batched.applied_index :])
    assert contents(engine) == contents(runner.engine)
    runner.run(STOP, put("a", 0, "migration"))
    for _ in range(300):
        runner.run(commands.sweep(100))
    assert (count_keys(runner, KeyKind.CHANGE), count_keys(runner, KeyKind.VERSION)) == (0, 0)


def test_late_commits_are_covered_by_a_bounded_record() -> None:
    random, settings, time_ms, commits = Random(0), ChangeLog(0, 0, 0, 0), 100_000, []
    for _ in range(300):
        time_ms += random.choice([1, 5000, 100_000])
        commits.append((time_ms - random.choice([-500, 3, 3, 1500, 60_000]), time_ms))
        settings = record_commit(settings, *commits[-1])
    assert len(settings.late) == LATE_COMMITS_MAX
    assert all(find_logged_ms(settings, commit_ms) >= logged_ms for commit_ms, logged_ms in commits)
    assert find_logged_ms(settings, 0) == FINISH_LAG_MS


def test_versions_of_a_document_are_read_without_the_changes_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    runner, decode_change, decoded = MachineRunner(), log.decode_change, []
    runner.run(ON)
    for number in range(3):
        runner.run(*[put("a" * length, number) for length in range(1, 100)])
    monkeypatch.setattr(log, "decode_change", lambda *record: decoded.append(record) or decode_change(*record))
    assert [each.document for each in read_versions(runner, "aa")] == [document("aa", n) for n in (2, 1, 0)]
    assert len(decoded) == 3


@pytest.mark.parametrize("seed", range(8))
def test_index_has_exactly_the_retained_history_however_entries_are_batched(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "SCAN_SLICE_BYTES", 200)
    random, runner, time_ms, entries = Random(seed), MachineRunner(), 1000, []
    for number in range(120):
        time_ms += random.choice([0, 0, 1000, HOUR_MS // 3])
        other = random.choice([ON] * 8 + [OFF, STOP, HOLD, wrap_with_author(commands.delete("c", "a"), "bob", "")])
        batch = [put(random.choice("abc"), number), *random.choice([[], [other]]), put(random.choice("abc"), number)]
        entries.append(entry(number + 1, batch, time_ms))
        runner.machine.apply(entries[-1:])
        assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)
        if (settings := runner.machine.change_log) is not None and settings.first_history:
            view = runner.machine.changes.change_view()
            assert view is not None
            with view:
                changes = [*view.read(max(settings.first, settings.first_history), 1 << 30)][::-1]
            assert read_versions(runner, "a") == [each for each in changes if each.id_key == id_key("a")]
    batched = DatabaseMachine(engine := MemoryEngine(), KEYS)
    while batched.applied_index < len(entries):
        batched.apply(entries[batched.applied_index :])
    assert contents(engine) == contents(runner.engine)
    runner.run(STOP)
    for _ in range(300):
        runner.run(commands.sweep(100))
    assert (count_keys(runner, KeyKind.CHANGE), count_keys(runner, KeyKind.VERSION)) == (0, 0)
