"""The unique index checker, tested on synthetic and simulated histories."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftdoc.simulation.checkers.unique import FINAL_READ, HOLDERS_READ, check_unique
from raftdoc.simulation.checkers.verdict import CheckVerdict
from raftdoc.simulation.nodes.plan import MS, random_unique_index_plan
from raftdoc.simulation.nodes.run import run_seed

from .planting import InjectedBug, find_first_failing_seed
from .test_outputs import operation

PLAN = replace(
    random_unique_index_plan(Random(0)), duration_ns=3_000 * MS, node_count=3, faults=("break_link", "crash", "pause")
)
FAULTS = [
    InjectedBug(
        "a claim is freed early: while a prepared transaction gives its key to a document",
        "raftdoc.statemachine.claims.handlers",
        "KeyPossession.IN_DOUBT if has != will_have else ",
        "",
        level="nodes",
    ),
    InjectedBug(
        "a claim is freed early: before the transaction that gives up its key has committed",
        "raftdoc.routing.claims",
        "self.handed_over.add(holding)\n                beside.append(entry)",
        "self.handed_over.add(holding)\n                cleared.append(entry)",
        level="nodes",
    ),
]


def test_unique_value_has_at_most_one_holder_and_exactly_one_at_the_end() -> None:
    def verdict(f: str, *holders: list[object]) -> CheckVerdict:
        return check_unique([operation(f, [1, 2], "ok", list(holders), 0, 1)]).verdict

    assert verdict(HOLDERS_READ, ["a", 1]) == verdict(FINAL_READ, ["a", 1], ["b", 2]) == CheckVerdict.OK
    assert verdict(HOLDERS_READ, ["a", 1], ["b", 1]) == verdict(FINAL_READ, ["a", 1]) == CheckVerdict.ILLEGAL


@pytest.mark.extended
def test_a_unique_index_over_shards_holds_under_faults() -> None:
    result = run_seed(1, plan=PLAN)
    assert result.is_ok, result.verdict
    assert all(
        result.counters[name] for name in ("ok_take", "error_duplicate_key", f"ok_{HOLDERS_READ}", f"ok_{FINAL_READ}")
    )


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_unique_checker_detects_a_claim_released_too_early(fault: InjectedBug) -> None:
    caught = find_first_failing_seed(fault, range(1, 30), plan=PLAN)
    assert caught is not None
    assert "I13: unique" in caught.verdict
