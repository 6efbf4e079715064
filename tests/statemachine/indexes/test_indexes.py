"""Index maintenance in the state machine: the entries always match the documents, on every replica."""

from __future__ import annotations

from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import compare, encode_json, encode_key, id_key
from raftdoc.limits import EXPIRE_BYTES_MAX, INDEXES_MAX
from raftdoc.query.indexes import keys
from raftdoc.query.indexes.keys import decode_values
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import find_differing_names, recompute_digest
from raftdoc.statemachine.indexes.maintenance import SKIPPED_DUPLICATES_MAX
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.reader import CollectionReader
from raftdoc.storage.keyspace import HEAD_BYTES, KeyKind, prefix_stop
from raftdoc.storage.memory import MemoryEngine
from tests.query.unindexable import TOO_MANY_VALUES
from tests.statemachine.histories import KEYS, MachineRunner, contents
from tests.statemachine.index_histories import (
    apply_history,
    body,
    date,
    expected_entries,
    finish_builds,
    histories,
    stored_entries,
)
from tests.support.long import scale_example_count


def create_index_command(fields: dict[str, int], **options: object) -> bytes:
    return commands.create_index("c", parse_index_definition({"name": "i", "fields": fields, **options}))


def put(id_: str, value: dict[str, Any], collection: str = "c") -> bytes:
    return commands.put(collection, id_, body(id_, value))


def run_build_step(runner: MachineRunner, documents_max: int = 100) -> str | None:
    """Apply the next step of the only running index build, and return the index state after it."""
    (found,) = runner.machine.index_work.index_builds()
    stop = runner.machine.index_work.find_step_end(found, documents_max=documents_max, bytes_max=1 << 20)
    state: str | None = runner.run_one(commands.build_index(*found.ref, found.built_to, stop)).data
    return state


def is_state_consistent(runner: MachineRunner) -> bool:
    return (
        stored_entries(runner.engine, runner.machine) == expected_entries(runner.engine)
        and find_differing_names(runner.machine.digest(), recompute_digest(runner.engine, KEYS)) == []
    )


@settings(max_examples=scale_example_count(300), deadline=None)
@given(histories)
def test_index_entries_match_a_scan_of_the_documents(history) -> None:
    engine, machine, _ = apply_history(history)
    assert stored_entries(engine, machine) == expected_entries(engine)
    assert machine.digest() == recompute_digest(engine, KEYS)
    finish_builds(machine)
    assert stored_entries(engine, machine) == expected_entries(engine)
    assert machine.digest() == recompute_digest(engine, KEYS)


@settings(max_examples=scale_example_count(200), deadline=None)
@given(histories, st.randoms(use_true_random=False))
def test_replicas_agree_however_they_batch_entries_and_restart(history, random) -> None:
    engine, machine, entries = apply_history(history)
    other = MemoryEngine()
    replica = DatabaseMachine(other, KEYS)
    start = 0
    while start < len(entries):
        stop = random.randint(start + 1, len(entries))
        replica.apply(entries[start:stop])
        if random.random() < 0.3:
            replica = DatabaseMachine(other, KEYS)
        start = stop
    assert contents(other) == contents(engine)
    assert replica.digest() == machine.digest()


@pytest.mark.parametrize("unique", [False, True])
@pytest.mark.parametrize(
    "change",
    [commands.delete("c", "a"), put("a", {"a": 2e16}), put("a", {"a": 1e16, "b": 1})],
    ids=["deleted", "changed", "kept"],
)
def test_digest_stays_correct_for_index_entries_stored_in_an_old_number_format(
    monkeypatch: pytest.MonkeyPatch, change: bytes, *, unique: bool
) -> None:
    """Release 0.1.0 stored `1e16` or `1e+16`, depending on the version of its JSON library."""
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}, unique=unique))
    monkeypatch.setattr(keys, "encode_json", lambda value: encode_json(value).replace(b"e+", b"e"))
    runner.run(put("a", {"a": 1e16}))
    monkeypatch.undo()
    runner.run(change)
    assert find_differing_names(runner.machine.digest(), recompute_digest(runner.engine, KEYS)) == []


def test_index_on_an_empty_collection_is_ready_at_once() -> None:
    runner = MachineRunner()
    assert runner.run_one(create_index_command({"a": 1})).created
    assert runner.machine.indexes("c")[0].state == "ready"
    runner.run(put("x", {"a": 1}))
    assert is_state_consistent(runner)
    assert runner.machine.index_infos("c")[0].entry_count == 1


def test_build_goes_through_the_documents_step_by_step() -> None:
    runner = MachineRunner()
    runner.run(*(put(f"d{number}", {"a": number % 3}) for number in range(10)))
    runner.run(create_index_command({"a": 1}))
    assert [run_build_step(runner, 4) for _ in range(3)] == ["building", "building", "ready"]
    assert runner.machine.index_work.index_builds() == []
    assert runner.machine.index_infos("c")[0].documents_done == 10
    assert is_state_consistent(runner)


def test_build_step_with_the_wrong_start_position_does_nothing() -> None:
    runner = MachineRunner()
    runner.run(*(put(f"d{number}", {"a": number}) for number in range(10)))
    runner.run(create_index_command({"a": 1}))
    step = commands.build_index("c", 1, 1, b"", id_key("d4"))
    assert [runner.run_one(step).data, runner.run_one(step).data] == ["building", "building"]
    assert runner.machine.index_infos("c")[0].documents_done == 4
    assert runner.run_one(commands.build_index("c", 1, 1, id_key("d5"), None)).data == "building"
    assert runner.run_one(commands.build_index("c", 1, 2, b"", None)).data is None
    assert runner.run_one(commands.build_index("d", 1, 1, b"", None)).data is None
    assert is_state_consistent(runner)


def test_step_has_fewer_documents_where_they_make_many_entries() -> None:
    runner = MachineRunner()
    runner.run(*(put(f"d{number}", {"a": list(range(10))}) for number in range(10)))
    runner.run(create_index_command({"a": 1}))
    run_build_step(runner, 2)
    (found,) = runner.machine.index_work.index_builds()
    assert runner.machine.index_work.find_step_end(found, documents_max=30, bytes_max=1 << 20) == id_key("d5")
    assert runner.machine.index_work.find_step_end(found, documents_max=5, bytes_max=1 << 20) == id_key("d3")
    assert runner.machine.index_work.find_step_end(found, documents_max=300, bytes_max=1) == id_key("d3")


def test_writes_during_a_build_are_in_the_index_in_the_end() -> None:
    runner = MachineRunner()
    runner.run(*(put(f"d{number}", {"a": number}) for number in range(6)))
    runner.run(create_index_command({"a": 1}))
    run_build_step(runner, 3)
    runner.run(put("d0", {"a": 77}), put("d5", {"a": 88}), put("d00", {"a": 99}), put("d9", {"a": 66}))
    runner.run(commands.delete("c", "d1"), commands.delete("c", "d4"))
    assert is_state_consistent(runner)
    assert run_build_step(runner) == "ready"
    assert is_state_consistent(runner)
    assert runner.machine.index_infos("c")[0].entry_count == 6


def test_unique_index_rejects_a_duplicate_and_names_the_existing_document() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1, "b": 1}, unique=True))
    runner.run(put("x", {"a": 1, "b": "é"}))
    for command in (put("y", {"a": 1.0, "b": "é"}), commands.create("c", "y", body("y", {"a": 1, "b": "é"}))):
        outcome = runner.run_one(command)
        assert outcome.code == "duplicate_key"
        assert outcome.data["index"] == "i"
        assert orjson.loads(outcome.data["key"]) == {"a": 1, "b": "é"}
        assert 'belongs to document "x"' in outcome.data["detail"]
    assert runner.machine.get("c", id_key("y")) is None
    assert is_state_consistent(runner)
    assert runner.run_one(put("x", {"a": 1.0, "b": "é"})).is_ok
    assert runner.run_one(put("x", {"a": 2, "b": "é"})).is_ok
    assert runner.run_one(put("y", {"a": 1, "b": "é"})).is_ok
    assert is_state_consistent(runner)


def test_missing_is_a_key_of_a_unique_index_but_not_of_a_sparse_one() -> None:
    for options, code in (({}, "duplicate_key"), ({"sparse": True}, "ok")):
        runner = MachineRunner()
        runner.run(create_index_command({"a": 1}, unique=True, **options))
        runner.run(put("x", {}))
        assert runner.run_one(put("y", {})).code == code


def test_index_rejection_is_replayed_for_its_idempotency_key() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}, unique=True), put("x", {"a": 1}))
    command = commands.put("c", "y", body("y", {"a": 1}), idempotency=Idempotency("k", b"f" * 16))
    first, second = runner.run_one(command), runner.run_one(command)
    assert (first.code, second.code, second.replayed) == ("duplicate_key", "duplicate_key", True)
    assert second.data == first.data


def test_documents_of_a_bulk_are_rejected_individually() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}, unique=True))
    items = [
        ("x", {"a": 1}),
        ("y", {"a": 1}),
        ("x", {"a": 3}),
        ("z", {"a": TOO_MANY_VALUES}),
        ("w", {"a": 2}),
    ]
    documents = [(id_, body(id_, value)) for id_, value in items]
    command = commands.create_many("c", documents, atomic=False, idempotency=Idempotency("k", b"f" * 16))
    first, second = runner.run_one(command), runner.run_one(command)
    assert [(code, *rest) for code, _, *rest in first.data] == [
        ("ok",), ("duplicate_key", "i"), ("duplicate_key",), ("not_indexable", "i"), ("ok",)
    ]  # fmt: skip
    assert second.replayed
    assert [tuple(item) for item in second.data] == list(first.data)
    assert is_state_consistent(runner)


def test_atomic_bulk_rejected_by_an_index_writes_nothing() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}, unique=True), put("x", {"a": 5}))
    before = runner.machine.digest()["c"], runner.machine.digest()["c#i"]
    documents = [(id_, body(id_, {"a": number})) for number, id_ in enumerate(["p", "q", "r", "s", "t", "u"])]
    outcome = runner.run_one(commands.create_many("c", documents, atomic=True))
    assert (outcome.code, outcome.data["index"], outcome.data["position"]) == ("duplicate_key", "i", 5)
    assert (runner.machine.digest()["c"], runner.machine.digest()["c#i"]) == before
    assert is_state_consistent(runner)
    assert runner.run_one(commands.create_many("c", documents[:5], atomic=True)).is_ok
    assert is_state_consistent(runner)


def named_index(name: str, fields: list[str], **options: object) -> bytes:
    definition = {"name": name, "fields": dict.fromkeys(fields, 1), **options}
    return commands.create_index("c", parse_index_definition(definition))


@pytest.mark.extended
def test_indexing_work_is_bounded_across_indexes_and_stored_documents_stay_changeable() -> None:
    runner = MachineRunner()
    for number in range(16):
        runner.run_one(put("a", {"a": [{}] * 1900}))
        runner.run_one(named_index(f"i{number}", [f"a.f{number}_{field}" for field in range(32)]))
        assert run_build_step(runner) == "ready"
    refused = runner.run_one(put("b", {"a": [{}] * 1900}))
    assert (refused.code, refused.data["mongo_code"]) == ("not_indexable", 67)
    assert runner.run_one(put("b", {"a": [{}] * 500})).code == "ok"
    assert runner.run_one(put("a", {"a": 1})).code == "ok"
    assert is_state_consistent(runner)


def test_array_is_traversed_once_for_all_fields_and_indexes() -> None:
    runner = MachineRunner()
    for number in range(64):
        runner.run_one(named_index(f"i{number}", [f"a.0.f{number}_{field}" for field in range(32)]))
    assert runner.run_one(put("a", {"a": [1] * 200_000})).code == "ok"


def test_partial_filter_comparisons_are_bounded_across_all_indexes() -> None:
    runner = MachineRunner()
    partial = {"$or": [{"a": {"$lt": [-number]}} for number in range(30)]}
    for number in range(32):
        runner.run_one(named_index(f"i{number}", [f"f{number}"], partial=partial))
    refused = runner.run_one(put("a", {"a": [[1] * 20_000]}))
    assert (refused.code, refused.data["mongo_code"]) == ("not_indexable", 67)
    assert runner.run_one(put("a", {"a": [[1] * 200]})).code == "ok"


def test_unindexable_document_is_rejected() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1, "b": 1}), put("x", {"a": [1]}))
    outcome = runner.run_one(put("x", {"a": [1], "b": [2]}))
    assert (outcome.code, outcome.data["index"], outcome.data["mongo_code"]) == ("not_indexable", "i", 171)
    assert runner.run_one(put("x", {"a": TOO_MANY_VALUES})).data["mongo_code"] == 67
    assert is_state_consistent(runner)


def test_duplicate_fails_a_unique_build_and_both_documents_are_named() -> None:
    runner = MachineRunner()
    runner.run(put("x", {"a": 1}), put("y", {"a": 2}), put("z", {"a": 1}))
    runner.run(create_index_command({"a": 1}, unique=True))
    assert run_build_step(runner) == "failed"
    (info,) = runner.machine.index_infos("c")
    assert info.definition.state == "failed"
    assert '"z"' in info.failure
    assert '"x"' in info.failure
    runner.run(commands.sweep(100))
    assert list(runner.engine.scan(*KEYS.kind_range(KeyKind.INDEX))) == []
    assert is_state_consistent(runner)


@pytest.mark.parametrize("level", [1, 2])
def test_duplicate_written_during_a_unique_build_fails_the_build_not_the_write(level: int) -> None:
    runner = MachineRunner(level=level)
    runner.run(*(put(f"d{number}", {"a": number}) for number in range(6)))
    runner.run(create_index_command({"a": 1}, unique=True))
    run_build_step(runner, 3)
    assert runner.run_one(put("d1", {"a": 0})).is_ok
    if level > 1:
        assert run_build_step(runner) == "failed"
    (info,) = runner.machine.index_infos("c")
    assert (info.definition.state, info.entry_count) == ("failed", 0)
    assert '"d1"' in info.failure
    assert '"d0"' in info.failure
    runner.run(put("d1", {"a": 7}))
    assert runner.run_one(create_index_command({"a": 1}, unique=True)).created
    assert run_build_step(runner) == "ready"
    assert is_state_consistent(runner)


def test_duplicates_that_are_gone_before_the_build_ends_do_not_fail_it() -> None:
    runner = MachineRunner()
    runner.run(*(put(f"d{number}", {"a": number % 5}) for number in range(7)))
    runner.run(create_index_command({"a": 1}, unique=True))
    assert run_build_step(runner, 6) == "building"
    runner.run(put("d1", {"a": 2}), put("d3", {"a": [3, 4]}))
    assert is_state_consistent(runner)
    again = MachineRunner(DatabaseMachine(runner.engine, KEYS), runner.engine)
    again.run(put("d0", {"a": 7}), put("d2", {"a": 8}), commands.delete("c", "d4"), put("d6", {"a": 9}))
    assert is_state_consistent(again)
    assert run_build_step(again) == "ready"
    assert is_state_consistent(again)
    assert again.run_one(put("d5", {"a": 9})).code == "duplicate_key"


def test_many_duplicates_fail_a_unique_build_at_once() -> None:
    runner = MachineRunner()
    runner.run(*(put(f"d{number:03}", {"a": 1}) for number in range(SKIPPED_DUPLICATES_MAX + 3)))
    runner.run(create_index_command({"a": 1}, unique=True))
    assert run_build_step(runner, SKIPPED_DUPLICATES_MAX + 1) == "building"
    assert run_build_step(runner, 1) == "failed"


def test_recreating_an_index_is_a_no_op_and_a_different_one_with_its_name_conflicts() -> None:
    runner = MachineRunner()
    first, again, other = runner.run(
        create_index_command({"a": 1}), create_index_command({"a": 1}), create_index_command({"a": -1})
    )
    assert (first.created, again.code, again.created, other.code) == (True, "ok", False, "conflict")
    renamed = commands.create_index("c", parse_index_definition({"name": "j", "fields": {"a": 1}}))
    assert runner.run_one(renamed).code == "conflict"


def test_number_of_indexes_is_bounded() -> None:
    runner = MachineRunner()
    definitions = [parse_index_definition({"fields": {f"f{number}": 1}}) for number in range(INDEXES_MAX + 1)]
    outcomes = runner.run(*(commands.create_index("c", definition) for definition in definitions))
    assert [outcome.code for outcome in outcomes[-2:]] == ["ok", "limit_reached"]


def test_dropped_index_is_gone_at_once_and_its_entries_later() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}), *(put(f"d{number}", {"a": number}) for number in range(10)))
    assert runner.run_one(commands.drop_index("c", "nope")).code == "index_not_found"
    assert runner.run_one(commands.drop_index("nope", "i")).code == "collection_not_found"
    assert runner.run_one(commands.drop_index("c", "i")).is_ok
    assert runner.machine.indexes("c") == ()
    assert runner.machine.needs_sweep(0)
    runner.run_one(create_index_command({"a": 1}))
    assert [definition.id for definition in runner.machine.indexes("c")] == [2]
    assert not runner.machine.needs_sweep(0)
    assert run_build_step(runner) == "ready"
    assert is_state_consistent(runner)


def test_dropping_a_collection_removes_its_index_entries() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}), *(put(f"d{number}", {"a": number}) for number in range(10)))
    runner.run(commands.drop_collection("c"))
    runner.run(commands.sweep(100))
    assert list(runner.engine.scan(*KEYS.kind_range(KeyKind.INDEX))) == []
    assert list(runner.engine.scan(*KEYS.kind_range(KeyKind.DOCUMENT))) == []


def test_what_was_dropped_is_removed_in_the_same_order_after_a_restart() -> None:
    runner = MachineRunner()
    runner.run(*(put(f"d{number}", {}, name) for name in ("c1", "c2") for number in range(400)))
    runner.run(commands.drop_collection("c2"))
    runner.run(commands.drop_collection("c1"))
    other = MemoryEngine()
    other.write(dict(contents(runner.engine)))
    restarted = MachineRunner(DatabaseMachine(other, KEYS), other)
    for machine in (runner, restarted):
        machine.run(commands.sweep(10))
    assert contents(other) == contents(runner.engine)


def test_multikey_flag_is_permanent() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1, "b": 1}), put("x", {"a": [1, 2]}))
    assert runner.machine.indexes("c")[0].multikey_paths == (True, False)
    runner.run(put("x", {"a": 1}))
    machine = DatabaseMachine(runner.engine, KEYS)
    assert machine.indexes("c")[0].multikey_paths == (True, False)
    assert machine.digest() == runner.machine.digest()


@pytest.mark.parametrize("direction", [1, -1])
def test_expired_documents_are_deleted_by_log_time(direction) -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"t": direction}, expire_after_s=10))
    runner.run(
        *(put(f"d{number}", {"t": date(number * 1000)}) for number in range(8)),
        put("text", {"t": "2024-05-01T12:00:00Z"}),
        put("number", {"t": 0}),
        put("none", {}),
        put("many", {"t": [date(10**9), date(2000), date(0)]}),
    )
    (ref,) = runner.machine.index_work.find_expired_indexes(12_000)
    assert runner.machine.index_work.find_expired_indexes(9_000) == []
    expire = commands.expire(*ref, 100)
    assert runner.run_one(expire, time_ms=9_999).data == 0
    assert runner.run_one(commands.expire(*ref, 2), time_ms=12_000).data <= 2
    runner.run_one(expire, time_ms=12_000)
    assert runner.run_one(expire, time_ms=12_000).data == 0
    left = {document.body for document in runner.machine.list_documents("c", limit=100, bytes_max=1 << 20)[0]}
    assert {orjson.loads(text)["_id"] for text in left} == {"d3", "d4", "d5", "d6", "d7", "text", "number", "none"}
    assert is_state_consistent(runner)


class ScanCountingEngine(MemoryEngine):
    scan_count = 0

    def scan(self, *bounds, **options):
        self.scan_count += 1
        return super().scan(*bounds, **options)


@pytest.mark.parametrize("is_written", [False, True])
def test_expiry_check_scans_few_of_the_idle_collections(is_written: bool) -> None:
    runner = MachineRunner(engine=(engine := ScanCountingEngine()))
    definition = parse_index_definition({"fields": {"t": 1}, "expire_after_s": 0})
    for name in map("c{}".format, range(100)):
        runner.run(commands.create_index(name, definition), put("late", {"t": date(60_000)}, name))
    counts = []
    for time_ms in range(0, 30_000, 200):
        if is_written:
            runner.run(put("busy", {"n": time_ms}, "c0"))
        engine.scan_count = 0
        assert not runner.machine.index_work.find_expired_indexes(time_ms)
        counts.append(engine.scan_count)
    assert max(counts[2:]) <= 10
    assert not runner.machine.index_work.find_expired_indexes(59_999)
    assert len(runner.machine.index_work.find_expired_indexes(60_000)) == 100


def test_ttl_index_built_after_an_idle_period_expires_documents_immediately() -> None:
    runner = MachineRunner()
    runner.run(put("old", {"t": date(0)}), create_index_command({"t": 1}, expire_after_s=0))
    assert not any(runner.machine.index_work.find_expired_indexes(5000) for _ in range(3))
    assert run_build_step(runner) == "ready"
    assert all(runner.machine.index_work.find_expired_indexes(5000) for _ in range(3))


def test_idle_database_does_not_scan_its_indexes_on_every_expiry_check() -> None:
    runner = MachineRunner(engine=(engine := ScanCountingEngine()))
    runner.run(create_index_command({"t": 1}, expire_after_s=0))
    runner.run(put("late", {"t": date(60_000)}))
    engine.scan_count = 0
    assert not any(runner.machine.index_work.find_expired_indexes(time_ms) for time_ms in range(0, 5000, 200))
    assert engine.scan_count <= 2
    assert (
        next(time_ms for time_ms in range(5000, 70_000, 200) if runner.machine.index_work.find_expired_indexes(time_ms))
        == 60_000
    )
    assert not runner.machine.index_work.find_expired_indexes(5000), "the clock was set back"


def test_a_document_that_is_written_after_an_idle_time_expires_at_once() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"t": 1}, expire_after_s=0))
    assert not any(runner.machine.index_work.find_expired_indexes(5000) for _ in range(3))
    runner.run(put("old", {"t": date(0)}))
    assert all(runner.machine.index_work.find_expired_indexes(5000) for _ in range(3))


@pytest.mark.parametrize("direction", [1, -1])
def test_expiry_resumes_at_the_next_index_entry(direction) -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"t": direction}, expire_after_s=10))
    runner.run(*(put(f"d{number}", {"t": date(number * 1000)}) for number in range(8)))
    (ref,) = runner.machine.index_work.find_expired_indexes(16_000)
    first, left = b"", 7
    while first := runner.machine.index_work.find_next_expired(ref, 16_000, first):
        # Each command starts at `first`, and does not rescan the entries that were already deleted.
        assert runner.run_one(commands.expire(*ref, 3, (first, 16_000)), time_ms=16_000).data == min(3, left)
        left -= min(3, left)
    assert left == 0
    (document,) = runner.machine.list_documents("c", limit=9, bytes_max=1 << 20)[0]
    assert orjson.loads(document.body)["_id"] == "d7"
    assert is_state_consistent(runner)


@pytest.mark.parametrize("direction", [1, -1])
def test_documents_do_not_expire_early_after_a_clock_was_ahead(direction) -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"t": direction}, expire_after_s=10))
    runner.run(*(put(f"d{number}", {"t": date(number * 1000)}) for number in range(8)), time_ms=10**9)
    (ref,) = runner.machine.index_work.find_expired_indexes(12_000)
    first = runner.machine.index_work.find_next_expired(ref, 12_000, b"")
    assert runner.run_one(commands.expire(*ref, 100, (first, 12_000)), time_ms=12_000).data == 3
    assert runner.machine.index_work.find_next_expired(ref, 12_000, b"") == b""


def test_bytes_expired_per_log_entry_are_bounded() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"t": 1}, expire_after_s=10))
    large = "x" * (EXPIRE_BYTES_MAX // 3)
    runner.run(*(put(f"d{number}", {"t": date(0), "a": large}) for number in range(5)))
    (ref,) = runner.machine.index_work.find_expired_indexes(12_000)
    expire = commands.expire(*ref, 100)
    assert [runner.run_one(expire, time_ms=12_000).data for _ in range(3)] == [3, 2, 0]
    assert is_state_consistent(runner)


def reader(runner: MachineRunner) -> CollectionReader:
    return runner.machine.open_reader().collection("c")


def test_index_that_is_not_ready_is_not_read() -> None:
    runner = MachineRunner()
    runner.run(put("x", {"a": 1}))
    runner.run(create_index_command({"a": 1}))
    assert reader(runner).indexes == ()
    run_build_step(runner)
    collection = reader(runner)
    assert collection.estimate(collection.indexes[0], b"", None) == 1


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("unique", [False, True])
@pytest.mark.parametrize("reverse", [False, True])
@given(st.lists(st.integers(0, 9) | st.text("ab", max_size=2), max_size=12, unique_by=repr), st.integers(0, 9))
def test_range_of_an_index_is_what_a_sorted_scan_gives(unique, reverse, numbers, edge) -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}, unique=unique))
    runner.run(*(put(f"d{position:02}", {"a": number}) for position, number in enumerate(numbers)))
    collection, key = reader(runner), encode_key(edge)
    (of,) = collection.indexes
    entries = collection.read_entries(of, [(key, None)], 100, None, reverse)[0]
    found = [decode_values(entry.value_key, entry.exact)[0] for entry in entries]
    expected = sorted((n for n in numbers if compare(n, edge) >= 0), key=encode_key, reverse=reverse)
    assert found == expected
    assert collection.estimate(of, key, None) == len(expected)
    assert collection.estimate(of, b"", prefix_stop(key)) == sum(compare(n, edge) <= 0 for n in numbers)
    assert collection.estimate(of, b"", None) == len(numbers)


@pytest.mark.parametrize("unique", [False, True])
@pytest.mark.parametrize("reverse", [False, True])
def test_index_scan_resumes_after_a_given_entry(unique, reverse) -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}, unique=unique))
    runner.run(*(put(f"d{number}", {"a": number if unique else number // 3}) for number in range(9)))
    collection = reader(runner)
    (of,) = collection.indexes
    whole = collection.read_entries(of, [(b"", None)], 100, None, reverse)[0]
    for position, entry in enumerate(whole):
        rest = collection.read_entries(of, [(b"", None)], 100, (entry.value_key, entry.id_key), reverse)[0]
        assert list(rest) == whole[position + 1 :]


def test_damaged_entry_is_found_and_named() -> None:
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}), put("x", {"a": 1}))
    ((key, value),) = runner.engine.scan(*KEYS.kind_range(KeyKind.INDEX))
    runner.engine.write({key: value + b"x"})
    assert find_differing_names(runner.machine.digest(), recompute_digest(runner.engine, KEYS)) == ["c#i"]
    runner.engine.write({key: None})
    assert find_differing_names(runner.machine.digest(), recompute_digest(runner.engine, KEYS)) == ["c#i"]


def test_entry_of_no_index_is_found_and_named_by_number() -> None:
    runner = MachineRunner()
    runner.run(put("x", {"a": 1}))
    runner.engine.write({KEYS.index_prefix(1, 9) + b"\x10": b"\x00\x01"})
    assert find_differing_names(runner.machine.digest(), recompute_digest(runner.engine, KEYS)) == ["#1#9"]


def test_digest_merges_the_indexes_of_a_collection_when_there_are_too_many(monkeypatch) -> None:
    """With one item per index, the digest of a database within the limits did not fit in a snapshot's last frame."""
    monkeypatch.setattr("raftdoc.statemachine.digest.DIGEST_NAMES_MAX", 2)
    runner = MachineRunner()
    runner.run(create_index_command({"a": 1}), create_index_command({"b": 1}, name="j"), put("x", {"a": 1, "b": 2}))
    finish_builds(runner.machine)
    assert sorted(runner.machine.digest()) == ["$meta", "$requests", "c", "c#"]
    assert is_state_consistent(runner)
    entry = next(key for key, _ in runner.engine.scan(*KEYS.range()) if key[HEAD_BYTES - 1] == KeyKind.INDEX)
    runner.engine.write({entry: None})
    assert find_differing_names(recompute_digest(runner.engine, KEYS), runner.machine.digest()) == ["c#"]
