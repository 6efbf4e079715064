"""Simulated Raft clusters keep every invariant, and the same seed always gives the same run."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter

import pytest

from raftdoc.simulation.consensus.run import run_seed
from tests.support.long import long_case

SEEDS = 48
GROUPS = 4
FOUND_FAULTS = {
    7: "I8 held a truncation point against a crash before its record was durable",
    200710: "chunks of a snapshot came to an engine that was behind, which the simulator had not thought of",
    203973: "nobody read to the end when every client gives up after one attempt",
    204248: "a single voter without leases answered no read once its clock was suspected",
    700046: "a leader that was paused never learned how the stream of a snapshot had ended",
    701566: "a history of hundreds of unknown writes kept its judge busy for hours",
}
"""Seeds that once found a bug, with a description of that bug."""

PROGRAM = (
    "from raftdoc.simulation.consensus.run import run_seed\nprint(*(run_seed(seed).trace_hash for seed in (3, 4)))"
)


@pytest.mark.parametrize("group", [0, *map(long_case, range(1, GROUPS))])
def test_seeds_keep_every_invariant_and_recover(group: int) -> None:
    size = SEEDS // GROUPS
    results = [run_seed(seed) for seed in range(group * size, (group + 1) * size)]
    assert [(result.seed, result.verdict) for result in results if not result.is_ok] == []
    counters: Counter[str] = Counter()
    for result in results:
        counters.update(result.counters)
    assert [name for name in ("elections", "crashes", "reads_by_lease", "ok_put", "ok_get") if not counters[name]] == []


@pytest.mark.extended
@pytest.mark.parametrize("seed", FOUND_FAULTS)
def test_regression_seed_passes(seed: int) -> None:
    result = run_seed(seed)
    assert result.is_ok, result.verdict


@pytest.mark.extended
def test_trace_hash_is_the_same_in_every_process() -> None:
    hashes = {
        subprocess.run(
            [sys.executable, "-c", PROGRAM],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(hashes) == 1
    assert len(set(next(iter(hashes)).split())) == 2


def test_suppressed_decision_changes_the_run_and_no_other_decision() -> None:
    whole = run_seed(3)
    without = run_seed(3, suppressed=frozenset(range(whole.decision_count)))
    assert whole.trace_hash != without.trace_hash
    assert not any(name.startswith("fault_") for name in without.counters)
    assert without.is_ok, without.verdict


def test_trace_draws_a_column_per_node() -> None:
    lines = run_seed(3, trace=True).trace
    assert lines[0].split()[:3] == ["time", "ms", "n1"]
    assert any("AppendEntries" in line for line in lines)
