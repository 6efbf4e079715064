"""The batched fast paths of bulk writes store the same bytes as writing the documents one by one."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import id_key
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.documents import batches, update_steps
from raftdoc.statemachine.documents.update_steps import STEPS_MAX, BulkMode, ChangeKind, WriteStep
from raftdoc.statemachine.documents.updates import StepApplier
from raftdoc.statemachine.indexes import maintenance
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.staging import StagedWrites
from tests.statemachine.histories import MachineRunner, contents
from tests.statemachine.index_histories import bodies, body, specifications
from tests.support.long import scale_example_count

OF_ANOTHER_KIND = update_steps.replace_step(id_key("absent"), body("absent", {}))
"""This step changes nothing, but it forces a bulk off the fast path, to be applied step by step."""

_flat_values = st.sampled_from([1, 1.0, 1e16, True, None, "x", "y" * 3000, {"b": 1}, {"b": 1.0}, {"$numberLong": "1"}])
flat_bodies = st.dictionaries(st.sampled_from("abn"), _flat_values)
hashed_specifications = st.fixed_dictionaries(
    {"fields": st.sampled_from([{"a": "hashed"}, {"b": 1, "a.b": "hashed"}]), "sparse": st.booleans()}
)


def create_index(**specification: Any) -> bytes:
    return commands.create_index("c", parse_index_definition(specification))


@settings(max_examples=scale_example_count(60), deadline=None)
@given(
    st.lists(specifications, min_size=1, max_size=2),
    st.lists(bodies, min_size=4, max_size=6),
    st.sampled_from([None, False, True]),
    st.sampled_from([1, 2, 3]),
)
def test_bulk_stores_the_same_data_as_its_steps_run_one_by_one(indexes, values, keeps_old, level) -> None:
    together, singly = MachineRunner(level=level), MachineRunner(level=level)
    for runner in together, singly:
        runner.run(*[create_index(**specification) for specification in indexes])
        if keeps_old is not None and level > 1:
            runner.run(commands.set_changes(commands.ChangesAction.KEEP, old=keeps_old))
    ids = [f"d{number}" for number in range(len(values))]
    inserts = [update_steps.insert_step(id_, body(id_, value)) for id_, value in zip(ids, values, strict=True)]
    deletions = [update_steps.delete_step(id_key(id_)) for id_ in ids]
    stale = update_steps.delete_step(id_key(ids[0]), expected=1)
    bulks: list[list[WriteStep]] = [inserts, inserts, [stale, *deletions[1:]], deletions, [*inserts, inserts[0]]]
    for steps in [*bulks, [*deletions, deletions[0]], inserts, deletions]:
        quick = together.run_one(commands.write_many("c", steps, [], mode=BulkMode.UNORDERED))
        plain = singly.run_one(commands.write_many("c", [*steps, OF_ANOTHER_KIND], [], mode=BulkMode.UNORDERED))
        assert (quick.revision, quick.data["results"]) == (plain.revision, plain.data["results"][:-1])
        assert contents(together.engine) == contents(singly.engine)


@pytest.mark.parametrize("row_filter", [None, b'{"a":{"$exists":true}}'], ids=["all_rows", "row_filter"])
@settings(max_examples=scale_example_count(30), deadline=None)
@given(
    st.lists(specifications, max_size=1),
    st.lists(bodies, min_size=5, max_size=7),
    st.booleans(),
    st.booleans(),
)
def test_fast_paths_of_bulks_store_the_bytes_of_the_general_path(
    row_filter, indexes, values, has_log, is_atomic
) -> None:
    items = [(f"d{number}", body(f"d{number}", value)) for number, value in enumerate(values)]
    mode = BulkMode.ATOMIC if is_atomic else BulkMode.UNORDERED
    deletions = commands.write_many("c", [update_steps.delete_step(id_key(id_)) for id_, _ in items], mode=mode)
    inserts = commands.write_many("c", [update_steps.insert_step(*item) for item in items], mode=mode)
    creations = [commands.create_many("c", some, atomic=is_atomic) for some in (items[1:], [*items, items[0]])]

    def run_commands() -> tuple[list[Outcome], object]:
        runner = MachineRunner()
        runner.run(commands.create_collection("c"), *[create_index(**specification) for specification in indexes])
        if has_log:
            runner.run(commands.set_changes(commands.ChangesAction.KEEP, old=True))
        outcomes = []
        for command in *creations, deletions, inserts, deletions:
            # The second run has no row filter, so that the next command encounters documents that the filter hides.
            outcomes += runner.run(commands.wrap_with_guards(command, lambda _: row_filter), command)
        return outcomes, contents(runner.engine)

    fast = run_commands()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Collection, "stores_only_documents", False)
        patch.setattr(batches, "BATCH_DOCUMENTS_MIN", STEPS_MAX + 1)
        assert fast == run_commands()


UPDATES: list[dict[str, Any]] = [
    {"$set": {"other": 1}},
    {"$set": {"a": 1}},
    {"$set": {"a": 1.0, "b": 1e16}},
    {"$set": {"b": [1, 2]}},
    {"$set": {"_id": "d0"}},
    {"$set": {"other": {"$numberLong": "5000000000"}}},
    {"$set": {"other": {"$oid": "wrong"}}},
    {"$set": {"other": [1 << 63]}},
    {"$set": {"other" + ".x" * 60: json.loads("[" * 50 + "]" * 50)}},
    {"$set": {"other": "x" * 200}},
    {"$inc": {"n": 1}},
    {"$inc": {"a": 1}},
    {"$unset": {"a": True}},
    {"$rename": {"n": "a"}},
    {"$push": {"a": 3}},
    {"$pop": {"a": 1}},
    {"$currentDate": {"t": True}},
    {"a": 2},
]


@settings(max_examples=scale_example_count(150), deadline=None)
@given(
    st.lists(specifications, max_size=2),
    st.lists(bodies, min_size=4, max_size=5),
    st.lists(st.sampled_from(UPDATES), min_size=1, max_size=4),
    st.sampled_from([{}, {}, {"vector": [0.25] * 1000}]),
    st.sampled_from([None, None, {"n": {"$gte": 0}}, {"n": {"$gt": 0}}]),
    st.booleans(),
)
def test_batch_of_updates_stores_the_bytes_of_the_general_path(indexes, values, updates, more, guard, has_log) -> None:
    documents = {f"d{n}": body(f"d{n}", {"n": n, **value, **more}) for n, value in enumerate(values)}
    keys, bytes_max = [*map(id_key, documents)], max(map(len, documents.values())) + 200
    steps = [*map(update_steps.update_step, keys)]
    restoring = [*map(update_steps.precomputed_update_step, keys, documents.values())]

    def run_commands() -> list[object]:
        runner = MachineRunner()
        runner.run(commands.create_collection("c", {"insertion_order": has_log}))
        runner.run(*[create_index(**specification) for specification in indexes])
        runner.run(commands.create_many("c", [*documents.items()], atomic=False))
        if has_log:
            runner.run(commands.set_changes(commands.ChangesAction.KEEP, old=True))
        changes = [update_steps.encode_change(ChangeKind.UPDATE, update, guard=guard) for update in updates]
        bulks = [
            commands.write_many("c", steps, [each], mode=BulkMode.UNORDERED, bytes_max=bytes_max) for each in changes
        ]
        bulks.append(commands.write_many("c", restoring, mode=BulkMode.UNORDERED))
        return [(run_and_count_work(runner, bulk), contents(runner.engine)) for bulk in bulks]

    fast = run_commands()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batches, "BATCH_DOCUMENTS_MIN", STEPS_MAX + 1)
        assert fast == run_commands()


@settings(max_examples=scale_example_count(25), deadline=None)
@given(
    st.lists(specifications, max_size=2),
    st.lists(bodies, min_size=5, max_size=5),
    st.lists(bodies, min_size=5, max_size=5),
    st.booleans(),
)
def test_transaction_in_batches_stores_the_bytes_of_the_general_path(indexes, old, new, has_log) -> None:
    ids = [f"d{n}" for n in range(5)]
    inserts = [("c", update_steps.insert_step(id_, body(id_, value))) for id_, value in zip(ids, old, strict=True)]
    changes = [
        ("c", update_steps.precomputed_update_step(id_key(id_), body(id_, value)))
        for id_, value in zip(ids, new, strict=True)
    ]
    deletions = [("c", update_steps.delete_step(id_key(id_))) for id_ in ids]
    transactions = [*inserts, *changes, inserts[0]], inserts, [*changes, *deletions, *inserts], [*deletions, *changes]

    def run_commands(steps_min: int) -> list[object]:
        runner = MachineRunner()
        runner.run(commands.create_collection("c", {"insertion_order": has_log}))
        runner.run(*[create_index(**specification) for specification in indexes])
        if has_log:
            runner.run(commands.set_changes(commands.ChangesAction.KEEP, old=True))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftdoc.statemachine.documents.updates.COMMIT_BATCH_STEPS_MIN", steps_min)
            return [
                (run_and_count_work(runner, commands.transaction([], writes)), contents(runner.engine))
                for writes in transactions
            ]

    assert run_commands(1) == run_commands(STEPS_MAX)


@settings(max_examples=scale_example_count(150), deadline=None)
@given(
    st.lists(specifications | hashed_specifications, min_size=1, max_size=3),
    st.lists(st.tuples(st.sampled_from("xyz"), st.none() | bodies | flat_bodies | flat_bodies), max_size=12),
)
def test_fast_path_for_scalar_entries_stores_the_bytes_of_the_general_path(indexes, writes) -> None:
    sent = [
        commands.put("c", id_, body(id_, value))
        if value is not None
        else commands.write_many("c", [update_steps.delete_step(id_key(id_))], mode=BulkMode.UNORDERED)
        for id_, value in writes
    ]

    def run_commands() -> list[object]:
        runner = MachineRunner()
        runner.run(commands.create_collection("c"), *[create_index(**specification) for specification in indexes])
        return [(run_and_count_work(runner, command), contents(runner.engine)) for command in sent]

    fast = run_commands()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(maintenance, "_try_update_scalar_entries", lambda *_: False)
        assert fast == run_commands()


def run_and_count_work(runner: MachineRunner, command: bytes) -> tuple[Outcome, list[tuple[int, ...]]]:
    """Return a command's outcome, and the counters by which its entry would defer later work."""
    finish, counters = StagedWrites.finish, []

    def record_counters(staged: StagedWrites) -> None:
        counters.append((staged.work_bytes, staged.work_keys, staged.index_bytes))
        finish(staged)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StagedWrites, "finish", record_counters)
        return runner.run_one(command), counters


@pytest.mark.parametrize("update", [{"$set": {"other": 1}}, {"$inc": {"n": 4}}, {"$push": {"tags": 3}}])
@pytest.mark.parametrize("vector", [[], [0.25] * 2000], ids=["narrow", "wide"])
def test_ordinary_updates_take_the_batched_path(monkeypatch: pytest.MonkeyPatch, update: Any, vector: Any) -> None:
    runner, ids = MachineRunner(), [f"d{n}" for n in range(4)]
    runner.run(create_index(fields={"n": 1}, unique=True), create_index(fields={"tags": 1}))
    documents = [(id_, body(id_, {"n": n, "tags": [1, 2], "vector": vector})) for n, id_ in enumerate(ids)]
    runner.run(commands.create_many("c", documents, atomic=False))
    monkeypatch.delattr(StepApplier, "apply_step")
    steps, change = (
        [update_steps.update_step(id_key(id_)) for id_ in ids],
        update_steps.encode_change(ChangeKind.UPDATE, update),
    )
    assert runner.run_one(commands.write_many("c", steps, [change], mode=BulkMode.UNORDERED)).revision


def test_batch_of_updates_rejects_a_document_that_shrinks_below_its_indexing_work() -> None:
    runner, ids = MachineRunner(), [f"d{n}" for n in range(4)]
    runner.run(create_index(name="i", fields={f"a.f{number}": 1 for number in range(32)}))
    runner.run(*[commands.put("c", id_, body(id_, {})) for id_ in ids])
    runner.run(commands.put("c", ids[0], body(ids[0], {"a": [{"f0": 1}] * 2500, "pad": "x" * 100_000})))
    steps = [update_steps.update_step(id_key(id_)) for id_ in ids]
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$unset": {"pad": True}})
    outcome = runner.run_one(commands.write_many("c", steps, [change], mode=BulkMode.UNORDERED))
    assert [each.code for each in update_steps.decode_results(outcome.data["results"])] == [
        "not_indexable",
        *["ok"] * 3,
    ]


@pytest.mark.parametrize(
    ("before", "after"),
    [(1, 1.0), (1, True), (0.0, -0.0), ({"b": 1, "c": 2}, {"c": 2, "b": 1}), ([1], [1.0])],
)
def test_update_to_a_value_equal_only_in_python_changes_the_index_entry(before, after) -> None:
    changed, direct = MachineRunner(), MachineRunner()
    changed.run(create_index(name="i", fields={"a": 1}), commands.put("c", "d", body("d", {"a": before})))
    direct.run(create_index(name="i", fields={"a": 1}))
    for runner in changed, direct:
        runner.run(commands.put("c", "d", body("d", {"a": after})))
    assert changed.machine.digest()["c#i"] == direct.machine.digest()["c#i"]


def test_unchanged_array_counts_toward_the_indexing_limit_when_a_document_shrinks() -> None:
    runner, elements = MachineRunner(), [{"f0": 1}] * 2500
    runner.run(create_index(name="i", fields={f"a.f{number}": 1 for number in range(32)}))
    assert runner.run_one(commands.put("c", "d", body("d", {"a": elements, "pad": "x" * 100_000}))).is_ok
    assert runner.run_one(commands.put("c", "d", body("d", {"a": elements}))).code == "not_indexable"
