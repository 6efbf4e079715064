"""The undo log restores every recent state of a shard, whichever path of apply has written its documents."""

from __future__ import annotations

from contextlib import closing
from random import Random
from typing import Any

import orjson
import pytest

from raftdoc.document import id_key
from raftdoc.errors import Compacted
from raftdoc.ids import Index
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.rewind import select_old_documents
from raftdoc.statemachine.changes.undo import RECORD_OVERHEAD_BYTES, TRANSACTIONS, UndoLog, UndoRecord
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind
from raftdoc.statemachine.reader import DatabaseReader
from tests.statemachine.histories import MachineRunner

INCREMENT = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}})
KINDS: dict[str, dict[str, Any]] = {
    "plain": {},
    "indexed": {},
    "ordered": {"insertion_order": True},
    "capped": {"cap_documents": 40, "cap_bytes": 10_000},
}


def start(kind: str) -> MachineRunner:
    runner = MachineRunner()
    assert runner.run_one(commands.assign_shard_role(None)).is_ok
    assert runner.run_one(commands.create_collection("c", {"whole": True, **KINDS[kind]})).is_ok
    if kind == "indexed":
        assert runner.run_one(commands.create_index("c", parse_index_definition({"fields": {"n": 1}}))).is_ok
    assert runner.run_one(commands.settle_collections(runner.machine.applied_index, ["c"])).is_ok
    return runner


def draw_command(random: Random, stored: list[int]) -> bytes:
    """Return a write of one or many documents. An atomic one often fails, and is rolled back."""
    count, mode = random.choice((1, 3, 40)), random.choice([*BulkMode])
    ids = random.sample(random.choice([stored or [0], range(10_000)]), min(count, len(stored) or 1))
    documents = [(id, b'{"_id":%d,"n":%d}' % (id, random.randrange(9))) for id in ids]
    steps = random.choice(
        [
            [update_steps.insert_step(*each) for each in documents],
            [update_steps.replace_step(id_key(id), text, upsert=True) for id, text in documents],
            [update_steps.update_step(id_key(id)) for id in ids],
            [update_steps.delete_step(id_key(id)) for id in ids[:20]],
        ]
    ) + [update_steps.update_step(id_key(-1))] * (random.random() < 0.2)
    new = [(id, b'{"_id":%d,"n":0}' % id) for id in random.sample(range(10_000), count)]
    return random.choice(
        [
            commands.put("c", *documents[0]),
            commands.create_many("c", new, atomic=mode == BulkMode.ATOMIC),
            commands.transaction([], [("c", step) for step in steps], [INCREMENT]),
            *[commands.write_many("c", steps, [INCREMENT], mode=mode)] * 2,
        ]
    )


def list_documents(reader: DatabaseReader) -> list[Any]:
    """Return the documents in their natural order."""
    found = sorted(reader.iter_after("c", b""), key=lambda each: reader.insertion_order_of("c", each[0]))
    return [orjson.loads(document.body) for _, document in found]


def read_at(machine: DatabaseMachine, index: Index) -> list[Any]:
    with closing(machine.open_draft()) as draft:
        draft.restore(select_old_documents(machine.list_undo_records(index), {"c": None}, ()))
        return list_documents(draft.reader())


@pytest.mark.parametrize("kind", KINDS)
def test_every_earlier_state_is_restored_in_its_order(kind: str) -> None:
    runner, random, states, documents = start(kind), Random(kind), {}, list[Any]()
    for _ in range(40):
        runner.run(*[draw_command(random, [each["_id"] for each in documents]) for _ in range(2)])
        with closing(runner.machine.open_reader()) as reader:
            states[runner.machine.applied_index] = documents = list_documents(reader)
    assert len({repr(each) for each in states.values()}) > 20
    for index, documents in states.items():
        assert read_at(runner.machine, index) == documents, index


def test_state_before_the_trimmed_records_is_reported_as_lost() -> None:
    runner = start("plain")
    machine, first = runner.machine, runner.machine.applied_index
    runner.run_one(commands.put("c", 1, b'{"_id":1}'))
    runner.run_one(commands.put("c", 2, b'{"_id":2}'))
    machine.undo_log.trim(Index(first + 1), machine.undo_log.byte_count)
    assert read_at(machine, Index(first + 1)) == [{"_id": 1}]
    with pytest.raises(Compacted, match="expired"):
        read_at(machine, first)


def test_lookups_agree_with_a_scan_of_the_retained_records() -> None:
    random, log, records, prepared = Random(1), UndoLog(Index(0)), list[UndoRecord](), [set[bytes]()]
    batch: list[UndoRecord] = []
    for index in map(Index, range(1, 300)):
        prepared.append({*prepared[-1]})
        for name, key in random.choices(
            [(TRANSACTIONS, b"s"), (TRANSACTIONS, b"t"), ("c", b""), ("c", b"k")], k=index % 3
        ):
            batch.append((index, name, key, b"" if key in prepared[-1] else None, 0, None))
            prepared[-1] ^= {key} if name == TRANSACTIONS else set()
        if random.random() < 0.5:
            continue
        log.append(index, batch, prepared[-1])
        records, batch = records + batch, []
        if random.random() < 0.3:
            oldest, bytes_max = Index(index - random.randrange(40)), random.randrange(40) * RECORD_OVERHEAD_BYTES
            log.trim(oldest, bytes_max)
            assert log.byte_count <= bytes_max
        assert log.byte_count == len(log.list_after(log.first_index)) * RECORD_OVERHEAD_BYTES
        for at in map(Index, range(log.first_index, index + 1)):
            later = [record for record in records if record[0] > at]
            assert (log.list_after(at), log.list_after(at, 1)) == (later, later[:1])
            assert log.list_collection_records(at) == [record for record in later if not record[2]]
            assert len(later) * RECORD_OVERHEAD_BYTES <= log.count_bytes_after(at) <= log.byte_count
            assert log.find_prepared(at, prepared[-1]) == prepared[at]
