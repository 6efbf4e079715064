"""Checks the replicas of every database against its placement policy.

    I18   a group gains members only in the regions that its policy allows
    I19   no change of voters lowers the failure tolerance below both the old voters and the new policy

The checks read the committed Raft configurations, and share no code with the planner. A move may outlast the policy
that started it, so a step is legal if it suits any policy that was in force since the group last came to rest.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.node.replica import Replica
from raftdoc.placement import PlacementPolicy
from raftdoc.raft.invariants import require
from raftdoc.raft.quorum import majority, voter_sets
from raftdoc.raft.settings import Configuration
from raftdoc.simulation.nodes.process import SimulatedMachine
from raftdoc.statemachine.catalog.machine import CatalogMachine


@dataclass(slots=True)
class _GroupHistory:
    policies: list[PlacementPolicy]
    """The policies since the group last came to rest. Each has `replicas` set."""
    members: frozenset[NodeId]
    tolerance: int = 0
    commit_index: int = 0


class PlacementMonitor:
    def __init__(self, machines: Mapping[NodeId, SimulatedMachine], counts: Counter[str]) -> None:
        self._machines = machines
        self._counts = counts
        self._groups: dict[GroupId, _GroupHistory] = {}
        self._catalog_index = Index(0)

    def observe_catalog(self, catalog: CatalogMachine) -> None:
        """Record the policies, and check the first members of new groups. Call this after every apply."""
        if catalog.applied_index <= self._catalog_index:
            return
        self._catalog_index = catalog.applied_index
        member_count = sum(node.state == "member" for node in catalog.nodes.values())
        for group, record in catalog.groups.items():
            policy, count = catalog.policy_of(record), catalog.replica_count_of(record)
            # Unless a user has chosen the voters, a drain may leave a group with one replica on each remaining node.
            policy = policy._replace(replicas=count if policy.is_binding else min(count, max(1, member_count)))
            history = self._groups.get(group)
            if history is None:
                self._groups[group] = _GroupHistory([policy], frozenset(record.hosts))
                self._check_regions(group, record.hosts, [policy])
            elif not record.wanted:
                history.policies = [policy]
            elif policy not in history.policies:
                history.policies.append(policy)

    def observe_leader(self, replica: Replica) -> None:
        """Check a leader's configuration, once it is committed. Call this after every cycle."""
        core, history = replica.core, self._groups.get(replica.group)
        if history is None or not core.is_configuration_committed or core.commit_index <= history.commit_index:
            return
        members, tolerance = core.configuration.members(), failure_tolerance(core.configuration)
        self._check_regions(replica.group, members - history.members, history.policies)
        if tolerance < history.tolerance:
            self._counts["tolerance_lowered"] += 1
            floor = min(_tolerance_of(policy.replicas or 0) for policy in history.policies)
            require(tolerance >= floor, "I19: a step lowers the failure tolerance", replica.group, core.configuration)
        history.members, history.tolerance, history.commit_index = members, tolerance, core.commit_index

    def _check_regions(self, group: GroupId, nodes: Iterable[NodeId], policies: list[PlacementPolicy]) -> None:
        for node in sorted(nodes):
            region = self._machines[node].region
            is_allowed = any(one.allows_voter_in(region) or region in one.read_replica_counts for one in policies)
            require(is_allowed, "I18: a replica is outside the allowed regions", group, node, region, *policies)


def failure_tolerance(configuration: Configuration) -> int:
    """Return how many arbitrary voters may fail. A joint configuration needs a majority of both halves."""
    return min(_tolerance_of(len(half)) for half in voter_sets(configuration))


def _tolerance_of(voter_count: int) -> int:
    return voter_count - majority(voter_count)


def find_placement_errors(
    catalog: CatalogMachine, replica: Replica, machines: Mapping[NodeId, SimulatedMachine]
) -> Iterator[str]:
    """Yield how a group differs from its policy, apart from its leader. All nodes have to be up, and none drained."""
    configuration, record = replica.core.configuration, catalog.groups.get(replica.group)
    if record is None and replica.group != CATALOG_GROUP:
        return
    policy = PlacementPolicy() if record is None else catalog.policy_of(record)
    voters = [machines[node].region for node in configuration.voters]
    if not all(map(policy.allows_voter_in, voters)):
        yield "voters outside its regions"
    sizes = Counter(machines[node].region for node, known in catalog.nodes.items() if known.state == "member")
    sizes.subtract(policy.read_replica_counts)
    # The spread is even if no voter could move from the fullest region to one that has two fewer.
    counts = Counter(voters)
    open_regions = [region for region in sizes if policy.allows_voter_in(region) and sizes[region] > counts[region]]
    if any(counts[region] + 1 < max(counts.values(), default=0) for region in open_regions):
        yield "voters not spread over regions"
    if record is None:
        return
    if len(voters) != catalog.replica_count_of(record):
        yield "wrong number of voters"
    if Counter(machines[node].region for node in configuration.learners) != Counter(policy.read_replica_counts):
        yield "wrong read replicas"
    if policy.leader_region and policy.leader_region not in voters:
        yield "no voter in the leader's region"
