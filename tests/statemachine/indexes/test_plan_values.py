"""Plans on values and ids of every type, mixed with nearly equal values.

The filter, the indexes, the id order and the cursors must agree on each value. Documents are inserted, updated and
deleted before, between and after the index builds, and each page of a result is read with a different plan.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count as numbers
from random import Random
from typing import Any, Final

import orjson
import pytest

from raftdoc.document.document import can_be_id, parse_document, with_id
from raftdoc.document.json_writer import encode_json
from raftdoc.errors import InvalidCursor, InvalidQuery
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.projections.projection import parse_projection
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.count import execute_count
from raftdoc.query.reads.find import FindQuery, choose_find_plans
from raftdoc.query.reads.selection import Selection, apply_row_filter
from raftdoc.query.sort import parse_sort
from raftdoc.statemachine import commands
from tests.statemachine.histories import MachineRunner
from tests.statemachine.indexes.test_plan_borders import INDEXES
from tests.statemachine.indexes.test_plans import FoundPage, fetch_page, sort_documents, stored_documents

Body = dict[str, Any]
SEEDS: Final = 40
INTEGERS: Final = [0, 1, -1, 2**53, 2**53 + 1, 2**63 - 1, -(2**63)]
DOUBLES: Final = [0.1, -0.0, 1.5, 5e-324, 2.0**53, 2.0**63, 1.7976931348623157e308]
TEXTS: Final = ["", "a", "a\0", "a\0\0", "\x01", "ab", "é", "\uffff", "\U0010ffff"]
OTHERS: Final[list[Any]] = [
    None,
    True,
    False,
    {},
    {"b": 1},
    {"b": {"b": 1}},
    {"b": 1, "c": None},
    {"c": None, "b": 1},
    {"$numberDecimal": "Infinity"},
    {"$numberDecimal": "1E-6176"},
    {"$numberDecimal": "NaN"},
    {"$numberDouble": "NaN"},
    {"$numberDouble": "-Infinity"},
    {"$numberLong": "1"},
    {"$timestamp": {"t": 4294967295, "i": 4294967295}},
    {"$code": "a"},
    {"$minKey": 1},
    {"$maxKey": 1},
    {"$numberDecimal": "0.1000000000000000055511151231257827"},
    {"$date": "1969-12-31T23:59:59.999Z"},
    {"$date": {"$numberLong": "253402300800000"}},
    {"$date": {"$numberLong": "-9223372036854775808"}},
    {"$oid": "65f0c0ffee65f0c0ffee65f0"},
    {"$oid": "ffffffffffffffffffffffff"},
    {"$binary": {"base64": "", "subType": "00"}},
    {"$binary": {"base64": "/w==", "subType": "80"}},
]


class MixedValueGenerator:
    """Picks a few values from a seed, and generates documents, filters and sorts from them."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.values: list[Any] = []
        for _ in range(3):
            value = self.random.choice(self.random.choice([INTEGERS, DOUBLES, TEXTS, OTHERS]))
            self.values += [value, *self._neighbours(value)]

    @staticmethod
    def _neighbours(value: Any) -> list[Any]:
        """Return values that are equal to `value`, nearly equal to it, or contain it."""
        if type(value) is int:
            return [float(value), {"$numberDecimal": str(value)}, {"$numberDecimal": f"{value}.5"}]
        if type(value) is float:
            return [-value, {"$numberDecimal": repr(value)}]
        if type(value) is str:
            return [value + "\0", value + "\U0010ffff"]
        return [{"b": value}]

    def value(self) -> Any:
        kind, value = self.random.random(), self.random.choice(self.values)
        if kind < 0.6:
            return value
        return {"b": value} if kind < 0.7 else self.random.choices([*self.values, [value], []], k=int(kind * 10) % 4)

    def document(self) -> Body:
        return {name: self.value() for name in "abc" if self.random.random() < 0.8}

    def history(self) -> list[Any]:
        """Return a shuffled sequence of puts, deletions and index definitions."""
        ids = list(filter(can_be_id, [*self.values, *range(9), "x"]))
        steps: list[Any] = [(id, self.document()) for id in self.random.sample(ids, min(9, len(ids)))]
        steps += [(self.random.choice(ids), self.document()) for _ in range(3)]
        steps += [(self.random.choice(ids), None) for _ in range(2)]
        steps += self.random.sample(INDEXES, 4)
        self.random.shuffle(steps)
        return steps

    def condition(self) -> Any:
        name = self.random.choice(["$gt", "$gte", "$lt", "$lte", "$eq", "$ne", "$in", "$nin", "$all", "$elemMatch"])
        if name == "$elemMatch":
            return {name: {"$gte": self.value(), "$lte": self.value()}}
        return {name: self.random.choices(self.values, k=3) if name in ("$in", "$nin", "$all") else self.value()}

    def filter(self) -> Body:
        names = self.random.sample(["a", "b", "c", "a.b", "_id"], self.random.choice([1, 1, 2]))
        members = {name: {**self.condition(), **(self.condition() if len(names) == 1 else {})} for name in names}
        if self.random.random() < 0.2:
            return {self.random.choice(["$or", "$and", "$nor"]): [members, self.filter()]}
        return members

    def sort(self) -> Body | None:
        names = self.random.sample(["a", "b", "a.b", "_id"], self.random.randrange(3))
        return {name: self.random.choice([1, -1]) for name in names} or None


def machine_after(history: list[Any]) -> MachineRunner:
    runner = MachineRunner()
    runner.run_one(commands.create_collection("c", {}))
    for step in history:
        if isinstance(step, dict):
            runner.run_one(commands.create_index("c", parse_index_definition(step)))
            for build in runner.machine.index_work.index_builds():
                runner.run_one(commands.build_index(*build.ref[:1], *build.ref[1:], build.built_to, None))
        elif step[1] is None:
            runner.run_one(commands.delete("c", step[0]))
        else:
            runner.run_one(commands.put("c", step[0], with_id(parse_document(encode_json(step[1])).normal, step[0])))
    return runner


def usable_hints(query: FindQuery, reader: DocumentReader) -> list[str | None]:
    """Return None, followed by every hint that can serve the query."""
    found: list[str | None] = [None]
    for name in ["_id_", *[index.name for index in reader.indexes]]:
        with suppress(InvalidQuery):
            choose_find_plans(query._replace(hint=name), reader)
            found.append(name)
    return found


def serialize_sorted(document: Body) -> bytes:
    """Serialize a document with sorted fields, because a covering index returns fields in its own order."""
    return orjson.dumps(sorted(document.items()))


def next_page(query: FindQuery, reader: DocumentReader) -> FoundPage:
    """Return a page. Drop the hint if the cursor is in id order and the hinted index would have to sort."""
    try:
        return fetch_page(query, reader)
    except InvalidCursor:
        return fetch_page(query._replace(hint=None), reader)


def check_seed(seed: int) -> int:
    """Run a seed's queries with every plan, and return the total number of matching documents."""
    tried = MixedValueGenerator(seed)
    machine = machine_after(tried.history()).machine
    total = 0
    for _ in range(4):
        judge, order = parse_filter(tried.filter()), tried.sort()
        row_filter = parse_filter(tried.filter()) if tried.random.random() < 0.3 else None
        projection = parse_projection(tried.random.choice([{"a": 1}, {"a": 1, "b": 1, "_id": 0}, {"c": 0}]), "")
        reader = machine.open_reader().collection("c", row_filter)
        matching = [document for document in stored_documents(reader) if judge.matches(document)]
        visible = sort_documents(
            [document for document in matching if row_filter is None or row_filter.matches(document)], order
        )
        expected = [serialize_sorted(projection.apply(document, judge, EvaluationContext())) for document in visible]
        total += len(expected)
        sort = None if order is None else parse_sort(order, "")
        query = apply_row_filter(FindQuery(filter=judge, sort=sort, projection=projection, limit=2), reader)
        hints = usable_hints(query, reader)
        for first in range(len(hints)):
            found, after = list[bytes](), None
            for turn in numbers(first):
                part = next_page(query._replace(hint=hints[turn % len(hints)], after=after), reader)
                found += [serialize_sorted(orjson.loads(body)) for body in part.documents]
                after = part.after
                if after is None:
                    break
            assert found == expected, (hints[first:] + hints[:first], judge.root, order)
            *_, counted = execute_count(Selection(filter=query.filter, hint=hints[first]), reader, EvaluationContext())
            assert counted is not None
            assert counted[0] == len(expected), (hints[first], judge.root)
    return total


@pytest.mark.extended
def test_values_of_every_type_are_found_by_every_plan() -> None:
    assert sum(map(check_seed, range(SEEDS))) > 2 * SEEDS
