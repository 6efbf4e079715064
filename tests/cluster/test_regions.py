"""A running cluster follows the placement policies: replicas stay in their regions, and leaders return to theirs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftdoc.cluster.members.rebalancing import Planner
from raftdoc.cluster.members.replica_scheduler import ReplicaScheduler
from raftdoc.database.resharding.disk_space import SplitSpaceChecker
from raftdoc.errors import InvalidRequest, Unavailable
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.placement import PlacementMove, PlacementView, parse_policy, parse_policy_change
from raftdoc.statemachine.catalog.machine import CatalogMachine
from raftdoc.statemachine.outcome import Idempotency
from tests.cluster.test_membership import DB, Writers, assert_on_all_replicas
from tests.database.world import InProcessCluster

HOME_S_MAX = 10
"""In virtual time, how long leaders may take to return to their region."""


def catalog_of(world: InProcessCluster) -> CatalogMachine:
    return max((each.directory.catalog for each in world.processes.values()), key=lambda each: each.applied_index)


def replica_regions(world: InProcessCluster) -> set[tuple[str, ...]]:
    """Return the sorted regions of the replicas of each group, including replicas that are being added or removed."""
    records = catalog_of(world).groups.values()
    return {tuple(sorted(world.members[node].region for node in record.replicas)) for record in records}


def leader_regions(world: InProcessCluster, *groups: GroupId) -> list[str]:
    """Return the region of the leader of these groups, or else of every group of a database."""
    return [
        world.members[id].region
        for id, process in world.processes.items()
        for group, replica in process.node.replicas.items()
        if replica.is_leader and (group in groups if groups else group != CATALOG_GROUP)
    ]


async def wait_for(condition: Callable[[], object], timeout_s: float = 60) -> None:
    async with asyncio.timeout(timeout_s):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def create(world: InProcessCluster, *, parts: int = 1, on: str = "n1", **placement: Any) -> None:
    await world.database(on).create_database(world.request(), DB, {"parts": parts}, parse_policy(placement))


async def change(world: InProcessCluster, **placement: Any) -> None:
    await world.database("n1").change_placement(world.request(), DB, parse_policy_change(placement))


@pytest.mark.extended
async def test_replica_count_and_regions_change_under_load_without_losing_writes() -> None:
    async with InProcessCluster(5, localities=("eu", "eu", "uk", "us", "us")) as world:
        await create(world, replicas=1, regions=["eu"])
        async with Writers(world, 1) as writers:
            await change(world, replicas=5, regions=None)
            await wait_for(lambda: replica_regions(world) == {("eu", "eu", "uk", "us", "us")})
            await writers.wait_for_more_writes(3)
            await change(world, replicas=3, regions=["uk", "us"], leader_region="uk")
            await wait_for(lambda: (replica_regions(world), leader_regions(world)) == ({("uk", "us", "us")}, ["uk"]))
        assert [list(world.node(id).replicas) for id in ("n1", "n2")] == [[CATALOG_GROUP]] * 2
        await assert_on_all_replicas(world, writers.acknowledged)


async def test_quiescent_leaders_return_after_their_region_restarts_while_another_is_down() -> None:
    async with InProcessCluster(localities=("eu", "uk", "us"), quiesce_after_ms=300) as world:
        await create(world, parts=2, on="n3", leader_region="eu")
        await wait_for(lambda: leader_regions(world) == ["eu"] * 3, 1)
        await world.kill(NodeId("n1"))
        await wait_for(lambda: len(leader_regions(world)) == 3, 3)
        await wait_for(lambda: world.node("n2").quiescent.quiescent_count >= 3)
        await world.start(NodeId("n1"))
        await wait_for(lambda: leader_regions(world) == ["eu"] * 3, HOME_S_MAX)

        await change(world, leader_region="uk")
        await world.kill(NodeId("n3"))
        await wait_for(lambda: leader_regions(world) == ["uk"] * 3, HOME_S_MAX)


async def test_split_keeps_the_new_shards_in_the_regions_and_their_leaders_at_home() -> None:
    async with InProcessCluster(4, localities=("us", "eu", "uk", "uk")) as world:
        await create(world, replicas=2, regions=["eu", "uk"], leader_region="eu")
        await world.database("n1").set_shard_count(world.request(), DB, 2)
        assert replica_regions(world) == {("eu", "uk")}
        await wait_for(lambda: catalog_of(world).databases[DB].parts)
        assert leader_regions(world) == ["eu"] * 3


@pytest.mark.parametrize("withdrawn", [{"replicas": 1}, {"regions": ["us"]}, {"read_replicas": {"us": 1}}], ids=str)
async def test_move_does_not_start_if_the_placement_changed_while_it_was_planned(
    monkeypatch: pytest.MonkeyPatch, withdrawn: dict[str, Any]
) -> None:
    plan_steps, plans = Planner.plan_steps, []
    placement = {"replicas": 2, "regions": ["eu"], "read_replicas": None}

    async def plan_and_restore_placement(planner: Planner[Any], view: PlacementView) -> list[Any]:
        steps = await plan_steps(planner, view)
        is_move = any(isinstance(step, PlacementMove) for step in steps)
        if is_move and not plans:
            await change(world, **placement)
        if is_move or plans:
            plans.append(steps)
        return steps

    async with InProcessCluster(4, localities=("eu", "eu", "us", "us")) as world:
        await create(world, **placement)
        monkeypatch.setattr(Planner, "plan_steps", plan_and_restore_placement)
        await change(world, **withdrawn)
        await wait_for(lambda: len(plans) > 2)
        assert catalog_of(world).databases[DB].generation == 0


async def test_group_takes_no_step_of_a_move_that_was_just_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    advance_move, execute_step, steps = ReplicaScheduler._advance_move, ReplicaScheduler._execute_step, []

    async def advance_once_replaced(scheduler: ReplicaScheduler, *arguments: Any) -> None:
        if catalog_of(world).databases[DB].generation > 1:
            await advance_move(scheduler, *arguments)

    async def record_step(scheduler: ReplicaScheduler, group: GroupId, step: Any) -> None:
        steps.append(step)
        await execute_step(scheduler, group, step)

    async with InProcessCluster() as world:
        await create(world)
        monkeypatch.setattr(ReplicaScheduler, "_advance_move", advance_once_replaced)
        monkeypatch.setattr(ReplicaScheduler, "_verify_next_group", lambda *_: asyncio.sleep(0))
        monkeypatch.setattr(ReplicaScheduler, "_execute_step", record_step)
        await change(world, replicas=1)
        await wait_for(lambda: catalog_of(world).databases[DB].wanted)
        await change(world, replicas=3)
        await wait_for(lambda: not catalog_of(world).databases[DB].wanted)
        assert steps == []


async def test_split_that_was_planned_for_an_earlier_placement_starts_only_when_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def split() -> None:
        request = world.request()._replace(idempotency=Idempotency("split", b"f" * 16, 60_000))
        await world.database("n1").set_shard_count(request, DB, 2)

    async with InProcessCluster(4, localities=("eu", "eu", "us", "us")) as world:
        await create(world, replicas=2, regions=["us"])
        with monkeypatch.context() as patch:
            patch.setattr(SplitSpaceChecker, "describe_shortage", lambda *_: change(world, regions=["eu"]))
            with pytest.raises(Unavailable, match="placement of shop has just changed"):
                await split()
        await split()
        catalog = catalog_of(world)
        assert [catalog.groups[shard].hosts for shard in catalog.databases[DB].groups[1:]] == [("n1", "n2")] * 2


async def test_drain_waits_for_a_node_in_the_regions_and_says_why() -> None:
    async with InProcessCluster(localities=("eu", "eu", "us")) as world:
        await create(world, replicas=2, regions=["eu"])
        await world.database("n1").drain_member(world.request(), NodeId("n2"), undo=False)
        progress = await world.database("n1").get_operation(world.request(), "drain-n2")
        assert progress.state == "running"
        assert "the placement of shop cannot be met without it: replicas is 2, but" in progress.detail
        await world.join("n4", locality="eu")
        await wait_for(lambda: catalog_of(world).databases[DB].replicas == ("n1", "n4"))


async def test_leader_stays_in_the_creating_region_when_its_replica_moves() -> None:
    async with InProcessCluster(4, localities=("eu", "uk", "us", "us")) as world:
        await create(world, on="n3")
        await wait_for(lambda: leader_regions(world) == ["us"], 1)
        (old,) = {"n3", "n4"}.intersection(catalog_of(world).databases[DB].replicas)
        await world.database("n1").drain_member(world.request(), NodeId(old), undo=False)
        await wait_for(lambda: old not in catalog_of(world).databases[DB].replicas)
        await wait_for(lambda: leader_regions(world) == ["us"], 1)


async def test_default_applies_to_existing_databases_and_to_the_catalog_leader() -> None:
    async with InProcessCluster(localities=("eu", "uk", "us")) as world:
        await create(world, regions=["eu", "uk"], replicas=2)
        await change(world, replicas=1)
        (region, *_) = {"eu", "uk"} - {*leader_regions(world, CATALOG_GROUP)}
        database = world.database("n1")
        await database.change_default_placement(world.request(), {"leader_region": region, "replicas": 2})
        await change(world, replicas=None)
        await wait_for(lambda: replica_regions(world) == {("eu", "uk")})
        await wait_for(lambda: leader_regions(world, CATALOG_GROUP) == leader_regions(world) == [region], HOME_S_MAX)
        with pytest.raises(InvalidRequest, match="the placement of shop cannot be met"):
            await database.change_default_placement(world.request(), {"replicas": 3})
