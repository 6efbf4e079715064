"""Seeds with few requests exercise quiescent groups under faults, and detect bugs injected into quiescence."""

from __future__ import annotations

from importlib import import_module

import pytest

from raftdoc.simulation.consensus import plan as cores
from raftdoc.simulation.nodes import plan as nodes
from tests.support.long import long_case

from .planting import InjectedBug, find_first_failing_seed
from .quiescence_faults import QUIESCENCE

SEEDS = {
    "cores": [cores.QUIESCENT_SEED_OFFSET + number * cores.QUIESCENT_SEED_PERIOD for number in range(100)],
    "nodes": [nodes.QUIESCENT_SEED_OFFSET + number * nodes.WORKLOAD_SEED_PERIOD for number in range(40)],
}


@pytest.mark.extended
@pytest.mark.parametrize(("level", "counter"), [("cores", "quiescent_ticks"), ("nodes", "quiescent_cycles")])
def test_low_traffic_seeds_exercise_quiescent_groups(level: str, counter: str) -> None:
    result = import_module("raftdoc.simulation.levels").SIMULATION_LEVELS[level].run_seed(SEEDS[level][0])
    assert result.is_ok, result.verdict
    assert result.counters[counter]


@pytest.mark.extended
@pytest.mark.parametrize(
    "fault",
    [fault if fault.level == "cores" else long_case(fault) for fault in QUIESCENCE if not fault.test],
    ids=lambda fault: fault.name,
)
@pytest.mark.extended_cases(1)
def test_low_traffic_seeds_detect_an_injected_quiescence_bug(fault: InjectedBug) -> None:
    assert find_first_failing_seed(fault, SEEDS[fault.level]) is not None
