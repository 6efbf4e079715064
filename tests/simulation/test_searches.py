"""A search index matches its documents under faults, and the simulator detects it if not."""

from __future__ import annotations

import pytest

from raftdoc.simulation.nodes.plan import SEARCH_SEED_OFFSET, WORKLOAD_SEED_PERIOD
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import sample_cases

from .planting import InjectedBug, find_first_failing_seed
from .search_faults import SEARCH_FAULTS

pytestmark = pytest.mark.extended
SEEDS = range(SEARCH_SEED_OFFSET, 30 * WORKLOAD_SEED_PERIOD, WORKLOAD_SEED_PERIOD)


def test_search_seed_compares_segments_and_is_deterministic() -> None:
    result = run_seed(SEEDS[0])
    assert result.is_ok, result.verdict
    assert result.counters["segments_compared"]
    assert run_seed(SEEDS[0]).trace_hash == result.trace_hash


@pytest.mark.parametrize("fault", sample_cases(SEARCH_FAULTS, every=len(SEARCH_FAULTS)), ids=lambda fault: fault.name)
def test_search_index_comparison_detects_an_injected_bug(fault: InjectedBug) -> None:
    caught = find_first_failing_seed(fault, SEEDS)
    assert caught is not None
    assert "I5: a derived index" in caught.verdict
