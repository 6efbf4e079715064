"""Clusters in several regions keep their invariants, and each check of placements finds an injected bug."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from raftdoc.placement import PlacementPolicy
from raftdoc.simulation.nodes.plan import MS, NodeRunPlan
from raftdoc.simulation.nodes.run import run_region_seed
from tests.support.long import long_case

from .planting import InjectedBug, find_first_failing_seed
from .region_faults import FORBIDDEN_REGION, KEPT_SURPLUS, LEADERS_STAY_AWAY, NO_SPREADING, SHRINK_BEFORE_GROWING

CHANGES = NodeRunPlan(
    node_count=5,
    localities=(("eu", "a"), ("eu", "b"), ("eu", "c"), ("uk", "a"), ("uk", "b")),
    duration_ns=3_000 * MS,
    heartbeat_interval_ms=150,
    client_count=2,
    think_ns=200 * MS,
    timeout_ns=2_000 * MS,
    fault_interval_ns=1_000 * MS,
    faults=("change_placement",),
    finish_within_ns=10_000 * MS,
    has_index=False,
    has_collections=False,
)
ONLY_EU = PlacementPolicy(regions=("eu",))
ONE_REPLICA = PlacementPolicy(replicas=1)
LED_FROM_UK = PlacementPolicy(leader_region="uk")
DISTANT_SHARDS = replace(
    CHANGES,
    node_count=6,
    localities=tuple(product(("eu", "us", "ap"), "ab")),
    near_delay_ns=CHANGES.far_delay_ns,
    duration_ns=1_000 * MS,
    client_count=1,
    shard_client_count=1,
    faults=(),
    lasting_faults=("cut_from_one",),
)


@pytest.mark.extended
def test_placement_is_reached_after_regions_were_lost_isolated_and_slow() -> None:
    faults = ("lose_region", "isolate_region", "slow_region", "change_placement")
    result = run_region_seed(2, plan=replace(CHANGES, faults=faults, fault_interval_ns=300 * MS))
    assert (result.verdict, result.level) == ("ok", "regions")
    assert [name for name in faults if not result.counters.get(f"fault_{name}")] == []
    assert result.counters["placements_changed"]


@pytest.mark.extended
def test_probes_that_wait_for_each_other_in_a_healthy_cluster_report_no_outage() -> None:
    result = run_region_seed(2, plan=DISTANT_SHARDS, suppressed=frozenset(range(100)))
    assert [name for name in result.counters if name.startswith("fault_")] == []
    assert result.verdict == "ok"
    assert result.counters["endured"]


@pytest.mark.extended
@pytest.mark.parametrize("seed", [15, 46, 73, 97, 120, 165, 284, *map(long_case, [*range(15), 16, 29])])
def test_region_seeds_pass_without_an_injected_bug(seed: int) -> None:
    assert run_region_seed(seed).verdict == "ok"


@pytest.mark.long
@pytest.mark.parametrize("policy", [ONLY_EU, ONE_REPLICA, LED_FROM_UK])
def test_placement_meets_the_short_deadline_without_an_injected_bug(policy: PlacementPolicy) -> None:
    assert run_region_seed(0, plan=replace(CHANGES, policies=(policy,))).verdict == "ok"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "policy", "expected"),
    [
        pytest.param(FORBIDDEN_REGION, ONLY_EU, "I18", id="regions"),
        pytest.param(SHRINK_BEFORE_GROWING, ONLY_EU, "I19", id="tolerance"),
        long_case(KEPT_SURPLUS, ONE_REPLICA, "wrong number of voters", id="replica count"),
        long_case(NO_SPREADING, PlacementPolicy(replicas=3), "not spread", id="spread"),
        long_case(LEADERS_STAY_AWAY, LED_FROM_UK, "leader_return", id="leaders"),
    ],
)
def test_a_violation_of_the_placement_is_reported(fault: InjectedBug, policy: PlacementPolicy, expected: str) -> None:
    caught = find_first_failing_seed(fault, [0], plan=replace(CHANGES, policies=(policy,)))
    assert caught is not None
    assert expected in caught.verdict
