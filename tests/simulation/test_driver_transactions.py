"""A driver's transactions keep their isolation level under faults and splits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdoc.simulation.checkers.list_append import check_list_append
from raftdoc.simulation.nodes import judge
from raftdoc.simulation.nodes.plan import DRIVER_SEED_OFFSET, INTERACTIVE_SEED_PERIOD, MS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

from .planting import InjectedBug, find_first_failing_seed

pytestmark = pytest.mark.extended
SEEDS = range(DRIVER_SEED_OFFSET, 12 * INTERACTIVE_SEED_PERIOD, INTERACTIVE_SEED_PERIOD)
SNAPSHOT = NodeRunPlan(duration_ns=1000 * MS, client_count=1, driver_client_count=5, faults=())
PLANS = {
    "snapshot": SNAPSHOT,
    "setting": replace(SNAPSHOT, mongo_isolation="serializable"),
    "read concern": replace(SNAPSHOT, driver_read_concern="linearizable"),
}
BUGS = (
    (
        "snapshot",
        "incompatible orders",
        InjectedBug(
            "a write to a document that has changed since the snapshot",
            "raftdoc.database.interactive.write_conflicts",
            " or stored.body != write.before",
            "",
            level="nodes",
        ),
    ),
    (
        "snapshot",
        "G-single",
        InjectedBug(
            "a read by id that sees the present",
            "raftdoc.database.reads.pinned_snapshots",
            "self._snapshot.get(found.prefix + key)",
            "self.source.engine.get(found.prefix + key)",
            level="nodes",
        ),
    ),
    (
        "setting",
        "G2",
        InjectedBug(
            "a setting that is ignored",
            "raftdoc.gateway.transaction_runner",
            'settings.mongo_isolation == "snapshot"',
            "True",
            level="nodes",
        ),
    ),
    (
        "read concern",
        "G2",
        InjectedBug(
            "a read concern that is ignored",
            "raftdoc.gateway.transaction_runner",
            'concern.get("level") == "linearizable"',
            "False",
            level="nodes",
        ),
    ),
)


@pytest.mark.parametrize("level", [long_case(level) if level == "setting" else level for level in PLANS])
def test_transactions_keep_their_level_under_crashes_and_splits(level: str) -> None:
    faults = {"faults": ("crash", "lose_answers"), "fault_interval_ns": 400 * MS}
    plan = replace(PLANS[level], duration_ns=2_000 * MS, split_counts=(1, 2, 3), think_ns=400 * MS, **faults)
    result = run_seed(1, plan=plan)
    assert result.is_ok, result.verdict
    assert result.counters["ok_txn"] > 20
    assert result.counters["default_queries"]
    assert result.counters["crashes"]
    assert result.counters["splits_done"]


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_transactions_keep_their_level_under_random_faults(seed: int) -> None:
    result = run_seed(seed)
    assert result.is_ok, result.verdict


def test_default_level_has_write_skew_which_only_the_stricter_checker_rejects(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_seed(0, plan=SNAPSHOT).is_ok
    monkeypatch.setattr(judge, "check_snapshot_isolation", check_list_append)
    assert "G2" in run_seed(0, plan=SNAPSHOT).verdict


@pytest.mark.parametrize(("level", "anomaly", "bug"), BUGS, ids=[bug.name for *_, bug in BUGS])
def test_checker_of_a_level_detects_an_injected_bug(level: str, anomaly: str, bug: InjectedBug) -> None:
    caught = find_first_failing_seed(bug, range(20), plan=PLANS[level])
    assert caught is not None
    assert anomaly in caught.verdict
