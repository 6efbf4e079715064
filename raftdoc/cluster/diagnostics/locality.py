"""Compares the groups with the cluster's regions and zones, and with their placement policies.

The health report and the metrics both use these results.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from statistics import median
from typing import Final, NamedTuple

from raftdoc.cluster.diagnostics.report import NodeReport
from raftdoc.cluster.services import NodeServices
from raftdoc.cluster.view import PlacementViewBuilder
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.limits import NS_PER_S
from raftdoc.placement import NO_POLICY, Exposure, FailureDomains, PlacementPolicy, explain_unmet_policy

LEADER_AWAY_NS_MIN: Final = 60 * NS_PER_S
"""Leaders usually return within seconds of an election or a change of policy. A replica move can take longer."""


class RoundTrip(NamedTuple):
    regions: tuple[str, str]
    """The two regions, sorted."""
    ms: float


class _GroupKind(NamedTuple):
    """Thousands of groups have only a few kinds, so each kind is examined once."""

    voters: tuple[NodeId, ...]
    policy: PlacementPolicy
    replica_count: int


class LocalitySurvey:
    def __init__(self, services: NodeServices, views: PlacementViewBuilder) -> None:
        self._node = services.node
        self._directory = services.directory
        self._views = views
        self._kinds: dict[_GroupKind, list[GroupId]] = {}
        self._kinds_index = -1
        """The catalog's applied index when `_kinds` was computed."""
        self._away_since_ns: dict[GroupId, int] = {}
        services.registry.gauge(
            "raftdoc_cluster_groups_exposed",
            "Raft groups that the loss of one region or zone would stop, although their placement could survive it.",
            self._count_exposed_groups,
        )
        services.registry.gauge(
            "raftdoc_cluster_groups_unplaceable",
            "Raft groups whose placement the members of the cluster cannot meet.",
            lambda: sum(map(len, self.find_unmet_policies().values())),
        )
        services.registry.gauge(
            "raftdoc_groups_led_away",
            "Raft groups that this node has led for a minute or more, although it is not in their `leader_region`.",
            lambda: len(self.track_leaders_away()),
        )

    def find_exposures(self, reports: Mapping[NodeId, NodeReport] | None = None) -> dict[Exposure, list[GroupId]]:
        """Return the groups that the loss of each region or zone would stop.

        Only the `reports` show which replicas of a moving group have a vote. Without them, its move counts as finished.
        """
        if not self._has_labels():
            return {}
        nodes = self._views.build_node_views(None if reports is None else reports.__contains__)
        domains, records = FailureDomains(nodes.values()), self._directory.catalog.groups
        voteless = {node: set(report.voteless) for node, report in (reports or {}).items()}
        catalog_voters = self._node.replicas[CATALOG_GROUP].core.configuration.voters
        cases = defaultdict(list, {(catalog_voters, NO_POLICY): [CATALOG_GROUP]})
        for (voters, policy, _), groups in self._groups_by_kind().items():
            moving = {group for group in groups if records[group].wanted} if voteless else set()
            cases[voters, policy] += [group for group in groups if group not in moving]
            for group in moving:
                current = tuple([node for node in records[group].replicas if group not in voteless.get(node, ())])
                cases[current, policy].append(group)
        found = defaultdict[Exposure, list[GroupId]](list)
        for (voters, policy), groups in cases.items():
            for exposure in domains.find_exposures(voters, policy) if groups else ():
                found[exposure] += groups
        return dict(sorted(found.items()))

    def find_unmet_policies(self) -> dict[str, list[GroupId]]:
        """Return the groups whose policy the members cannot meet, by reason."""
        by_policy = defaultdict[tuple[PlacementPolicy, int], list[GroupId]](list)
        for (_, policy, replica_count), groups in self._groups_by_kind().items():
            if policy != NO_POLICY:
                by_policy[policy, replica_count] += groups
        if not by_policy:
            return {}
        samples = {groups[0]: groups for groups in by_policy.values()}
        view = self._views.build_partial_view(samples)
        found = defaultdict[str, list[GroupId]](list)
        for sample in view.groups:
            if reason := explain_unmet_policy(view, sample):
                found[reason] += samples[sample.group]
        return found

    def track_leaders_away(self) -> list[GroupId]:
        """Return the groups that this node has led for long from outside their leader region.

        A group's time counts from the first call that finds it, so the server calls this periodically.
        """
        node, now_ns = self._node, self._node.clock.now_ns()
        away: list[GroupId] = []
        if self._has_labels() and (me := self._directory.catalog.nodes.get(node.node)) is not None:
            away = [
                group
                for kind, groups in self._groups_by_kind().items()
                if kind.policy.leader_region not in ("", me.region)
                for group in groups
                if (replica := node.replicas.get(group)) is not None and replica.is_leader
            ]
        self._away_since_ns = {group: self._away_since_ns.get(group, now_ns) for group in away}
        return [group for group, since_ns in self._away_since_ns.items() if now_ns - since_ns >= LEADER_AWAY_NS_MIN]

    def summarize_round_trips(self, reports: Mapping[NodeId, NodeReport]) -> list[RoundTrip]:
        """Return the median round-trip time between each two regions that reach each other."""
        regions = {node: record.region for node, record in self._directory.nodes().items()}
        samples = defaultdict[tuple[str, str], list[float]](list)
        for node, report in reports.items():
            for peer, ms in report.round_trips_ms:
                first, second = sorted((regions.get(node, ""), regions.get(peer, "")))
                if first not in ("", second):
                    samples[first, second].append(ms)
        return [RoundTrip(pair, round(median(values), 1)) for pair, values in sorted(samples.items())]

    def _count_exposed_groups(self) -> int:
        found = self.find_exposures()
        return len({group for exposure, groups in found.items() if exposure.is_avoidable for group in groups})

    def _has_labels(self) -> bool:
        nodes = self._directory.nodes().values() if self._directory.group_count() else ()
        return any(record.region or record.zone for record in nodes)

    def _groups_by_kind(self) -> Mapping[_GroupKind, list[GroupId]]:
        """Return the groups that serve an open database. The groups that a split fills or has retired do not."""
        if not self._directory.group_count():
            return {}
        catalog = self._directory.catalog
        if catalog.applied_index != self._kinds_index:
            self._kinds_index, self._kinds = catalog.applied_index, defaultdict(list)
            for database in catalog.databases.values():
                policy = catalog.policy_of(database)
                for group in (database.group, *database.parts) if database.state == "open" else ():
                    record = catalog.groups[group]
                    self._kinds[_GroupKind(record.placement, policy, record.replica_count)].append(group)
        return self._kinds
