"""A build step stores the same bytes, whether the leader computes its entries or every replica does."""

from __future__ import annotations

from typing import Any

import orjson
import pytest

from raftdoc.document import id_key
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.limits import INDEX_STEP_BYTES_MAX, KIB
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.ops import decode
from raftdoc.statemachine.indexes import handlers, long_steps
from tests.statemachine.histories import MachineRunner, contents

DOCUMENTS = [
    {"_id": id, "n": id, "last": id % 11, "text": f"Word {id}", "tags": [id, 1.0, "x"][: id % 4]} for id in range(12)
]


def start_build(documents: list[Any], specification: dict[str, Any]) -> MachineRunner:
    runner = MachineRunner()
    runner.run(commands.create_many("c", [(each["_id"], orjson.dumps(each)) for each in documents], atomic=False))
    runner.run(commands.create_index("c", parse_index_definition(specification)))
    return runner


def encode_long_step(runner: MachineRunner, level: int = CLUSTER_VERSION_MAX) -> bytes:
    (build,) = runner.machine.index_work.index_builds()
    return commands.build_index(
        *build.ref, build.built_to, *runner.machine.index_work.begin_long_step(build).compute(level)
    )


@pytest.mark.parametrize("write", [[], [commands.delete("c", 7)]], ids=["current", "stale"])
@pytest.mark.parametrize(
    "specification",
    [
        {"fields": {"tags": -1, "text": 1}},
        {"fields": {"n": 1}, "unique": True},
        {"fields": {"last": 1}, "unique": True},
        {"fields": {"tags": 1}, "unique": True},
        {"fields": {"last": 1}, "prepare_unique": True},
        {"fields": {"tags": 1}, "partial": {"n": {"$gt": 2}}},
        {"fields": {"n": "hashed"}},
        {"fields": {"tags": "hashed"}},
        {"fields": {"$**": 1}},
        {"fields": {"text": "text"}},
    ],
    ids=str,
)
def test_step_with_entries_stores_the_bytes_of_the_general_path(
    monkeypatch: pytest.MonkeyPatch, specification: dict[str, Any], write: list[bytes]
) -> None:
    def build(level: int) -> object:
        runner = start_build(DOCUMENTS, specification)
        while builds := runner.machine.index_work.index_builds():
            step = encode_long_step(runner, level)
            runner.run(*(write if builds[0].built_to == id_key(5) else []), step)
        return contents(runner.engine)

    monkeypatch.setattr(long_steps, "INDEX_LONG_STEP_DOCUMENTS_MAX", 5)
    monkeypatch.setattr(long_steps, "scale_step_documents", lambda *arguments: arguments[-1])
    precomputed = build(CLUSTER_VERSION_MAX)
    monkeypatch.setattr(handlers, "try_build_batch", lambda *_: False)
    assert precomputed == build(Feature.PRECOMPUTED_STEPS - 1)


def test_replica_reads_no_document_for_a_step_with_current_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    runner = start_build(DOCUMENTS, {"fields": {"n": 1}})
    step = encode_long_step(runner)
    monkeypatch.delattr("raftdoc.statemachine.staging.StagedWrites.read_range")
    assert runner.run_one(step).data == "ready"
    assert runner.engine.precomputed_key_count == len(DOCUMENTS)


def test_step_has_the_documents_of_its_digest_even_if_writes_precede_its_computation() -> None:
    runner = start_build(DOCUMENTS, {"fields": {"n": 1}})
    (build,) = runner.machine.index_work.index_builds()
    step = runner.machine.index_work.begin_long_step(build)
    runner.run(commands.put("c", 99, b'{"_id":99}'))
    computed = step.compute(CLUSTER_VERSION_MAX)
    runner.run(commands.delete("c", 99), commands.build_index(*build.ref, build.built_to, *computed))
    assert runner.machine.index_infos("c")[0].entry_count == len(DOCUMENTS)


def test_entries_of_a_deleted_document_do_not_enter_the_log() -> None:
    runner = start_build(DOCUMENTS, {"fields": {"n": 1}})
    work = runner.machine.index_work
    (build,) = work.index_builds()
    _, entries = work.begin_long_step(build).compute(CLUSTER_VERSION_MAX)
    assert work.discard_if_stale(build.ref, entries) is not None
    runner.run(commands.delete("c", 7))
    assert work.discard_if_stale(build.ref, entries) is None


def test_step_has_entries_only_from_their_cluster_version_on() -> None:
    runner = start_build(DOCUMENTS, {"fields": {"n": 1}})
    old, new = [decode(encode_long_step(runner, Feature.PRECOMPUTED_STEPS - back)) for back in (1, 0)]
    assert (old.entries, old.level, new.level) == (None, Feature.PRECOMPUTED_STEPS - 1, Feature.PRECOMPUTED_STEPS)


@pytest.mark.parametrize(
    ("value", "is_long"), [("x" * KIB, True), ([0.25] * 2000, False)], ids=["indexed_string", "indexed_vector"]
)
@pytest.mark.parametrize("unindexed", [[], [0.25] * 2000], ids=["narrow", "wide"])
def test_long_step_is_larger_unless_the_index_reads_a_wide_document(
    monkeypatch: pytest.MonkeyPatch, value: Any, is_long: bool, unindexed: Any
) -> None:
    bytes_max = INDEX_STEP_BYTES_MAX // 16
    monkeypatch.setattr(long_steps, "INDEX_STEP_BYTES_MAX", bytes_max)
    runner = start_build([{"_id": id, "a": value, "b": unindexed} for id in range(60)], {"fields": {"a": 1}})
    (build,) = runner.machine.index_work.index_builds()
    short_stop = runner.machine.index_work.find_step_end(build, documents_max=60, bytes_max=bytes_max)
    assert (decode(encode_long_step(runner)).stop > short_stop) == is_long


@pytest.mark.parametrize(("field", "has_entries"), [("n", True), ("last", False)])
def test_step_has_no_entries_if_its_batches_share_a_unique_key(
    monkeypatch: pytest.MonkeyPatch, field: str, has_entries: bool
) -> None:
    runner = start_build(DOCUMENTS, {"fields": {field: 1, "tags": 1} if has_entries else {field: 1}, "unique": True})
    whole = encode_long_step(runner)
    monkeypatch.setattr(long_steps, "BATCH_BYTES", 1)
    assert encode_long_step(runner) == whole
    assert (decode(whole).entries is not None) == has_entries
