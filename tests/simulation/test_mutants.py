"""Mutation tests: the simulator detects injected bugs, and a patch that no longer applies raises an error."""

from __future__ import annotations

import re
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest

from raftdoc.simulation.consensus.run import run_seed
from raftdoc.simulation.nodes.plan import (
    LARGE_WRITE_SEED_OFFSET,
    LARGE_WRITE_SEED_PERIOD,
    MS,
    OUT_SEED_OFFSET,
    WORKLOAD_SEED_PERIOD,
    NodeRunPlan,
)
from tests.support.long import long_case, sample_cases
from tests.support.planting import StaleMutation

from .mutants import all_mutations
from .planting import InjectedBug, find_first_failing_seed, inject_bug

SEEDS = range(60)
"""Any product change alters what each seed simulates, so a bug may need more seeds than it did before."""
CHEAP = {
    "an append acknowledged before its fsync (P1)": 0,
    "a vote request before persist (P3)": 0,
    "two votes in a term": 6,
    "the leader's own log counted before its fsync (P2)": 2,
    "apply before it is durable here (P7)": 0,
    "voters changed without a joint configuration": 6,
    "applied index outside the batch (P8)": 2,
    "no memory of idempotency keys": 2,
    "idempotency keys lost in snapshots": 9,
    "apply that asks the local clock": 0,
    "apply that depends on the order of a set": 2,
    "a read that does not wait for the index it names": 1,
    "an index that keeps what was deleted": 0,
    "what is new proposed while an older node is there": 2,
    "checks of a transaction that nobody judges": 3,
    "a check of what a filter finds that sees no phantoms": 3,
    "a feed that goes on from revisions, not positions": 3,
    "a feed that does not look whether its changes are still there": 3,
    "changes lost in snapshots": 3,
    "a retry that fails hides that the attempt before is unknown": 5,
}
"""Bugs that few seeds find, each with a seed that is known to have found it and is tried first."""
BRIEF = NodeRunPlan(
    duration_ns=0,
    election_timeout_ms=1000,
    heartbeat_interval_ms=200,
    delay_ns=10 * MS,
    client_count=2,
    think_ns=10 * MS,
    has_index=False,
    has_collections=False,
)
FAULTS = {fault.name: fault for fault in all_mutations()}
DIRECTED = tuple(fault.name for fault in all_mutations() if fault.test)
ROOT = Path(__file__).parents[2]


@pytest.mark.extended
@pytest.mark.parametrize("name", sample_cases(CHEAP, every=12))
def test_injected_bug_is_found_within_a_few_seeds(name: str) -> None:
    assert find_first_failing_seed(FAULTS[name], (CHEAP[name], *SEEDS)) is not None


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "lasting", "seed"),
    [
        long_case("a node with a wrong clock that never campaigns", "dead", 14),
        ("a leader that does not notice that its disk hangs", "hung", 3),
        ("a relay that forwards nothing", "cut_from_one", 0),
    ],
)
def test_long_lasting_faults_expose_an_outage_that_ends_with_the_fault(name: str, lasting: str, seed: int) -> None:
    caught = find_first_failing_seed(FAULTS[name], (seed, *range(200)), plan=replace(BRIEF, lasting_faults=(lasting,)))
    assert caught is not None
    assert "no service while faults last" in caught.verdict


@pytest.mark.long
def test_large_frame_seeds_detect_a_recovery_that_misreads_large_frames() -> None:
    seeds = [LARGE_WRITE_SEED_OFFSET + number * LARGE_WRITE_SEED_PERIOD for number in range(1, 20)]
    assert find_first_failing_seed(FAULTS["a large frame behind another one read in part"], seeds) is not None


@pytest.mark.long
def test_out_seeds_detect_a_large_out_that_switches_to_a_partial_result() -> None:
    seeds = [OUT_SEED_OFFSET + number * WORKLOAD_SEED_PERIOD for number in range(1, 20)]
    caught = find_first_failing_seed(FAULTS["a large $out that switches to a partial result"], seeds)
    assert caught is not None
    assert "I13: outputs: illegal" in caught.verdict


def run_directed_test(name: str) -> subprocess.CompletedProcess[str]:
    plant = ["-p", "tests.simulation.planting", "--plant", name]
    command = [sys.executable, "-m", "pytest", "-x", "--long", "--assert=plain", *plant, f"tests/{FAULTS[name].test}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.extended
@pytest.mark.parametrize("name", sample_cases(DIRECTED, every=42))
def test_directed_test_detects_its_injected_bug(name: str) -> None:
    done = run_directed_test(name)
    assert re.search(r"^\d+ failed", done.stdout, re.MULTILINE), done.stdout[-2000:] + done.stderr[-2000:]


@pytest.mark.extended
@pytest.mark.parametrize("name", FAULTS)
def test_mutation_snippet_occurs_exactly_once_and_its_replacement_compiles(name: str) -> None:
    fault = FAULTS[name]
    source = (ROOT / (fault.module.replace(".", "/") + ".py")).read_text()
    assert source.count(fault.old) == 1
    compile(source.replace(fault.old, fault.new), fault.module, "exec", dont_inherit=True)


def test_bugs_that_only_long_tests_inject_still_apply() -> None:
    for path in Path(__file__).parent.glob("test_*.py"):
        values = [*vars(import_module(f"tests.simulation.{path.stem}")).values()]
        values += [each for table in values if isinstance(table, dict) for each in table.values()]
        values += [each for table in values if type(table) in (list, tuple) for each in table]
        for fault in {each for each in values if isinstance(each, InjectedBug)} - {*FAULTS.values()}:
            assert (ROOT / (fault.module.replace(".", "/") + ".py")).read_text().count(fault.old) == 1, fault.name


def test_directed_test_of_each_mutation_exists() -> None:
    for fault in FAULTS.values():
        if fault.test:
            path, _, name = fault.test.partition("::")
            source = (ROOT / "tests" / path).read_text()
            assert not name or f"def {name.partition('[')[0]}(" in source, fault.test


def test_mutation_snippet_that_does_not_occur_exactly_once_raises() -> None:
    for old in ("no such text", "self"):
        with pytest.raises(StaleMutation), inject_bug(InjectedBug("stale", "raftdoc.raft.lease", old, "")):
            pass


@pytest.mark.extended
def test_injected_bug_is_fully_undone_afterwards() -> None:
    before = sys.modules["raftdoc.raft.core"]
    hash_before = run_seed(3).trace_hash
    with inject_bug(FAULTS["a quorum off by one"]):
        assert sys.modules["raftdoc.raft.core"] is not before
    assert sys.modules["raftdoc.raft.core"] is before
    assert run_seed(3).trace_hash == hash_before
