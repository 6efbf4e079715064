"""Queries of one shape share their parsed form and their plan, and return what they would without the caches."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any

import orjson
import pytest

from raftdoc.errors import InvalidQuery
from raftdoc.query.aggregate import parse_pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.shapes import try_parse_by_shape
from raftdoc.query.plans import cache, planner
from raftdoc.query.plans.cache import PlanCache, PlanReuse
from raftdoc.query.reads.parse_cache import try_parse_pipeline
from raftdoc.query.reads.prepared import READ_KINDS, prepare_read
from raftdoc.query.reads.requests import parse_aggregate, parse_find
from raftdoc.query.stages.plain import Match
from tests.conformance.database import NOW, InProcessDatabase, run_to_completion
from tests.long import scale_example_count
from tests.statemachine.drawn import VALUES, ArrayQueryGenerator, RandomQueryGenerator

from .test_rewrite import populate

Body = dict[str, Any]
OTHER_VALUES = [*VALUES, True, -1, "", [], [1], {"x": 1}, {"$minKey": 1}, {"$numberDouble": "NaN"}, {"$oid": "a" * 24}]


def with_other_values(spec: Any, generator: RandomQueryGenerator) -> Any:
    """Return a filter with the same fields and operators, whose values are mostly of the same kinds."""
    if isinstance(spec, list):
        return [with_other_values(each, generator) for each in spec]
    if isinstance(spec, dict) and "$date" not in spec:
        kept = {"$exists", "$type", "$regex"}
        return {name: each if name in kept else with_other_values(each, generator) for name, each in spec.items()}
    if isinstance(spec, str) and spec.startswith("$"):
        return spec
    return generator.random.choice(OTHER_VALUES) if generator.random.random() < 0.1 else generator.value()


def list_reads(filter: Body, sort: Body | None) -> list[tuple[str, Body]]:
    ends = [{"$sort": sort or {"a": 1}}, {"$group": {"_id": f"${next(iter(sort or 'a'))}", "u": {"$first": "$u"}}}]
    return [
        ("find", {"filter": filter, "sort": sort, "limit": 5}),
        ("find", {"filter": filter, "sort": sort, "skip": 2, "projection": {"a": 1, "b": 1, "_id": 0}}),
        ("count", {"filter": filter}),
        ("distinct", {"filter": filter, "field": "a"}),
        ("aggregate", {"pipeline": [{"$match": filter}, *ends]}),
    ]


def run_read(database: InProcessDatabase, kind: str, body: Body, plans: PlanCache | None) -> Any:
    """Return the result of a read, with the plan cache or without one."""
    context, reader = EvaluationContext(now=NOW), database.machine.open_reader()
    try:
        start = partial(prepare_read((kind, body, None, None)), reader.collection("c"), replace(context, reader=reader))
        if plans is None:
            return run_to_completion(start())
        reuse = context.budget.plans = PlanReuse(plans, allows_trials=True)
        return run_to_completion(reuse.replan_if_misjudged(start, context.budget))
    finally:
        reader.close()


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts how often queries are planned, and how often a template gives a plan."""
    counts: Counter[str] = Counter()
    generate, find = planner._generate_plans, PlanReuse.find_plan

    def count_planning(*arguments: Any) -> Any:
        counts["planned"] += 1
        return generate(*arguments)

    def count_reuse(reuse: PlanReuse, shape: Any) -> Any:
        plan = find(reuse, shape)
        counts.update([] if plan is None else ["union" if plan.branches else "scan" if plan.index is None else "index"])
        return plan

    monkeypatch.setattr(planner, "_generate_plans", count_planning)
    monkeypatch.setattr(PlanReuse, "find_plan", count_reuse)
    return counts


@pytest.mark.parametrize("generator_class", [RandomQueryGenerator, ArrayQueryGenerator])
def test_a_cached_plan_returns_what_a_new_plan_returns(
    generator_class: Any, events: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for seed in range(max(3, scale_example_count(12))):
        # Without slack, many trials fail and start again.
        monkeypatch.setattr(cache, "TRIAL_WORK_SLACK", seed % 2 * 400)
        generator, plans = generator_class(seed), {}
        indexes = generator.indexes()
        database = populate(InProcessDatabase(), generator.documents(60), indexes)
        for _ in range(10):
            shape, sort = generator.filter(), generator.sort(indexes)
            for filter in [shape, *[with_other_values(shape, generator) for _ in range(4)]]:
                for kind, body in list_reads(filter, sort):
                    cached, fresh = (run_read(database, kind, body, each)[0] for each in (plans, None))
                    assert repr(cached) == repr(fresh), (seed, kind, body)
    assert min(events["index"], events["scan"]) > 20, events


def orders(**index_options: Any) -> InProcessDatabase:
    """Return orders of which the first user has nearly all, and of which all but the last ten are closed."""
    documents = [{"_id": n, "user": max(0, n - 1950), "state": "open" if n >= 1990 else "closed"} for n in range(2000)]
    indexes = [{"fields": {"user": 1}, **index_options}, {"fields": {"state": 1}}]
    return populate(InProcessDatabase(), documents, indexes)


@pytest.mark.parametrize(
    "filter_of",
    [lambda n: {"user": n}, lambda n: {"user": n, "state": "closed"}, lambda n: {"$or": [{"user": n}, {"_id": n}]}],
    ids=["exact", "costed", "union"],
)
def test_a_shape_is_planned_once(events: Counter[str], filter_of: Any) -> None:
    database, plans = orders(), {}
    for user in range(1, 20):
        found = run_read(database, "find", {"filter": filter_of(user)}, plans)
        assert orjson.loads(found.documents[-1])["_id"] == 1950 + user
    assert events["planned"] == 1


def test_a_plan_that_does_much_more_work_for_other_values_is_replaced_during_the_query(events: Counter[str]) -> None:
    database, plans = orders(), {}
    assert run_read(database, "find", {"filter": {"user": 7, "state": "closed"}}, plans).stats.index_name == "user_1"
    for trial_count in 1, 1:
        found = run_read(database, "find", {"filter": {"user": 0, "state": "open"}}, plans)
        assert (found.documents, found.stats.index_name, events["index"]) == ([], "state_1", trial_count)


def test_a_cached_plan_is_not_used_after_the_indexes_have_changed() -> None:
    database, plans, body = orders(), {}, {"filter": {"user": {"$gt": 60, "$lt": 70}}}
    assert run_read(database, "find", body, plans).documents == []
    # Different elements meet the two conditions, so the ranges may no longer be intersected.
    database.insert("c", [{"_id": "both", "user": [55, 80]}])
    assert len(run_read(database, "find", body, plans).documents) == 1


def test_a_partial_index_is_not_reused_for_values_that_it_lacks() -> None:
    database, plans = orders(partial={"user": {"$gte": 10}}), {}
    for user, index_name in (20, "user_1"), (5, None):
        found = run_read(database, "find", {"filter": {"user": user}}, plans)
        assert (len(found.documents), found.stats.index_name) == (1, index_name)


def test_the_plan_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "CACHED_SHAPES_MAX", 4)
    database, plans = orders(), {}
    for count in range(1, 12):
        run_read(database, "find", {"filter": {"_id": {"$in": [*range(count)]}}}, plans)
        assert 1 <= len(plans) <= 4


def test_a_filter_parsed_by_its_shape_equals_the_fully_parsed_one() -> None:
    parsed_count = 0
    for seed in range(300):
        generator = RandomQueryGenerator(seed)
        shape = generator.filter()
        for spec in shape, with_other_values(shape, generator):
            if (by_shape := try_parse_by_shape(spec)) is not None:
                whole, parsed_count = parse_filter(spec).validate_for_request(), parsed_count + 1
                # Compare the reprs, because 1, 1.0 and True are equal in Python.
                assert repr(by_shape.root) == repr(whole.root), spec
                assert (by_shape.fields, by_shape.condition_count) == (whole.fields, whole.condition_count), spec
    assert parsed_count > 100
    narrowed = {"$and": [{"a": 1}, {"$nor": [{"_id": {"$gt": 7}}, {"_id": {"$type": ["string", "date"]}}]}]}
    by_shape = try_parse_by_shape(narrowed)
    assert by_shape is not None
    assert by_shape.root == parse_filter(narrowed).root


@pytest.mark.parametrize(
    ("filter", "pointer"),
    [
        ({"a": {"$oid": "short"}}, "/a"),
        ({"a": {"$in": [{"$date": "never"}]}}, "/a/$in/0"),
        ({"a": {"$gt": {"$uuid": "x"}}}, "/a/$gt"),
        ({"$or": []}, "/$or"),
        ({"a": 1, "$and": [5]}, "/$and/0"),
    ],
)
def test_an_invalid_filter_of_a_cached_shape_is_rejected_with_its_pointer(filter: Body, pointer: str) -> None:
    for valid in {"a": 1}, {"a": {"$in": [1]}}, {"a": {"$gt": 1}}:
        assert try_parse_by_shape(valid) is not None
    with pytest.raises(InvalidQuery) as in_find:
        parse_find({"filter": filter})
    with pytest.raises(InvalidQuery) as in_pipeline:
        parse_aggregate({"pipeline": [{"$limit": 5}, {"$match": filter}]})
    assert (in_find.value.pointer, in_pipeline.value.pointer) == (f"/filter{pointer}", f"/pipeline/1/$match{pointer}")


def test_pipelines_that_differ_only_in_their_filters_share_their_other_stages() -> None:
    specs = [[{"$match": {"a": n}}, {"$sort": {"b": 1}}, {"$match": {"c": {"$gt": n}}}, {"$limit": 3}] for n in (1, 2)]
    first, second = [READ_KINDS["aggregate"][0]({"pipeline": each}).query.pipeline.stages for each in specs]
    assert first[1] is second[1]
    for cached, whole in zip(second, parse_pipeline(specs[1], "/pipeline").stages, strict=True):
        if isinstance(cached, Match):
            assert (cached.filter.root, cached.spec, cached.fields) == (whole.filter.root, whole.spec, whole.fields)
        else:
            assert cached == whole


@pytest.mark.parametrize("value", [{"$range": [0, 10_000]}, {"$regexMatch": {"input": "$a", "regex": "x+"}}])
def test_a_stage_whose_parsed_form_may_be_large_is_not_cached(value: Body) -> None:
    assert try_parse_pipeline([{"$set": {"b": value}}]) is None
