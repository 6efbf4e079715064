"""The MODIFY and WRITE_MANY commands: their semantics, and their determinism across replicas."""

from __future__ import annotations

from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.document import id_key
from raftdoc.errors import InvalidQuery, TooLarge, UpdateRefused
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.limits import (
    APPLY_WORK_BYTES_MAX,
    ENTRY_BYTES_MAX,
    ENTRY_WORK_BYTES_MAX,
    IDEMPOTENCY_ANSWER_BYTES_MAX,
    MIB,
)
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import (
    ATOMIC_STEPS_MAX,
    STEPS_MAX,
    BulkMode,
    ChangeKind,
    DocumentSelection,
    ReturnDocument,
    decode_results,
    error_from_reason,
)
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.histories import KEYS, MachineRunner, contents, entry
from tests.support.long import scale_example_count

INCREMENT = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
KEY_A, KEY_B = id_key("a"), id_key("b")


def read_stored(runner: MachineRunner, id: str = "a") -> Any:
    found = runner.machine.get("c", id_key(id))
    return None if found is None else orjson.loads(found.body)


@pytest.fixture
def runner() -> MachineRunner:
    made = MachineRunner()
    made.run_one(commands.put("c", "a", b'{"_id":"a","n":1,"tags":["x"]}'))
    return made


def apply_change(runner: MachineRunner, kind: ChangeKind, body: Any, **more: Any) -> Outcome:
    return runner.run_one(
        commands.modify("c", update_steps.update_step(KEY_A), [update_steps.encode_change(kind, body, **more)])
    )


def test_update_operators_use_the_document_state_at_apply_time(runner: MachineRunner) -> None:
    outcomes = runner.run(*[commands.modify("c", update_steps.update_step(KEY_A), [INCREMENT])] * 3)
    assert [outcome.revision for outcome in outcomes] == [2 << 20, 2 << 20 | 1, 2 << 20 | 2]
    assert read_stored(runner)["n"] == 4


@pytest.mark.parametrize(
    ("level", "names"), [(1, ["_id", "10", "11", "01", "02"]), (2, ["_id", "01", "02", "10", "11"])]
)
def test_order_of_new_fields_depends_on_the_cluster_version(level: int, names: list[str]) -> None:
    """Release 0.1.0 puts numeric names with a leading zero last, so replicas in a cluster with it must do the same."""
    runner = MachineRunner(level=level)
    runner.run_one(commands.put("c", "a", b'{"_id":"a"}'))
    apply_change(runner, ChangeKind.UPDATE, {"$set": {"01": 1, "02": 2, "10": 10, "11": 11}})
    assert list(read_stored(runner)) == names


def test_update_that_changes_nothing_does_not_rewrite_a_wide_document_with_an_old_number() -> None:
    """Release 0.3.0 does not, so its replicas would otherwise have other bytes and another revision."""
    runner, body = MachineRunner(level=3), b'{"_id":"a","n":1e16,"m":1,"text":"%b"}' % (b"x" * 5000)
    revision = runner.run_one(commands.put("c", "a", body)).revision
    apply_change(runner, ChangeKind.UPDATE, {"$set": {"m": 1}})
    found = runner.machine.get("c", KEY_A)
    assert found is not None
    assert (found.revision, found.body) == (revision, body)


def test_document_stored_with_an_old_number_format_is_read_and_updated_normally() -> None:
    """Some versions of the JSON library write 1e16 instead of 1e+16, and nodes with those versions stored that form."""
    runner = MachineRunner()
    runner.run_one(commands.create_index("c", parse_index_definition({"fields": {"n": 1}})))
    runner.run_one(commands.put("c", "a", b'{"_id":"a","n":1e16}'))
    apply_change(runner, ChangeKind.UPDATE, {"$set": {"n": 1e16}})
    found = runner.machine.get("c", KEY_A)
    assert found is not None
    assert found.body == b'{"_id":"a","n":1e16}'
    apply_change(runner, ChangeKind.UPDATE, {"$set": {"m": 1}})
    found = runner.machine.get("c", KEY_A)
    assert found is not None
    assert found.body == b'{"_id":"a","n":1e+16,"m":1}'
    assert recompute_digest(runner.engine, KEYS) == runner.machine.digest()


def test_changes_of_a_large_document_are_applied_a_few_at_a_time(runner: MachineRunner) -> None:
    """The cost of an update depends on the size of the document, however small the update is."""
    large = orjson.dumps({"_id": "a", "n": 1, "text": "x" * (APPLY_WORK_BYTES_MAX // 3)})
    runner.run_one(commands.put("c", "a", large))
    increment = commands.modify("c", update_steps.update_step(KEY_A), [INCREMENT])
    entries = [entry(index, [increment]) for index in range(3, 10)]
    assert [len(outcomes) for outcomes in runner.machine.apply(entries)] == [1, 1, 1]
    assert (runner.machine.applied_index, read_stored(runner)["n"]) == (5, 4)
    assert len(runner.machine.apply(entries[3:])) == 3


def test_command_weight_includes_the_size_of_the_updated_document(runner: MachineRunner) -> None:
    machine = runner.machine
    body_bytes = len(orjson.dumps(read_stored(runner)))
    for step in (update_steps.update_step(KEY_A), update_steps.delete_step(KEY_A)):
        command = commands.modify("c", step, [INCREMENT])
        assert machine.command_weight(command) - len(command) >= body_bytes
    for missing in (
        commands.modify("c", update_steps.update_step(KEY_B), [INCREMENT]),
        commands.modify("other", update_steps.update_step(KEY_A), [INCREMENT]),
    ):
        assert machine.command_weight(missing) == len(missing)
    bulk = commands.write_many("c", [update_steps.update_step(KEY_A)], [INCREMENT], mode=BulkMode.UNORDERED)
    assert machine.command_weight(bulk) == ENTRY_BYTES_MAX
    assert machine.command_weight(commands.put("c", "a", b'{"_id":"a"}')) == len(commands.put("c", "a", b'{"_id":"a"}'))


def test_command_weight_includes_the_pre_image_stored_in_the_change_log(runner: MachineRunner) -> None:
    """Otherwise one entry could add 256 maximum-size documents to the change log, which each
    replica holds in memory.
    """
    revision = runner.run_one(
        commands.put("c", "a", orjson.dumps({"_id": "a", "text": "x" * ENTRY_BYTES_MAX}))
    ).revision
    short = [
        commands.delete("c", "a"),
        commands.put("c", "a", b'{"_id":"a"}'),
        commands.put("c", "a", b'{"_id":"a"}', if_match=revision),
    ]
    runner.run_one(commands.set_changes(commands.ChangesAction.KEEP, old=False))
    assert list(map(runner.machine.command_weight, short)) == list(map(len, short))
    runner.run_one(commands.set_changes(commands.ChangesAction.KEEP, old=True))
    assert min(map(runner.machine.command_weight, short)) > ENTRY_BYTES_MAX


@pytest.mark.parametrize(("level", "codes"), [(1, ["ok"] * 10), (2, ["ok"] * 9 + ["locked"])])
def test_entry_work_budget_limits_updates_of_documents_that_grew_after_proposal(level: int, codes: list[str]) -> None:
    """The leader weighs a command before earlier entries are applied, so the document may have grown since."""
    runner = MachineRunner(level=level)
    runner.run_one(
        commands.put("c", "a", orjson.dumps({"_id": "a", "n": 0, "text": "x" * (ENTRY_WORK_BYTES_MAX // 8 - 1000)}))
    )
    changes = [
        commands.modify(
            "c", update_steps.update_step(KEY_A), [INCREMENT], idempotency=Idempotency(f"k{n}", b"f" * 16, 500)
        )
        for n in range(10)
    ]
    runner.run_one(commands.put("c", "b", orjson.dumps({"_id": "b", "n": 0, "text": "x" * (MIB // 4)})))
    # The work of earlier entries in the same apply call must not count, because replicas batch entries differently.
    before = entry(3, [commands.modify("c", update_steps.update_step(KEY_B), [INCREMENT])], level=level)
    _, outcomes = runner.machine.apply([before, entry(4, changes, level=level)])
    assert [outcome.code for outcome in outcomes] == codes
    assert runner.run_one(changes[-1]).is_ok
    assert read_stored(runner)["n"] == 10


@pytest.mark.parametrize("keeps_old", [False, True])
def test_entry_work_budget_limits_pre_images_added_to_the_change_log(keeps_old: bool) -> None:
    """The leader weighs these commands as small if the entry that turns on old documents is not applied yet."""
    runner, text = MachineRunner(), "x" * (ENTRY_WORK_BYTES_MAX // 8)
    revisions = [
        runner.run_one(commands.put("c", n, orjson.dumps({"_id": n, "text": text}))).revision for n in range(11)
    ]
    runner.run_one(commands.set_changes(commands.ChangesAction.KEEP, old=keeps_old))
    last = [
        commands.delete("c", 8, idempotency=Idempotency("k", b"f" * 16, 500)),
        commands.put("c", 9, b'{"_id":9}'),
        commands.put("c", 10, b'{"_id":10}', if_match=revisions[10]),
    ]
    ending = [*(commands.delete("c", n) for n in range(8)), *last, commands.put("c", 11, b'{"_id":11}')]
    (outcomes,) = runner.machine.apply([entry(runner.machine.applied_index + 1, ending)])
    assert [outcome.code for outcome in outcomes] == ["ok"] * 8 + ["locked" if keeps_old else "ok"] * 3 + ["ok"]
    if keeps_old:
        assert all(runner.run_one(command).is_ok for command in last)


def test_two_patches_do_not_overwrite_each_other(runner: MachineRunner) -> None:
    apply_change(runner, ChangeKind.MERGE_PATCH, {"m": {"x": 1}, "tags": None})
    apply_change(runner, ChangeKind.JSON_PATCH, [{"op": "add", "path": "/m/y", "value": 2}])
    assert read_stored(runner) == {"_id": "a", "n": 1, "m": {"x": 1, "y": 2}}


def test_change_that_changes_nothing_keeps_the_revision(runner: MachineRunner) -> None:
    outcome = apply_change(runner, ChangeKind.UPDATE, {"$set": {"n": 1}})
    assert (outcome.code, outcome.revision, outcome.data["modified"]) == ("ok", 1 << 20, False)


@pytest.mark.parametrize(("level", "is_modified"), [(1, True), (2, False)])
@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (ChangeKind.UPDATE, {"n": 2, "_id": 1}),
        (ChangeKind.UPDATE, {"$set": {"_id": 1.0}}),
        (ChangeKind.MERGE_PATCH, {"_id": 1.0}),
        (ChangeKind.JSON_PATCH, [{"op": "replace", "path": "", "value": {"n": 2, "_id": 1}}]),
    ],
)
def test_rewriting_the_id_in_an_equal_form_keeps_the_revision_from_cluster_version_2(
    kind: ChangeKind, body: Any, level: int, is_modified: bool
) -> None:
    runner = MachineRunner(level=level)
    runner.run_one(commands.put("c", 1, b'{"_id":1,"n":2}'))
    outcome = runner.run_one(
        commands.modify("c", update_steps.update_step(id_key(1)), [update_steps.encode_change(kind, body)])
    )
    assert (outcome.data["modified"], outcome.revision != 1 << 20) == (is_modified, is_modified)


@pytest.mark.parametrize(("level", "is_modified"), [(1, True), (2, False)])
@pytest.mark.parametrize("element", [100_000, 1.5, "text", {"x": [1]}])
def test_push_that_leaves_the_same_elements_is_a_no_op_from_cluster_version_2(
    element: Any, level: int, is_modified: bool
) -> None:
    """At cluster version 1, elements are compared by object identity, which holds only for values such as small
    integers.
    """
    runner = MachineRunner(level=level)
    runner.run_one(commands.put("c", "a", orjson.dumps({"_id": "a", "last": [element]})))
    outcome = apply_change(runner, ChangeKind.UPDATE, {"$push": {"last": {"$each": [element], "$slice": -1}}})
    assert (outcome.data["modified"], outcome.revision != 1 << 20) == (is_modified, is_modified)


@pytest.mark.parametrize("element", [1.0, True])
def test_push_of_an_equal_element_of_another_type_is_a_change(runner: MachineRunner, element: Any) -> None:
    apply_change(runner, ChangeKind.UPDATE, {"$set": {"last": [1]}})
    apply_change(runner, ChangeKind.UPDATE, {"$push": {"last": {"$each": [element], "$slice": -1}}})
    assert repr(read_stored(runner)["last"]) == repr([element])


@pytest.mark.parametrize(
    ("kind", "body", "code", "reason"),
    [
        (
            ChangeKind.UPDATE,
            {"$inc": {"tags": 1}},
            "update_refused",
            {"pointer": "/update/$inc/tags", "mongo_code": 14},
        ),
        (ChangeKind.UPDATE, {"$set": {"_id": 2}}, "update_refused", {"pointer": "/update", "mongo_code": 66}),
        (ChangeKind.JSON_PATCH, [{"op": "test", "path": "/n", "value": 2}], "patch_conflict", {"pointer": "/0"}),
        (ChangeKind.JSON_PATCH, [{"op": "remove", "path": "/_id"}], "patch_conflict", {"pointer": "/_id"}),
        (ChangeKind.MERGE_PATCH, {"$uuid": 1}, "invalid_name", {"pointer": "/$uuid"}),
        (ChangeKind.MERGE_PATCH, [1], "patch_conflict", {"pointer": "/_id"}),
    ],
)
def test_rejected_update_changes_nothing_and_reports_the_reason(
    runner: MachineRunner, kind: ChangeKind, body: Any, code: str, reason: dict[str, Any]
) -> None:
    before = contents(runner.engine)
    outcome = apply_change(runner, kind, body)
    assert outcome.code == code
    assert reason.items() <= outcome.data.items()
    assert [pair for pair in contents(runner.engine) if b'"_id"' in pair[1]] == [p for p in before if b'"_id"' in p[1]]
    error = error_from_reason(outcome.code, outcome.data)
    assert (error.code, error.pointer) == (code, reason["pointer"])


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (ChangeKind.JSON_PATCH, [{"op": "add", "path": "/a" * depth, "value": {}} for depth in range(1, 400)]),
        (ChangeKind.JSON_PATCH, [{"op": "add", "path": "/_id" + "/a" * depth, "value": {}} for depth in range(400)]),
        (
            ChangeKind.JSON_PATCH,
            [{"op": "add", "path": "/a" * depth, "value": {}} for depth in range(1, 400)]
            + [{"op": "copy", "from": "/a", "path": "/b"}],
        ),
        (ChangeKind.UPDATE, {"$set": {".".join("a" * 100): {"b": {"c": [[[]]]}}}}),
    ],
)
def test_update_that_nests_a_document_too_deeply_is_rejected(
    runner: MachineRunner, kind: ChangeKind, body: Any
) -> None:
    assert apply_change(runner, kind, body).code == "invalid_document"
    assert read_stored(runner) == {"_id": "a", "n": 1, "tags": ["x"]}


def test_guard_filter_is_evaluated_at_apply_time(runner: MachineRunner) -> None:
    take = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": -1}}, guard={"n": {"$gte": 1}})
    outcomes = runner.run(*[commands.modify("c", update_steps.update_step(KEY_A), [take])] * 2)
    assert [outcome.code for outcome in outcomes] == ["ok", "document_not_found"]
    assert read_stored(runner)["n"] == 0


def test_expected_revision_guards_every_kind_of_step(runner: MachineRunner) -> None:
    steps = [
        update_steps.update_step(KEY_A, expected=5),
        update_steps.delete_step(KEY_A, expected=5),
        update_steps.replace_step(KEY_A, b'{"_id":"a"}', expected=5),
    ]
    outcome = runner.run_one(commands.write_many("c", steps, [INCREMENT], mode=BulkMode.UNORDERED))
    assert [result.code for result in decode_results(outcome.data["results"])] == ["precondition_failed"] * 3


def test_upsert_makes_the_document_at_apply_and_only_once(runner: MachineRunner) -> None:
    step = update_steps.update_step(KEY_B, base=b'{"_id":"b","n":5}')
    outcomes = runner.run(*[commands.modify("c", step, [INCREMENT])] * 2)
    assert [outcome.created for outcome in outcomes] == [True, False]
    assert read_stored(runner, "b") == {"_id": "b", "n": 7}


def test_upsert_whose_guard_fails_on_an_existing_id_is_a_duplicate_key_error(runner: MachineRunner) -> None:
    guarded = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}}, guard={"n": 9})
    step = update_steps.update_step(KEY_A, base=b'{"_id":"a","n":9}')
    assert runner.run_one(commands.modify("c", step, [guarded])).code == "duplicate_key"


@pytest.mark.parametrize(("expected", "old_code"), [(None, "duplicate_key"), (0, "precondition_failed")])
def test_invalid_upsert_of_an_existing_id_reports_its_update_from_cluster_version_7_on(
    expected: int | None, old_code: str
) -> None:
    guarded = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}}, guard={"n": "one"})
    step = update_steps.update_step(KEY_A, expected=expected, base=b'{"_id":"a","n":"one"}')
    for level, code in ((6, old_code), (7, UpdateRefused.code)):
        runner = MachineRunner(level=level)
        runner.run_one(commands.put("c", "a", b'{"_id":"a","n":1}'))
        assert runner.run_one(commands.modify("c", step, [guarded])).code == code


def test_current_date_uses_the_log_time(runner: MachineRunner) -> None:
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$currentDate": {"at": True}})
    runner.run_one(commands.modify("c", update_steps.update_step(KEY_A), [change]), time_ms=1_700_000_000_123)
    assert read_stored(runner)["at"] == {"$date": "2023-11-14T22:13:20.123Z"}


def test_find_and_modify_returns_the_document_before_or_after_the_update(runner: MachineRunner) -> None:
    step = update_steps.update_step(KEY_A)
    before = runner.run_one(commands.modify("c", step, [INCREMENT], answer=ReturnDocument.BEFORE)).data["document"]
    after = runner.run_one(commands.modify("c", step, [INCREMENT], answer=ReturnDocument.AFTER)).data["document"]
    assert (orjson.loads(before)["n"], orjson.loads(after)["n"]) == (1, 3)


def test_large_result_with_an_idempotency_key_is_rejected_at_cluster_version_1() -> None:
    runner = MachineRunner(level=1)
    runner.run_one(commands.put("c", "b", b'{"_id":"b","text":"%b"}' % (b"x" * IDEMPOTENCY_ANSWER_BYTES_MAX)))
    step = update_steps.delete_step(KEY_B)
    key = Idempotency("k", b"p" * 16)
    refused = runner.run_one(commands.modify("c", step, answer=ReturnDocument.BEFORE, idempotency=key))
    assert refused.code == "too_large"
    assert read_stored(runner, "b") is not None
    assert runner.run_one(commands.modify("c", step, answer=ReturnDocument.BEFORE)).code == "ok"


def test_document_over_the_size_limit_of_the_command_is_rejected(runner: MachineRunner) -> None:
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"text": "x" * 100}})
    outcome = runner.run_one(commands.modify("c", update_steps.update_step(KEY_A), [change], bytes_max=90))
    assert (outcome.code, outcome.data["limit"]) == ("too_large", 90)


def _three_steps() -> list[update_steps.WriteStep]:
    return [
        update_steps.insert_step("b", b'{"_id":"b"}'),
        update_steps.insert_step("a", b'{"_id":"a"}'),
        update_steps.delete_step(KEY_A),
    ]


@pytest.mark.parametrize(
    ("mode", "codes", "left"),
    [
        (BulkMode.UNORDERED, ["ok", "duplicate_key", "ok"], {"b"}),
        (BulkMode.ORDERED, ["ok", "duplicate_key"], {"a", "b"}),
    ],
)
def test_rejected_step_stops_later_steps_only_in_ordered_mode(
    runner: MachineRunner, mode: BulkMode, codes: list[str], left: set[str]
) -> None:
    outcome = runner.run_one(commands.write_many("c", _three_steps(), mode=mode, resume=b"here"))
    assert [result.code for result in decode_results(outcome.data["results"])] == codes
    assert outcome.data["resume"] == b"here"
    assert {name for name in "ab" if read_stored(runner, name)} == left


def test_atomic_steps_are_all_done_or_none(runner: MachineRunner) -> None:
    before = runner.machine.digest()["c"]
    outcome = runner.run_one(commands.write_many("c", _three_steps(), mode=BulkMode.ATOMIC))
    assert (outcome.code, outcome.data["position"]) == ("duplicate_key", 1)
    assert runner.machine.digest()["c"] == before
    assert runner.machine.digest() == recompute_digest(runner.engine, KEYS)


def test_lost_revision_race_is_not_recorded_under_the_idempotency_key(runner: MachineRunner) -> None:
    key = Idempotency("k", b"p" * 16)
    stale = update_steps.update_step(KEY_A, expected=5)
    for command in (
        commands.modify("c", stale, [INCREMENT], aim=DocumentSelection.FOUND, idempotency=key),
        commands.write_many("c", [stale], [INCREMENT], mode=BulkMode.ATOMIC, resume=b"", idempotency=key),
    ):
        assert runner.run_one(command).code == "precondition_failed"
        assert runner.machine.request_outcome("k") is None
    again = update_steps.update_step(KEY_A, expected=1 << 20)
    assert runner.run_one(commands.modify("c", again, [INCREMENT], aim=DocumentSelection.FOUND, idempotency=key)).is_ok
    assert runner.run_one(
        commands.modify("c", stale, [INCREMENT], aim=DocumentSelection.FOUND, idempotency=key)
    ).replayed


def test_filter_without_a_match_is_recorded_and_replayed_as_success(runner: MachineRunner) -> None:
    for number, step in enumerate(
        (update_steps.update_step(KEY_B), update_steps.delete_step(KEY_B), update_steps.update_step(KEY_A, change=1))
    ):
        key = Idempotency(f"k{number}", b"p" * 16)
        changes = [INCREMENT, update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}}, guard={"n": 99})]
        command = commands.modify("c", step, changes, aim=DocumentSelection.FILTERED, idempotency=key)
        outcome, again = runner.run_one(command), runner.run_one(command)
        assert (outcome.code, outcome.revision, outcome.data) == ("ok", 0, {"results": (), "resume": None})
        assert again.replayed
        assert again.is_ok


def test_absent_document_is_recorded_as_not_found_unless_it_was_created_meanwhile(runner: MachineRunner) -> None:
    key = Idempotency("k", b"p" * 16)

    def delete_if_absent_command(id_key: bytes) -> bytes:
        step = update_steps.delete_step(id_key, expected=0)
        return commands.modify("c", step, aim=DocumentSelection.ABSENT, idempotency=key)

    assert runner.run_one(delete_if_absent_command(KEY_A)).code == "precondition_failed"
    assert runner.machine.request_outcome("k") is None
    assert [runner.run_one(delete_if_absent_command(KEY_B)).code for _ in range(2)] == ["document_not_found"] * 2
    assert runner.machine.request_outcome("k") is not None


def test_client_revision_mismatch_is_recorded_and_replayed(runner: MachineRunner) -> None:
    key = Idempotency("k", b"p" * 16)
    stale = commands.modify("c", update_steps.update_step(KEY_A, expected=5), [INCREMENT], idempotency=key)
    assert [runner.run_one(stale).replayed for _ in range(2)] == [False, True]


def _growing_documents(count: int, bytes_each: int) -> tuple[list[update_steps.WriteStep], list[Any]]:
    items = [commands.put("g", f"{number}", b'{"_id":"%d"}' % number) for number in range(count)]
    grow = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"text": "x" * bytes_each}})
    return items, [[update_steps.update_step(id_key(f"{number}")) for number in range(count)], [grow]]


def test_chunk_defers_steps_over_its_write_budget_to_the_next_chunk(runner: MachineRunner) -> None:
    items, (steps, changes) = _growing_documents(6, 600_000)
    runner.run(*items)
    outcome = runner.run_one(commands.write_many("g", steps, changes, mode=BulkMode.UNORDERED, resume=b""))
    codes = [result.code for result in decode_results(outcome.data["results"])]
    assert codes == ["ok"] * 4 + ["precondition_failed"] * 2


def test_atomic_command_that_writes_too_much_is_rejected(runner: MachineRunner) -> None:
    items, (steps, changes) = _growing_documents(20, 1_000_000)
    runner.run(*items)
    before = runner.machine.digest()["g"]
    assert runner.run_one(commands.write_many("g", steps, changes, mode=BulkMode.ATOMIC)).code == "too_large"
    assert runner.machine.digest()["g"] == before


def test_write_many_limits_its_number_of_steps() -> None:
    for mode, steps_max in ((BulkMode.ORDERED, STEPS_MAX), (BulkMode.ATOMIC, ATOMIC_STEPS_MAX)):
        commands.write_many("c", [update_steps.delete_step(KEY_A)] * steps_max, mode=mode)
        with pytest.raises(TooLarge):
            commands.write_many("c", [update_steps.delete_step(KEY_A)] * (steps_max + 1), mode=mode)


def test_largest_outcomes_fit_in_an_idempotency_record() -> None:
    runner = MachineRunner()
    items = [update_steps.insert_step(f"{number:04}", b'{"_id":"%04d"}' % number) for number in range(ATOMIC_STEPS_MAX)]
    key = Idempotency("atomic", b"p" * 16)
    assert runner.run_one(commands.write_many("c", items, mode=BulkMode.ATOMIC, idempotency=key)).is_ok
    long = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"é" * 190: "x"}})
    steps = [update_steps.update_step(id_key("0000"))] * STEPS_MAX
    key = Idempotency("refused", b"p" * 16)
    assert runner.run_one(commands.write_many("c", steps, [long], mode=BulkMode.UNORDERED, idempotency=key)).is_ok


def test_modify_distinguishes_a_missing_collection_from_a_missing_document() -> None:
    runner = MachineRunner()
    assert (
        runner.run_one(commands.modify("c", update_steps.update_step(KEY_A), [INCREMENT])).code
        == "collection_not_found"
    )
    outcome = runner.run_one(commands.write_many("c", [update_steps.delete_step(KEY_A)], mode=BulkMode.UNORDERED))
    assert [result.code for result in decode_results(outcome.data["results"])] == ["document_not_found"]


def test_error_is_reconstructed_from_its_stored_reason() -> None:
    error = error_from_reason("invalid_query", {"detail": "why", "pointer": "/update", "mongo_code": 9})
    assert isinstance(error, InvalidQuery)
    assert (error.mongo_code, error.detail) == (9, "why")


UPDATES = [
    {"$inc": {"n": 1}},
    {"$push": {"tags": {"$each": ["b", "a"], "$sort": 1, "$slice": 4}}},
    {"$set": {"deep.er.0": 1}},
    {"$pull": {"tags": {"$gte": "b"}}},
    {"$mul": {"n": {"$numberDecimal": "1.1"}}},
    {"$unset": {"n": ""}},
    {"$currentDate": {"at": True}},
    {"n": "replaced"},
]
_keys = st.sampled_from(["a", "b", "c"]).map(id_key)
_steps = st.one_of(
    st.builds(update_steps.update_step, _keys, change=st.integers(0, 1), base=st.none() | st.just(b'{"_id":"a"}')),
    st.builds(update_steps.delete_step, _keys, expected=st.none() | st.integers(0, 3).map(lambda index: index << 20)),
    st.builds(update_steps.insert_step, st.sampled_from("abc"), st.just(b'{"_id":"a"}')).filter(
        lambda s: s[1] == id_key("a")
    ),
)
_changes = st.lists(
    st.builds(
        update_steps.encode_change,
        st.just(ChangeKind.UPDATE),
        st.sampled_from(UPDATES),
        guard=st.sampled_from([None, {"n": {"$exists": True}}]),
    ),
    min_size=2,
    max_size=2,
)
_requests = st.none() | st.sampled_from("xyz").map(lambda key: Idempotency(key, b"p" * 16))
_commands = st.one_of(
    st.builds(
        lambda key, changes, request: commands.modify("c", update_steps.update_step(key), changes, idempotency=request),
        _keys,
        _changes,
        _requests,
    ),
    st.builds(
        lambda steps, changes, mode, request: commands.write_many("c", steps, changes, mode=mode, idempotency=request),
        st.lists(_steps, max_size=5).map(lambda steps: [s for s in steps if s[-1] != b'{"_id":"a"}' or s[1] == KEY_A]),
        _changes,
        st.sampled_from(list(BulkMode)),
        _requests,
    ),
    st.sampled_from("abc").map(lambda id: commands.put("c", id, b'{"_id":"%b","n":1,"tags":["c"]}' % id.encode())),
)


@settings(max_examples=scale_example_count(200), deadline=None)
@given(st.lists(st.lists(_commands, max_size=4), min_size=1, max_size=8), st.data())
def test_same_entries_store_the_same_bytes_however_they_are_batched(
    batches: list[list[bytes]], data: st.DataObject
) -> None:
    entries = [entry(index, batch, 1_000 + index) for index, batch in enumerate(batches, start=1)]
    whole, cut = MemoryEngine(), MemoryEngine()
    one = DatabaseMachine(whole, KEYS)
    outcomes = one.apply(entries)
    other, again = DatabaseMachine(cut, KEYS), []
    while other.applied_index < len(entries):
        stop = other.applied_index + data.draw(st.integers(1, 3))
        again += other.apply(entries[other.applied_index : stop])
        other = DatabaseMachine(cut, KEYS)
    assert again == outcomes
    assert contents(whole) == contents(cut)
    assert one.digest() == other.digest() == recompute_digest(cut, KEYS)


@settings(max_examples=scale_example_count(100), deadline=None)
@given(st.lists(st.tuples(st.sampled_from("xyz"), st.sampled_from(["a", "b"])), max_size=20))
def test_retry_under_one_key_is_never_done_twice(sent: list[tuple[str, str]]) -> None:
    runner = MachineRunner()
    runner.run(*[commands.put("c", id, b'{"_id":"%b","n":0}' % id.encode()) for id in ("a", "b")])
    done: dict[str, str] = {}
    for key, id_ in sent:
        request = Idempotency(key, id_.encode() * 16)
        outcome = runner.run_one(
            commands.modify("c", update_steps.update_step(id_key(id_)), [INCREMENT], idempotency=request)
        )
        assert outcome.replayed == (done.get(key) == id_)
        assert (outcome.code == "key_reused") == (done.setdefault(key, id_) != id_)
    for id_ in ("a", "b"):
        assert read_stored(runner, id_)["n"] == sum(first == id_ for first in done.values())


@pytest.mark.parametrize(("level", "done"), [(1, 6), (CLUSTER_VERSION_MAX, 1)])
def test_no_op_updates_count_against_the_work_budget(level: int, done: int) -> None:
    runner = MachineRunner(level=level)
    body = orjson.dumps({"_id": "a", "text": "x" * (3 << 20)})
    runner.run_one(commands.put("c", "a", body))
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$max": {"text": "a"}})
    steps = [update_steps.update_step(KEY_A)] * STEPS_MAX
    outcome = runner.run_one(commands.write_many("c", steps, [change], mode=BulkMode.UNORDERED, bytes_max=16 << 20))
    codes = [result.code for result in decode_results(outcome.data["results"])]
    assert codes == ["ok"] * done + ["over_budget"] * (STEPS_MAX - done)


IDS = [
    *[0, -0.0, False, 1, 1.0, True, "1", 2**53, 2**53 + 1, float(2**53), 0.1],
    *[{"$numberDecimal": text} for text in ("1.00", "0.1")],
    *[{"a": 1, "b": [2]}, {"a": 1.0, "b": [2.0]}, {"b": [2], "a": 1}],
]


@pytest.mark.parametrize("stored_id", IDS, ids=repr)
def test_a_step_without_a_guard_changes_the_document_that_its_filter_by_id_matches(stored_id: Any) -> None:
    runner = MachineRunner()
    runner.run_one(commands.put("c", stored_id, orjson.dumps({"_id": stored_id})))
    for id in IDS:
        plan = UpdatePlan(UpdateSpec(filter={"_id": id}, update={"$inc": {"n": 1}}), 0)
        step = plan.build_by_id_step()
        assert step is not None
        assert plan.encoded_changes() == [INCREMENT]
        assert runner.run_one(commands.modify("c", step, plan.encoded_changes())).is_ok == plan.matches(
            {"_id": stored_id}
        ), id


UPDATES = [
    {"$set": {"a": {"b": [2, 1]}}},
    {"$push": {"a.b": {"$each": [3, 0], "$sort": 1}}},
    {"$setOnInsert": {"a": {}}, "$inc": {"n": 1}},
    {"$addToSet": {"a": {"$each": [1, 1]}}},
    {"a": [1]},
    {"_id": "a", "n": 5},
]


@settings(max_examples=scale_example_count(50), deadline=None)
@given(
    st.lists(
        st.tuples(st.sampled_from(UPDATES), st.sampled_from([None, {"n": 1}]), st.text("ab", max_size=3)), max_size=8
    )
)
def test_equal_changes_in_one_command_do_what_they_do_one_by_one(runs: list[tuple[Any, Any, str]]) -> None:
    lines = [
        (id, update_steps.encode_change(ChangeKind.UPDATE, body, guard=guard))
        for body, guard, ids in runs
        for id in ids
    ]
    lines.append(("a", INCREMENT))
    changes = [change for _, change in lines]
    steps = [
        update_steps.update_step(id_key(id), change=number, base=orjson.dumps({"_id": id}))
        for number, (id, _) in enumerate(lines)
    ]
    together, apart = MachineRunner(), MachineRunner()
    results = decode_results(
        together.run_one(commands.write_many("c", steps, changes, mode=BulkMode.UNORDERED)).data["results"]
    )
    assert [each.code for each in results] == [
        apart.run_one(commands.modify("c", step, changes)).code for step in steps
    ]
    assert [read_stored(together, id) for id in "ab"] == [read_stored(apart, id) for id in "ab"]
