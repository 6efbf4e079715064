"""The counters that a node updates during its cycles."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from raftdoc.ids import GroupId
from raftdoc.raft import RoleChange
from raftdoc.telemetry.metrics import Registry

log = logging.getLogger("raftdoc.node")

LAG_BUCKETS_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)
QUEUE_DELAY_BUCKETS_S = (0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
ROLE_CHANGES_LOGGED_MAX: Final = 16
"""Maximum number of role changes that one cycle logs individually."""


class NodeMetrics:
    def __init__(self, registry: Registry) -> None:
        self.cycles = registry.counter("raftdoc_turns_total", "Iterations of the node's main loop.")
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
        self.plans_reused = registry.counter(
            "raftdoc_query_plans_reused_total", "Reads, joins and searches of writes that ran a prepared plan."
        )
        self.plans_chosen = registry.counter(
            "raftdoc_query_plans_chosen_total", "Reads, joins and searches of writes that had to be planned."
        )
        self.prefetched_keys = registry.counter(
            "raftdoc_prefetched_keys_total", "Keys that a thread read in advance, because they were on a slow disk."
        )
        self.documents_written = registry.counter(
            "raftdoc_documents_written_total", "Documents that were created, changed or deleted through this node."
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
        self.queue_delay = registry.histogram(
            "raftdoc_request_queue_seconds",
            "The wait of the requests that could not start immediately.",
            QUEUE_DELAY_BUCKETS_S,
        )
        self.rejected_requests = registry.counter(
            "raftdoc_requests_rejected_total", "Requests that were rejected without effect, because of overload."
        )
        self.abandoned_requests = registry.counter(
            "raftdoc_requests_abandoned_total",
            "Requests that were dropped, because their client left before they began.",
        )
        self.round_trips = registry.gauge_family(
            "raftdoc_peer_round_trip_seconds",
            "The round-trip time to a connected peer: the shortest of the last three seconds.",
            ("peer",),
        )

    def record_role_changes(self, changes: Sequence[tuple[GroupId, RoleChange]]) -> None:
        """Count and log one cycle's role changes. With hundreds of groups, logging each would take half of the time."""
        self.role_changes.value += len(changes)
        for group, (role, term, leader) in changes[:ROLE_CHANGES_LOGGED_MAX]:
            log.info("role changed group=%d role=%s term=%d leader=%s", group, role.name, term, leader)
        if len(changes) > ROLE_CHANGES_LOGGED_MAX:
            log.info("roles changed in more groups groups=%d", len(changes) - ROLE_CHANGES_LOGGED_MAX)
