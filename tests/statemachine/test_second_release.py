"""At cluster versions 1 and 2, apply stores the same bytes and returns the same outcomes as release 0.2.0."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import msgpack
import pytest

from raftdoc.document import DocumentId, encode_json, id_key, with_id
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import ChangesAction, Op, ParticipantShare
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import (
    BulkMode,
    ChangeKind,
    DocumentSelection,
    ReturnDocument,
    WriteStep,
)
from raftdoc.statemachine.outcome import Idempotency, MultiCommandRequest
from raftdoc.statemachine.transactions import checks
from tests.statemachine.old_entries import encode_batch_at, first_version_of
from tests.statemachine.test_first_release import build_change_entries
from tests.support.releases import ROOT, release_or_skip

from .histories import KEYS, MachineRunner, uuid7
from .index_histories import FIELDS, NAMES, OPTIONS, date
from .played import replay_with_release

LEVEL = 2
ENTRY_COUNT = 150
IDS: list[DocumentId] = [*"abcdefgh", *range(24), 1.5, {"$oid": "65f0c0ffee65f0c0ffee65f0"}, {"city": "Ulm"}]
SCALARS: list[Any] = [*range(12), 1.0, -0.0, 2.5, 1e16, 1 << 62, "", "é\0名", None, True, {"$numberDecimal": "1.0"}]
SCHEMA = {"properties": {"b": {"maximum": 6}}}


class CommandGenerator:
    """Generates random commands over few ids, values and keys, so that they collide.

    It applies them to its own state machine, to know which indexes and revisions exist.
    """

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.runner = MachineRunner()
        self.time_ms = 1_000
        self._sent: list[bytes] = []
        self._transactions = [bytes(16)]
        self._revisions = [5]

    def entry(self, level: int) -> tuple[int, bytes]:
        """Return the time and the payload of the next entry."""
        self.runner.level = level
        self.time_ms += self.random.randrange(200)
        asked = [command for command in self._batch() if first_version_of(command) <= level]
        self._sent += asked
        outcomes = self.runner.run(*asked, time_ms=self.time_ms)
        self._revisions += [outcome.revision for outcome in outcomes if outcome.revision]
        return self.time_ms, encode_batch_at(asked, level)

    def _batch(self) -> list[bytes]:
        return [command for _ in range(self.random.randint(1, 4)) for command in self._commands()]

    def _commands(self) -> list[bytes]:
        draw, machine = self.random.random(), self.runner.machine
        if draw < 0.05:
            return self._sent[-self.random.randint(1, 20) :][:1]
        if draw < 0.6:
            guard = b'{"b":{"$ne":3}}' if self.random.random() < 0.1 else None
            return [commands.wrap_with_guards(self._write(), lambda _: guard)]
        if draw < 0.75:
            return [self._transaction()]
        if draw < 0.85:
            return [self._definition()]
        size = self.random.choice((1, 5, 100))
        builds = [
            commands.build_index(
                *each.ref, each.built_to, machine.index_work.find_step_end(each, documents_max=size, bytes_max=9_999)
            )
            for each in machine.index_work.index_builds()
        ]
        return [
            *builds,
            *(commands.expire(*ref, size) for ref in machine.index_work.find_expired_indexes(1 << 40)),
            commands.sweep(size),
        ]

    def _write(self) -> bytes:
        choice, name, key, id = self.random.choice, self._name(), self._key(), self.random.choice(IDS)
        match self.random.randrange(8):
            case 0 | 1:
                return commands.put(name, id, self._document(id), if_match=self._expected(), idempotency=key)
            case 2:
                return commands.create(name, id, self._document(id), idempotency=key)
            case 3:
                return commands.delete(name, id, if_match=self._expected(), idempotency=key)
            case 4:
                ids = self.random.choices([*IDS, *range(100, 400)], k=choice((1, 3, 40)))
                items = [(id, self._document(id)) for id in ids]
                return commands.create_many(name, items, atomic=choice((False, False, True)), idempotency=key)
            case 5:
                answer, aim, changes = choice(list(ReturnDocument)), choice(list(DocumentSelection)), self._changes()
                return commands.modify(name, self._step(), changes, answer=answer, aim=aim, idempotency=key)
            case _:
                steps = [self._step() for _ in range(choice((1, 3, 12)))]
                mode, resume = choice(list(BulkMode)), choice((None, None, b"r"))
                return commands.write_many(name, steps, self._changes(), mode=mode, resume=resume, idempotency=key)

    def _transaction(self) -> bytes:
        choice = self.random.choice
        checked = [(self._name(), self._check()) for _ in range(choice((0, 0, 1, 2)))]
        writes = [(choice("cddd"), self._step()) for _ in range(choice((1, 2, 4)))]
        numbers = range(len(checked)), range(len(writes))
        part = ParticipantShare(checked, writes, self._changes(), numbers, skips_missing=choice((False, True)))
        id = commands.build_transaction_id(self.time_ms + 2_000, self.random.randbytes(7))
        match self.random.randrange(9):
            case 0 | 1:
                self._transactions.append(id)
                return commands.prepare(id, part)
            case 2 | 3 | 4:
                id = self._transactions.pop() if len(self._transactions) > 1 else id
                return commands.finish(id, is_committed=self.random.random() < 0.8)
            case 5:
                key = Idempotency(f"t{self.time_ms}", b"f" * 16, 3_000)
                decide = commands.decide(id, part, results=[None] * len(writes), idempotency=key)
                return choice((decide, decide, commands.resolve(id)))
            case _:
                return commands.transaction(
                    checked, writes, part.changes, skips_missing=part.skips_missing, idempotency=self._key()
                )

    def _definition(self) -> bytes:
        choice, name = self.random.choice, self._name()
        match self.random.randrange(14):
            case 0:
                return choice((commands.drop_collection(name), commands.rename_collection(name, self._name())))
            case 1:
                return commands.drop_index(name, choice(NAMES))
            case 2:
                rules = choice(({"schema": None}, {"schema": SCHEMA}, {"schema": SCHEMA, "on_violation": "warn"}))
                return commands.set_collection(name, rules)
            case 3 | 4:
                return commands.set_changes(ChangesAction.KEEP, old=choice((False, True)), keep_ms=2_000)
            case _:
                fields = choice(FIELDS)
                index = {"name": choice(NAMES), "fields": fields, **choice(OPTIONS)}
                # A cross-group transaction cannot write to a collection with a unique index.
                name = "c" if "unique" in index else name
                lasting = {"expire_after_s": 1} if "t" in fields else {}
                return commands.create_index(name, parse_index_definition(index | lasting))

    def _step(self) -> WriteStep:
        id = self.random.choice(IDS)
        key, expected = id_key(id), self._expected()
        match self.random.randrange(8):
            case 0:
                return update_steps.insert_step(id, self._document(id))
            case 1:
                return update_steps.replace_step(key, self._document(id), expected=expected, upsert=expected is None)
            case 2:
                return update_steps.precomputed_update_step(key, self._document(id), expected=expected)
            case 3:
                return update_steps.delete_step(key, expected=expected)
            case _:
                base = self.random.choice((None, with_id(b"{}", id), self._document(id)))
                return update_steps.update_step(key, expected=expected, change=self.random.randrange(2), base=base)

    def _changes(self) -> list[update_steps.EncodedChange]:
        choice, field = self.random.choice, self.random.choice(("a", "b", "a.b", "other"))
        updates = [{operator: {field: self._value()}} for operator in ("$set", "$set", "$push", "$addToSet", "$max")]
        updates += [{"$inc": {field: 1}}, {"$unset": {field: True}}, {"$currentDate": {"t": True}}]
        first = update_steps.encode_change(
            ChangeKind.UPDATE, choice(updates), guard=choice((None, None, {"b": {"$lt": 6}}))
        )
        kind, body = choice(((ChangeKind.MERGE_PATCH, self._body()), (ChangeKind.UPDATE, choice(updates))))
        return [first, update_steps.encode_change(kind, body)]

    def _check(self) -> checks.Check:
        key = id_key(self.random.choice(IDS))
        read = [(KEYS.group, max(0, self.runner.machine.applied_index - self.random.randrange(3)))]
        found = checks.revision_check(key, self._expected() or 0), checks.filter_check(key, {"b": {"$ne": 1}})
        return self.random.choice((*found, checks.unchanged_check({"b": self.random.randrange(12)}, read)))

    def _key(self) -> Idempotency | None:
        number = self.random.randrange(60)
        key = self.random.choice((None, f"k{number}", uuid7(self.time_ms, number), uuid7(self.time_ms, number)))
        whole = MultiCommandRequest(2, 9, is_ordered=True) if number < 5 and self.runner.level >= LEVEL else None
        return None if key is None else Idempotency(key, b"%16d" % (number % 2), 3_000, whole)

    def _name(self) -> str:
        return self.random.choice("cccd")

    def _expected(self) -> int | None:
        return self.random.choice(self._revisions[-20:]) if self.random.random() < 0.1 else None

    def _document(self, id: DocumentId) -> bytes:
        return with_id(encode_json(self._body()), id)

    def _body(self) -> dict[str, Any]:
        body = {"a": self._value(), "b": self._value(), "t": date(self.time_ms + self.random.randrange(9_000))}
        return {name: value for name, value in body.items() if self.random.random() < 0.85}

    def _value(self, depth: int = 0) -> Any:
        draw = self.random.random() + depth / 10
        if draw < 0.1:
            return [self._value(depth + 1) for _ in range(self.random.randrange(4))]
        if draw < 0.2:
            return {name: self._value(depth + 1) for name in self.random.sample("bc", self.random.randrange(3))}
        if draw < 0.205:
            return "too long for an index " * 100
        return self.random.choice(SCALARS) if draw < 0.7 else self.random.randrange(10_000) / 1_000


def history(seed: int) -> list[tuple[int, bytes]]:
    """Return the log of a cluster at version 2. Every third history starts at version 1."""
    asker = CommandGenerator(seed)
    return [asker.entry(1 if seed % 3 == 0 and number < ENTRY_COUNT / 2 else LEVEL) for number in range(ENTRY_COUNT)]


def compare_with_release(version: str, histories: list[list[tuple[int, bytes]]], *, is_catalog: bool = False) -> None:
    release = release_or_skip(version)
    payloads = [payload for each in histories for _, payload in each]
    before, after = (
        replay_with_release(release, histories, answers=True, is_catalog=is_catalog),
        replay_with_release(ROOT, histories, answers=True, is_catalog=is_catalog),
    )
    for payload, then, now in zip(payloads, before, after, strict=True):
        assert then == now, msgpack.unpackb(payload)


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 200), marks=pytest.mark.long)], ids=["some", "many"])
def test_random_histories_give_the_state_and_outcomes_of_the_second_release(seeds: range) -> None:
    histories = [history(seed) for seed in seeds]
    ops = Counter(command[0] for each in histories for _, payload in each for command in msgpack.unpackb(payload))
    assert [op for op in (*range(Op.PUT, Op.DECIDE + 1), Op.BUILD_INDEX, Op.EXPIRE, Op.FINISH) if ops[op] < 5] == []
    compare_with_release("0.2.0", histories)


def test_every_kind_of_change_gives_the_state_and_outcome_of_the_second_release() -> None:
    # Short histories, because every idempotency key stays in the state, which is hashed after each entry.
    setup, changes = build_change_entries(LEVEL)
    entries = [(1_000, payload) for _, payload in changes]
    compare_with_release(
        "0.2.0", [[(1_000, setup), *entries[start : start + 50]] for start in range(0, len(entries), 50)]
    )
