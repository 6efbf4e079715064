"""A large cluster is replanned only if its view has changed or the last plan had steps to carry out."""

from __future__ import annotations

import asyncio

from raftdoc.cluster.members.rebalancing import FREE_BYTES_STEP, GROUPS_ON_LOOP_MAX, Planner
from raftdoc.ids import GroupId, NodeId
from raftdoc.node.executors import Executors
from raftdoc.placement import GroupView, NodeView, PlacementView
from raftdoc.telemetry.metrics import Counter

N1 = NodeId("n1")


def large_view(free_bytes: int) -> PlacementView:
    groups = tuple(GroupView(GroupId(group), 1, (N1,), (N1,), N1) for group in range(GROUPS_ON_LOOP_MAX + 1))
    return PlacementView({N1: NodeView(N1, "host", "member", True, free_bytes)}, groups)


async def test_view_with_an_empty_plan_is_not_replanned_until_it_changes_significantly() -> None:
    planned: list[int | None] = []

    def decide(view: PlacementView) -> list[str]:
        planned.append(view.nodes[N1].free_bytes)
        return ["move"] if view.nodes[N1].is_full else []

    planner = Planner(decide, Executors(asyncio.get_running_loop(), Counter()))
    steps = [await planner.plan_steps(large_view(free_bytes)) for free_bytes in (FREE_BYTES_STEP, 1, 0, 0)]
    assert (planned, steps) == ([FREE_BYTES_STEP, 0, 0], [[], [], ["move"], ["move"]])
