"""The processes of one node share its replicas, and never hold two replicas of the same group."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.ids import GroupId, NodeId, node_of_process
from raftdoc.placement import (
    GroupView,
    NodeView,
    PlacementView,
    choose_catalog_voters,
    count_distinct_nodes,
    find_groups_at_risk,
    place_new_groups,
    plan_moves,
)


def cluster(*cores: int, has_one_host: bool = False) -> PlacementView:
    ids = [NodeId(f"n{n}~{k}" if k > 1 else f"n{n}") for n, count in enumerate(cores, 1) for k in range(1, count + 1)]
    return PlacementView(
        {id: NodeView(id, "h" if has_one_host else node_of_process(id), "member", True) for id in ids}, ()
    )


def with_groups(view: PlacementView, count: int) -> PlacementView:
    placed = enumerate(place_new_groups(view, 3, count), 1)
    return view._replace(groups=tuple(GroupView(GroupId(n), 3, nodes, nodes, leader) for n, (nodes, leader) in placed))


def settle(view: PlacementView) -> PlacementView:
    for _ in range(200):
        assert all(count_distinct_nodes(group.replicas) == len(group.replicas) for group in view.groups)
        if not (moves := plan_moves(view)):
            return view
        view = view.with_moves_applied(moves)
    raise AssertionError("the moves do not end")


@settings(max_examples=25)
@given(st.lists(st.integers(1, 4), min_size=1, max_size=5), st.booleans(), st.data())
def test_node_has_at_most_one_replica_per_group_and_one_catalog_vote(
    cores: list[int], has_one_host: bool, data: st.DataObject
) -> None:
    view = cluster(*cores, has_one_host=has_one_host)
    view = settle(view._replace(groups=with_groups(cluster(*[1] * len(cores)), 5).groups))
    assert {len(group.replicas) for group in view.groups} == {min(3, len(cores))}
    voters = choose_catalog_voters(view, data.draw(st.sets(st.sampled_from(sorted(view.nodes)))))
    assert count_distinct_nodes(voters) == len(voters) == {4: 3}.get(len(cores), len(cores))
    drained = view.nodes[data.draw(st.sampled_from(sorted(view.nodes)))]._replace(state="draining")
    view = settle(view._replace(nodes={**view.nodes, drained.id: drained}))
    assert len(view.nodes) == 1 or view.replica_counts()[drained.id] == 0


def test_one_machine_has_one_replica_however_many_cores() -> None:
    assert place_new_groups(cluster(4), 3, 1)[0][0] == ("n1",)


def test_replicas_spread_over_the_new_cores_of_every_node() -> None:
    view = settle(cluster(12, 12, 12)._replace(groups=with_groups(cluster(1, 1, 1), 6).groups))
    assert max(view.replica_counts().values()) == 1


def test_second_process_of_a_replicas_node_cannot_replace_another_node() -> None:
    view = cluster(2, 1, 1)
    view = view._replace(nodes={**view.nodes, NodeId("n2"): view.nodes[NodeId("n2")]._replace(is_alive=False)})
    voters = {GroupId(1): [NodeId("n1"), NodeId("n2"), NodeId("n3")]}
    assert find_groups_at_risk(view, voters, NodeId("n3")) == [1]
    assert find_groups_at_risk(view, voters, NodeId("n1")) == []
