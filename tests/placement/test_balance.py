"""Load balancing terminates, improves the balance, never undoes a move, and makes no needless moves."""

from __future__ import annotations

from random import Random

import pytest

from raftdoc.ids import GroupId, NodeId
from raftdoc.placement import (
    GroupLoad,
    GroupView,
    NodeView,
    PlacementView,
    iter_relocations,
    plan_leader_transfers,
    plan_moves,
)
from raftdoc.placement.balance import SHARE_SCALE, compute_replica_balance
from tests.support.long import sample_cases

from .test_placement import GIB, STEPS_MAX, group, node, settle, view_of

LOADS = {
    "equal": lambda random: GroupLoad(GIB, 100_000, 200_000),
    "any": lambda random: GroupLoad(random.randrange(4 * GIB), random.randrange(300_000), random.randrange(600_000)),
    "one is large": lambda random: GroupLoad(
        int(GIB * random.paretovariate(1)), int(20_000 * random.paretovariate(1)), 0
    ),
}


def random_view(random: Random) -> PlacementView:
    """Return a random cluster with one node per host. Some nodes are new and have no replicas yet."""
    nodes = [node(number) for number in range(1, random.randint(2, 9) + 1)]
    old = nodes[: random.randint(min(3, len(nodes)), len(nodes))]
    load = LOADS[random.choice(sorted(LOADS))]
    groups = []
    for number in range(1, random.randint(1, 24) + 1):
        replicas = tuple(sorted(each.id for each in random.sample(old, min(3, len(old)))))
        groups.append(
            GroupView(GroupId(number), len(replicas), replicas, replicas, random.choice(replicas), load(random))
        )
    return view_of(*nodes, groups=tuple(groups))


@pytest.mark.parametrize("part", sample_cases(range(5), every=5))
def test_balancing_terminates_without_undoing_a_move_or_raising_the_peak_load(part: int) -> None:
    random = Random(part)
    for _ in range(100):
        view, left, steps = random_view(random), set(), 0
        while moves := plan_moves(view):
            (move,) = moves
            before = {each.group: each for each in view.groups}[move.group]
            (old,), (new,) = {*before.replicas} - {*move.replicas}, {*move.replicas} - {*before.replicas}
            left.add((move.group, old))
            assert (move.group, new) not in left
            worst, view = compute_replica_balance(view).worst, view.with_moves_applied(moves)
            assert compute_replica_balance(view).worst <= worst
            steps += 1
            assert steps < STEPS_MAX


def test_a_new_node_gets_its_share_and_nothing_else_moves() -> None:
    groups = tuple(group(number, 1, 2, 3)._replace(load=GroupLoad(GIB, 90_000)) for number in range(1, 13))
    settled, moves = settle(view_of(*map(node, range(1, 5)), groups=groups))
    assert all("n4" in move.replicas for move in moves)
    assert len(moves) == 9
    assert set(settled.replica_counts().values()) == {9}


def test_three_nodes_that_join_get_half_of_everything() -> None:
    groups = tuple(group(number, 1, 2, 3)._replace(load=GroupLoad(GIB, 90_000)) for number in range(1, 13))
    settled, moves = settle(view_of(*map(node, range(1, 7)), groups=groups))
    assert len(moves) == 18
    assert set(settled.replica_counts().values()) == {6}


def test_size_and_write_load_are_balanced_even_if_replica_counts_are_equal() -> None:
    for load in (GroupLoad(bytes=4 * GIB), GroupLoad(applying=200_000)):
        groups = [group(n, 1, count=1)._replace(load=load) for n in (1, 2, 3)]
        groups += [group(n, 2, count=1) for n in (4, 5, 6)]
        settled, _ = settle(view_of(node(1), node(2), groups=tuple(groups)))
        on = [sum(each.load == load for each in settled.groups if each.replicas == (f"n{n}",)) for n in (1, 2)]
        assert sorted(on) == [1, 2]


def test_nothing_moves_for_small_loads_or_small_differences() -> None:
    small = [group(n, 1, count=1)._replace(load=GroupLoad(bytes=GIB // 64, applying=5_000)) for n in (1, 2)]
    small += [group(n, 2, count=1) for n in (3, 4)]
    assert plan_moves(view_of(node(1), node(2), groups=tuple(small))) == []
    random = Random(7)
    for _ in range(100):
        view, _ = settle(random_view(random))
        noisy = [
            each._replace(load=GroupLoad(*(load * random.randint(98, 102) // 100 for load in each.load)), left=())
            for each in view.groups
        ]
        # A cluster that was just balanced stays as it is, despite noise in every measurement.
        again = plan_moves(view._replace(groups=tuple(noisy)))
        assert len(again) == 0 or _was_uneven(view)


def _was_uneven(view: PlacementView) -> bool:
    """Return whether balancing stopped although the loads are still uneven."""
    held = compute_replica_balance(view).held.values()
    return any(max(row) - min(row) > SHARE_SCALE // 5 for row in zip(*held, strict=True))


def test_replica_moves_only_to_a_node_with_enough_free_space() -> None:
    groups = tuple(group(number, 1, 2, 3)._replace(load=GroupLoad(GIB)) for number in range(1, 5))
    full = node(4)._replace(free_bytes=2 * GIB)
    nodes = list(map(node, range(1, 4)))
    assert plan_moves(view_of(*nodes, full, groups=groups)) == []
    assert plan_moves(view_of(*nodes, full._replace(free_bytes=4 * GIB), groups=groups)) != []
    (move,) = plan_moves(view_of(*nodes[:2], node(3, "leaving"), full, node(5), groups=groups[:1]))
    assert move.replicas == ("n1", "n2", "n5")


def test_busiest_leaders_are_moved_to_different_nodes() -> None:
    groups = [group(n, 1, 2, 3, leader=1 if n < 3 else 2)._replace(load=GroupLoad(0, 10_000, 0)) for n in range(1, 5)]
    groups = [each._replace(load=GroupLoad(0, 10_000, 500_000)) if each.leader == "n1" else each for each in groups]
    steps = plan_leader_transfers(view_of(node(1), node(2), node(3), groups=tuple(groups)))
    assert [(step.source, step.target) for step in steps if step.group < 3] == [("n1", "n3")]


def test_leadership_of_a_single_hot_group_does_not_oscillate() -> None:
    hot = group(1, 1, 2, 3, leader=1)._replace(load=GroupLoad(0, 50_000, 900_000))
    cold = [group(n, 1, 2, 3, leader=n)._replace(load=GroupLoad(0, 1_000, 2_000)) for n in (2, 3)]
    assert plan_leader_transfers(view_of(node(1), node(2), node(3), groups=(hot, *cold))) == []


def test_move_reason_states_which_load_is_uneven_and_by_how_much() -> None:
    def why(load: GroupLoad) -> str:
        groups = [group(n, 1, count=1)._replace(load=load) for n in (1, 2, 3)]
        groups += [group(n, 2, count=1) for n in (4, 5, 6)]
        return next(iter_relocations(view_of(node(1), node(2), groups=tuple(groups)))).why

    assert why(GroupLoad(bytes=4 * GIB)) == "nodes are to have equally much data: n1 has 12,288 MiB, n2 has 0 MiB"
    assert why(GroupLoad(applying=200_000)) == (
        "nodes are to write equally much: n1 takes 60 % of a core, n2 takes 0 % of a core"
    )


def test_balancing_moves_no_replica_from_or_to_a_dead_node() -> None:
    groups = tuple(group(number, 1, 2, 3) for number in range(1, 5))
    dead = [NodeView(NodeId("n1"), "h1", "member", is_alive=False), node(2), node(3), node(4)]
    moves = [plan_moves(view_of(*dead, groups=groups))]
    assert all("n1" in move.replicas and "n4" in move.replicas for each in moves for move in each)
