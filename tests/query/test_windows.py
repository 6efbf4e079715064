"""`$setWindowFields` and `$fill`. A window's result equals `$group` over it, and takes linear time."""

from __future__ import annotations

from itertools import groupby
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.errors import InvalidQuery, QueryOverBudget
from raftdoc.query.context import EvaluationContext
from raftdoc.query.spill import MemorySpillStore
from raftdoc.query.stages import stage
from raftdoc.query.stages.windows import stage as window_stage
from tests.support.long import scale_example_count

from .test_spill import run, spilling_context
from .test_stage_pauses import calls_per_step

Body = dict[str, Any]
ACCUMULATORS: list[Body] = [
    *[{name: "$v"} for name in ("$sum", "$avg", "$min", "$max", "$first", "$last", "$push", "$addToSet")],
    *[{name: "$v"} for name in ("$stdDevPop", "$stdDevSamp")],
    *[{name: {"input": "$v", "n": 2}} for name in ("$firstN", "$lastN", "$minN", "$maxN")],
    *[{name: {"output": "$t", "sortBy": {"v": -1}, "n": 2}} for name in ("$topN", "$bottomN")],
    *[{name: {"$concatArrays": [["$v", "$t"]]}} for name in ("$concatArrays", "$setUnion")],
    {"$top": {"output": "$v", "sortBy": {"t": -1}}},
    {"$count": {}},
    {"$median": {"input": "$v", "method": "approximate"}},
    {"$percentile": {"input": "$v", "p": [0, 0.3, 1], "method": "continuous"}},
]
POINTS = [{"t": t, "v": v} for t, v in [(1, 1), (2, 2), (4, 4), (5, 8)]]
GAPS = [{"t": t, "v": v} for t, v in [(1, None), (2, 2), (4, None), (5, 8), (7, None)]]
TIES = [{"t": t} for t in (1, 2, 2.0, 5)]
DAYS = [{"t": {"$date": f"2020-{day}T00:00:00Z"}, "v": 29 * n} for n, day in enumerate(["01-31", "02-29", "03-31"])]
PREVIOUS = {"window": {"documents": [-1, 0]}}

_documents = st.fixed_dictionaries(
    {"t": st.integers(0, 8), "g": st.integers(0, 1)}, optional={"v": st.sampled_from([None, "a", -3, 0.5, 1, 2, 7])}
)
_offsets = st.lists(st.integers(-4, 4), min_size=2, max_size=2).map(sorted)


def window_stage_spec(output: Body, **more: Any) -> Body:
    return {"$setWindowFields": {"sortBy": {"t": 1}, "output": output, **more}}


def results(operator: Body, documents: list[Body]) -> list[Any]:
    return [each["r"] for each in run([window_stage_spec({"r": operator})], documents[::-1], EvaluationContext())]


def normalize(name: str, value: Any) -> Any:
    if name in ("$addToSet", "$setUnion"):
        return sorted(value, key=repr)
    return round(value, 9) if isinstance(value, float) else value


@settings(max_examples=scale_example_count(180), deadline=None)
@given(st.lists(_documents, max_size=12), st.booleans(), _offsets, st.sampled_from([(), (), (0,), (1,), (0, 1)]))
def test_window_result_equals_group_over_the_documents_in_the_window(
    documents: list[Body], is_range: bool, offsets: list[int], unbounded: tuple[int, ...]
) -> None:
    bounds = ["unbounded" if side in unbounded else offset for side, offset in enumerate(offsets)]
    low, high = -99 if 0 in unbounded else offsets[0], 99 if 1 in unbounded else offsets[1]
    fields = {next(iter(each))[1:]: each for each in ACCUMULATORS}
    window = {"window": {"range" if is_range else "documents": bounds}}
    output = {name: each | window for name, each in fields.items()}
    found = iter(run([window_stage_spec(output, partitionBy="$g")], documents, EvaluationContext()))
    for _, members in groupby(sorted(documents, key=lambda each: (each["g"], each["t"])), lambda each: each["g"]):
        placed = [(each["t"] if is_range else offset, each) for offset, each in enumerate(members)]
        for own, document in placed:
            inside = [each for place, each in placed if low <= place - own <= high]
            groups, made = run([{"$group": {"_id": 0, **fields}}], inside, EvaluationContext()), next(found)
            assert document.items() <= made.items()
            for name in fields if groups else ():
                assert normalize(f"${name}", made[name]) == normalize(f"${name}", groups[0][name]), name
            if not groups:
                assert [made[name] for name in ("sum", "count", "avg", "push", "top")] == [0, 0, None, [], None]
    assert next(found, None) is None


@pytest.mark.parametrize(
    ("operator", "documents", "expected"),
    [
        ({"$rank": {}}, TIES, [1, 2, 2, 4]),
        ({"$denseRank": {}}, TIES, [1, 2, 2, 3]),
        ({"$documentNumber": {}}, TIES, [1, 2, 3, 4]),
        ({"$sum": 1, "window": {"range": ["unbounded", "current"]}}, TIES, [1, 2, 3, 4]),
        ({"$sum": 1, "window": {"range": ["unbounded", 0]}}, TIES, [1, 3, 3, 4]),
        ({"$sum": 1, "window": {"range": [-1, 0], "unit": "month"}}, DAYS, [1, 2, 2]),
        ({"$sum": "$v", **PREVIOUS}, [{"t": 0, "v": 1e30}, *POINTS[:2]], [1e30, 1e30, 3]),
        ({"$shift": {"output": "$v", "by": 1, "default": 0}}, POINTS, [2, 4, 8, 0]),
        ({"$derivative": {"input": "$v"}, **PREVIOUS}, POINTS, [None, 1, 1, 4]),
        ({"$derivative": {"input": "$v", "unit": "day"}, **PREVIOUS}, DAYS[:2], [None, 1]),
        ({"$integral": {"input": "$v"}, "window": {"documents": [1, 2]}}, POINTS, [6, 6, 0, None]),
        ({"$integral": {"input": "$v", "unit": "day"}}, DAYS[:2], [420.5, 420.5]),
        ({"$expMovingAvg": {"input": "$v", "N": 2}}, GAPS, [None, 2, 2, 6, 6]),
        ({"$expMovingAvg": {"input": "$v", "alpha": 0.5}}, POINTS, [1, 1.5, 2.75, 5.375]),
        ({"$covariancePop": ["$t", "$v"], **PREVIOUS}, POINTS, [0, 0.25, 1, 1]),
        ({"$covarianceSamp": ["$t", "$v"], **PREVIOUS}, POINTS, [None, 0.5, 2, 2]),
        ({"$covariancePop": ["$t", {"$toDecimal": "$v"}]}, POINTS[:2], [{"$numberDecimal": "0.25"}] * 2),
        ({"$locf": "$v"}, GAPS, [None, 2, 2, 8, 8]),
        ({"$linearFill": "$v"}, GAPS, [None, 2, 6, 8, None]),
        ({"$minMaxScaler": {"input": "$t", "min": 10, "max": 20}}, POINTS, [10, 12.5, 17.5, 20]),
        ({"$mergeObjects": {"v": "$v"}, "window": {"documents": ["unbounded", 0]}}, POINTS[:2], [{"v": 1}, {"v": 2}]),
    ],
)
def test_window_operator_returns_the_same_values_as_mongodb(
    operator: Body, documents: list[Body], expected: Any
) -> None:
    assert results(operator, documents) == expected


@pytest.mark.parametrize(
    ("operator", "documents", "code"),
    [
        ({"$nothing": 1}, [], 9),
        ({"$sum": 1, "window": {"documents": [1, 0]}}, [], 5339900),
        ({"$sum": 1, "window": {"documents": ["$t", 0]}}, [], 9),
        ({"$rank": {}, **PREVIOUS}, [], 5371601),
        ({"$mergeObjects": "$v", **PREVIOUS}, [], 5461500),
        ({"$sum": 1, "window": {"range": [-1, 0]}}, DAYS, 5429413),
        ({"$sum": 1, "window": {"range": [-1, 0]}}, [{}], 5429414),
        ({"$sum": 1, "window": {"range": [-1, 0], "unit": "day"}}, POINTS, 5429513),
        ({"$derivative": {"input": "$v"}, **PREVIOUS}, GAPS, 5624903),
        ({"$integral": {"input": "$v"}}, GAPS, 5423900),
        ({"$linearFill": "$v"}, TIES, 6050106),
    ],
)
def test_invalid_window_operator_or_input_is_rejected(operator: Body, documents: list[Body], code: int) -> None:
    with pytest.raises(InvalidQuery) as refused:
        results(operator, documents)
    assert refused.value.mongo_code == code


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("bounds", [[-300, 300], ["unbounded", 0], [0, "unbounded"]])
def test_work_per_document_is_independent_of_window_size_and_has_pauses(bounds: list[Any]) -> None:
    operators = [
        {"$avg": "$v"},
        {"$max": "$v"},
        {"$addToSet": {"$mod": ["$v", 3]}},
        {"$median": {"input": "$v", "method": "approximate"}},
        {"$integral": {"input": "$v"}},
    ]
    documents = [{"t": n, "v": n * 7 % 1000} for n in range(1000)]

    def steps(window: list[Any]) -> list[int]:
        output = {f"r{n}": each | {"window": {"range": window}} for n, each in enumerate(operators)}
        return calls_per_step([window_stage_spec(output)], stage.with_periodic_pauses(documents, EvaluationContext()))

    wide = steps(bounds)
    assert sum(wide) < 1.5 * sum(steps([-1, 0]))
    assert max(wide) < 15_000


def test_a_large_partition_keeps_only_its_operands_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stage, "PIPELINE_BYTES_MAX", 10_000)
    monkeypatch.setattr(window_stage, "SPOOL_AFTER_BYTES", 5000)
    documents = [{"t": n, "text": "x" * 1000} for n in range(200)]
    found = run(
        [window_stage_spec({"r": {"$sum": "$t"}})], documents, spilling_context(MemorySpillStore(after_bytes=5000))
    )
    assert found == [each | {"r": 19900} for each in documents]
    with pytest.raises(QueryOverBudget, match="smaller partitions"):
        run([window_stage_spec({"r": {"$max": "$text"}})], documents, EvaluationContext())


def test_fill_replaces_null_and_missing_values_within_a_partition() -> None:
    documents = [
        {"g": 1, "t": 3, "a": 7},
        {"g": 2, "t": 2},
        {"g": 1, "t": 2, "c": None},
        {"g": 1, "t": 1, "a": 3, "b": 1},
    ]
    output = {"a": {"method": "linear"}, "b": {"method": "locf"}, "c": {"value": "$t"}}
    found = run(
        [{"$fill": {"partitionByFields": ["g"], "sortBy": {"t": 1}, "output": output}}], documents, EvaluationContext()
    )
    assert [[each[name] for name in "abc"] for each in found] == [[3, 1, 1], [5, 1, 2], [7, 1, 3], [None, None, 2]]


def test_fill_with_only_values_keeps_the_order() -> None:
    fill = {"$fill": {"sortBy": {"t": -1}, "output": {"v": {"value": 0}}}}
    assert [each["v"] for each in run([fill], GAPS, EvaluationContext())] == [0, 2, 0, 8, 0]
