"""A short find returns the page of the general executor, and is given up if it would do much work."""

from __future__ import annotations

from collections import Counter

import pytest

from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters.shapes import prepare_filter
from raftdoc.query.reads import short
from raftdoc.query.reads.paging import Paging
from raftdoc.query.reads.prepared import PageOverride, prepare_read
from tests.conformance.database import InProcessDatabase, run_to_completion
from tests.statemachine.drawn import ArrayQueryGenerator, RandomQueryGenerator
from tests.support.long import scale_example_count

from .test_caches import GRANTS, new_plan_cache, orders, run_read, with_other_values
from .test_rewrite import populate


def run_short(database, read, plans, row_filter=None):
    reader = database.machine.open_reader()
    try:
        documents = reader.collection("c", row_filter and prepare_filter(row_filter))
        return short.read_short_result(read, documents, plans, QueryBudget(on_loop=True))
    finally:
        reader.close()


def read_next_page(database, body, page, row_filter):
    reader = database.machine.open_reader()
    try:
        read = prepare_read(("find", body, PageOverride(page.after.encode(), 5, 1 << 20), None))
        documents = reader.collection("c", row_filter and prepare_filter(row_filter))
        return run_to_completion(read(documents, EvaluationContext()))
    finally:
        reader.close()


def list_reads(filter, sort):
    page = [{"$match": filter}, *([{"$sort": sort}] if sort else [])]
    return [
        ("find", {"filter": filter, "sort": sort}),
        ("find", {"filter": filter, "sort": sort, "limit": 1}),
        ("find", {"filter": filter, "sort": sort, "skip": 2, "limit": 3, "projection": {"a": 1, "u": 1, "_id": 0}}),
        ("find", {"filter": filter, "sort": {"_id": -1}, "limit": 4, "projection": {"b": 0}}),
        ("aggregate", {"pipeline": page}),
        ("aggregate", {"pipeline": [*page, {"$skip": 1}, {"$limit": 3}, {"$project": {"b": 1}}]}),
    ]


@pytest.mark.parametrize("generator_class", [RandomQueryGenerator, ArrayQueryGenerator])
def test_a_short_find_returns_the_page_of_the_general_executor(generator_class):
    counts = Counter()
    for seed in range(max(4, scale_example_count(12))):
        generator, plans = generator_class(seed), new_plan_cache()
        indexes = generator.indexes()
        database = populate(InProcessDatabase(), generator.documents(generator.random.choice([30, 150])), indexes)
        for _ in range(12):
            shape, sort, granted = generator.filter(), generator.sort(indexes), generator.random.choice(GRANTS)
            is_restricted = generator.random.random() < 0.3
            for filter in [shape, *[with_other_values(shape, generator) for _ in range(3)]]:
                row_filter = with_other_values(granted, generator) if is_restricted else None
                for kind, body in list_reads(filter, sort):
                    read = prepare_read((kind, body, None, None))
                    found = run_short(database, read, plans, row_filter) if short.may_be_short(read) else None
                    expected = run_read(database, kind, body, plans, row_filter)
                    if found is None:
                        continue
                    counts.update([kind, "restricted" * is_restricted, "cursor" * bool(found.after)])
                    assert found.documents == expected.documents, (seed, body)
                    if found.after is None and expected.after is not None:
                        # The general executor looks only a little way ahead, so its last page may have a cursor.
                        assert read_next_page(database, body, expected, row_filter).documents == [], (seed, body)
                    else:
                        assert found.after == expected.after, (seed, body)
    assert min(counts[name] for name in ("find", "aggregate", "restricted", "cursor")) > 10, counts


def test_a_find_that_examines_many_documents_is_given_up_and_not_tried_for_a_while():
    database, plans = orders(), new_plan_cache()
    few, many = ({"filter": {"user": user, "note": 1}} for user in (7, 0))
    run_read(database, "find", few, plans)
    few, many = (prepare_read(("find", body, None, None)) for body in (few, many))
    assert run_short(database, few, plans) is not None
    assert run_short(database, many, plans) is None
    outcomes = [run_short(database, few, plans) is not None for _ in range(short.RUNS_SKIPPED + 1)]
    assert outcomes == [False] * short.RUNS_SKIPPED + [True]


@pytest.mark.parametrize(
    ("paging", "fits"), [(Paging(10, 1000), True), (Paging(9, 1000), False), (Paging(10, 99), False)]
)
def test_a_pipeline_is_short_only_if_its_result_fits_into_the_first_page(paging, fits):
    database, plans, body = orders(), new_plan_cache(), {"pipeline": [{"$match": {"state": "open"}}]}
    run_read(database, "aggregate", body, plans)
    read = prepare_read(("aggregate", body, None, None)).with_paging(paging)
    assert (run_short(database, read, plans) is not None) == fits
