"""The status report that a node produces about itself."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any, Final

from raftdoc.ids import GroupId, NodeId
from raftdoc.limits import IDEMPOTENCY_KEPT_BYTES_MAX, QUOTA_NEARLY_FULL_RATIO
from raftdoc.node.background_tasks import FailingTask
from raftdoc.node.gauges import list_search_index_progress
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.query.search_indexes.view import DELTA_DOCUMENTS_MAX
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.statemachine.database_machine import DatabaseMachine

LOG_TIME_AHEAD_MS_MIN: Final = 10 * 60 * 1000
"""Log time that is further ahead of the node's wall clock than this is reported."""
IDEMPOTENCY_WARNING_BYTES: Final = IDEMPOTENCY_KEPT_BYTES_MAX * 3 // 4
"""A group that retains more bytes of idempotency keys than this is reported as nearly full."""

ReplicaLag = tuple[GroupId, NodeId, int]
"""A lagging replica as seen by its leader: the group, the node, and the lag in log entries."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessVitals:
    """Facts about the server process and its machine. None means unknown."""

    version: str = ""
    operating_system: str = "Linux"
    """Releases that do not report it run only on Linux."""
    started_ms: int | None = None
    memory_bytes: int | None = None
    disk_bytes: int | None = None
    """Disk space used by the node."""
    disk_free_bytes: int | None = None
    disk_size_bytes: int | None = None
    """The size of the file system that holds the data."""
    fsync_ms: float | None = None
    """The lowest log write latency seen during the last minute. `loop_lag_ms` is also a one-minute minimum."""
    loop_lag_ms: float | None = None
    certificates: Mapping[str, float] | None = None
    """Days until expiry, by the name of the setting that configures the certificate."""
    certificates_refused: int = 0
    peers_without_new_secret: Sequence[NodeId] | None = None
    """While the node has two cluster secrets, the peers that have not proved the new one. Otherwise None."""
    is_secret_file_rejected: bool = False
    is_exposed: bool = False
    """True if the node is configured to serve any client that can reach it, without TLS and without users."""
    is_unoptimised: bool = False
    """True if the Python interpreter was built without optimisation."""
    backup_lacks: Sequence[tuple[GroupId, str]] = ()
    """Backup schedules that need a setting this node lacks, as pairs of primary group and setting name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport(ProcessVitals):
    wall_ms: int = 0
    clock_skew_ms: int = 0
    is_disk_full: bool = False
    is_disk_hung: bool = False
    is_draining: bool = False
    lost: Sequence[NodeId] = ()
    """The members that this node cannot reach."""
    suspect_links: Sequence[tuple[NodeId, NodeId | None, bool, float | None]] = ()
    """The `LinkStatus` of each direct link that is broken or very slow."""
    leads: Sequence[GroupId] = ()
    leaderless: Sequence[GroupId] = ()
    """Groups whose local replica knows of no leader."""
    voteless: Sequence[GroupId] = ()
    """Groups whose local replica has no vote. Such a replica may still be empty."""
    lags: Sequence[ReplicaLag] = ()
    """Replicas that are far behind, in the groups that this node leads."""
    ahead: Sequence[tuple[GroupId, int]] = ()
    """Groups led by this node whose log time is ahead of its clock, with the difference in milliseconds."""
    begun_anew: Sequence[GroupId] = ()
    """Groups led by this node that a recovery has recreated empty."""
    kept_keys: Sequence[tuple[GroupId, int]] = ()
    """Groups led by this node that are running out of space for idempotency keys, with the bytes in use."""
    document_bytes: Sequence[tuple[GroupId, int]] = ()
    """The total document size of each group that this node leads."""
    failing: Sequence[FailingTask] = ()
    """Background work that recently failed on this node because of a bug."""
    derived: Sequence[tuple[GroupId, int, str]] = ()
    """Derived indexes that are behind, or that this node cannot build: the group, the lag and the failure."""
    unsegmented: Sequence[tuple[GroupId, str]] = ()
    """The group and collection of each text index that is not segmented, but has text in a script without spaces."""
    invalid_vectors: Sequence[tuple[GroupId, str, str, int]] = ()
    """Vector indexes that leave out invalid values, in the groups that this node leads: the group, the collection, the
    index and the number of documents.
    """
    tenant_loads: Sequence[tuple[GroupId, float, float, float]] = ()
    """The databases that were recently active on this node: the primary group, the CPU time in cores, and the requests
    and the delayed requests per second.
    """
    lacks_columns: bool = False
    """Whether the node has a collection that qualifies for columns, but lacks the required libraries."""
    led_away: Sequence[GroupId] = ()
    """Groups that this node has led for long, although it is not in their leader region."""
    unerased: Sequence[GroupId] = ()
    """Groups whose data is still in this node's files, although their replica has left or must leave."""
    hosted: Sequence[GroupId] = ()
    """Groups that have a replica on this node."""
    round_trips_ms: Sequence[tuple[NodeId, float]] = ()
    """The round-trip time to each connected peer."""
    nearly_full: Sequence[tuple[GroupId, int, int]] = ()
    """Groups led by this node whose database is near or over its size quota, with that size and the quota."""
    throttled: Sequence[tuple[str, str, int]] = ()
    """The tenants that this node has recently throttled: `database` or `user`, the name, and the number of requests."""
    rejected: Sequence[tuple[GroupId, str, int]] = ()
    """The requests that this node has rejected in its current overload: database, operation and number, most first."""
    expiry_lags: Sequence[tuple[GroupId, int]] = ()
    """Groups led by this node that store expired documents, with the milliseconds since the oldest one expired."""


def build_report(
    node: Node, members: Iterable[NodeId], vitals: ProcessVitals, failing: Sequence[FailingTask], lag_min: int
) -> dict[str, Any]:
    """Return this node's Report in wire form. `lag_min` is the smallest replica lag to report, in entries."""
    replicas = list(node.replicas.values())
    wall_ms = node.clock.wall_ms()
    led = [replica for replica in replicas if replica.is_leader]
    return asdict(vitals) | {
        "wall_ms": wall_ms,
        "clock_skew_ms": node.wall_skew_ms(),
        "is_disk_full": node.health.is_disk_full,
        "is_disk_hung": node.health.is_disk_hung,
        "is_draining": node.is_draining,
        "lost": [member for member in members if member != node.node and node.is_peer_lost(member)],
        "leads": [replica.group for replica in led],
        "leaderless": [replica.group for replica in replicas if replica.core.leader is None],
        "voteless": [replica.group for replica in replicas if not replica.core.configuration.is_voter(node.node)],
        "lags": [lag for replica in led for lag in _lagging_replicas(node, replica) if lag[2] >= lag_min],
        "ahead": [
            (replica.group, ms)
            for replica in led
            if (ms := replica.machine.log_time_ms - wall_ms) > LOG_TIME_AHEAD_MS_MIN
        ],
        "begun_anew": [
            replica.group
            for replica in led
            if isinstance(replica.machine, DatabaseMachine) and replica.machine.was_recreated_empty
        ],
        "kept_keys": [
            (replica.group, kept_bytes)
            for replica in led
            if (kept_bytes := replica.machine.idempotency_usage.kept_bytes) > IDEMPOTENCY_WARNING_BYTES
        ],
        "document_bytes": [(replica.group, replica.machine.document_bytes) for replica in led],
        "failing": failing,
        "derived": [
            (group, info.lag, info.failure)
            for group, info in list_search_index_progress(node)
            if info.failure or info.lag > DELTA_DOCUMENTS_MAX
        ],
    }


def read_report(reply: Mapping[str, Any]) -> NodeReport:
    """Parse a node's report. Unknown fields are ignored, because the node may run another release."""
    known = {field.name for field in fields(NodeReport)}
    members: dict[str, Any] = {name: value for name, value in reply.items() if name in known}
    return NodeReport(**members)


def list_invalid_vectors(node: Node) -> list[tuple[GroupId, str, str, int]]:
    """Return `NodeReport.invalid_vectors`."""
    found = []
    for replica in node.replicas.values():
        if not (replica.is_leader and isinstance(replica.machine, DatabaseMachine)):
            continue
        work = replica.machine.index_work
        for collection in work.search_indexed_collections():
            names = {index.definition.id: index.definition.name for index in collection.indexes}
            for id_, progress in work.search_index_infos(collection.name).items():
                if progress.left_out is not None and progress.left_out.invalid:
                    found.append((replica.group, collection.name, names[id_], progress.left_out.invalid))
    return found


def list_nearly_full(node: Node) -> list[tuple[GroupId, int, int]]:
    """Return `NodeReport.nearly_full`."""
    found = []
    for replica in node.replicas.values():
        if replica.is_leader and isinstance(machine := replica.machine, DatabaseMachine):
            quota_bytes, other_bytes, _ = machine.size_limit
            if quota_bytes and (size := machine.counted_bytes + other_bytes) >= quota_bytes * QUOTA_NEARLY_FULL_RATIO:
                found.append((replica.group, size, quota_bytes))
    return found


def list_expiry_lags(node: Node, directory: ClusterDirectory) -> list[tuple[GroupId, int]]:
    """Return `NodeReport.expiry_lags`. Unfinished restores and copies are left out, because nothing expires in them."""
    found, now_ms = [], node.clock.wall_ms()
    for replica in node.replicas.values():
        if replica.is_leader and isinstance(replica.machine, DatabaseMachine):
            due_ms = replica.machine.index_work.find_earliest_expiry_ms()
            if (
                due_ms is not None
                and due_ms < now_ms
                and directory.is_complete(directory.database_name_of(replica.group))
            ):
                found.append((replica.group, now_ms - due_ms))
    return found


def _lagging_replicas(node: Node, replica: Replica) -> Iterator[ReplicaLag]:
    for member in replica.core.configuration.members():
        applied_index = node.staleness.applied_index(member, replica.group)
        if member != node.node and applied_index is not None:
            yield replica.group, member, replica.core.commit_index - applied_index
