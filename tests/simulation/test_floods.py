"""Both databases make progress while one is flooded, and the simulator detects it if one does not."""

from __future__ import annotations

import pytest

from raftdoc.simulation.nodes.plan import FLOOD_SEED_OFFSET, FLOOD_SEED_PERIOD
from raftdoc.simulation.nodes.run import run_seed

from .planting import InjectedBug, find_first_failing_seed

pytestmark = pytest.mark.extended
SEEDS = range(FLOOD_SEED_OFFSET, 10 * FLOOD_SEED_PERIOD, FLOOD_SEED_PERIOD)
STARVED_JOBS = InjectedBug(
    "the jobs of a heavy tenant never start",
    "raftdoc.node.fairness",
    # Merely deferring them would not starve the tenant: it would become light, which releases its backlog.
    "self.jobs.setdefault(executor, deque()).append(_Job(work, result, copy_context()))",
    "pass",
    level="nodes",
)
LEAKED_SLOT = InjectedBug(
    "a request whose caller has left keeps its slot",
    "raftdoc.node.lanes",
    "self.running_count -= 1",
    "self.running_count -= not is_wasted",
    level="nodes",
)


def test_check_after_overload_detects_a_leaked_slot() -> None:
    caught = find_first_failing_seed(LEAKED_SLOT, SEEDS)
    assert caught is not None
    assert "requests of" in caught.verdict


def test_flood_seed_defers_and_rejects_work_and_is_deterministic() -> None:
    result = run_seed(SEEDS[0])
    assert result.is_ok, result.verdict
    assert result.counters["waited_for_round"]
    assert result.counters["overload_over_budget"]
    assert run_seed(SEEDS[0]).trace_hash == result.trace_hash


@pytest.mark.long
def test_liveness_check_detects_a_starved_flood() -> None:
    caught = find_first_failing_seed(STARVED_JOBS, SEEDS)
    assert caught is not None
    assert "I16" in caught.verdict or "I17" in caught.verdict
