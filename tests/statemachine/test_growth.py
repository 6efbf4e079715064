"""Apply rejects exactly the commands that would grow a group beyond its size quota."""

from __future__ import annotations

from typing import Any

import orjson
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import id_key
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.storage.keyspace import KeyKind
from tests.statemachine.histories import KEYS, MachineRunner, contents, entry

IDS, LENGTHS, NAMES = st.sampled_from("abcde"), st.integers(0, 400), st.sampled_from(["c", "d"])


def document(id: str, length: int) -> bytes:
    return orjson.dumps({"_id": id, "v": "x" * length})


def put(name: str, id: str, length: int, key: str | None = None) -> bytes:
    return commands.put(name, id, document(id, length), idempotency=key and Idempotency(key, b"f" * 16))


def insert_many(name: str, ids: list[str], length: int) -> bytes:
    return commands.create_many(name, [(id, document(id, length)) for id in ids], atomic=False)


def update(name: str, id: str, length: int) -> bytes:
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"v": ["x" * length, "y"]}})
    return commands.modify(name, update_steps.update_step(id_key(id)), [change])


def swap(name: str, old: str, new: str, length: int) -> bytes:
    steps = [update_steps.delete_step(id_key(old)), update_steps.insert_step(new, document(new, length))]
    return commands.write_many(name, steps, mode=BulkMode.UNORDERED)


def create_index(name: str) -> bytes:
    return commands.create_index(name, parse_index_definition({"name": "v", "fields": {"v": 1}}))


COMMANDS = st.one_of(
    st.builds(put, NAMES, IDS, LENGTHS),
    st.builds(insert_many, NAMES, st.lists(IDS, min_size=4, unique=True), LENGTHS),
    st.builds(update, NAMES, IDS, LENGTHS),
    st.builds(swap, NAMES, IDS, IDS, LENGTHS),
    st.builds(commands.delete, NAMES, IDS),
    st.builds(create_index, NAMES),
    st.builds(commands.drop_collection, NAMES),
)


@settings(max_examples=25)
@given(st.lists(COMMANDS | st.integers(1, 4000), min_size=8, max_size=25))
def test_a_command_is_rejected_if_and_only_if_it_would_grow_beyond_the_quota(steps: list[Any]) -> None:
    """The model is a group without a quota that gets only the accepted commands."""
    runner, accepted, quota, other_bytes = MachineRunner(), [create_index("c")], 2000, 100
    log = [*accepted, commands.set_size_limit(quota, other_bytes, 0)]
    runner.run(*log)
    for step in steps:
        if isinstance(step, int):
            quota = step
            log.append(commands.set_size_limit(quota, other_bytes, 0))
            runner.run(log[-1])
        else:
            model = MachineRunner()
            model.run(*accepted, step)
            before, wanted = runner.machine.counted_bytes, model.machine.counted_bytes
            is_rejected = runner.run_one(step).code == "quota_exceeded"
            assert is_rejected == (wanted > before and wanted + other_bytes > quota)
            assert runner.machine.counted_bytes == (before if is_rejected else wanted)
            accepted += [] if is_rejected else [step]
            log.append(step)
    assert DatabaseMachine(runner.engine, KEYS).counted_bytes == runner.machine.counted_bytes

    # A replica that applies all entries in one slice ends with the same bytes.
    replica = MachineRunner()
    entries = [entry(1, log[:2]), *[entry(index, [step]) for index, step in enumerate(log[2:], start=2)]]
    while replica.machine.applied_index < len(entries):
        replica.machine.apply(entries[replica.machine.applied_index :])
    assert contents(replica.engine) == contents(runner.engine)


def test_index_entries_count_with_their_stored_size() -> None:
    indexed, plain = MachineRunner(), MachineRunner()
    indexed.run(create_index("c"))
    empty_bytes = indexed.machine.counted_bytes
    plain.run(commands.create_collection("c"))
    empty_bytes -= plain.machine.counted_bytes
    for runner in (indexed, plain):
        runner.run(insert_many("c", [*"abcde"], 5000), update("c", "a", 3000), commands.delete("c", "b"))
    stored = sum(len(key) + len(value) for key, value in indexed.engine.scan(*KEYS.kind_range(KeyKind.INDEX)))
    assert indexed.machine.counted_bytes - plain.machine.counted_bytes == empty_bytes + stored > 18_000


def test_an_applied_write_is_replayed_and_a_rejected_one_is_not_recorded() -> None:
    runner = MachineRunner()
    first = runner.run_one(put("c", "a", 100, "first"))
    runner.run(commands.set_size_limit(1, 0, 0))
    assert runner.run_one(put("c", "a", 100, "first")) == first._replace(replayed=True)
    assert runner.run_one(put("c", "b", 100, "second")).code == "quota_exceeded"
    runner.run(commands.set_size_limit(None, 0, 0))
    assert runner.run_one(put("c", "b", 100, "second")).created


def test_a_prepared_transaction_commits_although_the_quota_is_lowered() -> None:
    def prepare(id: bytes, name: str) -> bytes:
        write = "c", update_steps.insert_step(name, document(name, 100))
        return commands.prepare(id, commands.ParticipantShare([], [write], numbers=([], [0])))

    runner = MachineRunner()
    early, late = (commands.build_transaction_id(9000, random) for random in (b"a" * 7, b"b" * 7))
    runner.run(commands.create_collection("c"), prepare(early, "a"), commands.set_size_limit(1, 0, 0))
    assert runner.run_one(prepare(late, "b")).code == "quota_exceeded"
    assert runner.run_one(commands.finish(early, is_committed=True)).is_ok
    assert runner.machine.get("c", id_key("a")) is not None
    assert not runner.machine.has_locks


def test_a_prepare_over_the_quota_writes_nothing() -> None:
    runner, write = MachineRunner(), ("c", update_steps.insert_step("a", document("a", 100)))
    runner.run(commands.create_collection("c"), commands.set_size_limit(1, 0, 0))
    before, share = runner.machine.collections(), commands.ParticipantShare([], [write], numbers=([], [0]))
    vote = runner.run_one(commands.prepare(commands.build_transaction_id(9000, bytes(7)), share))
    assert (vote.code, runner.machine.get("c", id_key("a"))) == ("quota_exceeded", None)
    assert runner.machine.collections() == before


def test_a_limit_from_an_older_catalog_is_ignored() -> None:
    runner = MachineRunner()
    runner.run(commands.set_size_limit(None, 0, 7), commands.set_size_limit(1, 0, 6))
    assert runner.run_one(put("c", "a", 1)).is_ok
