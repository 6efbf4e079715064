"""Simulated whole nodes keep every invariant, and the same seed always gives the same run."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from raftdoc.limits import KIB
from raftdoc.simulation.nodes.plan import FAULTS, LARGE_WRITE_SEED_OFFSET, MS, SNAPSHOT_FAULTS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_seed
from tests.support.long import long_case

STALLS = NodeRunPlan(
    election_timeout_ms=1000,
    heartbeat_interval_ms=100,
    duration_ns=4_000 * MS,
    client_count=6,
    think_ns=10 * MS,
    timeout_ns=2_000 * MS,
    deadline_ms=1800,
    attempts_max=1,
    fault_interval_ns=250 * MS,
    faults=("stall_disk", "break_link", "break_link"),
    has_index=False,
    has_collections=False,
)
ALONE = NodeRunPlan(node_count=1, leases_enabled=False, duration_ns=2_000 * MS, faults=("set_wall",))
CRASHED_LATE = NodeRunPlan(
    duration_ns=500 * MS,
    fault_interval_ns=200 * MS,
    faults=("crash",),
    client_count=1,
    has_index=False,
    has_collections=False,
)
JOINED_MEANWHILE = NodeRunPlan(
    election_timeout_ms=300,
    duration_ns=4_000 * MS,
    fault_interval_ns=250 * MS,
    faults=("join", "join", "crash", "isolate_leader", "transfer"),
    client_count=1,
    has_index=False,
    has_collections=False,
)
OTHER_TIMEOUTS = NodeRunPlan(
    election_timeout_ms=2000,
    timeouts_ms=(150, 400, 2000),
    fault_interval_ns=400 * MS,
    faults=("isolate_leader", "one_way", "silence", "crash", "restart", "restart"),
    client_count=2,
    has_index=False,
    has_collections=False,
)
STARTED_TWICE = replace(
    OTHER_TIMEOUTS, faults=("isolate_leader", "silence", "one_way", "restart", "crash_twice", "crash_twice")
)
WITH_PARTS = NodeRunPlan(
    duration_ns=4_000 * MS,
    faults=("isolate_leader", "partition", "crash", "crash_on_write", "transfer", "lose_answers", "join", "leave"),
    client_count=1,
    shard_client_count=3,
    shard_list_client_count=3,
    shard_reader_count=2,
    has_index=False,
)
SMALL_LOG: dict[str, Any] = {"segment_bytes": 8 * KIB, "log_bytes_max": 16 * KIB, "flush_bytes": KIB}
"""A small log, so that a node that was down needs a snapshot."""
FOUND_FAULTS = (
    # A write with an unknown outcome was retried with its key, and the rejected retry reported it as not applied.
    (0, STALLS),
    # A single node without leases stopped serving linearizable reads after its wall clock was changed.
    (0, ALONE),
    # Simulator bug: a node whose downtime outlasted the run was restarted during the final shutdown.
    (4, CRASHED_LATE),
    # Simulator bug: a node that was down while others joined could not respond to a new node that had become leader.
    (130, JOINED_MEANWHILE),
    # A lease relied on a node that had restarted with a shorter election timeout and had not announced it yet.
    (49, OTHER_TIMEOUTS),
    # A node that restarted twice forgot the lease promise of its process before the last.
    (162, STARTED_TWICE),
    # Simulator bug: a client did not require the state that it had already seen through a query.
    (3033, WITH_PARTS),
)
"""Seeds and plans that once found a bug. The comments describe the bugs."""

PROGRAM = "from raftdoc.simulation.nodes.run import run_seed\nprint(*(run_seed(seed).trace_hash for seed in {}))"


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [range(2), *map(long_case, (range(2, 10), range(10, 15), range(15, 20)))], ids=str)
def test_seeds_keep_every_invariant_and_recover(seeds: range) -> None:
    results = [run_seed(seed) for seed in seeds]
    assert [(result.seed, result.verdict) for result in results if not result.is_ok] == []
    counters: Counter[str] = Counter()
    for result in results:
        counters.update(result.counters)
    wanted = ("elections", "leases", "ok_put", "ok_get", "first_answers", "endured")
    assert [name for name in wanted if not counters[name]] == []


@pytest.mark.extended
def test_large_frames_survive_crashes() -> None:
    result = run_seed(LARGE_WRITE_SEED_OFFSET)
    assert result.is_ok, result.verdict
    assert result.counters["crashes"] > 0


@pytest.mark.extended
def test_a_node_joins_while_another_one_leaves() -> None:
    plan = NodeRunPlan(duration_ns=1_000 * MS, client_count=1, faults=("leave_and_join",), has_collections=False)
    result = run_seed(0, plan=plan)
    assert result.is_ok, result.verdict
    assert result.counters.keys() >= {"joins", "removed"}
    assert "joins_refused" not in result.counters


@pytest.mark.extended
@pytest.mark.parametrize(("seed", "plan"), FOUND_FAULTS)
def test_regression_seed_passes(seed: int, plan: NodeRunPlan) -> None:
    result = run_seed(seed, plan=plan)
    assert result.is_ok, result.verdict
    assert any(name.startswith("fault_") for name in result.counters)


@pytest.mark.extended
@pytest.mark.parametrize("old_count", [1, 3])
@pytest.mark.extended_cases(1)
def test_cluster_of_two_releases_is_upgraded_in_the_middle_of_a_run(old_count: int) -> None:
    results = [run_seed(seed, plan=NodeRunPlan(old_count=old_count, faults=FAULTS)) for seed in range(4)]
    assert [result.verdict for result in results] == ["ok"] * 4
    assert [result.counters["upgrades"] for result in results] == [1] * 4
    assert any(result.counters.get("downgrades") for result in results)


@pytest.mark.long
def test_feed_readers_get_all_changes_despite_node_failures_and_log_compaction() -> None:
    plans = [
        NodeRunPlan(reader_count=3, faults=FAULTS),
        NodeRunPlan(reader_count=3, faults=SNAPSHOT_FAULTS, **SMALL_LOG),
    ]
    results = [run_seed(seed, plan=plan) for seed in range(3) for plan in plans]
    assert [result.verdict for result in results] == ["ok"] * len(results)
    counters = sum((Counter(result.counters) for result in results), Counter[str]())
    wanted = ("feeds_events", "feeds_ready", "feeds_compacted", "keeping_changed", "ok_duty", "installed")
    assert [name for name in wanted if not counters[name]] == []


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [(13,), long_case((1, 8))], ids=str)
def test_trace_hash_is_the_same_in_every_process(seeds: tuple[int, ...]) -> None:
    """These seeds include snapshots, joins and replica moves, where the code iterates over sets of strings."""
    hashes = {
        subprocess.run(
            [sys.executable, "-c", PROGRAM.format(seeds)],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(hashes) == 1
    assert len(set(next(iter(hashes)).split())) == len(seeds)


@pytest.mark.extended
def test_suppressed_decisions_leave_a_run_without_faults() -> None:
    whole = run_seed(5)
    without = run_seed(5, suppressed=frozenset(range(whole.decision_count)))
    assert whole.trace_hash != without.trace_hash
    assert any(name.startswith("fault_") for name in whole.counters)
    assert not any(name.startswith("fault_") for name in without.counters)
    assert without.is_ok, without.verdict


@pytest.mark.extended
def test_trace_draws_a_column_per_node() -> None:
    lines = run_seed(0, trace=True).trace
    assert lines[0].split()[:3] == ["time", "ms", "n1"]
    assert any("leads" in line for line in lines)
    assert any("fault" in line for line in lines)


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, *map(long_case, range(1, 6))])
def test_sharded_databases_keep_every_invariant(seed: int) -> None:
    result = run_seed(seed, plan=WITH_PARTS)
    assert result.is_ok, result.verdict
    assert result.counters["ok_put"] > 0
    assert result.counters["ok_txn"] > 0
