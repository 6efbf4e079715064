"""Computes replica placements from a view of the cluster. Pure: the same view always gives the same result.

    view          the input: nodes, groups and their loads
    policy        a database's placement policy: its replica count, regions, leader region and read replicas
    feasibility   whether the nodes can meet a policy, and why not
    exposure      which groups the loss of one region or zone would stop
    placement     chooses the nodes of a new group, and the replicas that have to move
    spread        rates how well voters are spread over regions, zones and hosts
    read_replicas chooses the nodes for non-voting replicas, after the voters
    balance       rates how much a move evens out the load
    rebalancing   plans the moves of replicas and leaders for a rebalancing pass
    splitting     when a database needs more shards, and whether there is space for them
    steps         the next membership change that takes a Raft group toward its new placement

The caller must follow these rules:

1. Build the `PlacementView` from the catalog and from what is known about the nodes. It may be stale: a placement
   computed from a stale view is still safe, because the catalog validates it again when it is applied.
2. Plan again after every change. A plan says only what to move next, not the steps that get it there.

    for move in plan_moves(view):
        catalog.write(move)         # the replica scheduler then takes the group there

`next_step` returns what to request next from the group's leader, given the group's current state. Nothing here has side
effects.

Where to find the logic for:

- which nodes host a new database: `placement.place_new_groups`
- which nodes vote in the catalog: `placement.choose_catalog_voters`
- when a replica moves, and where to: `placement.plan_moves`
- which nodes get a read replica: `read_replicas.plan_all_moves`
- when a learner becomes a voter: `steps.next_step`
- which node becomes a group's leader: `steps.next_step` for a move, `rebalancing.plan_leader_transfers` for balance,
  `rebalancing.plan_leader_returns` for a `leader_region`
"""

from raftdoc.placement.exposure import Exposure, FailureDomains, find_groups_at_risk
from raftdoc.placement.feasibility import check_policy, explain_unmet_policy
from raftdoc.placement.placement import (
    choose_catalog_voters,
    find_awaited_nodes,
    find_held_groups,
    place_new_groups,
    plan_moves,
)
from raftdoc.placement.policy import NO_POLICY, PlacementPolicy, PolicyChange, parse_policy, parse_policy_change
from raftdoc.placement.read_replicas import plan_all_moves, with_copy_progress
from raftdoc.placement.rebalancing import Relocation, iter_relocations, plan_leader_returns, plan_leader_transfers
from raftdoc.placement.steps import (
    AbortMoveStep,
    ChangeMembershipStep,
    DoneStep,
    GroupState,
    PlacementStep,
    TransferLeadershipStep,
    WaitStep,
    next_step,
)
from raftdoc.placement.view import (
    GroupLoad,
    GroupView,
    NodeState,
    NodeView,
    PlacementMove,
    PlacementView,
    count_distinct_nodes,
)
