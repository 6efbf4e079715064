"""Replica placement is complete, spread over hosts, balanced and deterministic."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.ids import GroupId, NodeId
from raftdoc.placement import (
    GroupLoad,
    GroupView,
    NodeView,
    PlacementMove,
    PlacementView,
    choose_catalog_voters,
    find_groups_at_risk,
    place_new_groups,
    plan_moves,
)

STEPS_MAX = 400
GIB = 1 << 30


def node(number: int, state: str = "member", *, host: str = "", is_alive: bool = True) -> NodeView:
    return NodeView(NodeId(f"n{number}"), host or f"h{number}", state, is_alive)  # type: ignore[arg-type]


def view_of(*nodes: NodeView, groups: tuple[GroupView, ...] = ()) -> PlacementView:
    return PlacementView({each.id: each for each in nodes}, groups)


def group(number: int, *nodes: int, count: int = 3, leader: int | None = None) -> GroupView:
    replicas = tuple(NodeId(f"n{each}") for each in nodes)
    return GroupView(GroupId(number), count, replicas, replicas, None if leader is None else NodeId(f"n{leader}"))


def settle(view: PlacementView) -> tuple[PlacementView, list[PlacementMove]]:
    """Apply plans until no move is left. Return the final view and all the moves."""
    done: list[PlacementMove] = []
    while moves := plan_moves(view):
        done += moves
        assert len(done) < STEPS_MAX, done[-4:]
        view = view.with_moves_applied(moves)
    return view, done


nodes_of = st.lists(
    st.tuples(
        st.sampled_from(["member"] * 5 + ["joining", "draining", "leaving"]),
        st.sampled_from("abcde"),
        st.sampled_from([True] * 5 + [False]),
    ),
    min_size=1,
    max_size=8,
).map(lambda rows: [node(n, state, host=host, is_alive=alive) for n, (state, host, alive) in enumerate(rows, 1)])


@st.composite
def views(draw: st.DrawFn) -> PlacementView:
    nodes = draw(nodes_of)
    ids = [each.id for each in nodes]
    groups = []
    for number in range(1, draw(st.integers(0, 8)) + 1):
        replicas = tuple(sorted(draw(st.sets(st.sampled_from(ids), min_size=1, max_size=3))))
        leader = draw(st.sampled_from([None, *replicas]))
        load = draw(
            st.sampled_from(
                [GroupLoad(), GroupLoad(GIB), GroupLoad(3 * GIB, 200_000, 400_000), GroupLoad(0, 50_000, 90_000)]
            )
        )
        groups.append(GroupView(GroupId(number), draw(st.integers(1, 3)), replicas, replicas, leader, load))
    return PlacementView({each.id: each for each in nodes}, tuple(groups))


@given(views())
def test_planning_terminates_and_leaves_no_replica_on_departing_nodes(view: PlacementView) -> None:
    settled, _ = settle(view)
    members = {each.id for each in view.members()}
    living = [each for each in view.members() if each.is_alive]
    drained = {each.id for each in view.nodes.values() if each.state == "draining"}
    coming = {each.id for each in view.nodes.values() if each.state == "joining"}
    for each in settled.groups:
        staying = members.intersection(each.replicas)
        has_to_wait = len(staying) < each.replica_count and (members | coming) - staying
        if living or staying:
            assert set(each.replicas) <= (members | drained if has_to_wait else members)
        assert len(set(each.replicas)) == len(each.replicas)
        if len(living) >= 3:
            assert len(each.replicas) >= each.replica_count


@given(views())
def test_settled_groups_are_spread_over_as_many_live_hosts_as_possible(view: PlacementView) -> None:
    settled, _ = settle(view)
    living_hosts = {each.host for each in view.members() if each.is_alive}
    for each in settled.groups:
        on = [view.nodes[node] for node in each.replicas]
        if all(other.is_alive and other.state == "member" for other in on):
            assert len({other.host for other in on}) == min(len(on), len(living_hosts))


@given(views())
def test_plan_does_not_depend_on_the_order_of_nodes_and_groups(view: PlacementView) -> None:
    turned = PlacementView(dict(reversed(view.nodes.items())), tuple(reversed(view.groups)))
    assert plan_moves(turned) == plan_moves(view)


@given(st.integers(1, 9), st.integers(0, 12))
def test_replica_counts_are_even_if_each_node_has_its_own_host(node_count: int, group_count: int) -> None:
    nodes = [node(number) for number in range(1, node_count + 1)]
    settled, _ = settle(view_of(*nodes, groups=tuple(group(n, 1) for n in range(1, group_count + 1))))
    loads = settled.replica_counts().values()
    assert max(loads) - min(loads) <= 1
    assert all(len(each.replicas) == min(3, node_count) for each in settled.groups)


def test_new_groups_go_to_different_hosts_first_and_then_to_the_least_loaded() -> None:
    nodes = [node(1, host="a"), node(2, host="a"), node(3, host="b"), node(4, host="c"), node(5, host="c")]
    view = view_of(*nodes, groups=(group(1, 1, 3, 4),))
    assert place_new_groups(view, 3, 1)[0][0] == ("n2", "n3", "n5")
    assert place_new_groups(view_of(*nodes[:2]), 3, 1)[0][0] == ("n1", "n2")


def test_a_replica_on_a_dead_member_stays_until_somebody_removes_the_member() -> None:
    dead = node(2, is_alive=False)
    groups = (group(1, 1, 2, 3),)
    assert plan_moves(view_of(node(1), dead, node(3), node(4), groups=groups)) == []
    leaving = dead._replace(state="leaving")
    assert plan_moves(view_of(node(1), leaving, node(3), node(4), groups=groups)) == [
        PlacementMove(GroupId(1), ("n1", "n3", "n4"))
    ]  # type: ignore[comparison-overlap]


def test_move_is_redirected_if_its_target_dies_before_it_has_the_data() -> None:
    moving = group(1, 1, 2, 4)._replace(settled=group(1, 1, 2, 3).settled)
    view = view_of(node(1), node(2), node(3, "leaving"), node(4, is_alive=False), node(5), groups=(moving,))
    assert plan_moves(view) == [PlacementMove(GroupId(1), ("n1", "n2", "n5"))]  # type: ignore[comparison-overlap]


@pytest.mark.parametrize("absent", [node(4, is_alive=False), node(4, "joining")])
def test_a_drained_node_keeps_its_replicas_until_the_only_free_node_takes_them(absent: NodeView) -> None:
    nodes, groups = (node(1), node(2), node(3, "draining")), (group(1, 1, 2, 3),)
    assert plan_moves(view_of(*nodes, absent, groups=groups)) == []
    assert plan_moves(view_of(*nodes, node(4), groups=groups)) == [
        PlacementMove(GroupId(1), group(1, 1, 2, 4).replicas)
    ]
    assert plan_moves(view_of(*nodes, groups=groups)) == [PlacementMove(GroupId(1), group(1, 1, 2).replicas)]


@pytest.mark.parametrize("source", [node(3, "draining"), node(3, is_alive=False)])
def test_move_to_the_only_free_node_is_reverted_if_that_node_dies(source: NodeView) -> None:
    moving = group(1, 1, 2, 4)._replace(settled=group(1, 1, 2, 3).settled)
    view = view_of(node(1), node(2), source, node(4, is_alive=False), groups=(moving,))
    assert plan_moves(view) == [PlacementMove(GroupId(1), moving.settled)]


def test_node_removal_does_not_wait_for_a_dead_replacement_node() -> None:
    view = view_of(node(1), node(2), node(3, "leaving"), node(4, is_alive=False), groups=(group(1, 1, 2, 3),))
    assert plan_moves(view) == [PlacementMove(GroupId(1), group(1, 1, 2).replicas)]


def test_a_drained_node_votes_in_the_catalog_until_the_only_free_node_is_back() -> None:
    nodes, current = (node(1), node(2), node(3, "draining")), group(0, 1, 2, 3).replicas
    assert choose_catalog_voters(view_of(*nodes, node(4, is_alive=False)), current) == current
    assert choose_catalog_voters(view_of(*nodes, node(4)), current) == ("n1", "n2", "n4")


def test_a_node_takes_part_in_one_move_at_a_time() -> None:
    moving = group(9, 1, 2, 4)._replace(settled=group(9, 1, 2, 3).settled)
    groups = (*(group(n, 1, 2, 3) for n in range(1, 5)), moving)
    (move,) = plan_moves(view := view_of(*map(node, range(1, 6)), groups=groups))
    assert sorted({*view.groups[0].replicas} ^ {*move.replicas}) in (["n1", "n5"], ["n2", "n5"])
    begun = [g._replace(replicas=move.replicas) if g.group == move.group else g for g in groups]
    assert plan_moves(view_of(*map(node, range(1, 6)), groups=tuple(begun))) == []


def test_balancing_moves_followers_before_the_leader() -> None:
    groups = tuple(group(n, 1, 2, 3, leader=1) for n in (1, 2))
    (move,) = plan_moves(view_of(*map(node, range(1, 5)), groups=groups))
    assert "n1" in move.replicas


def test_initial_leader_is_the_node_that_leads_the_fewest_groups() -> None:
    view = view_of(*map(node, range(1, 4)), groups=(group(1, 1, 2, 3, leader=1), group(2, 1, 2, 3, leader=2)))
    assert place_new_groups(view, 3, 1) == [(("n1", "n2", "n3"), "n3")]


def test_catalog_has_up_to_five_voters_and_an_odd_number_from_three_on() -> None:
    counts = [len(choose_catalog_voters(view_of(*map(node, range(1, n + 1))), ())) for n in range(1, 8)]
    assert counts == [1, 2, 3, 3, 5, 5, 5]


def test_catalog_keeps_its_current_voters_except_departing_ones() -> None:
    nodes = [node(1, "leaving"), *map(node, range(2, 7)), node(7, "joining")]
    current = [NodeId(f"n{n}") for n in (1, 4, 5, 6)]
    assert choose_catalog_voters(view_of(*nodes), current) == ("n2", "n3", "n4", "n5", "n6")
    dead = [node(1), node(2, is_alive=False), node(3), node(4)]
    assert choose_catalog_voters(view_of(*dead), [NodeId("n1"), NodeId("n2"), NodeId("n3")]) == ("n1", "n2", "n3")


def test_node_removal_is_safe_only_if_a_live_majority_remains() -> None:
    three = [NodeId("n1"), NodeId("n2"), NodeId("n3")]
    dead = node(2, is_alive=False)
    view = view_of(node(1), dead, node(3))
    voters = {GroupId(0): three, GroupId(1): three}
    assert find_groups_at_risk(view, voters, NodeId("n2")) == []
    assert find_groups_at_risk(view, voters, NodeId("n3")) == [0, 1]
    assert find_groups_at_risk(view_of(node(1), dead, node(3), node(4)), voters, NodeId("n3")) == []
    assert find_groups_at_risk(view_of(node(1)), {GroupId(0): three[:1]}, NodeId("n1")) == [0]
    assert find_groups_at_risk(view_of(node(1), dead), {GroupId(0): three[:2]}, NodeId("n2")) == [0]


def test_the_groups_of_one_database_are_spread_with_their_leaders() -> None:
    view = view_of(*map(node, range(1, 7)), groups=(group(1, 1, 2, 3, leader=1),))
    placed = place_new_groups(view, 3, 9)
    replicas = Counter(
        [id for nodes, _ in placed for id in nodes] + [id for each in view.groups for id in each.replicas]
    )
    leaders = Counter([leader for _, leader in placed])
    assert max(replicas.values()) - min(replicas.values()) <= 1
    assert max(leaders.values()) <= 2
    assert all(leader in nodes for nodes, leader in placed)
    assert place_new_groups(view_of(node(1, is_alive=False)), 3, 9) == []


def test_full_nodes_are_the_last_choice_for_new_groups_and_catalog_voters() -> None:
    full = [node(number)._replace(free_bytes=0) for number in (1, 2)]
    assert place_new_groups(view_of(*full, node(3), node(4), node(5)), 3, 1)[0][0] == ("n3", "n4", "n5")
    view = view_of(*full, node(3), node(4), node(5, "draining"))
    assert choose_catalog_voters(view, list(view.nodes)) == ("n1", "n3", "n4")


def test_move_to_a_full_node_is_redirected_if_another_node_is_available() -> None:
    moving = (group(1, 2, 3, 4)._replace(settled=group(1, 1, 2, 3).settled),)
    nodes = (node(1, "leaving"), node(2), node(3), node(4)._replace(free_bytes=0))
    assert plan_moves(view_of(*nodes, groups=moving)) == []
    assert plan_moves(view_of(*nodes, node(5), groups=moving)) == [
        PlacementMove(GroupId(1), group(1, 2, 3, 5).replicas)
    ]


@pytest.mark.parametrize("free_bytes", [0, GIB])
def test_move_to_a_full_node_is_not_redirected_to_another_node_without_space(free_bytes: int) -> None:
    """The other node always has fewer replicas, so the move would be redirected in every round."""
    moving = group(1, 2, 3, 4)._replace(settled=group(1, 1, 2, 3).settled, load=GroupLoad(bytes=GIB))
    tight = (node(4)._replace(free_bytes=0), node(5)._replace(free_bytes=free_bytes))
    assert plan_moves(view_of(node(1, "draining"), node(2), node(3), *tight, groups=(moving,))) == []


def test_forced_move_prefers_a_node_with_little_space_to_a_full_one() -> None:
    large = group(1, 1, 2, 3)._replace(load=GroupLoad(bytes=GIB))
    tight = (node(4)._replace(free_bytes=0), node(5)._replace(free_bytes=2 * GIB))
    view = view_of(node(1, "draining"), node(2), node(3), *tight, groups=(large,))
    assert plan_moves(view) == [PlacementMove(GroupId(1), group(1, 2, 3, 5).replicas)]


def test_short_disk_stall_does_not_redirect_a_move() -> None:
    moving = (group(1, 2, 3, 4)._replace(settled=group(1, 1, 2, 3).settled),)
    stalled = node(4)._replace(free_bytes=0, had_room=True)
    assert plan_moves(view_of(node(1, "leaving"), node(2), node(3), stalled, node(5), groups=moving)) == []


def test_live_leaving_node_keeps_its_replicas_while_the_replacement_may_restart() -> None:
    suspect = node(4, is_alive=False)._replace(is_suspect=True)
    groups = (group(1, 1, 2, 4)._replace(settled=group(1, 1, 2, 3).settled), group(2, 1, 2, 3))
    view = view_of(node(1), node(2), node(3, "leaving"), suspect, groups=groups)
    assert plan_moves(view) == [PlacementMove(GroupId(1), groups[0].settled)]
    view = view_of(node(1), node(2), node(3, "leaving", is_alive=False), suspect, groups=groups)
    assert [move.replicas for move in plan_moves(view)] == [("n1", "n2")] * 2


@pytest.mark.parametrize("state", ["leaving", "draining"])
def test_the_third_voter_of_the_catalog_stays_until_its_replicas_have_moved(state: str) -> None:
    nodes, current = (node(1), node(2), node(3, state)), group(0, 1, 2, 3).replicas
    moved = group(1, 2, count=1)
    moving = moved._replace(settled=(NodeId("n3"),))
    assert choose_catalog_voters(view_of(*nodes, groups=(moving,)), current) == current
    assert choose_catalog_voters(view_of(*nodes, groups=(moved,)), current) == ("n1", "n2")
    assert choose_catalog_voters(view_of(*nodes[1:], groups=(moving,)), current[1:]) == ("n2",)


def test_leaving_node_without_replicas_does_not_wait_for_a_suspect_node() -> None:
    """If the leaving node led the catalog, its successor treats the dead node as merely suspect again."""
    nodes = node(1, "leaving"), node(2), node(3), node(4, is_alive=False)._replace(is_suspect=True)
    current = group(0, 1, 2, 3).replicas
    assert choose_catalog_voters(view_of(*nodes, groups=(group(1, 1, 2, 3),)), current) == current
    assert choose_catalog_voters(view_of(*nodes, groups=(group(1, 2, 3),)), current) == ("n2", "n3")
