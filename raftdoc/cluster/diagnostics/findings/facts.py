"""The input and the output of the health rules, and how a finding lists nodes and groups."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from raftdoc.cluster.diagnostics.report import NodeReport
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.limits import MIB, NODE_GROUPS_MAX
from raftdoc.placement import Exposure, NodeState

Severity = Literal["critical", "warning", "notice"]

GIB: Final = 1024 * MIB
NAMES_LISTED_MAX: Final = 3


class Finding(NamedTuple):
    severity: Severity
    code: str
    text: str
    help: str
    node: NodeId | None = None
    group: GroupId | None = None
    database: str | None = None


class MemberFacts(NamedTuple):
    id: NodeId
    state: NodeState
    region: str = ""


class GroupFacts(NamedTuple):
    id: GroupId
    replicas: tuple[NodeId, ...]
    database: str | None = None
    """None for the catalog, or if the caller may not see the database."""
    part: int | None = None
    """The 1-based number of the group among the shards of its database."""
    read_replicas: tuple[NodeId, ...] = ()

    @property
    def hosts(self) -> set[NodeId]:
        return {*self.replicas, *self.read_replicas}

    @property
    def name(self) -> str:
        if self.id == CATALOG_GROUP:
            return "The catalog"
        if self.database is None:
            return f"Group {self.id}"
        return self.database if self.part is None else f"{self.database} (shard {self.part})"

    def build_finding(self, severity: Severity, code: str, text: str, help: str, node: NodeId | None = None) -> Finding:
        """Return a finding about this group."""
        return Finding(severity, code, text, help, node, self.id, self.database)


class BackupFacts(NamedTuple):
    group: GroupFacts
    """The database's primary group."""
    until_ms: int
    """The latest point in time that the backups cover. Before the first backup, the time they were scheduled."""
    every_ms: int
    fault: str | None
    has_first: bool = True


class StalledSplit(NamedTuple):
    group: GroupFacts
    """The database's primary group."""
    reason: str
    cancelled_ms: int | None = None
    """When the split cancelled itself, or None if it is still running."""


class InvalidVectors(NamedTuple):
    group: GroupFacts
    """The database's primary group."""
    names: tuple[str, str] | None
    """The collection and its vector index, or None if the caller may not see the collection."""
    document_count: int


class DominantValue(NamedTuple):
    """A value of a shard key that many of a shard's documents have."""

    collection: str
    field: str
    value: str
    share: float
    """Its estimated share of the collection's documents in the shard."""


class UnevenShard(NamedTuple):
    group: GroupFacts
    measure: Literal["data", "CPU time"]
    share: float
    """The shard's share of that measure, among the shards of its database."""
    shard_count: int
    dominant: DominantValue | None = None


class PlacementFacts(NamedTuple):
    """Problems of placement, each with the primary groups of the databases that have it."""

    exposed: Sequence[tuple[Exposure, Sequence[GroupFacts]]] = ()
    """The catalog counts as a database here."""
    unmet: Sequence[tuple[str, Sequence[GroupFacts]]] = ()
    """By the reason why the members cannot meet their policy."""
    led_away: Sequence[tuple[str, Sequence[GroupFacts]]] = ()
    """By the leader region that their leaders have been away from for long."""
    unerased: Sequence[tuple[NodeId, Sequence[GroupFacts]]] = ()
    """By the node that still has their data, although its replicas have left or must leave."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFacts:
    """The cluster state that the rules examine."""

    now_ms: int
    members: tuple[MemberFacts, ...]
    reports: Mapping[NodeId, NodeReport]
    """The reports of the nodes that responded."""
    node: NodeId
    """The queried node."""
    faults: Mapping[NodeId, str] = field(default_factory=dict)
    """Why the queried node has no connection to each of these nodes."""
    groups: tuple[GroupFacts, ...] = ()
    stalled_splits: tuple[StalledSplit, ...] = ()
    uneven_shards: Sequence[UnevenShard] = ()
    invalid_vectors: tuple[InvalidVectors, ...] = ()
    nearly_full: Mapping[GroupId, tuple[int, int]] = field(default_factory=dict)
    """The size and the quota of each database that is near or over its quota, by primary group."""
    throttled: Mapping[tuple[str, str | None], int] = field(default_factory=dict)
    """The recently throttled requests by kind and name of the tenant, highest first. None hides a name."""
    backups: tuple[BackupFacts, ...] = ()
    unscheduled: tuple[GroupFacts, ...] = ()
    """The databases without a backup schedule."""
    unsegmented: Sequence[tuple[GroupFacts, str]] = ()
    """The groups and collections of `NodeReport.unsegmented` that the caller may see."""
    placement: PlacementFacts = field(default_factory=PlacementFacts)
    waits_for: tuple[str, ...] | None = None
    """What blocks the upgrade, or None if there is no upgrade to finalize."""
    node_groups_max: int = NODE_GROUPS_MAX


def join_names(nodes: Iterable[str]) -> str:
    *others, last = sorted(nodes)
    return f"{', '.join(others)} and {last}" if others else last


def format_group_names(groups: Sequence[GroupFacts]) -> str:
    names = [group.name for group in groups[:NAMES_LISTED_MAX]]
    return f"{', '.join(names)} and others" if groups[NAMES_LISTED_MAX:] else join_names(names)


def format_age(ms: int) -> str:
    minutes = ms // 60_000
    if minutes < 2:
        return "1 minute" if minutes == 1 else "less than a minute"
    if minutes < 120:
        return f"{minutes} minutes"
    return f"{minutes // 60} hours" if minutes < 2880 else f"{minutes // 1440} days"
