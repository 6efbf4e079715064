"""Projected reads and read-only transactions stay serializable under faults and splits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdoc.simulation.nodes.plan import INTERACTIVE_SEED_OFFSET, INTERACTIVE_SEED_PERIOD, MS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_seed

from .planting import InjectedBug, find_first_failing_seed

pytestmark = pytest.mark.extended
SEEDS = range(INTERACTIVE_SEED_OFFSET, 6 * INTERACTIVE_SEED_PERIOD, INTERACTIVE_SEED_PERIOD)
CONTENDED = NodeRunPlan(
    node_count=1, duration_ns=1000 * MS, client_count=1, interactive_list_client_count=4, think_ns=20 * MS, faults=()
)
BUGS = (
    InjectedBug(
        "a snapshot that moves forward without validating the reads",
        "raftdoc.database.transaction_snapshots",
        "return snapshot if is_valid else ()",
        "return snapshot",
        level="nodes",
    ),
    InjectedBug(
        "a read that depends only on the fields of its filter",
        "raftdoc.database.read_set",
        '*sorted(used), *map(".".join, paths)]',
        "*sorted(used)]",
        level="nodes",
    ),
)
SHARDED = replace(CONTENDED, has_interactive_shards=True, think_ns=5 * MS)
UNCHECKED_REFRESH = InjectedBug(
    "a snapshot of shards that moves forward without validating the reads",
    "raftdoc.database.transaction_snapshots",
    "if snapshot and checks:",
    "if False:",
    level="nodes",
)


def test_read_only_transactions_finish_and_are_serializable_under_contention() -> None:
    result = run_seed(0, plan=CONTENDED)
    assert result.is_ok, result.verdict
    assert result.counters["read_only_frozen"]
    assert result.counters["read_only_present"]


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_read_only_transactions_are_serializable_under_faults_and_splits(seed: int) -> None:
    result = run_seed(seed)
    assert result.is_ok, result.verdict


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_list_checker_detects_an_injected_bug(bug: InjectedBug) -> None:
    caught = find_first_failing_seed(bug, range(20), plan=CONTENDED)
    assert caught is not None
    assert "list-append: illegal" in caught.verdict


@pytest.mark.long
def test_list_checker_detects_an_injected_bug_with_shards() -> None:
    # Few seeds expose this bug. The search starts at one that did when last measured.
    caught = find_first_failing_seed(UNCHECKED_REFRESH, range(10, 40), plan=SHARDED)
    assert caught is not None
    assert "list-append: illegal" in caught.verdict
    assert run_seed(caught.seed, plan=SHARDED).is_ok
