"""A new index kind needs only one class and one entry in `INDEX_KINDS` to be created, built, maintained and planned."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import orjson
import pytest

from raftdoc.document import JsonValue, encode_key, with_id
from raftdoc.document.path import values_at
from raftdoc.errors import InvalidQuery, UnknownOption
from raftdoc.query.filters.ast import Compare, In
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes import kinds
from raftdoc.query.indexes.definition import IndexDefinition, IndexFields, build_invalid_index_error
from raftdoc.query.indexes.entries import IndexEntries
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.searches import IndexSearch, Restrictions
from raftdoc.query.indexes.work import IndexingBudget
from raftdoc.query.plans.planner import find_best_plans
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from tests.statemachine.histories import KEYS, MachineRunner
from tests.statemachine.index_histories import finish_builds
from tests.statemachine.indexes.test_plans import check_every_plan, make_collection_reader, plan_hints

LOWER: dict[str, Any] = {"name": "i", "fields": {"tag": "lower"}, "length": 3}


def lower_key(index: IndexDefinition, text: str) -> bytes:
    return encode_key(text.lower()[: int(str(index.options["length"]))])


class LowerKeyMaker:
    source_fields = None

    def __init__(self, index: IndexDefinition) -> None:
        self._index = index

    def build_entries(self, document: dict[str, JsonValue], work: IndexingBudget | None = None) -> IndexEntries:
        reached = values_at(document, tuple(self._index.fields[0][0].split(".")))
        entries = {lower_key(self._index, value): b"" for value in reached if isinstance(value, str)}
        return IndexEntries(entries, (len(entries) > 1,))


class LowerKind:
    """A sample index kind, whose keys are the first `length` letters of a field's strings, in lower case."""

    option_names = frozenset({"length"})
    keys_are_values = False
    library = None

    def matches_fields(self, fields: Mapping[str, JsonValue]) -> bool:
        return "lower" in fields.values()

    def parse(self, specification: Mapping[str, Any], pointer: str) -> tuple[IndexFields, dict[str, JsonValue]]:
        if len(specification["fields"]) > 1:
            raise build_invalid_index_error("a lower-case index has one field", f"{pointer}/fields")
        return tuple(specification["fields"].items()), {"length": specification.get("length", 100)}

    def create_key_maker(self, index: IndexDefinition) -> LowerKeyMaker:
        return LowerKeyMaker(index)

    def plan_searches(self, index: IndexDefinition, restrictions: Restrictions) -> list[IndexSearch]:
        for node in restrictions.nodes:
            if isinstance(node, In) or (isinstance(node, Compare) and node.op == "$eq"):
                values = node.values if isinstance(node, In) else (node.value,)
                if ".".join(node.path) == index.fields[0][0] and all(isinstance(value, str) for value in values):
                    keys = sorted({lower_key(index, str(value)) for value in values})
                    return [IndexSearch([(key, key + b"\xff") for key in keys], (node.path,))]
        return []


@pytest.fixture(autouse=True)
def _with_lower_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kinds, "INDEX_KINDS", (LowerKind(), *kinds.INDEX_KINDS))


def put(id_: str, tag: Any) -> bytes:
    return commands.put("c", id_, with_id(orjson.dumps({"tag": tag}), id_))


def test_a_kind_parses_and_describes_its_own_fields_and_options() -> None:
    definition = parse_index_definition(LOWER)
    assert definition.to_specification() == LOWER
    assert definition.is_same_index(parse_index_definition({**LOWER, "name": "other"}))
    assert not definition.is_same_index(parse_index_definition({**LOWER, "length": 4}))
    with pytest.raises(InvalidQuery, match="has one field"):
        parse_index_definition({"fields": {"a": "lower", "b": 1}})


@pytest.mark.parametrize("specification", [{**LOWER, "unique": True}, {"fields": {"tag": 1}, "length": 3}])
def test_option_of_another_index_kind_is_rejected(specification: dict[str, Any]) -> None:
    with pytest.raises(UnknownOption):
        parse_index_definition(specification)


def test_the_entries_of_a_kind_are_built_maintained_and_loaded_again() -> None:
    runner = MachineRunner()
    runner.run(put("built", "INKS"), put("changed", "Old"), put("deleted", "Gone"))
    runner.run(commands.create_index("c", parse_index_definition(LOWER)))
    finish_builds(runner.machine)
    runner.run(put("changed", ["Pen", "PENS", "Cap"]), put("number", 7), commands.delete("c", "deleted"))
    for machine in (runner.machine, DatabaseMachine(runner.engine, KEYS)):
        reader = machine.open_reader().collection("c")
        (index,) = reader.indexes
        assert index.to_specification() == LOWER
        assert [entry[:2] for entry in reader.sample_entries(index, 100)] == [
            (encode_key(key), encode_key(id_))
            for key, id_ in [("cap", "changed"), ("ink", "built"), ("pen", "changed")]
        ]
        assert machine.digest() == recompute_digest(runner.engine, KEYS)


TAGS = ["Ink", "ink", "INKS", "pen", ["Ink", "pen"], ["cap", "Pen"], 7, None, *[f"{n:03}" for n in range(60)]]


@pytest.mark.parametrize(
    "filter", [{"tag": "Ink"}, {"tag": {"$in": ["pen", "Ink"]}, "n": {"$gt": 0}}, {"$or": [{"tag": "Pen"}, {"_id": 0}]}]
)
def test_the_planner_reads_the_ranges_of_a_kind_and_finds_what_a_scan_finds(filter: Any) -> None:
    reader = make_collection_reader([{"tag": tag, "n": n} for n, tag in enumerate(TAGS)], [LOWER])
    assert find_best_plans(PlanRequirements(parse_filter(filter)), reader)[0].index_name == "i"
    for sort in (None, {"_id": -1}, {"tag": 1}, {"n": -1}):
        check_every_plan(reader, filter, sort, 2)


@pytest.mark.parametrize("filter", [{}, {"tag": 7}, {"tag": {"$gt": "a"}}])
def test_a_kind_is_not_used_for_conditions_that_it_does_not_serve(filter: Any) -> None:
    assert [*plan_hints(make_collection_reader([{"tag": tag} for tag in TAGS], [LOWER]), filter)] == ["_id_"]
