"""Database splits under simulated faults, and detection of bugs injected into splits."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftdoc.simulation.nodes.plan import MS, random_split_plan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

from .planting import InjectedBug, find_first_failing_seed

EARLY_SWITCH = InjectedBug(
    "a split switches before the last change is copied",
    "raftdoc.database.resharding.coordinator",
    "        await copy.drain()\n",
    '        return ""\n',
    level="nodes",
)
KEYS_LEFT = InjectedBug(
    "a split leaves the idempotency keys behind",
    "raftdoc.database.writes.predecessors",
    "if record.resharding.layouts else None",
    "if False else None",
    level="nodes",
)
SMALL = replace(
    random_split_plan(Random(0)), node_count=3, duration_ns=3_000 * MS, split_counts=(1, 2, 3), delay_tail_ns=0
)


@pytest.mark.extended
def test_writes_apply_once_and_the_feed_has_no_gaps_across_splits_under_faults() -> None:
    result = run_seed(1, plan=SMALL)
    assert result.is_ok, result.verdict
    assert result.counters["splits_done"] > 1
    wanted = ("shared_puts", "split_index_compared", "finished_split", "finished_expiry", "ok_take", "turns_taken")
    assert [name for name in wanted if not result.counters.get(name)] == []


@pytest.mark.extended
@pytest.mark.parametrize("fault", [long_case(EARLY_SWITCH), long_case(KEYS_LEFT)], ids=lambda fault: fault.name)
def test_simulator_detects_an_injected_split_bug(fault: InjectedBug) -> None:
    caught = find_first_failing_seed(
        fault, range(1, 10), plan=replace(SMALL, faults=("miss_catalog",), think_ns=30 * MS)
    )
    assert caught is not None
    assert "I13" in caught.verdict
