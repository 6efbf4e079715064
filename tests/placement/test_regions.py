"""Voters spread over regions, zones and hosts, stay within their policy's regions, and change without added risk."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.ids import GroupId, NodeId
from raftdoc.placement import (
    NO_POLICY,
    ChangeMembershipStep,
    DoneStep,
    GroupState,
    GroupView,
    NodeView,
    PlacementPolicy,
    PlacementView,
    TransferLeadershipStep,
    WaitStep,
    choose_catalog_voters,
    explain_unmet_policy,
    find_groups_at_risk,
    find_held_groups,
    iter_relocations,
    next_step,
    parse_policy,
    place_new_groups,
    plan_leader_returns,
    plan_leader_transfers,
    plan_moves,
)
from raftdoc.placement.steps import CAUGHT_UP
from tests.placement.test_placement import group, settle
from tests.support.long import scale_example_count

REGIONS = ("ap", "eu", "uk", "us")
ROUNDS_MAX = 60


def cluster(*localities: str, groups: Collection[GroupView] = ()) -> PlacementView:
    """Return a view with one node for each `region` or `region/zone`, each on its own host."""
    nodes = [
        NodeView(NodeId(f"n{number}"), f"h{number}", "member", True, region=region, zone=zone)
        for number, (region, _, zone) in enumerate((each.partition("/") for each in localities), 1)
    ]
    return PlacementView({node.id: node for node in nodes}, tuple(groups))


def with_node(view: PlacementView, id: str, **changes: object) -> PlacementView:
    return view._replace(nodes={**view.nodes, NodeId(id): view.nodes[NodeId(id)]._replace(**changes)})  # type: ignore[arg-type]


def with_policy(each: GroupView, policy: PlacementPolicy) -> GroupView:
    return each._replace(policy=policy, replica_count=policy.replicas or 3)


def regions_of(view: PlacementView, nodes: Collection[NodeId]) -> list[str]:
    return sorted(view.nodes[node].region for node in nodes)


clusters = st.lists(
    st.tuples(st.sampled_from(REGIONS), st.sampled_from("ab")).map("/".join), min_size=2, max_size=8
).map(lambda localities: cluster(*localities))
policies = st.builds(
    PlacementPolicy,
    replicas=st.none() | st.integers(1, 7),
    regions=st.sets(st.sampled_from(REGIONS)).map(lambda regions: tuple(sorted(regions))),
    leader_region=st.sampled_from(("", *REGIONS)),
)


def worst_losses(view: PlacementView, voters: Collection[NodeId]) -> list[int]:
    """Return how many voters each region has, the largest first."""
    return sorted(Counter(regions_of(view, voters)).values(), reverse=True)


def count_zones(view: PlacementView, voters: Collection[NodeId]) -> int:
    return len({(view.nodes[node].region, view.nodes[node].zone) for node in voters})


@given(clusters, policies, st.data())
def test_new_and_repaired_groups_are_spread_as_well_as_any_set_of_allowed_nodes(
    view: PlacementView, policy: PlacementPolicy, data: st.DataObject
) -> None:
    allowed = [node.id for node in view.members() if policy.allows_voter_in(node.region)]
    policy = policy._replace(replicas=min(policy.replicas or 3, len(allowed)))
    if not policy.replicas:
        assert place_new_groups(view, 3, 1, present=view.nodes, policy=policy) == []
        return
    start = data.draw(st.sets(st.integers(1, len(view.nodes)), min_size=1, max_size=7))
    repaired, _ = settle(view._replace(groups=(with_policy(group(1, *sorted(start)), policy),)))
    ((created, leader),) = place_new_groups(view, policy.replicas, 1, policy=policy)
    options = list(combinations(allowed, policy.replicas))
    for voters in (created, repaired.groups[0].replicas):
        assert voters in options
        assert worst_losses(view, voters) == min(worst_losses(view, other) for other in options)
        rivals = [other for other in options if regions_of(view, other) == regions_of(view, voters)]
        assert count_zones(view, voters) == max(count_zones(view, other) for other in rivals)
        if policy.leader_region in regions_of(view, allowed):
            assert policy.leader_region in regions_of(view, voters)
            assert view.nodes[leader].region == policy.leader_region


class GroupModel:
    """One Raft group under the replica scheduler: each round plans, and then performs one step."""

    def __init__(self, view: PlacementView, voters: tuple[NodeId, ...], leader: NodeId) -> None:
        self.view, self.wanted = view, voters
        self.state = GroupState(leader, frozenset(voters), frozenset(), True, {}, dict.fromkeys(view.nodes, CAUGHT_UP))
        self.living = {node.id for node in view.nodes.values() if node.is_alive}

    def count_survivable_failures(self, voters: Collection[NodeId]) -> int:
        return len(self.living.intersection(voters)) - (len(voters) // 2 + 1)

    def iter_states(self, policy: PlacementPolicy) -> Iterator[GroupState]:
        """Yield the state after each round, until the group rests."""
        for _ in range(ROUNDS_MAX):
            seen = GroupView(GroupId(1), 3, self.wanted, tuple(sorted(self.state.voters)), self.state.leader)
            moves = plan_moves(self.view._replace(groups=(with_policy(seen, policy),)))
            self.wanted = moves[0].replicas if moves else self.wanted
            step = next_step(self.state, self.wanted, living=self.living)
            if isinstance(step, ChangeMembershipStep):
                self.state = self.state._replace(voters=frozenset(step.voters), learners=frozenset(step.learners))
            elif isinstance(step, TransferLeadershipStep):
                self.state = self.state._replace(leader=step.target)
            elif not moves:
                assert isinstance(step, DoneStep | WaitStep), step
                return
            yield self.state
        raise AssertionError("the group never rests")


@settings(max_examples=scale_example_count(100))
@given(clusters, policies, policies, policies, st.data())
def test_change_of_policy_never_lowers_fault_tolerance_or_leaves_the_regions(
    view: PlacementView, old: PlacementPolicy, abandoned: PlacementPolicy, new: PlacementPolicy, data: st.DataObject
) -> None:
    """A joint configuration survives as many failures as its weaker half, so it is enough to check each set of voters.

    The policies need not be feasible, some nodes are down, and one change is replaced halfway.
    """
    ((voters, leader),) = place_new_groups(view, old.replicas or 3, 1, policy=old) or place_new_groups(view, 3, 1)
    for id in data.draw(st.sets(st.sampled_from(sorted(view.nodes.keys() - {leader})), max_size=2)):
        view = with_node(view, id, is_alive=False)
    model = GroupModel(view, voters, leader)
    if model.count_survivable_failures(voters) < 0:
        return
    for _ in zip(range(data.draw(st.integers(0, 2))), model.iter_states(abandoned), strict=False):
        pass
    before = model.state
    states = list(model.iter_states(new))

    floor = min(map(model.count_survivable_failures, (before.voters, model.state.voters)))
    assert floor >= 0
    for state in states:
        assert model.count_survivable_failures(state.voters) >= floor
        assert len(state.voters) >= min(len(before.voters), new.replicas or 3)
        added = (state.voters | state.learners) - before.voters - before.learners
        assert all(map(new.allows_voter_in, regions_of(view, added)))


@given(clusters, st.data())
def test_catalog_voters_converge_to_the_best_spread(view: PlacementView, data: st.DataObject) -> None:
    voters = tuple(sorted(data.draw(st.sets(st.sampled_from(sorted(view.nodes)), min_size=1))))
    for _ in view.nodes:
        voters = choose_catalog_voters(view, voters)
    assert choose_catalog_voters(view, voters) == voters
    options = combinations(view.nodes, len(voters))
    assert worst_losses(view, voters) == min(worst_losses(view, other) for other in options)


def test_extra_voter_goes_to_the_leader_region() -> None:
    view = cluster("eu", "eu", "us", "us")
    for region in ("eu", "us"):
        ((voters, _),) = place_new_groups(view, 3, 1, policy=PlacementPolicy(leader_region=region))
        assert regions_of(view, voters).count(region) == 2
        assert regions_of(view, choose_catalog_voters(view, view.nodes, region)).count(region) == 2


def test_voters_leave_the_nodes_that_read_replicas_need() -> None:
    view = cluster(
        "ap", "eu", "eu", "us", groups=[with_policy(group(1, 1, 2, 4), parse_policy({"read_replicas": {"ap": 1}}))]
    )
    assert settle(view)[0].groups[0].replicas == ("n2", "n3", "n4")


def test_replicas_are_balanced_within_each_region_of_a_large_cluster() -> None:
    view = cluster(*["eu"] * 12, *["us"] * 6, "uk", "uk", groups=[group(number, 1, 13, 19) for number in range(1, 25)])
    settled, _ = settle(view)
    assert {(view.nodes[id].region, count) for id, count in settled.replica_counts().items()} == {
        ("eu", 2),
        ("us", 4),
        ("uk", 12),
    }


@pytest.mark.parametrize("state", ["draining", "leaving"])
def test_departing_node_keeps_its_replica_rather_than_move_it_out_of_the_regions(state: str) -> None:
    held = with_policy(group(1, 1, 2, 3), PlacementPolicy(regions=("eu",)))
    view = with_node(cluster("eu", "eu", "eu", "us", groups=[held]), "n3", state=state)
    assert plan_moves(view) == []
    assert find_held_groups(view, NodeId("n3")) == [held]
    assert "only 2 nodes in eu" in explain_unmet_policy(view, held)
    assert [move.replicas for move in plan_moves(with_node(view, "n4", region="eu"))] == [("n1", "n2", "n4")]


def test_dead_node_is_removed_even_if_no_allowed_node_can_replace_it() -> None:
    view = cluster("eu", "eu", "eu", "us", groups=[with_policy(group(1, 1, 2, 3), PlacementPolicy(regions=("eu",)))])
    view = with_node(view, "n3", is_alive=False)
    assert find_groups_at_risk(view, {GroupId(1): view.groups[0].replicas}, NodeId("n3")) == []
    assert [move.replicas for move in plan_moves(with_node(view, "n3", state="leaving"))] == [("n1", "n2")]


def test_balancing_keeps_leaders_in_their_region() -> None:
    groups = [group(number, 1, 2, 3, 4, count=4, leader=1) for number in range(1, 9)]
    steps = plan_leader_transfers(cluster("eu", "eu", "uk", "us", groups=groups))
    assert [step.target for step in steps] == ["n2"] * 4


def test_leaders_return_to_their_region_and_share_its_nodes() -> None:
    policy = PlacementPolicy(4, leader_region="eu")
    groups = [with_policy(group(number, 1, 2, 3, 4, leader=4), policy) for number in range(1, 5)]
    view = cluster("eu", "eu", "uk", "us", groups=groups)
    assert Counter((step.target, step.why) for step in iter_relocations(view)) == {
        ("n1", "its leader_region is eu"): 2,
        ("n2", "its leader_region is eu"): 2,
    }
    assert plan_leader_returns(with_node(with_node(view, "n1", is_alive=False), "n2", can_lead=False)) == []


def test_own_regions_limit_what_a_database_inherits_from_the_default() -> None:
    default = parse_policy({"replicas": 5, "leader_region": "us", "read_replicas": {"ap": 1, "eu": 1}})
    assert NO_POLICY.with_defaults(default) == default
    assert parse_policy({"regions": ["eu"]}).with_defaults(default).describe() == {
        "replicas": 5,
        "regions": ["eu"],
        "read_replicas": {"eu": 1},
    }
    assert parse_policy({"read_replicas": {}}).with_defaults(default).read_replica_counts == {}
