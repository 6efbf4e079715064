"""The `$merge` checker, tested on synthetic and simulated histories."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftdoc.simulation.checkers.merges import MARKS, MERGE, PUSH, find_mark_errors
from raftdoc.simulation.history import EventType, Operation
from raftdoc.simulation.nodes.plan import MS, NodeRunPlan, random_merge_plan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

from .planting import InjectedBug, find_first_failing_seed
from .test_outputs import operation


def merge(type: EventType) -> Operation:
    return operation(MERGE, [[0, 1], [0, 2]], type, None, 10, 20)


def read(start: int, *marks: int) -> Operation:
    return operation(MARKS, None, "ok", [[0, mark] for mark in marks], start, start + 1)


def plan(*, has_shards: bool) -> NodeRunPlan:
    brief = replace(random_merge_plan(Random(0)), duration_ns=3_000 * MS, faults=("break_link", "crash", "pause"))
    return replace(brief, has_outs_in_shards=has_shards)


PUSHED = operation(PUSH, [[0, 3]], "ok", None, 11, 12)
FAULTS = {
    "is there 2 times": InjectedBug(
        "the steps of a $merge have no keys",
        "raftdoc.database.outputs.progress",
        "key._replace(key=_step_key(key.key, number), begun_ms=self._begun_ms if number > 1 else 0)",
        "None",
        level="nodes",
    ),
    "has lost": InjectedBug(
        "a $merge overwrites what it has not read",
        "raftdoc.database.outputs.merging",
        ", expected=stored.revision",
        "",
        level="nodes",
    ),
}


def test_partial_merge_may_be_visible_while_running_or_after_an_unknown_outcome() -> None:
    assert not list(find_mark_errors([merge("ok"), PUSHED, read(0), read(13, 1, 3), read(30, 1, 3, 2)]))
    assert not list(find_mark_errors([merge("info"), read(30), read(40, 1)]))


@pytest.mark.parametrize(
    ("why", "history"),
    [
        ("2 times", [merge("info"), read(30, 1, 1)]),
        ("refused", [merge("fail"), read(30, 1)]),
        ("not sent yet", [read(0, 1), merge("ok")]),
        ("lost marks", [merge("ok"), read(30, 1)]),
        ("lost marks", [merge("info"), read(30, 2)]),
        ("lost marks", [merge("ok"), PUSHED, read(30, 1, 2)]),
        ("their order", [merge("ok"), read(30, 2, 1)]),
        ("an earlier read", [merge("info"), read(30, 1), read(40)]),
    ],
)
def test_violated_merge_guarantee_is_illegal(why: str, history: list[Operation]) -> None:
    (detail,) = find_mark_errors(history)
    assert why in detail


@pytest.mark.extended
@pytest.mark.parametrize("has_shards", [long_case(False), True])
def test_merge_guarantees_hold_under_faults(has_shards: bool) -> None:
    result = run_seed(1, plan=plan(has_shards=has_shards))
    assert result.is_ok, result.verdict
    assert all(result.counters[f"ok_{f}"] for f in (MERGE, PUSH, MARKS))


@pytest.mark.long
@pytest.mark.parametrize("has_shards", [False, True])
@pytest.mark.parametrize("why", FAULTS)
def test_merge_checker_detects_an_injected_bug(why: str, has_shards: bool) -> None:
    # A seed may fail on another symptom before the checker runs, so try several.
    caught = (find_first_failing_seed(FAULTS[why], [seed], plan=plan(has_shards=has_shards)) for seed in range(30))
    assert any(one and "I13: outputs: illegal" in one.verdict and why in one.verdict for one in caught)
