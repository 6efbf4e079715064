"""The metrics of a node about its turns, its log and its groups."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.raft import RoleChange
from raftdoc.storage.engine import Engine
from raftdoc.storage.log.log import SharedLog
from raftdoc.telemetry.metrics import Registry

if TYPE_CHECKING:
    from raftdoc.node.node import Node

log = logging.getLogger("raftdoc.node")

_STATE_HELP = "A gauge of RocksDB, under RocksDB's own name."
LAG_BUCKETS_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)


ROLES_LOGGED_MAX: Final = 16
"""Of those that change at one time."""


class NodeMetrics:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self.turns = registry.counter("raftdoc_turns_total", "Iterations of the node's main loop.")
        self.applied_entries = registry.counter(
            "raftdoc_applied_entries_total", "Log entries applied to state machines."
        )
        self.applied_bytes = registry.counter("raftdoc_applied_bytes_total", "Payload bytes of applied log entries.")
        self.entries_beside = registry.counter(
            "raftdoc_entries_beside_total",
            "Log entries that took long to apply, and were therefore applied in a thread.",
        )
        self.query_slices = registry.counter(
            "raftdoc_query_slices_beside_total", "Slices of queries, of up to 20 ms each, that ran in a thread."
        )
        self.violations = registry.counter(
            "raftdoc_schema_violations_total", "Documents written although they violate the schema of their collection."
        )
        self.flushes = registry.counter("raftdoc_state_flushes_total", "Flushes of the state to disk.")
        self.role_changes = registry.counter(
            "raftdoc_role_changes_total", "Changes of role or term of the replicas on this node."
        )
        self.loop_lag = registry.histogram(
            "raftdoc_loop_lag_seconds",
            "Delay of the event loop: how much later than planned its tick ran.",
            LAG_BUCKETS_S,
        )

    def watch_disk(self, log: SharedLog, engine: Engine, filesystem: str) -> None:
        """Declare what is asked of the log and the state engine at every exposition."""
        registry = self._registry
        registry.counter(
            "raftdoc_log_fsync_total", "Durable writes of the log: one per group commit.", lambda: log.fsync_count
        )
        registry.counter(
            "raftdoc_log_fsync_seconds_total",
            "Time spent on durable writes of the log.",
            lambda: log.fsync_ns_total / NS_PER_S,
        )
        registry.gauge("raftdoc_log_bytes", "Bytes that the log occupies on disk.", lambda: log.bytes_total)
        registry.gauge("raftdoc_log_segments", "Segments of the log.", lambda: log.segment_count)
        registry.gauge(
            "raftdoc_disk_full",
            "1 while the disk is too full and the node refuses writes, else 0.",
            lambda: log.is_disk_full() or engine.is_full(),
        )
        for name in engine.statistics():
            registry.gauge(f"raftdoc_state_{name}", _STATE_HELP, partial(_statistic, engine, name))
        info = registry.gauge_family(
            "raftdoc_data_info", "Always 1; the label names the file system that the data is on.", ("filesystem",)
        )
        info.bind(filesystem=filesystem).value = 1

    def watch_node(self, node: Node) -> None:
        registry, replicas = self._registry, node.replicas
        registry.gauge(
            "raftdoc_disk_hung",
            "1 while the disk has not finished a write for seconds, else 0.",
            lambda: node.health.is_disk_hung,
        )
        registry.gauge("raftdoc_groups", "Raft groups that have a replica on this node.", lambda: len(replicas))
        registry.gauge(
            "raftdoc_groups_led", "Raft groups led by this node.", lambda: sum(r.is_leader for r in replicas.values())
        )
        registry.gauge(
            "raftdoc_apply_lag_entries",
            "Committed entries that are not applied yet, in the group that has most of them.",
            lambda: max((_lag(node, r) for r in replicas.values()), default=0),
        )
        registry.gauge(
            "raftdoc_peers_silent",
            "Peers that keep their connections, but have not answered for three seconds.",
            lambda: len(node.staleness.silent()),
        )
        registry.gauge(
            "raftdoc_wall_clock_skew_seconds",
            "How far this node's wall clock is ahead of the median of all nodes; above 10 s it avoids leading.",
            lambda: node.wall_skew_ms() / 1000,
        )
        registry.gauge(
            "raftdoc_idempotency_records",
            "Idempotency keys that are remembered.",
            lambda: sum(r.machine.request_usage.records for r in replicas.values()),
        )
        registry.gauge(
            "raftdoc_idempotency_kept_bytes",
            "Idempotency keys that are not UUIDv7 and must be kept until they expire, in the group that has most of "
            "them.",
            lambda: max((r.machine.request_usage.kept_bytes for r in replicas.values()), default=0),
        )
        registry.gauge(
            "raftdoc_proposals_waiting",
            "Writes that wait for their outcome.",
            lambda: sum(r.proposals.waiting_count for r in replicas.values()),
        )

    def roles_changed(self, changes: Sequence[tuple[GroupId, RoleChange]]) -> None:
        """Count and log what changed at one time. With hundreds of groups, a line for each would take half the time."""
        self.role_changes.value += len(changes)
        for group, (role, term, leader) in changes[:ROLES_LOGGED_MAX]:
            log.info("role changed group=%d role=%s term=%d leader=%s", group, role.name, term, leader)
        if len(changes) > ROLES_LOGGED_MAX:
            log.info("roles changed in more groups groups=%d", len(changes) - ROLES_LOGGED_MAX)


def _statistic(engine: Engine, name: str) -> int:
    return engine.statistics()[name]


def _lag(node: Node, replica: Replica) -> int:
    """Return how many committed entries a replica has not applied."""
    core = replica.core
    committed = core.commit_index
    # The commit index stands still while no entries arrive, as before a snapshot. A new copy is meant to be behind.
    if core.leader is not None and core.configuration.is_voter(node.node):
        committed = max(committed, node.staleness.applied_index(core.leader, replica.group) or committed)
    return committed - replica.machine.applied_index
