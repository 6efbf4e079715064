"""Every plan returns the same documents as a full scan, in the same order, with and without pagination."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any, NamedTuple

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.document import encode_key, id_key, with_id
from raftdoc.errors import InvalidCursor, InvalidQuery
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import run_plan
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.plans.planner import rank_all_plans
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.projections.projection import parse_projection
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import make_aggregate_work
from raftdoc.query.reads.count import execute_count
from raftdoc.query.reads.distinct import execute_distinct
from raftdoc.query.reads.find import FindQuery, choose_find_plans, execute_find
from raftdoc.query.reads.requests import parse_aggregate
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sort import Sort, parse_sort
from raftdoc.statemachine import commands
from tests.query import some
from tests.query.some import INDEXES
from tests.statemachine.histories import MachineRunner
from tests.support.long import scale_example_count


def make_collection_reader(documents: list[dict[str, Any]], indexes: list[dict[str, Any]]) -> DocumentReader:
    runner = MachineRunner()
    for specification in indexes:
        runner.run_one(commands.create_index("c", parse_index_definition(specification)))
        for build in runner.machine.index_work.index_builds():
            runner.run_one(commands.build_index(*build.ref[:1], *build.ref[1:], build.built_to, None))
    runner.run_one(commands.create_collection("c", {}))
    for number, document in enumerate(documents):
        id = f"d{number}" if number % 3 else number
        runner.run_one(commands.put("c", id, with_id(orjson.dumps(document), id)))
    return runner.machine.open_reader().collection("c")


def stored_documents(reader: DocumentReader) -> list[dict[str, Any]]:
    return [orjson.loads(body) for _, body in reader.scan(b"", None)]


class FoundPage(NamedTuple):
    documents: list[bytes]
    after: Any
    plan: Any
    counters: Any


def fetch_page(query: FindQuery, reader: DocumentReader) -> FoundPage:
    context = EvaluationContext()
    *pauses, last = execute_find(query, reader, context)
    assert not any(pauses)
    assert last is not None
    return FoundPage(last.documents, last.after, context.budget.costs.plan, context.budget.costs)


def fetch_all_pages(
    reader: DocumentReader, plan: str | None, filter: Any, sort: Any, limit: int
) -> list[dict[str, Any]]:
    """Return all results of a plan, reading them page by page."""
    after, found = None, []
    parsed = parse_filter(filter)
    order: Sort | None = None if sort is None else parse_sort(sort, "/sort")
    while True:
        part = fetch_page(FindQuery(filter=parsed, sort=order, limit=limit, hint=plan, after=after), reader)
        assert len(part.documents) <= limit
        found += [orjson.loads(body) for body in part.documents]
        after = part.after
        if after is None:
            return found


def plan_hints(reader: DocumentReader, filter: Any) -> Iterator[str]:
    """Yield the hint of every plan that can serve the filter."""
    for name in ["_id_", *[index.name for index in reader.indexes]]:
        try:
            choose_find_plans(Selection(filter=parse_filter(filter), hint=name), reader)
        except InvalidQuery:
            continue
        yield name


def key_of(document: dict[str, Any]) -> bytes:
    return id_key(document["_id"])


def sort_documents(documents: list[dict[str, Any]], sort: Any) -> list[dict[str, Any]]:
    """Return the documents in the guaranteed order: by the sort, with ties broken by id."""
    documents = sorted(documents, key=key_of)
    return documents if sort is None else sorted(documents, key=parse_sort(sort, "").key)


def check_every_plan(reader: DocumentReader, filter: Any, sort: Any, limit: int) -> None:
    judge = parse_filter(filter)
    expected = sort_documents([document for document in stored_documents(reader) if judge.matches(document)], sort)
    order = None if sort is None else parse_sort(sort, "")
    for plan in [*plan_hints(reader, filter), None]:
        assert fetch_all_pages(reader, plan, filter, sort, limit) == expected, plan
        for skip in (1, limit):
            part = fetch_page(FindQuery(filter=judge, sort=order, limit=limit, skip=skip, hint=plan), reader)
            assert [orjson.loads(body) for body in part.documents] == expected[skip : skip + limit], (plan, skip)
        *_, total = execute_count(Selection(filter=judge, hint=plan), reader, EvaluationContext())
        assert total is not None
        assert total[0] == len(expected), plan


@pytest.mark.usual_cases(8)
@pytest.mark.parametrize(
    ("document", "filter"),
    [
        ({"a": [1, 5]}, {"a": {"$gt": 4, "$lt": 2}}),
        ({"a": [{"b": 1, "c": 2}, {"b": 3, "c": 4}]}, {"a.b": 1, "a.c": 4}),
        ({"a": [1, 5]}, {"a": {"$all": [1, 5]}}),
        ({"a": [[1, 2]]}, {"a": [1, 2]}),
        ({"a": [[1], 2]}, {"a": [[1], 2]}),
        ({"a": []}, {"a": []}),
        ({"a": []}, {"a": {"$exists": True}}),
        ({"a": [{"b": 1}, {}]}, {"a.b": None}),
        ({"a": {"b": [1, 7]}}, {"a.b": {"$elemMatch": {"$gt": 6}}}),
        ({"b": 1}, {"a": None}),
        ({"a": 1.0}, {"a": {"$lte": 1}}),
        ({"a": [3, 1, 2]}, {"a": {"$in": [1, 2, 3]}}),
    ],
)
@pytest.mark.parametrize("order", [None, {"a": 1}, {"a": -1}, {"b": 1, "a": -1}])
def test_arrays_are_found_by_every_index_and_given_once(document: Any, filter: Any, order: Any) -> None:
    reader = make_collection_reader([document, {"a": 9}, document, {"a": [9, 8], "b": 3}], INDEXES)
    assert [found for found in stored_documents(reader) if parse_filter(filter).matches(found)]
    check_every_plan(reader, filter, order, 1)


@pytest.mark.parametrize(
    "filter", [{"a": {"$elemMatch": {"0": 5}}}, {"a": {"$all": [{"$elemMatch": {"0": {"$gt": 4}}}]}}]
)
def test_nested_array_position_is_found_despite_an_index_on_that_position(filter: Any) -> None:
    index = {"fields": {"a.0": 1}, "sparse": True}
    reader = make_collection_reader([{"a": [[1], [5]]}, {"a": [[5]]}, {"a": [{"0": 5}]}, {"a": [5]}], [index])
    assert len([found for found in stored_documents(reader) if parse_filter(filter).matches(found)]) == 3
    check_every_plan(reader, filter, None, 1)


@pytest.mark.parametrize("order", [None, {"a": 1}, {"a": -1}, {"b": 1}])
def test_prefix_regex_is_not_treated_as_a_single_value(order: Any) -> None:
    reader = make_collection_reader(
        [{"a": text, "b": n} for text in ("abc", "ab", "b", "abd") for n in (2, 1)], INDEXES
    )
    check_every_plan(reader, {"a": {"$regex": "^ab"}}, order, 2)
    check_every_plan(reader, {"a": {"$regex": "^ab"}, "b": 2}, order, 2)


@pytest.mark.parametrize(("partial", "asked"), [(True, 1), (0, False), ({"x": 1, "y": 2}, {"y": 2, "x": 1})])
def test_partial_index_is_not_used_for_a_value_equal_only_in_python(partial: Any, asked: Any) -> None:
    index = {"fields": {"a": 1}, "partial": {"b": partial}}
    reader = make_collection_reader([{"a": n % 9, "b": asked if n % 2 else partial} for n in range(90)], [index])
    check_every_plan(reader, {"a": 3, "b": asked}, None, 4)
    check_every_plan(reader, {"a": 3, "b": partial}, None, 4)


def test_the_narrowest_index_is_chosen_and_read_no_further_than_the_page() -> None:
    reader = make_collection_reader([{"a": n % 7, "b": n % 5, "c": n} for n in range(300)], INDEXES)
    query = FindQuery(filter=parse_filter({"a": 3}), sort=parse_sort({"b": -1}, ""), limit=10)
    found = fetch_page(query, reader)
    assert (found.plan.name, found.plan.sort, found.counters.keys_examined) == ("ab", "index", 11)


def test_full_page_is_given_without_looking_for_another_match_in_the_whole_collection() -> None:
    reader = make_collection_reader([{"a": n} for n in range(300)], [])
    found = fetch_page(FindQuery(filter=parse_filter({"a": 0}), limit=1, documents_max=1), reader)
    assert (len(found.documents), found.after is None) == (1, False)
    assert found.counters.documents_examined < 100
    rest = fetch_page(FindQuery(filter=parse_filter({"a": 0}), limit=1, after=found.after), reader)
    assert (rest.documents, rest.after) == ([], None)


def test_rows_of_a_covering_index_are_sorted_in_memory() -> None:
    reader = make_collection_reader([{"b": number, "c": -number} for number in range(3)], [INDEXES[-1]])
    projection = parse_projection({"b": 1}, "")
    found = fetch_page(
        FindQuery(filter=parse_filter({}), sort=parse_sort({"c": 1}, ""), projection=projection, limit=2), reader
    )
    assert (found.plan.name, found.plan.sort, found.plan.is_covered) == ("bcd", "memory", True)
    assert [orjson.loads(body)["b"] for body in found.documents] == [2, 1]


@pytest.mark.parametrize("sort", [None, {"a": 1}, {"a": -1}, {"a": 1, "b": -1}, {"b": 1}])
def test_any_plan_can_continue_the_cursor_of_another_plan(sort: Any) -> None:
    documents = [{"a": n % 3, "b": n % 2} for n in range(12)]
    reader = make_collection_reader(documents, INDEXES)
    filter = {"a": {"$gte": 1}}
    expected = sort_documents([document for document in stored_documents(reader) if document["a"] >= 1], sort)
    order = None if sort is None else parse_sort(sort, "")
    names = list(plan_hints(reader, filter))
    after, found = None, []
    for turn in range(len(expected)):
        query = FindQuery(filter=parse_filter(filter), sort=order, limit=1, after=after, hint=names[turn % len(names)])
        part = fetch_page(query, reader)
        found += [orjson.loads(body) for body in part.documents]
        after = part.after
    assert found == expected


def test_cursor_in_index_order_is_rejected() -> None:
    """Release 0.1.0 issued such cursors. Resuming one in id order would skip documents."""
    reader = make_collection_reader([{"a": 9 - n} for n in range(6)], INDEXES[:1])
    (index,) = reader.indexes
    query = FindQuery(filter=parse_filter({"a": {"$gte": 0}}), limit=2)
    with pytest.raises(InvalidCursor):
        fetch_page(query._replace(after=CursorPosition("i", index.id, encode_key(5), id_key("d4"))), reader)


def test_the_first_documents_by_id_are_found_without_reading_all_that_an_index_has() -> None:
    """If many documents match, a scan in id order finds the first ones quickly."""
    reader = make_collection_reader([{"a": n % 100} for n in range(3000)], INDEXES[:1])
    found = fetch_page(FindQuery(filter=parse_filter({"a": {"$gte": 10}}), limit=5), reader)
    assert found.counters.keys_examined == 0
    assert found.counters.documents_examined < 30


def test_id_scan_without_early_matches_switches_to_an_index() -> None:
    """The matching documents have the highest ids, which no estimate can predict."""
    reader = make_collection_reader([{"a": n} for n in range(3000)], INDEXES[:1])
    wanted = sorted([document for document in stored_documents(reader) if document["a"] >= 2500], key=key_of)
    query = FindQuery(filter=parse_filter({"a": {"$gte": 2500}, "c": None}), limit=3)
    found = fetch_page(query, reader)
    assert [orjson.loads(body) for body in found.documents] == wanted[:3]
    assert found.counters.documents_examined < 1000


@settings(max_examples=scale_example_count(25), deadline=None)
@given(st.randoms(use_true_random=False), st.integers(0, 700), st.integers(1, 700), st.integers(1, 200), st.booleans())
def test_first_documents_are_the_same_whether_the_id_scan_or_the_index_wins(
    random: Random, low: int, width: int, limit: int, is_by_time: bool
) -> None:
    numbers = list(range(700))
    if not is_by_time:
        random.shuffle(numbers)
    # Some documents have two index entries, but must appear only once in the results.
    reader = make_collection_reader([{"a": n if n % 9 else [n, n + 1], "c": n % 5} for n in numbers], INDEXES[:1])
    for filter in ({"a": {"$gte": low, "$lt": low + width}}, {"a": {"$gte": low}, "c": 1}):
        judge = parse_filter(filter)
        expected = sort_documents([document for document in stored_documents(reader) if judge.matches(document)], None)
        assert fetch_all_pages(reader, None, filter, None, limit) == expected


def test_scan_that_switches_to_an_index_at_a_large_document_does_not_lose_it() -> None:
    """The scan yields before a large document, and the competing index scan may finish at that moment."""
    bodies = [orjson.dumps({"_id": n, "a": n}) for n in range(600)]
    runner = MachineRunner()
    definition = parse_index_definition({"fields": {"a": 1}})
    runner.run_one(commands.create_collection("c", {}))
    runner.run_one(commands.create_index("c", definition))
    for build in runner.machine.index_work.index_builds():
        runner.run_one(commands.build_index(*build.ref, build.built_to, None))
    for n, body in enumerate(bodies):
        runner.run_one(commands.put("c", n, body))
    query = FindQuery(filter=parse_filter({"a": {"$gte": 300}}), limit=600)
    for large in range(300, 320):
        reader = LargeDocumentReader(runner.machine.open_reader().collection("c"), id_key(large))
        context = EvaluationContext()
        context.budget.on_loop = True
        *_, found = execute_find(query, reader, context)
        assert found is not None
        assert [orjson.loads(body)["_id"] for body in found.documents] == [*range(300, 600)], large


class LargeDocumentReader:
    """A reader that pads one document so that it counts as large."""

    def __init__(self, reader: DocumentReader, key: bytes) -> None:
        self._reader = reader
        self._key = key

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reader, name)

    def scan(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        for key, body in self._reader.scan(start, stop, reverse=reverse):
            yield key, body + b" " * LARGE_DOCUMENT_BYTES if key == self._key else body


def test_index_is_rescanned_for_ids_that_did_not_fit_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.query.plans.sorted_ids.IDS_PER_SORT_STEP", 4)
    reader = make_collection_reader([{"a": 99 - n, "b": n % 2} for n in range(100)], INDEXES[:1])
    wanted = PlanRequirements(parse_filter({"a": {"$gte": 10}}), hint="a")
    (plan,) = rank_all_plans(wanted, reader)
    counters = QueryCounters()
    keys = [row.position.id_key for row in run_plan(plan, reader, None, counters, row_count=7) if row is not None]
    assert keys == sorted(set(keys))
    assert len(keys) == 90 < counters.keys_examined


@pytest.mark.extended
def test_query_with_a_document_budget_uses_the_narrowing_index() -> None:
    reader = make_collection_reader([{"a": n % 100} for n in range(3000)], INDEXES[:1])
    found = fetch_page(FindQuery(filter=parse_filter({"a": {"$gte": 90}}), limit=5, documents_max=6), reader)
    assert (len(found.documents), found.plan.name) == (5, "a")


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("sort", [{"a": 1, "_id": 1}, {"a": -1, "_id": -1}, {"a": -1, "_id": 1}])
def test_a_sort_may_end_with_the_id_and_be_given_by_an_index(sort: Any) -> None:
    reader = make_collection_reader([{"a": n // 20} for n in range(1000)], INDEXES[:1])
    found = fetch_page(FindQuery(filter=parse_filter({}), sort=parse_sort(sort, ""), limit=50), reader)
    assert [orjson.loads(body) for body in found.documents] == sort_documents(stored_documents(reader), sort)[:50]
    assert (found.plan.name, found.plan.sort) == ("a", "index")
    assert found.counters.documents_examined < 70


def test_descending_sort_with_ties_reads_no_further_than_the_page() -> None:
    reader = make_collection_reader([{"a": n // 1000} for n in range(3000)], INDEXES[:1])
    found = fetch_page(FindQuery(filter=parse_filter({}), sort=parse_sort({"a": -1}, ""), limit=5), reader)
    assert found.counters.documents_examined < 20


@pytest.mark.parametrize(
    "stages",
    [
        [{"$skip": 2}, {"$limit": 3}],
        [{"$group": {"_id": "$b", "first": {"$first": "$_id"}, "all": {"$push": "$c"}}}],
        [{"$sort": {"b": -1}}],
    ],
)
def test_an_index_does_not_change_what_a_pipeline_gives(stages: list[Any]) -> None:
    documents = [{"a": 50 - n, "b": n % 3, "c": n} for n in range(50)]
    asked = parse_aggregate({"pipeline": [{"$match": {"a": {"$gte": 20, "$lt": 30}}}, *stages]}).query
    answers = []
    for indexes in ([], INDEXES[:3]):
        *_, answer = make_aggregate_work(asked)(make_collection_reader(documents, indexes), EvaluationContext())
        assert answer is not None
        answers.append(answer.documents)
    assert answers[0] == answers[1]


def test_a_range_of_an_index_is_counted_without_reading_a_document() -> None:
    reader = make_collection_reader([{"a": n % 7} for n in range(300)], INDEXES)
    *_, counted = execute_count(Selection(filter=parse_filter({"a": {"$gte": 5}})), reader, EvaluationContext())
    assert counted is not None
    assert (counted[0], counted[2].documents_examined) == (85, 0)


@settings(max_examples=scale_example_count(400), deadline=None)
@given(
    st.lists(some.documents, max_size=12),
    st.lists(st.sampled_from(INDEXES), max_size=4, unique_by=lambda spec: spec["name"]),
    some.filters,
    some.sorts,
    st.integers(1, 5),
)
def test_every_plan_gives_what_a_full_scan_gives(
    documents: list[dict[str, Any]], indexes: list[dict[str, Any]], filter: Any, sort: Any, limit: int
) -> None:
    check_every_plan(make_collection_reader(documents, indexes), filter, sort, limit)


@settings(max_examples=scale_example_count(200), deadline=None)
@given(st.lists(some.plain_documents, max_size=12), some.filters, some.sorts, st.integers(1, 5), some.projections)
def test_every_plan_over_indexes_without_arrays_gives_what_a_full_scan_gives(
    documents: list[dict[str, Any]], filter: Any, sort: Any, limit: int, projection: Any
) -> None:
    reader = make_collection_reader(documents, INDEXES)
    check_every_plan(reader, filter, sort, limit)
    judge = parse_filter(filter)
    wanted = None if projection is None else parse_projection(projection, "/projection")
    shown = [
        document if wanted is None else wanted.apply(document, judge, EvaluationContext())
        for document in stored_documents(reader)
    ]
    expected = [out for out, document in zip(shown, stored_documents(reader), strict=True) if judge.matches(document)]
    for plan in plan_hints(reader, filter):
        query = FindQuery(filter=judge, projection=wanted, limit=100, hint=plan)
        found = [orjson.loads(body) for body in fetch_page(query, reader).documents]
        assert sorted(found, key=orjson.dumps) == sorted(expected, key=orjson.dumps), plan


def test_distinct_values_come_in_order_and_in_steps() -> None:
    reader = make_collection_reader([{"a": [n, str(n), n / 2]} for n in range(1000)], [])
    *pauses, last = execute_distinct(Selection(filter=parse_filter({})), ("a",), reader, EvaluationContext())
    assert last is not None
    wanted = sorted({*range(1000), *[n / 2 for n in range(1000)]})
    assert last[0] == [*wanted, *sorted(map(str, range(1000)))]
    assert len(pauses) >= 2 * len(last[0]) // 256
    assert not any(pauses)


@pytest.mark.parametrize("zeros", [(0.0, -0.0), (-0.0, 0.0)])
def test_distinct_returns_unsigned_zero_regardless_of_document_order(zeros: tuple[float, float]) -> None:
    reader = make_collection_reader([{"a": zero} for zero in zeros], [])
    *_, last = execute_distinct(Selection(filter=parse_filter({})), ("a",), reader, EvaluationContext())
    assert last is not None
    assert repr(last[0]) == "[0.0]"


def test_long_array_matching_a_long_in_list_is_returned_once() -> None:
    documents: list[dict[str, Any]] = [{"a": list(range(start, start + 500, 2))} for start in range(0, 1000, 100)]
    reader = make_collection_reader(documents, INDEXES[:2])
    check_every_plan(reader, {"a": {"$in": list(range(1, 4000, 2))}}, None, 3)
    check_every_plan(reader, {"a": {"$in": list(range(0, 4000, 3))}}, {"a": -1}, 4)


@pytest.mark.parametrize(("b", "found"), [(1, 3), (2, 0)])
def test_a_document_is_read_once_for_all_elements_of_its_array(b: int, found: int) -> None:
    reader = make_collection_reader([{"a": list(range(200)), "b": 1}] * 3, [{"name": "a", "fields": {"a": 1}}])
    *_, total = execute_count(
        Selection(filter=parse_filter({"a": {"$gte": 0}, "b": b}), hint="a"), reader, EvaluationContext()
    )
    assert total is not None
    assert (total[0], total[2].keys_examined, total[2].documents_examined) == (found, 600, 3)


def test_documents_are_deduplicated_even_when_the_seen_ids_set_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SEEN_IDS_MAX", "SEEN_IDS_PER_BYTE"):
        monkeypatch.setattr(f"raftdoc.query.plans.first_entries.{name}", 1)
    reader = make_collection_reader([{"a": [n % 7, 9]} for n in range(60)], INDEXES[:2])
    check_every_plan(reader, {"a": {"$gte": 0}}, {"a": -1}, 50)


@pytest.mark.extended
def test_excess_conditions_on_one_path_are_left_to_the_filter() -> None:
    reader = make_collection_reader([{"a": n % 50, "b": n} for n in range(300)], [INDEXES[0], INDEXES[2]])
    several = [{"a": {"$gt": n - 60}} for n in range(80)] + [{"a": {"$in": list(range(10, 60))}}] * 20
    check_every_plan(reader, {"$and": several}, None, 50)
    check_every_plan(reader, {"$and": several[::-1]}, {"a": -1}, 50)
    check_every_plan(reader, {"$and": [*several, {"b": {"$lt": 250}}]}, {"b": 1}, 50)


@pytest.mark.parametrize("sort", [None, {"c": 1}, {"c": -1}])
def test_the_filter_tests_the_fields_for_which_an_index_would_have_too_many_ranges(sort: Any) -> None:
    documents = [{"a": 1, "b": n % 2, "c": c, "d": d} for n, c in enumerate((3, 900, 1, 2)) for d in (1, 900, 2)]
    reader = make_collection_reader(
        documents, [{"fields": {"c": 1, "d": 1}}, {"fields": {"a": 1, "b": 1, "c": 1, "d": 1}}]
    )
    some = {"$in": list(range(65))}
    check_every_plan(reader, {"c": some, "d": some}, sort, 2)
    check_every_plan(reader, {"a": 1, "b": 0, "c": some, "d": some}, sort, 1)


def test_indexes_with_a_common_prefix_share_their_ranges_during_planning() -> None:
    alike = [{"name": f"i{number}", "fields": {"a": 1, f"b{number}": 1}} for number in range(20)]
    reader = make_collection_reader([{"a": n} for n in range(50)], alike)
    plans = rank_all_plans(PlanRequirements(parse_filter({"a": {"$in": list(range(2000))}})), reader)
    first, *others = [plan for plan in plans if plan.index is not None]
    assert (len(first.ranges), len(others)) == (2000, 19)
    assert all(plan.ranges is first.ranges for plan in others)


@pytest.mark.parametrize("limit", [7, 30, 100])
def test_a_sort_needs_no_memory_for_its_large_documents(monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    for module in ("sorter", "reads.sorted_rows"):
        monkeypatch.setattr(f"raftdoc.query.{module}.SORT_BYTES_MAX", 100_000)
    documents = [{"a": number * 7 % 11, "text": "x" * (20_000 if number % 2 else 10)} for number in range(60)]
    check_every_plan(make_collection_reader(documents, [{"fields": {"a": 1}}]), {}, {"a": -1}, limit)
