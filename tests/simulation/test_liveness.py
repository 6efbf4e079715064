"""The liveness check reports each kind of background operation that an injected bug keeps from finishing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdoc.simulation.nodes.plan import MS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

from .planting import InjectedBug, find_first_failing_seed

JOINS = NodeRunPlan(
    duration_ns=1_500 * MS,
    heartbeat_interval_ms=100,
    client_count=1,
    think_ns=100 * MS,
    faults=("leave_and_join",),
    finish_within_ns=5_000 * MS,
    has_index=False,
    has_collections=False,
)
SPLITS = replace(JOINS, faults=(), split_counts=(2, 3, 2), timeout_ns=3_500 * MS, deadline_ms=3_000)
SEEDS = range(1, 3)

STARVED_EXPIRY = InjectedBug(
    "expiry waits while any document has a recent date, so it only runs when clients stop writing",
    "raftdoc.statemachine.indexes.handlers",
    "    deleted = byte_count = 0\n",
    "    deleted = byte_count = 0\n"
    "    if staged.first_keys(*[expired_range(index, staged.time_ms + ms)[1] for ms in (-2000, 2000)], 1):\n"
    "        return Outcome(OK, data=0, time_ms=staged.time_ms)\n",
    level="nodes",
)
ENDLESS_BUILD = InjectedBug(
    "the build of a second index never takes its last step",
    "raftdoc.statemachine.indexes.handlers",
    " or _can_finish_build(target, collection, index))",
    " or len(collection.indexes) == 1)",
    level="nodes",
)
NO_SWITCH = InjectedBug(
    "a split never switches",
    "raftdoc.statemachine.catalog.splits",
    '        ("frozen", "switching"),\n',
    "",
    level="nodes",
)
CANCELLED_SPLITS = InjectedBug(
    "every split is cancelled instead of switching",
    "raftdoc.statemachine.catalog.splits",
    "split._replace(state=state)",
    'split._replace(state="cancelled" if state == "frozen" else state)',
    level="nodes",
)
NO_SWEEP = InjectedBug(
    "the keys of dropped collections are never deleted",
    "raftdoc.statemachine.database_slice",
    "if keys_max <= 0:",
    "if True:",
    level="nodes",
)
KEPT_DECISION = InjectedBug(
    "the primary shard never ends a committed transaction",
    "raftdoc.statemachine.transactions.prepare",
    "        staged.put_meta(decision, None)\n        progress.decision_count -= 1\n",
    "",
    level="nodes",
)
UNSETTLED_MOVE = InjectedBug(
    "the catalog never learns that a replica has moved",
    "raftdoc.cluster.members.replica_scheduler",
    "await self._write_to_catalog(commands.settle_group(record.group, record.generation))",
    "pass",
    level="nodes",
)


@pytest.mark.extended
@pytest.mark.parametrize("plan", [long_case(SPLITS, id="splits"), pytest.param(JOINS, id="joins")])
def test_operations_meet_the_short_deadline_without_an_injected_bug(plan: NodeRunPlan) -> None:
    assert [run_seed(seed, plan=plan).verdict for seed in SEEDS] == ["ok"] * len(SEEDS)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "plan", "expected"),
    [
        long_case(STARVED_EXPIRY, SPLITS, " expiry (", id="expiry"),
        long_case(ENDLESS_BUILD, SPLITS, " index_build (", id="index build"),
        long_case(NO_SWITCH, SPLITS, "split", id="split"),
        long_case(CANCELLED_SPLITS, SPLITS, "no split completes", id="cancelled splits"),
        long_case(NO_SWEEP, SPLITS, " drop (", id="drop"),
        long_case(KEPT_DECISION, SPLITS, " transaction (", id="transaction"),
        pytest.param(UNSETTLED_MOVE, JOINS, " move (", id="move"),
    ],
)
def test_an_operation_that_never_finishes_is_reported(fault: InjectedBug, plan: NodeRunPlan, expected: str) -> None:
    caught = find_first_failing_seed(fault, SEEDS, plan=plan)
    assert caught is not None
    assert "I17" in caught.verdict
    assert expected in caught.verdict
