"""The periodic timer of a node: drives ticks, pings and maintenance, and measures the lag of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.limits import HEARTBEAT_INTERVAL_MS, NS_PER_MS, NS_PER_S, TICK_INTERVAL_MS
from raftdoc.node.campaigns import select_postponed_groups
from raftdoc.node.loads import LOAD_REPORT_INTERVAL_NS
from raftdoc.node.maintenance import StorageMaintenance
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica


class Ticker:
    def __init__(self, node: Node, maintenance: StorageMaintenance, peers: Callable[[], Iterable[NodeId]]) -> None:
        self._node = node
        self._maintenance = maintenance
        self._peers = peers
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle | None = None
        self._due_ns = 0
        self._next_ping_ns = 0
        self._next_loads_ns = 0

    def start(self) -> None:
        self._due_ns = self._node.clock.now_ns() + TICK_INTERVAL_MS * NS_PER_MS
        self._handle = self._loop.call_later(TICK_INTERVAL_MS / 1000, self._tick)

    def close(self) -> None:
        if self._handle is not None:
            self._handle.cancel()

    def _tick(self) -> None:
        node = self._node
        now_ns = node.clock.now_ns()
        lag_ns = max(0, now_ns - self._due_ns)
        node.metrics.loop_lag.observe(lag_ns / NS_PER_S)
        node.admission.tick(now_ns, lag_ns)
        self.start()
        node.tick()
        # The leaders' heartbeats are due at the same instants, so that they share frames with these messages.
        if now_ns >= self._next_ping_ns:
            self._next_ping_ns = _next_multiple(now_ns, HEARTBEAT_INTERVAL_MS * NS_PER_MS)
            node.ping(self._other_peers())
            self._maintenance.tick()
        if now_ns >= self._next_loads_ns:
            self._next_loads_ns = _next_multiple(now_ns, LOAD_REPORT_INTERVAL_NS)
            node.report_loads(self._other_peers())

    def _other_peers(self) -> list[NodeId]:
        return [peer for peer in self._peers() if peer != self._node.node]


def _next_multiple(now_ns: int, interval_ns: int) -> int:
    return now_ns - now_ns % interval_ns + interval_ns


def process_tick(node: Node, oldest_write_ns: int | None, now_ns: int) -> None:
    """Check the node's health and tick the replicas that are due. Runs within the cycle that `Node.tick` starts."""
    node.fairness.tick()
    node.usage.tick(node.round_trips)
    if node.health.state_refuses_since_ns is not None and not any(
        each.is_busy for each in node.awake_replicas.values()
    ):
        # The replica whose write the engine rejected has been removed, or is receiving a snapshot.
        node.health.state_refuses_since_ns = None
    verdict = node.health.check(now_ns, oldest_write_ns, node.wall_skew_ms())
    verdict = verdict._replace(is_stopping=node.is_draining)
    hands_over = verdict.is_stopping or verdict.is_wall_clock_skewed or verdict.is_state_hung
    if hands_over:
        voters = {voter for replica in node.awake_replicas.values() for voter in replica.core.configuration.voters}
        verdict = verdict._replace(unfit=frozenset(voter for voter in voters if not node.can_lead(voter)))
    node.forwarding.fail_expired(now_ns)
    if verdict.is_clock_suspect:
        node.staleness.on_clock_suspect(node.replicas.get(CATALOG_GROUP), node.health.watchdog.uncounted_ns)
    node.quiescent.tick(verdict, node.loads.full, now_ns, is_unfit=hands_over or node.health.is_disk_full)
    concerns_all, may_quiesce = verdict.affects_all_replicas, not verdict.has_events
    due = [replica for replica in node.awake_replicas.values() if replica.due_ns <= now_ns or concerns_all]
    later = select_postponed_groups(due, now_ns)
    for replica in due:
        if replica.group not in later or replica.due_ns == 0 or concerns_all:
            own = verdict
            if hands_over:
                behind = (
                    _find_voters_not_ahead(node, replica)
                    if verdict.is_state_hung
                    else node.applying.find_lagging_voters(replica)
                )
                own = verdict._replace(unfit=verdict.unfit | behind)
            if may_quiesce and replica.is_leader:
                node.quiescent.quiesce_if_idle(replica, now_ns)
            replica.tick(own, now_ns, may_campaign=replica.group not in later)
            # The core's remaining work is collected, and its next due time set, at the end of this cycle.
            node.touched[replica.group] = replica


def _find_voters_not_ahead(node: Node, replica: Replica) -> set[NodeId]:
    """Return the voters that have applied no more than this node.

    Their engines may be hung too, for example under a load that overwhelms all nodes. Transferring to them would
    only pass leadership around in circles.
    """
    reported, own = node.staleness.applied_index, replica.machine.applied_index
    return {voter for voter in replica.core.configuration.voters if (reported(voter, replica.group) or 0) <= own}
