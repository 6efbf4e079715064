"""Consistent snapshots across groups, read concurrently with transactions, and mutation tests of their rules."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from typing import Any, Final

import pytest

from tests.support.long import long_case

from .planting import InjectedBug, inject_bug

CUTS: Final = "raftdoc.database.snapshots.coordinator"
HOLDS: Final = "raftdoc.database.snapshots.holds"
MS: Final = 1_000_000
CROWD: Final = {"client_count": 1, "delay_tail_ns": 100 * MS, "persist_ns": MS, "has_index": False}
"""Some messages are heavily delayed, so that a lot can happen between two steps of taking a snapshot."""
PLANS: Final[tuple[dict[str, Any], ...]] = (
    CROWD | {"shard_list_client_count": 12, "think_ns": 5 * MS, "duration_ns": 2_000 * MS},
    CROWD
    | {
        "shard_list_client_count": 8,
        "think_ns": 10 * MS,
        "duration_ns": 3_000 * MS,
        "faults": ("isolate_leader", "transfer", "pause", "silence"),
    },
)
SEEDS_OF_A_FAULT: Final = range(40)
FIRST_SEEDS: Final = {"home keeps its state after the parts": 2, "a cut passes over locks": 6}
"""The seed to try first for each fault, known to have found it. Seed 0 found the other faults."""

PIN_HOME: Final = "            on_primary = await ask(primary, rpcs.PIN_STATE, subrequest, database, *terms)\n"
PIN_PARTS: Final = (
    "            begun_ns = self._now_ns()\n"
    "            in_shards = await fan_out(ask(group, rpcs.PIN_STATE, subrequest, database, *terms) "
    "for group in groups[1:])\n            line.record_round_trip(self._now_ns() - begun_ns)\n"
)
FAULTS: Final = (
    InjectedBug(
        "groups are held one after the other",
        CUTS,
        "            subrequest = await self._hold_writes(request, database, groups, line.hold_ms, name, "
        "line.hold_ms, age_ms)\n",
        "            found = []\n"
        "            for group in groups:\n"
        "                subrequest = await self._hold_writes(request, database, (group,), line.hold_ms, name, "
        "line.hold_ms, age_ms)\n"
        "                found.append(await ask(group, rpcs.PIN_STATE, subrequest, database, *terms))\n"
        "            is_taken = True\n"
        "            return tuple(found)\n",
    ),
    InjectedBug(
        "home keeps its state after the parts",
        CUTS,
        PIN_HOME + PIN_PARTS,
        PIN_PARTS + PIN_HOME,
    ),
    InjectedBug("a cut passes over locks", HOLDS, " or machine.has_locks:", ":"),
    InjectedBug(
        "writes enter the log in spite of a hold",
        "raftdoc.node.proposals",
        "        if self.hold is not None:\n            queued",
        "        if False:\n            queued",
    ),
)


def run(plan: dict[str, Any], seed: int) -> Any:
    """Run a seed on the currently imported product modules, which may have a fault injected."""
    make = import_module("raftdoc.simulation.nodes.plan").NodeRunPlan
    return import_module("raftdoc.simulation.nodes.run").run_seed(seed, plan=make(**plan))


def iter_failure_verdicts(first_seed: int) -> Iterator[str]:
    for seed in dict.fromkeys((first_seed, *SEEDS_OF_A_FAULT)):
        result = run(PLANS[0], seed)
        if not result.is_ok:
            yield result.verdict


@pytest.mark.extended
@pytest.mark.parametrize("seed", [1, *map(long_case, (0, 2, 3))])
def test_snapshot_reads_are_serializable_with_all_transactions(seed: int) -> None:
    result = run(PLANS[seed % 2], seed)
    assert result.is_ok, result.verdict
    assert result.counters["snapshots_read"] > 0


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_removing_any_snapshot_consistency_rule_is_detected(fault: InjectedBug) -> None:
    with inject_bug(fault):
        assert "list-append" in next(iter_failure_verdicts(FIRST_SEEDS.get(fault.name, 0)), "not found")
