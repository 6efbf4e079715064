"""`$densify` adds the missing steps, and no others."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.errors import InvalidQuery, QueryOverBudget
from raftdoc.query.context import EvaluationContext
from raftdoc.query.stages import densify
from tests.support.long import scale_example_count

from .test_spill import run

Body = dict[str, Any]


def run_densify(documents: list[Body], steps: Body, **more: Any) -> list[Body]:
    return run(
        [{"$densify": {"field": "t", "range": {"step": 1, "bounds": "full", **steps}, **more}}],
        documents,
        EvaluationContext(),
    )


@settings(max_examples=scale_example_count(300), deadline=None)
@given(
    st.lists(st.tuples(st.integers(0, 2), st.integers(0, 9)), max_size=6),
    st.integers(1, 3),
    st.sampled_from(["full", "partition", [2, 7], [3, 3]]),
)
def test_every_partition_gets_the_steps_that_it_lacks(pairs: list[tuple[int, int]], step: int, bounds: Any) -> None:
    expected = list(pairs)
    for group in {g for g, _ in pairs}:
        times = [t for g, t in pairs if g == group or bounds == "full"]
        start, stop = bounds if isinstance(bounds, list) else (min(times), max(times) + 1)
        expected += [(group, t) for t in range(start, stop, step) if (group, t) not in pairs]
    found = run_densify([{"g": g, "t": t} for g, t in pairs], {"step": step, "bounds": bounds}, partitionByFields=["g"])
    assert sorted([(each["g"], each["t"]) for each in found], key=lambda pair: pair[0]) == sorted(expected)


def test_dates_step_by_their_unit_and_documents_without_the_field_pass() -> None:
    days = [{"t": {"$date": f"2020-{day}T00:00:00Z"}} for day in ("01-31", "02-29", "03-29", "04-01")]
    assert run_densify([days[3], {}, days[0]], {"unit": "month"}) == [{}, *days]


def test_explicit_bounds_need_no_input() -> None:
    assert run_densify([], {"bounds": [0, 2]}) == [{"t": 0}, {"t": 1}]


def test_number_of_added_documents_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(densify, "DENSIFY_DOCUMENTS_MAX", 10)
    assert len(run_densify([], {"bounds": [0, 10]})) == 10
    with pytest.raises(QueryOverBudget, match="at most 10 documents"):
        run_densify([{"t": 1e30}, {"t": 2e30}], {})


@pytest.mark.parametrize(
    ("value", "steps", "code"),
    [
        (1, {"step": 0}, 5733401),
        (1, {"bounds": [3, 1]}, 5733402),
        (1, {"bounds": "partition"}, 5733408),
        (1, {"bounds": [0, 2], "step": 0.5}, 5876900),
        (1, {"unit": "day"}, 6053600),
        ("a", {}, 5733201),
    ],
)
def test_invalid_range_or_field_value_is_rejected(value: Any, steps: Body, code: int) -> None:
    with pytest.raises(InvalidQuery) as refused:
        run_densify([{"t": value}], steps)
    assert refused.value.mongo_code == code
