"""Every candidate plan gives the same results as naive evaluation, from any cursor position and with any skip.

That includes plans that no hint can select: unions, and merges of ranges.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import orjson
import pytest

from raftdoc.document.path import MISSING, values_at
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import RowSkipper
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.planner import rank_all_plans
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.projections.projection import parse_projection
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.count import count_matches
from raftdoc.query.reads.distinct import DistinctValues, execute_distinct
from raftdoc.query.reads.find import FindQuery, build_plan_requirements, ordered_rows, project_row
from raftdoc.query.reads.selection import PlanChoice, Selection
from raftdoc.query.sort import parse_sort
from tests.statemachine.drawn import NAMES, ArrayQueryGenerator, RandomQueryGenerator
from tests.statemachine.indexes.test_plans import (
    key_of,
    make_collection_reader,
    plan_hints,
    sort_documents,
    stored_documents,
)
from tests.support.long import scale_example_count


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the planner's limits, so that a few documents make a large group and fill the id buffers."""
    bounds = {
        "index_order.REVERSED_GROUP_SIZE_MAX": 2,
        "index_order.SORTED_GROUP_SIZE_MAX": 5,
        "index_order.RUN_IDS_MIN": 3,
    }
    bounds |= {
        "index_order.IDS_PER_PASS_MAX": 6,
        "sorted_ids.IDS_PER_SORT_STEP": 4,
        "entries.CHUNK_SIZE_INITIAL": 2,
        "entries.CHUNK_SIZE_MAX": 4,
    }
    bounds |= {"first_entries.SEEN_IDS_MAX": 9, "unions.BRANCHES_ESTIMATED_MAX": 1}
    for name, value in bounds.items():
        monkeypatch.setattr(f"raftdoc.query.plans.{name}", value)


def run_to_completion(steps: Any) -> Any:
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def plan_features(plan: Plan) -> list[str]:
    has = {"union": plan.branches, "merge": plan.run_count > 1, "keys": plan.key_filter, "covered": plan.is_covered}
    has["sorted union"] = plan.branches and plan.sort == "index"
    return [name for name, is_there in has.items() if is_there] + ([plan.order.groups] if plan.order else [])


def check_order(
    drawn: RandomQueryGenerator, reader: DocumentReader, query: FindQuery, sort: Any, met: Counter[str]
) -> None:
    everything = sort_documents(stored_documents(reader), sort)
    for plan in rank_all_plans(build_plan_requirements(query), reader):
        met.update(plan_features(plan))
        # A page may have ended at a document that was since deleted or changed, so any document is a valid position.
        for start, skip in ((0, 0), (0, 3), *[(drawn.random.randint(1, len(everything)), 0) for _ in range(3)]):
            last = everything[start - 1]
            position = CursorPosition("s", 0, query.sort.key(last), key_of(last)) if query.sort else None
            asked = (
                query._replace(skip=skip, after=position or CursorPosition("p", 0, b"", key_of(last)))
                if start
                else query
            )
            asked = asked._replace(limit=1000) if plan.sort == "memory" else asked
            _, rows = ordered_rows(
                PlanChoice(plan, ()), asked, reader, EvaluationContext(), QueryCounters(), RowSkipper(skip)
            )
            found = [orjson.loads(project_row(row, query, EvaluationContext())) for row in rows if row is not None]
            expected = [each for each in everything[start:] if query.filter.matches(each)][skip:]
            if query.projection is not None:
                expected = [query.projection.apply(each, None, EvaluationContext()) for each in expected]
            assert [repr(sorted(each.items())) for each in found] == [
                repr(sorted(each.items())) for each in expected
            ], (plan.describe(), start, skip)


def check_totals(reader: DocumentReader, filter: Any, name: str) -> None:
    query, path = Selection(filter=parse_filter(filter)), tuple(name.split("."))
    matching = [each for each in stored_documents(reader) if query.filter.matches(each)]
    for plan in rank_all_plans(build_plan_requirements(query, ()), reader):
        assert run_to_completion(
            count_matches(PlanChoice(plan, ()), query, reader, EvaluationContext(), QueryCounters())
        ) == len(matching), plan.describe()
    plain = DistinctValues()
    for reached in [value for each in matching for value in values_at(each, path, expand_leaf=False)]:
        plain.add_all(reached if isinstance(reached, list) else [] if reached is MISSING else [reached])
    *_, expected = plain.sort_values()
    for hint in [None, *plan_hints(reader, filter)]:
        *_, found = execute_distinct(query._replace(hint=hint), path, reader, EvaluationContext())
        assert repr(found[0]) == repr(expected), hint


@pytest.mark.extended
def test_every_plan_matches_naive_evaluation() -> None:
    met: Counter[str] = Counter()
    for seed in range(scale_example_count(60)):
        drawn = RandomQueryGenerator(seed)
        indexes = drawn.indexes()
        reader = make_collection_reader(drawn.documents(50), indexes)
        for _ in range(12):
            filter, sort = drawn.filter(), drawn.sort(indexes)
            print(seed, filter, sort)  # noqa: T201 - shown if the test fails
            shown = drawn.random.choice([None, None, {"a": 1}, {"b": 1, "u": 1, "_id": 0}, {"_id": 1}])
            query = FindQuery(
                filter=parse_filter(filter),
                sort=sort and parse_sort(sort, ""),
                projection=shown and parse_projection(shown, ""),
                limit=drawn.random.randint(1, 9),
            )
            check_order(drawn, reader, query, sort, met)
            check_totals(reader, filter, drawn.random.choice(NAMES))
    assert met.keys() == {"union", "sorted union", "merge", "keys", "covered", "read", "reverse", "sort"}


@pytest.mark.extended
def test_every_plan_handles_several_conditions_on_one_array() -> None:
    for seed in range(scale_example_count(40)):
        drawn = ArrayQueryGenerator(seed)
        reader = make_collection_reader(drawn.documents(20), drawn.indexes())
        for _ in range(12):
            filter = drawn.filter()
            print(seed, filter)  # noqa: T201 - shown if the test fails
            check_order(drawn, reader, FindQuery(filter=parse_filter(filter), limit=3), None, Counter())
            check_totals(reader, filter, "d.e")


def test_every_plan_handles_array_positions_in_both_forms_of_entries() -> None:
    for seed in range(scale_example_count(8)):
        drawn = ArrayQueryGenerator(seed)
        path = drawn.random.choice(["d.0.e", "d.1.e", "d.0", "d.e.0"])
        shapes = [{path: 1}, {path: -1, "d.f": 1}, {"d.f": 1, path: 1}]
        indexes = [{"fields": fields, "positional": drawn.random.random() < 0.8} for fields in shapes]
        named = [{"d": [{"e": 1}, {"0": {"e": drawn.value()}, "1": {}}]}, {"d": {"0": {"e": drawn.value()}}}]
        reader = make_collection_reader(drawn.documents(20) + named, indexes)
        for condition in (None, {"$exists": False}, {"$ne": None}, *[drawn.condition() for _ in range(5)]):
            filter = {path: condition} | drawn.random.choice([{}, {"d.f": drawn.condition()}])
            print(seed, filter)  # noqa: T201 - shown if the test fails
            check_order(drawn, reader, FindQuery(filter=parse_filter(filter), limit=9), None, Counter())
            check_totals(reader, filter, path)


@pytest.mark.parametrize(
    ("alias", "value", "is_used"), [("string", "x", True), ("string", 1, False), ("int", 1, False)]
)
def test_an_equality_implies_the_type_of_a_partial_index(alias: str, value: Any, is_used: bool) -> None:
    reader = make_collection_reader(
        [{"a": value}], [{"name": "i", "fields": {"a": 1}, "partial": {"a": {"$type": alias}}}]
    )
    assert ("i" in plan_hints(reader, {"a": value})) == is_used
