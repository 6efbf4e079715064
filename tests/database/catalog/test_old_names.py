"""When a rename has succeeded, no node can serve the database under its old name."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

from raftdoc.cluster.members import status
from raftdoc.database.catalog.databases import DatabaseCatalog
from raftdoc.errors import NoLeader
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from tests.database.world import InProcessCluster
from tests.node.lost_messages import has_catalog_entries, lose_messages


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "PROPAGATION_WAIT_MS_MAX", 300)


async def make_leader(world: InProcessCluster, group: GroupId, leader: NodeId) -> None:
    cores = [node.replicas[group].core for node in map(world.node, world.ids) if group in node.replicas]
    await world.wait_until("it has a leader", lambda: all(core.leader for core in cores))
    if world.node(leader).replicas[group].core.leader != leader:
        await world.database(leader).transfer_leader(group, leader)
    await world.wait_until("all follow", lambda: {core.leader for core in cores} == {leader})


def block_catalog_entries_from_rename(
    patch: pytest.MonkeyPatch, world: InProcessCluster, nodes: Iterable[NodeId]
) -> None:
    rename = DatabaseCatalog.rename

    async def block_then_rename(*arguments: Any) -> Any:
        for node in nodes:
            lose_messages(patch, world.node(node), has_catalog_entries)
        return await rename(*arguments)

    patch.setattr(DatabaseCatalog, "rename", block_then_rename)


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("leads", [True, False], ids=["the leader", "both followers"])
async def test_rename_reports_an_error_while_electable_nodes_have_missed_it(leads: bool) -> None:
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "shop", {})
        record = world.database("n1").record_of("shop")
        informed, *others = record.replicas
        await make_leader(world, CATALOG_GROUP, informed)
        await make_leader(world, record.group, others[0] if leads else informed)
        rename = world.database(informed).rename_database
        with pytest.MonkeyPatch.context() as patch:
            block_catalog_entries_from_rename(patch, world, others[:1] if leads else others)
            for _ in range(2):
                with pytest.raises(NoLeader) as refused:
                    await rename(world.request(key="k"), "shop", "old")
                assert refused.value.outcome == "applied"
                assert "do not give that name to another database yet" in refused.value.detail
        await world.wait_until("they know", lambda: all(world.database(node).record_of("old") for node in others))
        outcome, _ = await rename(world.request(key="k"), "shop", "old")
        assert outcome.replayed


async def test_rename_survives_a_power_cut_even_without_a_catalog_leader() -> None:
    async with InProcessCluster(3) as world:
        await world.create("shop")
        await world.database("n1").rename_database(world.request(), "shop", "old")
        for node in world.ids:
            await world.kill(node)
        await world.start(world.ids[1])
        catalog = world.node("n2").replicas[CATALOG_GROUP]
        await world.wait_until(
            "it has replayed its log", lambda: catalog.machine.applied_index == catalog.core.commit_index
        )
        assert world.database("n2").record_of("shop") is None
        assert world.database("n2").record_of("old") is not None


async def test_rename_with_most_replicas_down_fails_with_advice_to_start_them() -> None:
    async with InProcessCluster(5) as world:
        await world.database("n1").create_database(world.request(), "shop", {})
        alive, *dead = sorted(world.database("n1").record_of("shop").replicas)
        await make_leader(world, CATALOG_GROUP, alive)
        for node in dead:
            await world.kill(node)
        with pytest.raises(NoLeader, match=f"{', '.join(dead)}.*start") as refused:
            await world.database(alive).rename_database(world.request(), "shop", "old")
        assert refused.value.outcome == "not_applied"
