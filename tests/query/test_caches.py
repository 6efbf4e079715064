"""Queries of one shape share their parsed form and their plan, and return what they would without the caches."""

from __future__ import annotations

import gc
import re
import sys
from collections import Counter
from functools import partial
from itertools import product
from typing import Any

import orjson
import pytest

from raftdoc.errors import InvalidQuery, InvalidRequest
from raftdoc.locales.collators import collation_tables_version
from raftdoc.query.aggregate import parse_pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.shapes import ShapedFilter, prepare_filter, try_parse_by_shape
from raftdoc.query.plans import cache, planner
from raftdoc.query.plans.cache import PlanCache, PlanReuse
from raftdoc.query.prepared_cache import ENTRIES_MAX, get_slot
from raftdoc.query.reads.find import choose_find_plans
from raftdoc.query.reads.prepared import READ_KINDS, prepare_read
from raftdoc.query.reads.requests import parse_aggregate, parse_find
from raftdoc.query.stages.plain import Match
from raftdoc.telemetry import metrics
from tests.conformance.database import NOW, InProcessDatabase, run_to_completion
from tests.statemachine.drawn import VALUES, ArrayQueryGenerator, RandomQueryGenerator
from tests.support.long import scale_example_count

from .test_rewrite import populate, run_planned, run_unoptimized

Body = dict[str, Any]
CASELESS = {"locale": "en", "strength": 2}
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


def new_plan_cache() -> PlanCache:
    return PlanCache(metrics.Counter(), metrics.Counter())


def run_read(
    database: InProcessDatabase,
    kind: str,
    body: Body,
    plans: PlanCache | None,
    row_filter: Body | None = None,
    allows_trials: bool = True,
) -> Any:
    """Return the result of a read, with the plan cache or without one."""
    context, reader = EvaluationContext(now=NOW), database.machine.open_reader()
    try:
        shaped = None if row_filter is None or plans is None else try_parse_by_shape(row_filter)
        documents = reader.collection("c", None if row_filter is None else shaped or parse_filter(row_filter))
        start = partial(prepare_read((kind, body, None, None)), documents, context._replace(reader=reader))
        if plans is None:
            return run_to_completion(start())
        reuse = context.budget.plans = PlanReuse(plans, allows_trials=allows_trials)
        return run_to_completion(reuse.replan_if_misjudged(start, context.budget))
    finally:
        reader.close()


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts how often queries are planned, and how often a template gives a plan."""
    counts: Counter[str] = Counter()
    generate, find = planner._generate_plans, PlanReuse.find_plans

    def count_planning(*arguments: Any) -> Any:
        counts["planned"] += 1
        return generate(*arguments)

    def count_reuse(*arguments: Any) -> Any:
        planned_count = counts["planned"]
        plan, *others = find(*arguments)
        if counts["planned"] == planned_count:
            counts["union" if plan.branches else "scan" if plan.index is None else "index"] += 1
        return [plan, *others]

    monkeypatch.setattr(planner, "_generate_plans", count_planning)
    monkeypatch.setattr(PlanReuse, "find_plans", count_reuse)
    return counts


GRANTS = [{"b": {"$gte": 0}}, {"a": 1}, {"a": {"$in": [1, 2]}, "b": {"$ne": 0}}, {"$or": [{"a": 1}, {"b": 2}]}]


@pytest.mark.parametrize("generator_class", [RandomQueryGenerator, ArrayQueryGenerator])
def test_a_cached_plan_returns_what_a_new_plan_returns(
    generator_class: Any, events: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for seed in range(max(2, scale_example_count(9))):
        # Without slack, many trials fail and start again.
        monkeypatch.setattr(cache, "TRIAL_WORK_SLACK", seed % 2 * 400)
        generator, plans = generator_class(seed), new_plan_cache()
        indexes = generator.indexes()
        database = populate(InProcessDatabase(), generator.documents(60), indexes)
        for _ in range(10):
            shape, sort, granted = generator.filter(), generator.sort(indexes), generator.random.choice(GRANTS)
            allows_trials, is_restricted = (generator.random.random() < share for share in (0.7, 0.3))
            for filter in [shape, *[with_other_values(shape, generator) for _ in range(4)]]:
                row_filter = with_other_values(granted, generator) if is_restricted else None
                for kind, body in list_reads(filter, sort):
                    cached = run_read(database, kind, body, plans, row_filter, allows_trials)[0]
                    assert repr(cached) == repr(run_read(database, kind, body, None, row_filter)[0]), (seed, kind, body)
    assert min(events["index"], events["scan"]) > 20, events


def test_a_join_with_a_cached_plan_returns_what_a_new_plan_returns() -> None:
    match_count = 0
    for seed in range(max(4, scale_example_count(12))):
        generator, plans = RandomQueryGenerator(seed), new_plan_cache()
        indexes = [{"fields": {"k": 1}}, {"fields": {"k": 1, "a": 1}}][seed % 2 :]
        documents = [each | {"k": n % 40} for n, each in enumerate(generator.documents(200))]
        database = populate(InProcessDatabase(), documents, indexes)
        for _ in range(8):
            shape, sort = (
                {name: generator.condition() for name in "ba"},
                generator.random.choice([{"a": 1}, {"_id": 1}]),
            )
            for filter in [shape, shape, with_other_values(shape, generator), {"b": {"$ne": 1}, "a": {"$gte": 0}}]:
                pipeline = [{"$match": filter}, {"$sort": sort}, {"$limit": 2}]
                join = {"from": "c", "localField": "k", "foreignField": "k", "pipeline": pipeline, "as": "x"}
                body = {"pipeline": [{"$match": {"k": {"$lt": 2}}}, {"$limit": 3}, {"$lookup": join}]}
                cached = run_read(database, "aggregate", body, plans)[0]
                assert cached == run_read(database, "aggregate", body, None)[0], (seed, body)
                match_count += sum(b'"x":[{' in each for each in cached)
    assert match_count > 50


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
    database, plans = orders(), new_plan_cache()
    for user in range(1, 20):
        found = run_read(database, "find", {"filter": filter_of(user)}, plans)
        assert orjson.loads(found.documents[-1])["_id"] == 1950 + user
    assert events["planned"] == 1


def test_users_with_row_filters_of_one_shape_share_a_plan_but_not_their_rows(events: Counter[str]) -> None:
    database, plans = orders(), new_plan_cache()
    for user in range(1, 20):
        found = run_read(database, "find", {"filter": {"state": "closed"}}, plans, {"user": user})
        assert [orjson.loads(each)["_id"] for each in found.documents] == [1950 + user]
    assert events["planned"] == 1


def test_a_plan_that_does_much_more_work_for_other_values_is_replaced_during_the_query(events: Counter[str]) -> None:
    database, plans = orders(), new_plan_cache()
    assert run_read(database, "find", {"filter": {"user": 7, "state": "closed"}}, plans).stats.index_name == "user_1"
    for trial_count in 1, 1:
        found = run_read(database, "find", {"filter": {"user": 0, "state": "open"}}, plans)
        assert (found.documents, found.stats.index_name, events["index"]) == ([], "state_1", trial_count)


def test_a_cached_plan_is_not_used_after_the_indexes_have_changed() -> None:
    database, plans, body = orders(), new_plan_cache(), {"filter": {"user": {"$gt": 60, "$lt": 70}}}
    assert run_read(database, "find", body, plans).documents == []
    # Different elements meet the two conditions, so the ranges may no longer be intersected.
    database.insert("c", [{"_id": "both", "user": [55, 80]}])
    assert len(run_read(database, "find", body, plans).documents) == 1


def test_a_partial_index_is_not_reused_for_values_that_it_lacks() -> None:
    database, plans = orders(partial={"user": {"$gte": 10}}), new_plan_cache()
    for user, index_name in (20, "user_1"), (5, None):
        found = run_read(database, "find", {"filter": {"user": user}}, plans)
        assert (len(found.documents), found.stats.index_name) == (1, index_name)


def test_a_plan_without_a_trial_is_reused_only_for_values_with_few_entries() -> None:
    database, plans = orders(), new_plan_cache()
    for user, state, index_name in (7, "closed", "user_1"), (8, "closed", "user_1"), (0, "open", "state_1"):
        body = {"filter": {"user": user, "state": state}}
        assert run_read(database, "find", body, plans, allows_trials=False).stats.index_name == index_name
    assert (plans.hits.value, plans.misses.value) == (1, 2)


@pytest.mark.parametrize(
    ("index", "body_of"),
    [
        ({"fields": {"user": 1}, "partial": {"user": {"$gte": 1}}}, lambda n: {"filter": {"user": n}}),
        ({"fields": {"user": "hashed"}}, lambda n: {"filter": {"user": n}}),
        ({"fields": {"user": 1, "n": 1, "name": 1}}, lambda n: {"filter": {"user": n, "name": {"$gt": "a"}}}),
        (
            {"fields": {"name": 1}, "collation": CASELESS, "tables": collation_tables_version()},
            lambda n: {"filter": {"name": f"USER {n}"}, "collation": CASELESS},
        ),
    ],
    ids=["partial", "hashed", "key filter", "collated"],
)
def test_every_kind_of_index_is_chosen_once(index: Body, body_of: Any) -> None:
    documents = [{"_id": n, "user": n, "name": f"user {n}"} for n in range(50)]
    database, plans = populate(InProcessDatabase(), documents, [index]), new_plan_cache()
    for user in range(1, 6):
        found = run_read(database, "find", body_of(user), plans)
        assert ([*map(orjson.loads, found.documents)], found.stats.documents_examined) == ([documents[user]], 1)
    assert (plans.hits.value, plans.misses.value) == (4, 1)


def test_a_key_filter_is_bound_to_new_values_without_planning(monkeypatch: pytest.MonkeyPatch) -> None:
    documents = [{"_id": n, "user": n % 2, "day": n // 2 % 5, "n": n % 7, "name": f"u{n % 3}"} for n in range(120)]
    database = populate(InProcessDatabase(), documents, [{"fields": {"user": 1, "day": 1, "n": -1, "name": 1}}])
    conditions = [
        lambda n: {"n": n},
        lambda n: {"n": {"$gte": n, "$lt": 9 - n % 2}, "name": f"u{n % 3}"},
        lambda n: {"n": {"$in": [n, n + 1]}},
    ]
    for condition in conditions:
        bodies = [{"filter": {"user": n % 2, **condition(n)}, "hint": "user_1_day_1_n_-1_name_1"} for n in range(7)]
        expected, plans = [run_read(database, "find", body, None) for body in bodies], new_plan_cache()
        run_read(database, "find", bodies[0], plans)
        with monkeypatch.context() as patch:
            patch.setattr(cache, "QueryShape", None)
            assert [run_read(database, "find", body, plans) for body in bodies] == expected


def test_shapes_that_never_repeat_do_not_evict_one_that_does() -> None:
    database, plans = orders(), new_plan_cache()
    for number in range(ENTRIES_MAX + 1):
        parse_find({"filter": {f"field{number}": 1}})
        if not number % 512:
            run_read(database, "find", {"filter": {"user": number + 1}}, plans)
    assert (get_slot.cache_info().currsize, plans.misses.value) == (ENTRIES_MAX, 1)


def describe_tree(filter: Filter) -> str:
    """Return the repr of a filter's tree without addresses. `==` would equate 1, 1.0 and True."""
    return re.sub(" at 0x[0-9a-f]+", "", repr(filter.root))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"$regex": "^a", "$ne": "b"}, {"$regex": "c+", "$ne": 1, "$options": "i"}),
        ({"$not": {"$regex": "a"}}, {"$not": {"$regularExpression": {"pattern": "b", "options": "m"}}}),
        ([1, 2], {"x": [3], "y": {}}),
        ({"$all": [1, 2], "$gt": [0]}, {"$all": ["x", [3]], "$gt": 1}),
    ],
)
def test_patterns_arrays_and_objects_are_values_of_a_shape(first: Any, second: Any) -> None:
    beside = {"$expr": {"$lt": ["$b", "$c"]}}
    assert try_parse_by_shape({"a": first, **beside}) is not None
    miss_count, bound = get_slot.cache_info().misses, try_parse_by_shape({"a": second, **beside})
    assert bound is not None
    assert get_slot.cache_info().misses == miss_count
    assert describe_tree(bound) == describe_tree(parse_filter({"a": second, **beside}))


@pytest.mark.parametrize("projection", [None, {"_id": 1}, {"user": 0}, {"twice": {"$multiply": ["$user", 2]}}])
def test_a_pipeline_that_is_only_a_find_returns_what_the_find_returns(projection: Body | None) -> None:
    database, filter = orders(), {"user": {"$gte": 1}}
    for sort, skip, limit in product([{"user": 1}, {"_id": -1}, {"missing": 1}], (0, 3), (1, 17, 1000)):
        stages = [{"$match": filter}, {"$sort": sort}, {"$skip": skip}, {"$limit": limit}]
        body = {"pipeline": [*stages, *([{"$project": projection}] if projection else [])]}
        assert parse_aggregate(body).query.head.is_find
        find = {"filter": filter, "sort": sort, "skip": skip, "limit": limit, "projection": projection}
        assert run_read(database, "aggregate", body, None).documents == run_read(database, "find", find, None).documents


def test_an_invalid_pattern_in_a_known_shape_is_reported_with_its_pointer() -> None:
    parse_find({"filter": {"a": {"$regex": "x"}}})
    with pytest.raises(InvalidQuery) as raised:
        parse_find({"filter": {"a": {"$regex": "("}}})
    assert raised.value.pointer == "/filter/a/$regex"


@pytest.mark.parametrize("filter", [{"$expr": {"$divide": ["$n", 0]}}, {"text": {"$regex": "(?=a)" + "b?" * 900}}])
def test_an_error_for_a_document_points_into_the_request(filter: Body) -> None:
    document = {"_id": 1, "n": 1, "text": "a" * 1_000_000}
    in_find = parse_find({"filter": filter}).query.filter
    in_pipeline = parse_aggregate({"pipeline": [{"$match": filter}]}).query.pipeline.stages[0].filter
    for prepared, pointer in (in_find, "/filter"), (in_pipeline, "/pipeline/0/$match"):
        with pytest.raises(InvalidRequest) as expected:
            parse_filter(filter, pointer).matches(document)
        with pytest.raises(InvalidRequest) as raised:
            prepared.matches(document)
        assert raised.value.pointer == expected.value.pointer


def test_a_cached_plan_tests_only_what_its_ranges_do_not_decide() -> None:
    database, plans = orders(), new_plan_cache()
    for user in (1, 2):
        context, reader = EvaluationContext(now=NOW), database.machine.open_reader()
        context.budget.plans = PlanReuse(plans, allows_trials=False)
        query = parse_find({"filter": {"user": user, "gone": {"$ne": True}}}).query
        plan = choose_find_plans(query, reader.collection("c"), None, context).chosen
        reader.close()
    assert plan.residual.select_from(query.filter.root) == parse_filter({"gone": {"$ne": True}}).root


def test_a_filter_parsed_by_its_shape_equals_the_fully_parsed_one() -> None:
    parsed_count = 0
    for seed in range(300):
        generator = RandomQueryGenerator(seed)
        shape = generator.filter()
        for spec in shape, with_other_values(shape, generator):
            if (by_shape := try_parse_by_shape(spec)) is not None:
                whole, parsed_count = parse_filter(spec).validate_for_request(), parsed_count + 1
                assert describe_tree(by_shape) == describe_tree(whole), spec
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


def test_pipelines_that_differ_only_in_their_constants_share_a_frame_and_keep_their_own_results() -> None:
    documents = [{"_id": n, "a": n % 4} for n in range(12)]
    database = populate(InProcessDatabase(), documents, [{"fields": {"a": 1}}])
    inner, joins = [{"$limit": 1}, {"$project": {"x": "$$x"}}], set()
    cases = [(0, 3, 1), (0, 3, 1.0), (0, 3, True), (2, 3, {"$literal": "$a"}), (2, 1, "a"), (9, 5, NOW), (0, 3, 1)]
    for skip, limit, x in cases:
        lookup = {"$lookup": {"from": "c", "let": {"x": x, "y": "$a"}, "pipeline": inner, "as": "j"}}
        stages = [{"$match": {"a": {"$gt": 0}}}, {"$sort": {"a": -1}}, lookup, {"$skip": skip}, {"$limit": limit}]
        assert run_planned(database, stages).documents == run_unoptimized(stages, documents)
        joins.add(id(parse_aggregate({"pipeline": stages}).query.pipeline.stages[2].join.pipeline))
    assert len(joins) == 1
    for stage in ({"$limit": 0}, {"$skip": -1}, {"$limit": True}):
        with pytest.raises(InvalidQuery):
            parse_aggregate({"pipeline": [*stages[:-1], stage]})


@pytest.mark.parametrize("value", [{"$range": [0, 10_000]}, {"$regexMatch": {"input": "$a", "regex": "x+"}}])
def test_a_stage_whose_parsed_form_may_be_large_is_not_cached(value: Body) -> None:
    first, second = [parse_aggregate({"pipeline": [{"$set": {"b": value}}]}).query.pipeline.stages for _ in range(2)]
    assert first[0] is not second[0]


@pytest.mark.parametrize(("depth", "is_cached"), [(3, True), (40, False)])
def test_a_projection_with_very_many_path_components_is_not_cached(depth: int, is_cached: bool) -> None:
    body = {"projection": {name + ".x" * depth: 1 for name in "abcdefgh"}}
    assert (parse_find(body).query.projection is parse_find(body).query.projection) == is_cached


def test_a_cached_projection_does_not_retain_a_document() -> None:
    projection = parse_find({"projection": {"a": {"$elemMatch": {"x": 1}}}}).query.projection
    array = [{"x": 0}, {"x": 1}]
    reference_count = sys.getrefcount(array)
    assert projection.apply({"a": array}, None, EvaluationContext(now=NOW)) == {"a": [{"x": 1}]}
    gc.collect(1)
    assert sys.getrefcount(array) == reference_count


@pytest.mark.parametrize("option", ["filter", "projection", "sort"])
def test_no_cache_retains_a_long_field_name(option: str) -> None:
    database, name = InProcessDatabase(), option * 10_000
    database.insert("c", [{"_id": number} for number in range(40)])
    reference_count = sys.getrefcount(name)
    body = {option: {name: 1}, "limit": 5}
    database.read("find", parse_find(body).query, body, "c", EvaluationContext())
    del body
    gc.collect()
    assert sys.getrefcount(name) == reference_count


def test_a_restricted_shaped_filter_has_the_trees_of_a_restricted_parsed_one() -> None:
    specs = {"a": {"$gt": 1}, "b": "x"}, {"owner": {"$in": ["u", "v"]}}, {"c": 2, "d": 3}
    shaped, parsed = (
        parse(specs[0]).restrict_to(parse(specs[1])).restrict_to(parse(specs[2]))
        for parse in (prepare_filter, parse_filter)
    )
    assert type(shaped) is ShapedFilter
    assert (shaped.root, shaped.unrestricted_root) == (parsed.root, parsed.unrestricted_root)
    assert (shaped.fields, shaped.condition_count) == (parsed.fields, parsed.condition_count)
