"""At cluster versions 2 and 3, apply stores the same bytes and returns the same outcomes as release 0.3.0."""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgpack
import pytest

from raftdoc.document import id_key
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.idempotency.records import shared_record_key
from raftdoc.statemachine.outcome import Idempotency
from tests.document.later_values import LATER
from tests.statemachine.old_entries import first_version_of, stamp
from tests.statemachine.test_first_release import build_change_entries
from tests.statemachine.test_pieces import steps_of
from tests.statemachine.test_second_release import ENTRY_COUNT, IDS, CommandGenerator, compare_with_release

from .histories import uuid7
from .index_histories import NAMES

RELEASE = "0.3.0"
LEVEL = 3
VALUES: list[Any] = [*LATER.values(), "Ab", "aB", {"$ref": "c", "$id": 1}, {"type": "Point", "coordinates": [9, 48]}]
INDEXES: list[dict[str, Any]] = [
    {"fields": {"a": "hashed"}},
    {"fields": {"$**": 1}},
    {"fields": {"a": "text"}},
    {"fields": {"place": "2dsphere"}},
    {"fields": {"b": 1}, "hidden": True},
    {"fields": {"a": 1}, "collation": {"locale": "en", "strength": 2}},
    {"fields": {"b": -1}, "collation": {"locale": "de", "strength": 1}, "unique": True},
]
INDEX_CHANGES = [{"hidden": True}, {"hidden": False}, {"prepare_unique": True}, {"unique": True}, {"expire_after_s": 2}]
COLLECTION_OPTIONS: list[dict[str, Any]] = [
    {"cap_bytes": 2_000, "cap_documents": 9},
    {"validator": {"b": {"$ne": 3}}, "validation": "moderate"},
    {"time_series": {"time_field": "t"}, "expire_after_s": 2},
    {"clustered": {}},
    {"collation": {"locale": "en", "strength": 2}},
    {"view_on": "c", "pipeline": []},
]
NEW_OPS = (Op.PUT_MANY, Op.CREATE_INDEXES, Op.SET_INDEX, Op.COPY_CAPPED, Op.REMEMBER, Op.PIECE, Op.ASSEMBLE)


class ThirdReleaseCommandGenerator(CommandGenerator):
    """Also draws the commands, values, indexes and collections that cluster version 3 introduced."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._large_steps: list[bytes] = []
        """The remaining steps of a command that is sent in pieces. Each step has its own entry."""

    def _batch(self) -> list[bytes]:
        if not self._large_steps and self.runner.level >= LEVEL and self.random.random() < 0.03:
            command = self._write()
            # As on a leader, a command of a later cluster version is not sent in pieces either.
            if first_version_of(command) <= self.runner.level:
                self._large_steps = steps_of(stamp(command, self.runner.level), size=len(command) // 2 + 1)
        return [self._large_steps.pop(0)] if self._large_steps else super()._batch()

    def _commands(self) -> list[bytes]:
        if self.runner.level < LEVEL or self.random.random() < 0.7:
            return super()._commands()
        choice, name, key = self.random.choice, self._name(), self._key()
        match self.random.randrange(11):
            case 0 | 1:
                return [commands.create_indexes(choice("ce"), [self._index() for _ in range(choice((1, 2)))])]
            case 2:
                return [commands.set_index(name, choice(NAMES), choice(INDEX_CHANGES), idempotency=key)]
            case 3:
                return [commands.drop_collection("e"), commands.create_collection("e", choice(COLLECTION_OPTIONS))]
            case 4:
                return [commands.drop_collection("e"), commands.copy_capped("c", "e", 1_000)]
            case 5:
                return [commands.store_request_value(str(self.time_ms), Idempotency(choice("xy"), bytes(16), 3_000))]
            case 6:
                return [commands.wrap_with_guards(self._write(), lambda _: None, validates=lambda _: False)]
            case 7:
                id = choice((None, "", "..", "long" * 200))
                return [commands.put(name, id, self._document(id), idempotency=key)]
            case _:
                ids = self.random.sample(IDS, 3)
                puts = [
                    (uuid7(self.time_ms, at), bytes(16), id_key(id), self._document(id)) for at, id in enumerate(ids)
                ]
                return [commands.put_many(name, puts, Idempotency(shared_record_key(puts[0][0]), bytes(16), 3_000))]

    def _index(self) -> IndexDefinition:
        return parse_index_definition({"name": self.random.choice(NAMES), **self.random.choice(INDEXES)})

    def _name(self) -> str:
        return self.random.choice("ccdee")

    def _value(self, depth: int = 0) -> Any:
        is_new = self.runner.level >= LEVEL and self.random.random() < 0.25
        return self.random.choice(VALUES) if is_new else super()._value(depth)


def history(seed: int) -> list[tuple[int, bytes]]:
    """Return the log of a cluster at version 3. Every third history starts at version 2."""
    asker = ThirdReleaseCommandGenerator(seed)
    return [asker.entry(2 if seed % 3 == 0 and number < ENTRY_COUNT / 2 else LEVEL) for number in range(ENTRY_COUNT)]


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 200), marks=pytest.mark.long)], ids=["some", "many"])
def test_random_histories_give_the_state_and_outcomes_of_the_third_release(seeds: range) -> None:
    histories = [history(seed) for seed in seeds]
    ops = Counter(command[0] for each in histories for _, payload in each for command in msgpack.unpackb(payload))
    assert [op for op in (*range(Op.PUT, Op.DECIDE + 1), Op.BUILD_INDEX, *NEW_OPS) if ops[op] < 5] == []
    compare_with_release(RELEASE, histories)


@pytest.mark.extended
def test_every_kind_of_change_gives_the_state_and_outcome_of_the_third_release() -> None:
    # Short histories, because every idempotency key stays in the state, which is hashed after each entry.
    setup, changes = build_change_entries(LEVEL)
    entries = [(1_000, payload) for _, payload in changes]
    starts = range(0, len(entries), 50)
    compare_with_release(RELEASE, [[(1_000, setup), *entries[start : start + 50]] for start in starts])
