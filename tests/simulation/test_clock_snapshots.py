"""Default queries and drivers' transactions over shards under faults. `test_driver_transactions` adds splits."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import pytest

from raftdoc.simulation.nodes.plan import MS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

from .planting import InjectedBug, find_first_failing_seed

pytestmark = pytest.mark.extended

BY_CLOCK: Final = "raftdoc.database.snapshots.by_clock"
QUERIES: Final = NodeRunPlan(
    client_count=1,
    shard_list_client_count=10,
    think_ns=5 * MS,
    duration_ns=1_500 * MS,
    delay_tail_ns=30 * MS,
    persist_ns=MS,
    has_index=False,
    faults=(),
)
TRANSACTIONS: Final = NodeRunPlan(
    duration_ns=1_500 * MS,
    client_count=1,
    driver_client_count=4,
    has_driver_shards=True,
    delay_tail_ns=0,
    persist_ns=MS // 4,
    faults=(),
)
FAULTS: Final = {
    "duration_ns": 4_000 * MS,
    "faults": ("crash", "isolate_leader", "transfer", "pause", "silence"),
    "fault_interval_ns": 500 * MS,
}


def plant(name: str, module: str, old: str, new: str) -> InjectedBug:
    return InjectedBug(name, module, old, new, level="nodes")


BUGS: Final = (
    (
        QUERIES,
        plant(
            "each shard is read as it is",
            "raftdoc.database.shards.queries",
            "and self._clock_snapshots.is_available",
            "and False",
        ),
    ),
    (
        QUERIES,
        plant("later writes are not undone", "raftdoc.database.reads.queries", "source.list_undo_records(index)", "()"),
    ),
    (
        TRANSACTIONS,
        plant(
            "a late shard is read at the present",
            BY_CLOCK,
            "database, missing, snapshot.time)",
            "database, missing, None)",
        ),
    ),
)
"""`snapshot_faults` has the bugs that need a rare race."""


@pytest.mark.parametrize("seed", [0, *map(long_case, range(1, 6))])
@pytest.mark.parametrize(
    ("plan", "counter"), [(QUERIES, "default_queries"), (TRANSACTIONS, "ok_txn")], ids=["queries", "transactions"]
)
def test_snapshots_are_consistent_under_faults(plan: NodeRunPlan, counter: str, seed: int) -> None:
    result = run_seed(seed, plan=replace(plan, **FAULTS))
    assert result.is_ok, result.verdict
    assert result.counters[counter] > 3


@pytest.mark.long
@pytest.mark.parametrize(("plan", "bug"), BUGS, ids=[bug.name for _, bug in BUGS])
def test_checker_detects_an_injected_bug(plan: NodeRunPlan, bug: InjectedBug) -> None:
    caught = find_first_failing_seed(bug, range(6), plan=plan)
    assert caught is not None
    assert f"{'queries' if plan is QUERIES else 'list-append'}: illegal" in caught.verdict
