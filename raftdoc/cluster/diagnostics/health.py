"""Evaluates the health of the cluster, as seen from the queried node."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple, cast

import orjson

from raftdoc.access.caller import is_administrator
from raftdoc.auth.permissions import can_see
from raftdoc.cluster.diagnostics.findings import (
    LAG_ENTRIES_MIN,
    BackupFacts,
    ClusterFacts,
    Finding,
    GroupFacts,
    InvalidVectors,
    MemberFacts,
    PlacementFacts,
    StalledSplit,
    run_health_rules,
)
from raftdoc.cluster.diagnostics.findings.facts import DominantValue, UnevenShard
from raftdoc.cluster.diagnostics.findings.groups import find_uneven_shard
from raftdoc.cluster.diagnostics.locality import LocalitySurvey, RoundTrip
from raftdoc.cluster.diagnostics.nodes import DiagnosticsFanOut
from raftdoc.cluster.diagnostics.report import (
    NodeReport,
    ProcessVitals,
    build_report,
    list_expiry_lags,
    list_invalid_vectors,
    list_nearly_full,
    read_report,
)
from raftdoc.cluster.diagnostics.usage import list_recent_loads
from raftdoc.cluster.members.status import StatusReporter
from raftdoc.cluster.services import NodeServices
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.node import Node
from raftdoc.query.indexes.text import TEXT_KIND
from raftdoc.query.search_indexes.text import TextSearcher
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.backup_schedules import BackupSchedule
from raftdoc.statemachine.catalog.layouts import STALLED_PREFIX, ReshardingState
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.indexes.search_changes import SearchIndexTracker

REPORT_TOPIC: Final = "report"
SAMPLING_NS_MAX: Final = NS_PER_S
"""How long a report waits for the samples of all uneven shards together."""


class HealthInfo(NamedTuple):
    findings: list[Finding]
    reports: dict[NodeId, NodeReport]
    """The reports of the nodes that responded."""
    unreachable: tuple[NodeId, ...]
    round_trips: list[RoundTrip]


class ClusterHealth:
    def __init__(
        self,
        services: NodeServices,
        nodes: DiagnosticsFanOut,
        status: StatusReporter,
        locality: LocalitySurvey,
        node_groups_max: int,
    ) -> None:
        self._node = services.node
        self._directory = services.directory
        self._nodes = nodes
        self._status = status
        self._locality = locality
        self._node_groups_max = node_groups_max
        self.vitals: Callable[[], ProcessVitals] = ProcessVitals
        """Returns the vitals of this process. Set by the server."""
        self.fault: Callable[[NodeId], str | None] = lambda _node: None
        """Returns why this node has no connection to another node. Set by the server."""
        self.lacks_columns: Callable[[], bool] = lambda: False
        """Returns `NodeReport.lacks_columns`. The database sets it."""
        self.list_throttled: Callable[[], Sequence[tuple[tuple[str, str], int]]] = list
        """Returns the tenants and counts of `NodeReport.throttled`. The database sets it."""
        self.list_unerased_groups: Callable[[], Sequence[GroupId]] = list
        """Returns `NodeReport.unerased`. The database sets it."""
        self.find_dominant_value: Callable[[Request, str, GroupId], Awaitable[DominantValue | None]] | None = None
        """Samples the documents of a database's shard. The database sets it."""
        self._background_tasks = services.background_tasks

    def local_report(self, _request: Request) -> dict[str, Any]:
        """Return the report of this node."""
        node, failing = self._node, self._background_tasks.list_failing_tasks()
        return build_report(node, self._directory.nodes(), self.vitals(), failing, LAG_ENTRIES_MIN) | {
            "lacks_columns": self.lacks_columns(),
            "unsegmented": list_unsegmented_text_indexes(node),
            "invalid_vectors": list_invalid_vectors(node),
            "led_away": self._locality.track_leaders_away(),
            "round_trips_ms": [(peer, ns / NS_PER_MS) for peer, ns in node.round_trips.by_peer_ns.items()],
            "tenant_loads": list_recent_loads(node),
            "nearly_full": list_nearly_full(node),
            "throttled": [(*tenant, count) for tenant, count in self.list_throttled()],
            "unerased": self.list_unerased_groups(),
            "hosted": list(node.replicas),
            "rejected": [
                (each.tenant.group, each.operation, each.rejected_count) for each in node.admission.list_rejecting()
            ],
            "expiry_lags": list_expiry_lags(node, self._directory),
            "suspect_links": node.relays.list_suspect_links(),
        }

    def expiry_lag_s(self) -> float:
        """Return how long ago the oldest expired document of the groups that this node leads has expired, or 0."""
        return max([lag_ms for _, lag_ms in list_expiry_lags(self._node, self._directory)], default=0) / 1000

    async def evaluate(self, request: Request) -> HealthInfo:
        """Collect a report from every node, and return the findings."""
        replies = await self._nodes.query_all(request, REPORT_TOPIC)
        reports = {node: read_report(answer) for node, answer in replies.answers.items()}
        faults = {node: fault for node in self._directory.nodes() if (fault := self.fault(node)) is not None}
        facts = self._build_cluster_facts(request, reports)
        uneven = await self._find_uneven_shards(request, facts.groups)
        return HealthInfo(
            run_health_rules(replace(facts, faults=faults, uneven_shards=uneven)),
            reports,
            replies.unreachable,
            self._locality.summarize_round_trips(reports),
        )

    async def _find_uneven_shards(self, request: Request, groups: Sequence[GroupFacts]) -> list[UnevenShard]:
        """Examine the databases that the caller may see, if all their shards have reported their loads."""
        databases = defaultdict[str, list[GroupFacts]](list)
        for group in groups:
            if group.database is not None and group.part is not None:
                databases[group.database].append(group)
        deadline_ns = min(request.deadline_ns, self._node.clock.now_ns() + SAMPLING_NS_MAX)
        sampling, found = request.subrequest()._replace(deadline_ns=deadline_ns), []
        for name, shards in databases.items():
            loads = {each.id: load for each in shards if (load := self._node.loads.group_load(each.id)) is not None}
            if len(loads) == len(shards) and (uneven := find_uneven_shard(shards, loads)):
                if self.find_dominant_value is not None:
                    uneven = uneven._replace(dominant=await self.find_dominant_value(sampling, name, uneven.group.id))
                found.append(uneven)
        return found

    def _build_cluster_facts(self, request: Request, reports: dict[NodeId, NodeReport]) -> ClusterFacts:
        directory, caller = self._directory, request.caller
        names: dict[GroupId, tuple[str | None, int | None]] = {
            group: (record.name, shard or None)
            for record in directory.catalog.databases.values()
            if caller is None or caller.rights.can_see(record.name)
            for shard, group in enumerate((record.group, *record.parts))
        }
        groups = {
            group: GroupFacts(group, record.replicas, *names.get(group, (None, None)), record.read_replicas)
            for group, record in sorted(directory.catalog.groups.items())
        }
        voters = self._node.replicas[CATALOG_GROUP].core.configuration.voters
        upgrade = self._status.upgrade_status()
        return ClusterFacts(
            now_ms=self._node.clock.wall_ms(),
            node=self._node.node,
            members=tuple(
                MemberFacts(node, record.state, record.region) for node, record in sorted(directory.nodes().items())
            ),
            reports=reports,
            groups=(GroupFacts(CATALOG_GROUP, tuple(sorted(voters))), *groups.values()),
            stalled_splits=tuple(
                _stalled_split(record.resharding, groups[record.group])
                for name in sorted(directory.resharded)
                if (record := directory.database_record(name)) is not None
                and record.resharding.note.startswith(STALLED_PREFIX)
            ),
            invalid_vectors=tuple(self._sum_invalid_vectors(request, reports, groups)),
            nearly_full={
                group: (size, quota)
                for report in reports.values()
                for group, size, quota in report.nearly_full
                if isinstance(directory.group_record(group), DatabaseRecord)
            },
            throttled=_sum_throttled(request, reports),
            backups=tuple(
                _build_backup_facts(each, groups[record.group])
                for each in directory.catalog.backups.values()
                if (record := directory.database_record(each.database)) is not None
            ),
            unscheduled=tuple(
                groups[record.group]
                for name, record in sorted(directory.catalog.databases.items())
                if record.state == "open" and name not in directory.catalog.backups and name not in directory.unfinished
            ),
            unsegmented=tuple(
                (groups[group], collection)
                for report in reports.values()
                for group, collection in report.unsegmented
                if group in groups
                and (name := groups[group].database) is not None
                and (caller is None or caller.rights.can_see(name, collection))
            ),
            placement=self._build_placement_facts(reports, groups),
            waits_for=None if upgrade is None else upgrade.waits_for,
            node_groups_max=self._node_groups_max,
        )

    def _build_placement_facts(
        self, reports: Mapping[NodeId, NodeReport], groups: Mapping[GroupId, GroupFacts]
    ) -> PlacementFacts:
        catalog = self._directory.catalog

        def databases_of(ids: Iterable[GroupId]) -> list[GroupFacts]:
            primaries = {id if (owner := catalog.owner_of(id)) is None else owner.group for id in ids}
            return [groups.get(id) or GroupFacts(id, ()) for id in sorted(primaries)]

        away = defaultdict[str, list[GroupId]](list)
        unerased = {}
        for node, report in reports.items():
            # A node that was down or lags may not have applied a new placement yet.
            unerased[node] = [*report.unerased, *(id for id in report.hosted if catalog.is_excluded(id, node))]
            for id in report.led_away:
                # The other node's catalog may be older or newer than this one.
                home = catalog.policy_of(catalog.groups[id]).leader_region if id in catalog.groups else ""
                if home not in ("", catalog.nodes[node].region):
                    away[home].append(id)
        return PlacementFacts(
            [(exposure, databases_of(ids)) for exposure, ids in self._locality.find_exposures(reports).items()],
            [(reason, databases_of(ids)) for reason, ids in self._locality.find_unmet_policies().items()],
            [(home, databases_of(ids)) for home, ids in sorted(away.items())],
            [(node, databases_of(ids)) for node, ids in sorted(unerased.items()) if ids],
        )

    def _sum_invalid_vectors(
        self, request: Request, reports: Mapping[NodeId, NodeReport], groups: Mapping[GroupId, GroupFacts]
    ) -> Iterator[InvalidVectors]:
        """Yield the count of each index over the current shards of its database."""
        records = self._directory.catalog.databases
        databases = {group: name for name, record in records.items() for group in (record.group, *record.parts)}
        # Two nodes report a group while both believe that they lead it. Count it once.
        by_group = {
            (group, collection, index): count
            for report in reports.values()
            for group, collection, index, count in report.invalid_vectors
            if group in databases
        }
        totals: Counter[tuple[str, str, str]] = Counter()
        for (group, collection, index), count in by_group.items():
            totals[databases[group], collection, index] += count
        for (database, collection, index), count in sorted(totals.items()):
            names = (collection, index) if can_see(request, database, collection) else None
            yield InvalidVectors(groups[records[database].group], names, count)


def _sum_throttled(request: Request, reports: Mapping[NodeId, NodeReport]) -> dict[tuple[str, str | None], int]:
    """Return `ClusterFacts.throttled`. Only administrators may know the names of users and issuers."""
    totals: Counter[tuple[str, str | None]] = Counter()
    caller = request.caller
    for report in reports.values():
        for kind, name, count in report.throttled:
            is_visible = (
                is_administrator(caller) if kind != "database" else caller is None or caller.rights.can_see(name)
            )
            totals[kind, name if is_visible else None] += count
    return dict(totals.most_common())


def _stalled_split(history: ReshardingState, group: GroupFacts) -> StalledSplit:
    return StalledSplit(group, history.note.removeprefix(STALLED_PREFIX), None if history.split else history.ended_ms)


def _build_backup_facts(schedule: BackupSchedule, group: GroupFacts) -> BackupFacts:
    status, settings = orjson.loads(schedule.status_json), orjson.loads(schedule.settings_json)
    until_ms = status.get("until_ms") or schedule.since_ms
    return BackupFacts(group, until_ms, settings.get("every_ms", 0), status.get("fault"), bool(status.get("until_ms")))


def list_unsegmented_text_indexes(node: Node) -> list[tuple[GroupId, str]]:
    """Return the group and the collection of each text index that would find more if it were created again."""
    found = []
    for group, collection, tracker in _iter_indexed_collections(node, node.replicas):
        for definition in [each.definition for each in collection.indexes if each.definition.kind is TEXT_KIND]:
            index = tracker.indexes.get(definition.id)
            segments = () if index is None or index.generation is None else index.generation.segments
            if any(cast(TextSearcher, each.segment.searcher).has_unsegmented_runs for each in segments):
                found.append((group, collection.name))
    return found


def _iter_indexed_collections(
    node: Node, groups: Iterable[GroupId]
) -> Iterator[tuple[GroupId, Collection, SearchIndexTracker]]:
    for group in groups:
        machine = node.replicas[group].machine if group in node.replicas else None
        if isinstance(machine, DatabaseMachine) and machine.index_work.has_search_indexes:
            for collection in machine.index_work.search_indexed_collections():
                assert collection.derived is not None, collection.name
                yield group, collection, collection.derived
