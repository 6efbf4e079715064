"""A stage that spills to disk returns the same result as it does in memory."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from functools import reduce
from typing import Any

import orjson
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from raftdoc.errors import InvalidQuery, QueryOverBudget, RaftdocError
from raftdoc.limits import MIB, PIPELINE_BYTES_MAX
from raftdoc.query.aggregate import parse_pipeline
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.reads.long_finds import make_long_find_work
from raftdoc.query.reads.paging import NO_LIMIT, Paging, RemainingRows, read_page
from raftdoc.query.reads.requests import parse_aggregate, parse_find, resume_query_after
from raftdoc.query.reads.sorted_rows import BATCH_ROWS
from raftdoc.query.sort import parse_sort
from raftdoc.query.spill import MemorySpillStore, RequestSpillFiles
from raftdoc.query.spool import BLOCK_BYTES, Spool
from tests.conformance.database import run_to_completion
from tests.query.test_sharded import SOME_INDEXES, DatabasePair, _accumulated, _keys, canonical_json, run_read
from tests.support.long import scale_example_count

from . import some

_OUTPUT = st.fixed_dictionaries({"x": _accumulated, "y": _accumulated})
_STAGES = st.one_of(
    st.builds(lambda key, output: [{"$group": {"_id": key, **output}}], _keys, _OUTPUT),
    st.builds(lambda by: [{"$sort": {by: -1}}], st.sampled_from(["a", "b", "a.b"])),
    st.builds(lambda count: [{"$sort": {"a": 1}}, {"$limit": count}], st.integers(1, 9)),
    st.builds(lambda count: [{"$sample": {"size": count}}], st.integers(1, 30)),
    st.just([{"$sortByCount": "$a"}]),
    st.builds(lambda output: [{"$bucketAuto": {"groupBy": "$a", "buckets": 3, "output": output}}], _OUTPUT),
    st.builds(
        lambda output: [{"$bucket": {"groupBy": "$a", "boundaries": [0, 2, 4], "default": "x", "output": output}}],
        _OUTPUT,
    ),
)


def spilling_context(store: MemorySpillStore) -> EvaluationContext:
    return EvaluationContext(budget=QueryBudget(spill=RequestSpillFiles(store)))


def run(stages: Any, documents: Iterable[Any], context: EvaluationContext) -> list[Any]:
    return [each for each in parse_pipeline(stages, "").run(documents, context) if each is not None]


def serialized_result(stages: Any, documents: list[Any], context: EvaluationContext) -> bytes | None:
    """Return the result as JSON, so that 1 and 1.0 differ, or None if the pipeline raises an error."""
    try:
        return orjson.dumps(run(stages, documents, context))
    except RaftdocError:
        return None


@settings(max_examples=scale_example_count(240), deadline=None)
@given(st.lists(some.documents, max_size=20), _STAGES, st.sampled_from([0, 400, 1500]))
def test_stage_result_does_not_depend_on_the_memory_budget(documents: list[Any], stages: Any, budget: int) -> None:
    documents = [{"_id": number, **document} for number, document in enumerate(documents)]
    context = spilling_context(MemorySpillStore(after_bytes=budget))
    assert serialized_result(stages, documents, context) == serialized_result(stages, documents, EvaluationContext())


@settings(max_examples=scale_example_count(120), deadline=None)
@given(st.lists(some.documents, max_size=20), st.lists(_STAGES, min_size=1, max_size=3), st.integers(1, 9))
def test_facet_subpipelines_return_the_same_as_when_run_alone(documents: list[Any], stages: Any, pace: int) -> None:
    stages = [each for each in stages if "$sample" not in each[0]] + [[{"$limit": 2}], [{"$skip": 1}] * 40]
    paused = [each for place, one in enumerate(documents) for each in ([one] if place % pace else [None, one])]
    alone = [serialized_result(each, documents, EvaluationContext()) for each in stages]
    facet = serialized_result(
        [{"$facet": {f"f{place}": each for place, each in enumerate(stages)}}], paused, EvaluationContext()
    )
    assert (None if facet is None else [*map(orjson.dumps, orjson.loads(facet)[0].values())]) == (
        None if None in alone else alone
    )


@settings(max_examples=scale_example_count(100), deadline=None)
@given(st.lists(some.documents, max_size=20), _STAGES, st.sampled_from([0, 700]))
def test_sharded_pipeline_that_spills_matches_the_unsharded_result(
    documents: list[Any], stages: Any, budget: int
) -> None:
    assume("$sample" not in stages[0])
    pair, body = DatabasePair(documents), {"pipeline": stages}
    expected = pair.check("aggregate", body)
    assume(isinstance(expected, list))
    context = spilling_context(MemorySpillStore(after_bytes=budget))
    answer = pair.many.read("aggregate", parse_aggregate(body).query, body, "c", context)
    assert [*map(canonical_json, answer.documents)] == expected


@settings(max_examples=scale_example_count(120), deadline=None)
@given(
    st.lists(some.documents, max_size=25),
    SOME_INDEXES,
    st.sampled_from([{"a": 1}, {"b": -1}, {"a": -1, "b": 1}]),
    st.tuples(st.integers(0, 12), st.integers(1, 4), st.sampled_from([4, 9, NO_LIMIT])),
)
def test_paging_through_a_presorted_find_matches_one_long_page(
    documents: list[Any], indexes: list[Any], sort: Any, numbers: tuple[int, int, int]
) -> None:
    skip, limit, row_count = numbers
    pair, body = DatabasePair(documents), {"sort": sort, "skip": skip, "limit": limit}
    # Create the indexes on one shard only, so that the shards use different plans.
    for specification in indexes:
        pair.many.parts[0].add_index("c", specification)
    pair.many.paging = paging = Paging(limit, MIB, row_count)

    def read_unsharded(query: Any, context: EvaluationContext) -> Any:
        with closing(pair.one.machine.open_reader()) as reader:
            return run_to_completion(make_long_find_work(query, paging)(reader.collection("c"), context))

    for read in (read_unsharded, lambda query, context: pair.many.read("find", query, body, "c", context)):
        query, found = parse_find(body).query, list[bytes]()
        while True:
            page = read(query, spilling_context(MemorySpillStore(after_bytes=600)))
            found += page.documents
            after = page.after
            if isinstance(page.rest, RemainingRows):
                more, after = run_to_completion(read_page(page.rest, 0, Paging(NO_LIMIT, NO_LIMIT)))
                found += more
                after = None if page.rest.is_end else after
            if after is None:
                break
            query = resume_query_after(query, after)
        assert found == run_read(pair.one, "find", body | {"limit": 100}).documents


@settings(max_examples=scale_example_count(100), deadline=None)
@given(st.lists(some.documents, max_size=8), st.sampled_from([{"a": 1}, {"b": -1}, {"a.b": -1, "b": 1}]), st.booleans())
def test_sort_with_partial_decoding_matches_the_order_of_full_decoding(
    documents: list[Any], sort: Any, is_at_head: bool
) -> None:
    rest = {"text": "x" * 300, "inner": {"z": 0, "a": 7, "b": 7, "text": 7}}
    usual = [{"a": n % 3, "b": n % 5} for n in range(BATCH_ROWS + 1)]
    pair = DatabasePair([each | rest if is_at_head else rest | each for each in usual + documents], shard_count=1)
    found = run_read(pair.one, "find", {"sort": sort, "limit": 100}).documents
    assert [*map(orjson.loads, found)] == sorted(pair.one.documents("c"), key=parse_sort(sort, "").key)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(
    ("stages", "count"),
    [
        ([{"$sort": {"n": -1}}], 70),
        ([{"$sample": {"size": 70}}], 70),
        ([{"$bucketAuto": {"groupBy": "$n", "buckets": 2}}], 2),
        ([{"$group": {"_id": "$n", "all": {"$push": "$text"}}}], 10),
        ([{"$group": {"_id": None, "all": {"$addToSet": "$text"}}}], 1),
        ([{"$facet": {"n": [{"$count": "n"}], "page": [{"$sort": {"n": 1}}, {"$limit": 1}]}}], 1),
    ],
    ids=lambda each: next(iter(each[0])) if isinstance(each, list) else "",
)
def test_stage_handles_input_larger_than_its_memory_limit_by_spilling(stages: Any, count: int) -> None:
    text = "x" * (PIPELINE_BYTES_MAX // 64)
    store = MemorySpillStore(after_bytes=4 * MIB)
    found = run([*stages, {"$count": "n"}], ({"n": n % 10, "text": text} for n in range(70)), spilling_context(store))
    assert found == [{"n": count}]


def test_single_group_is_size_limited_even_with_spilling() -> None:
    documents = ({"text": "x" * (PIPELINE_BYTES_MAX // 8)} for _ in range(12))
    with pytest.raises(QueryOverBudget, match=str(PIPELINE_BYTES_MAX)):
        run(
            [{"$group": {"_id": 1, "all": {"$push": "$text"}}}],
            documents,
            spilling_context(MemorySpillStore(after_bytes=MIB)),
        )


def test_too_deep_group_id_is_rejected_even_when_spilling() -> None:
    deep: dict[str, Any] = reduce(lambda inner, _: {"a": inner}, range(505), {})
    with pytest.raises(InvalidQuery, match="levels"):
        run([{"$group": {"_id": "$a"}}], [{}, deep], spilling_context(MemorySpillStore(after_bytes=0)))


def test_sort_over_the_spill_quota_is_rejected_and_its_files_can_be_freed() -> None:
    store = MemorySpillStore(after_bytes=1000, bytes_max=5000)
    context = spilling_context(store)
    with pytest.raises(QueryOverBudget, match="spill_bytes_max of 5000"):
        run([{"$sort": {"n": 1}}], ({"n": n} for n in range(1000)), context)
    assert context.budget.spill is not None
    for file in context.budget.spill.files:
        file.close()
    assert store.byte_count == 0


def test_sort_moves_off_the_event_loop_before_spilling_and_writes_each_row_once() -> None:
    store = MemorySpillStore(after_bytes=50_000)
    context = spilling_context(store)
    context.budget.on_loop = True
    sorter = ExternalSorter(None, "", context)
    rows = [(bytes([n * 7 % 5]), b"%d" % n + b"." * (2 * BLOCK_BYTES if n % 50 == 9 else 1000)) for n in range(300)]
    for key, row in rows:
        if sorter.add(key, row, len(row)):
            for _ in sorter.trim_or_spill():
                assert not context.budget.on_loop
    assert [entry for entry in sorter.iter_sorted_rows() if entry is not None] == sorted(
        rows, key=lambda entry: entry[0]
    )
    assert 0 < store.written_bytes < 1.1 * sum(len(row) for _, row in rows)
    assert store.byte_count == 0


@given(st.lists(st.sampled_from([1, BLOCK_BYTES // 2, BLOCK_BYTES]), max_size=9), st.data())
def test_a_spool_is_read_from_any_position(sizes: list[int], data: st.DataObject) -> None:
    spool = Spool(spilling_context(MemorySpillStore()).budget)
    for number, size in enumerate(sizes):
        spool.add(number, size)
    spool.flush()
    start, stop = (data.draw(st.integers(0, len(sizes))) for _ in range(2))
    assert list(spool.rows(start, stop)) == list(range(start, stop))
