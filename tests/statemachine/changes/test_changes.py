"""The change log: which changes a reader gets, and how long they are retained."""

from __future__ import annotations

from typing import Any

import pytest

from raftdoc.document import id_key
from raftdoc.errors import Compacted
from raftdoc.levels import Feature
from raftdoc.limits import CHANGES_KEEP_MS, CHANGES_UNREAD_MS_MAX, VALIDATION_KEEP_MS
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.log import LoggedChange
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind
from raftdoc.statemachine.transactions.checks import unchanged_check
from tests.statemachine.histories import KEYS, MachineRunner, contents, document

FOLLOW = commands.set_changes(ChangesAction.FOLLOW)
FOLLOW_OLD = commands.set_changes(ChangesAction.FOLLOW, old=True)
STOP = commands.set_changes(ChangesAction.STOP)
DAY_MS = 24 * 3600 * 1000


def _read_changes(runner: MachineRunner, after: int | None = None, bytes_max: int = 1 << 30) -> list[LoggedChange]:
    view = runner.machine.changes.change_view()
    assert view is not None
    with view:
        return list(view.read(view.first_position if after is None else after, bytes_max))


def test_change_log_is_off_until_a_reader_follows_it() -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", "a", document("a", 1)))
    assert runner.machine.changes.change_view() is None
    outcome = runner.run_one(FOLLOW)
    assert outcome.created
    assert outcome.data == {"first": (3 << 20) - 1, "first_old": None}
    assert _read_changes(runner) == []


def test_every_change_of_a_document_is_reported_in_order() -> None:
    runner = MachineRunner()
    runner.run_one(FOLLOW)
    runner.run_one(commands.put("c", "a", document("a", 1)), time_ms=2_000)
    runner.run_one(commands.put("c", "a", document("a", 2)))
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"n": 3}})
    runner.run_one(commands.modify("c", update_steps.update_step(id_key("a")), [change]))
    runner.run_one(commands.delete("c", "a"))
    made, *changes = _read_changes(runner)
    assert made == LoggedChange(2 << 20 | 1, "create_collection", "c", 1, b"", 0, 2_000, b"{}", None, 1)
    key = id_key("a")
    assert changes == [
        LoggedChange(2 << 20 | 2, "insert", "c", 1, key, 2 << 20, 2_000, document("a", 1), None, 1),
        LoggedChange(3 << 20 | 1, "replace", "c", 1, key, 3 << 20, 2_000, document("a", 2), None, 1),
        LoggedChange(4 << 20 | 1, "update", "c", 1, key, 4 << 20, 2_000, document("a", 3), None, 1),
        LoggedChange(5 << 20 | 1, "delete", "c", 1, key, 5 << 20, 2_000, None, None, 1),
    ]


def test_pre_images_are_recorded_from_the_entry_after_they_are_enabled() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    runner.run(commands.put("c", "a", document("a", 1)))
    first_old = runner.run(FOLLOW_OLD, commands.put("c", "a", document("a", 2)))[0].data["first_old"]
    runner.run(commands.put("c", "a", document("a", 3)))
    runner.run(commands.delete("c", "a"))
    assert [change.old for change in _read_changes(runner) if change.position > first_old] == [
        document("a", 2),
        document("a", 3),
    ]
    assert [change.old for change in _read_changes(runner) if change.position <= first_old] == [None] * 3


def test_documents_of_one_command_are_counted_together() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    items = [(id_, document(id_, 1)) for id_ in "abc"]
    runner.run(commands.put("d", "x", document("x", 1)), commands.create_many("c", items, atomic=True))
    assert [(change.operation, change.transaction) for change in _read_changes(runner)] == [
        ("create_collection", 1),
        ("insert", 1),
        ("create_collection", 1),
        *[("insert", 3)] * 3,
    ]


def test_reader_resuming_in_the_middle_of_a_command_gets_its_full_change_count() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    items = [(id_, document(id_, 1)) for id_ in "abcd"]
    runner.run(commands.create_many("c", items, atomic=True), commands.put("d", "x", document("x", 1)))
    changes = _read_changes(runner)
    for count, change in enumerate(changes, start=1):
        assert _read_changes(runner, change.position) == changes[count:]


def test_rolled_back_atomic_command_produces_no_changes() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    runner.run(commands.put("c", "b", document("b", 1)))
    before = _read_changes(runner)
    steps = [update_steps.insert_step("a", document("a", 1)), update_steps.insert_step("b", document("b", 1))]
    outcome = runner.run_one(commands.write_many("c", steps, mode=BulkMode.ATOMIC))
    assert outcome.code == "duplicate_key"
    assert _read_changes(runner) == before
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_dropped_collection_is_one_change_and_indexes_are_changes() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    runner.run(commands.create_many("c", [(id_, document(id_, 1)) for id_ in "abc"], atomic=False))
    definition = parse_index_definition({"fields": {"n": 1}, "name": "by_n"})
    runner.run(commands.create_index("c", definition))
    runner.run(commands.drop_index("c", "by_n"))
    runner.run(commands.drop_collection("c"))
    runner.run(commands.sweep(100))
    changes = _read_changes(runner)[4:]
    assert [change.operation for change in changes] == ["create_index", "drop_index", "drop_collection"]
    assert changes[1].document == b'{"name":"by_n"}'


def test_setting_collection_options_is_logged_only_if_they_change() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    runner.run(commands.create_collection("c"))
    for _ in range(2):
        runner.run(commands.set_collection("c", {"schema": {"required": ["n"]}}))
    assert runner.run_one(commands.put("c", "a", b'{"_id":"a"}')).code == "schema_violation"
    created, changed = _read_changes(runner)
    assert (created.operation, changed.operation) == ("create_collection", "set_collection")
    assert changed.document == b'{"on_violation":"refuse","schema":{"required":["n"]}}'


def test_reader_gets_whole_entries_and_resumes_after_them() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    for number in range(4):
        runner.run(*[commands.put("c", id_, document(id_, number)) for id_ in "abc"])
    whole = _read_changes(runner)
    parts, after = [], None
    while part := _read_changes(runner, after, bytes_max=1):
        assert len({change.position >> 20 for change in part}) == 1
        parts += part
        after = part[-1].position
    assert parts == whole


def test_changes_expire_after_retention_and_reading_them_raises_compacted() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    start = _read_first_position(runner)
    runner.run(commands.put("c", "a", document("a", 1)))
    runner.run(commands.put("c", "a", document("a", 2)), time_ms=CHANGES_KEEP_MS // 2)
    runner.run(commands.put("c", "a", document("a", 3)), time_ms=CHANGES_KEEP_MS + DAY_MS // 8)
    assert [change.document for change in _read_changes(runner)] == [document("a", 2), document("a", 3)]
    with pytest.raises(Compacted):
        _read_changes(runner, start)
    assert not runner.machine.needs_sweep(0)
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_unread_change_log_is_disabled_and_deleted() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    runner.run(commands.put("c", "a", document("a", 1)))
    runner.run(commands.put("c", "a", document("a", 2)), time_ms=CHANGES_UNREAD_MS_MAX - DAY_MS)
    runner.run(FOLLOW, time_ms=CHANGES_UNREAD_MS_MAX - DAY_MS)
    runner.run(commands.put("c", "a", document("a", 3)), time_ms=CHANGES_UNREAD_MS_MAX + 2 * DAY_MS)
    assert runner.machine.changes.change_view() is not None
    runner.run(commands.put("c", "a", document("a", 4)), time_ms=2 * CHANGES_UNREAD_MS_MAX)
    assert runner.machine.changes.change_view() is None
    runner.run(commands.sweep(100), time_ms=2 * CHANGES_UNREAD_MS_MAX)
    assert not [key for key, _ in contents(runner.engine) if key.startswith(KEYS.change_key(0)[:9])]
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_due_change_log_cleanup_is_done_by_the_next_entry() -> None:
    """The leader proposes entries as fast as it can until the cleanup is done."""
    runner = MachineRunner()
    runner.run(FOLLOW)
    end_ms = runner.machine.log_time_ms + CHANGES_UNREAD_MS_MAX
    runner.run(commands.put("c", "a", document("a", 1)), time_ms=end_ms - DAY_MS // 2)
    runner.run(commands.put("c", "a", document("a", 1)), time_ms=end_ms - 1)
    assert runner.machine.needs_sweep(end_ms)
    runner.run(commands.sweep(100), time_ms=end_ms)
    assert not runner.machine.needs_sweep(end_ms)
    assert runner.machine.change_log is None

    runner.run(FOLLOW, time_ms=end_ms)
    runner.run(commands.put("c", "a", document("a", 1)), time_ms=end_ms)
    runner.run(commands.put("c", "a", document("a", 1)), time_ms=end_ms + DAY_MS // 2)
    runner.run(commands.set_changes(ChangesAction.KEEP, keep_ms=DAY_MS // 24), time_ms=end_ms + DAY_MS // 2)
    assert runner.machine.needs_sweep(end_ms + DAY_MS // 2)
    runner.run(commands.sweep(100), time_ms=end_ms + DAY_MS // 2)
    assert not runner.machine.needs_sweep(end_ms + DAY_MS // 2)


def test_reading_across_a_period_with_the_change_log_off_raises_compacted() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW)
    runner.run(commands.put("c", "a", document("a", 1)))
    (*_, last) = _read_changes(runner)
    runner.run(STOP)
    runner.run(commands.put("c", "a", document("a", 2)))
    runner.run(FOLLOW)
    with pytest.raises(Compacted):
        _read_changes(runner, last.position)


def test_change_log_continues_after_a_restart() -> None:
    runner = MachineRunner()
    runner.run(FOLLOW_OLD)
    runner.run(commands.put("c", "a", document("a", 1)))
    again = MachineRunner(DatabaseMachine(runner.engine, KEYS), runner.engine)
    assert again.machine.digest() == runner.machine.digest()
    assert _read_changes(again) == _read_changes(runner)
    again.run(commands.put("c", "a", document("a", 2)))
    assert _read_changes(again)[-1].old == document("a", 1)


def _build_query_check(runner: MachineRunner, filter: Any = None) -> bytes:
    """Return a transaction that checks a query of the current state."""
    check = unchanged_check(filter or {"absent": 1}, [(KEYS.group, runner.machine.applied_index)])
    return commands.transaction([("c", check)], [])


def _validate_query(runner: MachineRunner, time_ms: int) -> bool:
    """Validate a query after another entry, which changes nothing."""
    command = _build_query_check(runner)
    runner.run_one(commands.transaction([], []), time_ms)
    return runner.run_one(command, time_ms).is_ok


def _write_twice(runner: MachineRunner, time_ms: int) -> None:
    for number in range(2):
        runner.run_one(commands.put("c", "a", document("a", number)), time_ms)


@pytest.mark.parametrize("level", [Feature.VALIDATION_LOGS - 1, Feature.VALIDATION_LOGS])
def test_log_of_transactions_is_disabled_once_writes_continue_without_them(level: int) -> None:
    runner = MachineRunner(level=level)
    _validate_query(runner, 1000)
    _write_twice(runner, VALIDATION_KEEP_MS)
    assert runner.machine.change_log is not None
    _write_twice(runner, 1000 + VALIDATION_KEEP_MS)
    assert (runner.machine.change_log is None) == (level >= Feature.VALIDATION_LOGS)
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_log_of_transactions_stays_enabled_in_a_quiet_database_for_a_week() -> None:
    runner = MachineRunner()
    assert [_validate_query(runner, 1000 + day * DAY_MS) for day in (0, 6, 12, 19)] == [False, True, True, False]


def test_log_of_transactions_retains_only_recent_changes() -> None:
    runner, step_ms = MachineRunner(), VALIDATION_KEEP_MS // 10
    _validate_query(runner, 1000)
    for time_ms in range(step_ms, 40 * step_ms + 1, step_ms):
        _write_twice(runner, time_ms)
        runner.machine = DatabaseMachine(runner.engine, KEYS)
        assert _validate_query(runner, time_ms)
    assert _read_changes(runner)[0].time_ms == 31 * step_ms


@pytest.mark.parametrize("level", [Feature.VALIDATION_LOGS - 1, Feature.VALIDATION_LOGS])
def test_hourly_transaction_of_the_only_writer_commits_without_the_log(level: int) -> None:
    runner, are_ok = MachineRunner(level=level), []
    for time_ms in range(DAY_MS, DAY_MS + DAY_MS // 8, DAY_MS // 24):
        _write_twice(runner, time_ms)
        are_ok.append(runner.run_one(_build_query_check(runner), time_ms).is_ok)
    assert are_ok == [level >= Feature.VALIDATION_LOGS, True, True]


@pytest.mark.parametrize("is_same_entry", [False, True])
def test_query_conflicts_with_an_insert_while_the_log_is_disabled(is_same_entry: bool) -> None:
    runner = MachineRunner()
    _write_twice(runner, 1000)
    sent = [commands.put("c", "b", document("b", 1)), _build_query_check(runner, {"_id": "b"})]
    assert not (runner.run(*sent)[-1] if is_same_entry else [*map(runner.run_one, sent)][-1]).is_ok


@pytest.mark.parametrize("has_feed", [False, True])
@pytest.mark.parametrize("has_short_transactions", [False, True])
def test_transaction_that_outlasts_the_retention_commits_when_it_is_rerun(
    has_feed: bool, has_short_transactions: bool
) -> None:
    runner, time_ms, are_ok = MachineRunner(), 1000, []
    runner.run(*[FOLLOW] * has_feed)
    for _ in range(4):
        command = _build_query_check(runner)
        for _ in range(6):
            time_ms += VALIDATION_KEEP_MS // 3
            _write_twice(runner, time_ms)
            if has_short_transactions:
                _validate_query(runner, time_ms)
        runner.machine = DatabaseMachine(runner.engine, KEYS)
        are_ok.append(runner.run_one(command, time_ms).is_ok)
    assert are_ok[2:] == [True, True]
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_short_transaction_after_the_log_was_disabled_is_not_a_reader() -> None:
    runner = MachineRunner()
    for time_ms in (DAY_MS, 2 * DAY_MS):
        _write_twice(runner, time_ms)
        assert not _validate_query(runner, time_ms)
    assert runner.machine.change_log.is_for_validation


def test_settings_of_a_kept_log_omit_the_old_documents_that_only_transactions_need() -> None:
    """A backup stores these settings, and its restore makes them permanent."""
    runner = MachineRunner()
    runner.run(commands.set_changes(ChangesAction.KEEP))
    _validate_query(runner, 1000)
    assert not runner.machine.changes.changes_info().old


@pytest.mark.parametrize("is_reader_first", [False, True])
@pytest.mark.parametrize("action", [ChangesAction.FOLLOW, ChangesAction.KEEP, ChangesAction.BORROW])
@pytest.mark.parametrize("old", [None, True])
def test_reader_keeps_its_retention_and_only_the_old_documents_that_it_requested(
    action: ChangesAction, old: bool | None, is_reader_first: bool
) -> None:
    runner, register = MachineRunner(), commands.set_changes(action, old=old)
    runner.run(*[register] * is_reader_first)
    _validate_query(runner, 1000)
    runner.run(*[register] * (not is_reader_first))
    _write_twice(runner, 2000)
    _write_twice(runner, DAY_MS // 2)
    changes = _read_changes(runner)
    assert (changes[0].time_ms, changes[-1].old is not None) == (2000, bool(old))
    assert runner.machine.change_log.is_borrowed == (action == ChangesAction.BORROW)


def _read_first_position(runner: MachineRunner) -> int:
    view = runner.machine.changes.change_view()
    assert view is not None
    with view:
        return view.first_position
