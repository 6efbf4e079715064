"""Decides when the groups of a node become quiescent, and keeps them out of its periodic work until they wake.

The protocol is in `raftdoc.raft.quiescence`. This module is the host's part: it decides which groups are idle, which
peers are live, and how fast to wake the groups that no request is waiting for.

A replica is *parked* while the node does not tick it. Every quiescent replica is parked. After a failure or a restart,
thousands of replicas wait for an election, and their ticks and Pings would take the time that the elections need. So on
a crowded node these are parked too, and each tick unparks a few, the earliest timeout first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Set
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId
from raftdoc.limits import HEARTBEAT_INTERVAL_MS, NS_PER_MS
from raftdoc.node.campaigns import CAMPAIGNS_PER_TICK
from raftdoc.node.health import HealthVerdict
from raftdoc.node.patrol import QUIESCENT_PER_ROUND, ReplicaSweep
from raftdoc.node.replica import Replica
from raftdoc.raft import NEVER_DUE_NS

CROWDED_REPLICA_COUNT: Final = 128
"""A node is "crowded" if it has more awake and leaderless replicas than this."""
CROWDED_IDLE_NS: Final = 50 * NS_PER_MS
"""The idle timeout on a crowded node, which cannot afford seconds of heartbeats after each wake-up."""
BACKLOG_REPLICA_COUNT: Final = 256
BACKLOG_WAKES_PER_TICK: Final = 4
"""The reduced wake-up rate while more than BACKLOG_REPLICA_COUNT replicas are awake, and earlier wake-ups still cause
load.
"""
TIMEOUT_NS_MIN: Final = 4 * HEARTBEAT_INTERVAL_MS * NS_PER_MS
"""`NodeHeartbeat` is sent at a fixed interval, so this minimum applies even if the election timeout is shorter."""


class QuiescentGroups:
    def __init__(
        self,
        replicas: Mapping[GroupId, Replica],
        election_timeout_ns: int,
        idle_ms: int,
        touch: Callable[[Replica], None],
    ) -> None:
        """`idle_ms`: a group without requests for this long becomes quiescent."""
        self.awake: dict[GroupId, Replica] = {}
        """The replicas that are not parked."""
        self.leaderless: dict[GroupId, int] = {}
        """The parked replicas that wait for an election, and when each may campaign."""
        self.liveness = PeerLiveness(election_timeout_ns)
        self._replicas = replicas
        self._idle_ns = idle_ms * NS_PER_MS
        self._touch = touch
        self._patrols: list[ReplicaSweep] = []
        self.pinged = self.create_sweep(QUIESCENT_PER_ROUND)
        """Chooses the groups to include in each Ping."""
        self._stirred = self.create_sweep(0)
        self._campaigns: list[tuple[int, GroupId]] = []
        """A heap of the items of `leaderless`. It may contain stale items."""
        self._to_wake: dict[GroupId, None] = {}
        """The groups that this node leads and must wake, a few per tick."""
        self._is_unfit = False
        self._full: frozenset[NodeId] = frozenset()
        """The nodes with a full disk, as of the last tick."""

    @property
    def quiescent_count(self) -> int:
        return len(self._replicas) - len(self.awake) - len(self.leaderless)

    @property
    def is_crowded(self) -> bool:
        return len(self.awake) + len(self.leaderless) > CROWDED_REPLICA_COUNT

    def create_sweep(self, visit_count: int) -> ReplicaSweep:
        """Return a new patrol. Call this before the node has replicas."""
        self._patrols.append(ReplicaSweep(self._replicas, self.awake, visit_count))
        return self._patrols[-1]

    def check_and_reset_idle(self) -> bool:
        """Return whether the node has many groups, and only the catalog was awake since the last call."""
        return [replica.group for replica in self._stirred.next_round()] == [CATALOG_GROUP] and self.quiescent_count > 0

    def add(self, replica: Replica) -> None:
        self.awake[replica.group] = replica
        self.update_liveness(replica, 0)

    def update_liveness(self, replica: Replica, now_ns: int) -> None:
        """Pass the live peers to a replica's core.

        A read replica with a full disk does not count: it accepts no entries, so it would keep its group awake.
        """
        live, core = self.liveness.live, replica.core
        core.on_liveness(live - (self._full & core.read_replicas) if self._full else live, now_ns)

    def remove(self, group: GroupId) -> None:
        self.awake.pop(group, None)
        self.leaderless.pop(group, None)

    def update_parking(self, replica: Replica, now_ns: int) -> bool:
        """Park or unpark a replica, after a cycle has touched it. Return whether it has just become quiescent."""
        core, group = replica.core, replica.group
        was_quiescent = replica.is_parked and group not in self.leaderless
        if replica.due_ns == NEVER_DUE_NS and core.is_quiescent:
            self.leaderless.pop(group, None)
            self._park(replica)
            replica.quiesced_index = replica.machine.applied_index
            self._schedule_if_state_changed(replica)
            return not was_quiescent
        if self.is_crowded and group != CATALOG_GROUP and _awaits_only_election(replica):
            self._park(replica)
            if self.leaderless.get(group) != replica.due_ns:
                self.leaderless[group] = replica.due_ns
                heappush(self._campaigns, (replica.due_ns, group))
        elif replica.is_parked:
            self.unpark(replica, now_ns)
        return False

    def unpark(self, replica: Replica, now_ns: int) -> None:
        self.leaderless.pop(replica.group, None)
        self.awake[replica.group] = replica
        replica.is_parked = False
        replica.woke_ns = replica.used_ns = now_ns

    def quiesce_if_idle(self, replica: Replica, now_ns: int) -> None:
        """Make a leader's core quiesce if its group is idle.

        The catalog never quiesces, because all requests need it.
        """
        is_used = replica.served_us != replica.seen_served_us or replica.has_waiters
        if is_used or not 0 < replica.used_ns <= now_ns:
            replica.seen_served_us, replica.used_ns = replica.served_us, now_ns
            return
        idle_ns = min(self._idle_ns, CROWDED_IDLE_NS) if self.is_crowded else self._idle_ns
        if now_ns - replica.used_ns >= idle_ns and replica.group != CATALOG_GROUP:
            replica.core.quiesce(now_ns)

    def on_peer_restarted(self, peer: NodeId, now_ns: int) -> None:
        """Wake the groups that a peer led or followed before it restarted."""
        for replica in self._replicas.values():
            replica.core.on_peer_restart(peer, now_ns)
            self._schedule_if_state_changed(replica)

    def wake_lagging_replicas(self, peer: NodeId, applied: Iterable[tuple[GroupId, Index]], now_ns: int) -> None:
        """Wake the quiescent replicas that have applied less than a voter (Q6). They have missed a leader change."""
        if not self.quiescent_count:
            return
        for group, index in applied:
            replica = self._replicas.get(group)
            if replica is None or not replica.is_parked or index <= replica.quiesced_index:
                continue
            if replica.core.is_quiescent and replica.core.configuration.is_voter(peer):
                replica.core.wake(now_ns)
                self._touch(replica)

    def list_last_indexes(self, applied: Iterable[tuple[GroupId, Index]]) -> tuple[tuple[GroupId, Index], ...]:
        """Return the last log index of each group in a Ping that is quiescent here."""
        replicas = [self._replicas.get(group) for group, _ in applied]
        return tuple([(each.group, each.core.last_index) for each in replicas if each and each.core.is_quiescent])

    def tick(self, verdict: HealthVerdict, full: Set[NodeId], now_ns: int, *, is_unfit: bool) -> None:
        """Notify the parked replicas of health events, and wake some.

        `full` are the nodes with a full disk. `is_unfit` means that this node should not lead.
        """
        if verdict.has_events:
            self._notify_parked_replicas(verdict, now_ns)
        if self.liveness.update_live_peers(now_ns) or full != self._full:
            self._full = frozenset(full)
            for replica in self._replicas.values():
                self.update_liveness(replica, now_ns)
                self._schedule_if_state_changed(replica)
        if is_unfit and not self._is_unfit:
            self._to_wake.update((group, None) for group, replica in self._replicas.items() if replica.is_leader)
        self._is_unfit = is_unfit
        if self._to_wake:
            self._wake_leaders(now_ns)
        if self._campaigns:
            self._unpark_candidates(now_ns)

    def _notify_parked_replicas(self, verdict: HealthVerdict, now_ns: int) -> None:
        for replica in self._replicas.values():
            if replica.is_parked:
                replica.on_health_verdict(verdict, now_ns)
        if verdict.is_clock_suspect:
            # Their timeouts were computed before the clock jumped.
            for group in self.leaderless:
                self._touch(self._replicas[group])

    def _wakes_per_tick(self) -> int:
        return BACKLOG_WAKES_PER_TICK if len(self.awake) > BACKLOG_REPLICA_COUNT else CAMPAIGNS_PER_TICK

    def _wake_leaders(self, now_ns: int) -> None:
        for group in list(islice(self._to_wake, self._wakes_per_tick())):
            del self._to_wake[group]
            replica = self._replicas.get(group)
            if replica is not None and replica.is_leader and (self._is_unfit or replica.core.should_wake):
                replica.core.wake(now_ns)
                self._schedule_if_state_changed(replica)

    def _unpark_candidates(self, now_ns: int) -> None:
        campaigns, left = self._campaigns, self._wakes_per_tick()
        while campaigns and campaigns[0][0] <= now_ns and left:
            due_ns, group = heappop(campaigns)
            if self.leaderless.get(group) == due_ns:
                self.unpark(self._replicas[group], now_ns)
                left -= 1

    def _park(self, replica: Replica) -> None:
        if not replica.is_parked:
            replica.is_parked = True
            del self.awake[replica.group]
        replica.core.shrink_log_cache(0)
        # The replica may have applied entries in this cycle, so every patrol must visit it once more.
        for patrol in self._patrols:
            patrol.include_in_next_round(replica)

    def _schedule_if_state_changed(self, replica: Replica) -> None:
        """Schedule a replica if an event has changed whether its core is quiescent."""
        core = replica.core
        if core.should_wake:
            self._to_wake[replica.group] = None
        elif core.is_quiescent != (replica.due_ns == NEVER_DUE_NS):
            self._touch(replica)


def _awaits_only_election(replica: Replica) -> bool:
    core = replica.core
    return core.is_leaderless and replica.due_ns == core.campaign_deadline_ns() and not replica.to_apply


class PeerLiveness:
    """Tracks which peers are live. One message per node replaces the heartbeats of all its quiescent groups.

    A node sends `NodeHeartbeat` with every Ping. A peer counts as live for an election timeout after that, unless its
    disk stalls or it does not respond to Pings.
    """

    def __init__(self, election_timeout_ns: int) -> None:
        self.live: frozenset[NodeId] = frozenset()
        """The peers heard from within the timeout, as of the last `update_live_peers`."""
        self._timeout_ns = max(election_timeout_ns, TIMEOUT_NS_MIN)
        self._heard_ns: dict[NodeId, int] = {}
        self._news: list[NodeId] = []
        self._looked_ns = 0

    def record_message(self, peer: NodeId) -> None:
        """Record a message from a peer. It takes effect at the next `update_live_peers`."""
        self._news.append(peer)

    def update_live_peers(self, now_ns: int) -> bool:
        """Update `live`, and return whether it has changed.

        A pause of this node, or a jump of its clock, is mostly discounted. Otherwise the node would needlessly wake all
        its groups.
        """
        elapsed_ns, self._looked_ns = now_ns - self._looked_ns, now_ns
        counted_ns = min(max(0, elapsed_ns), self._timeout_ns // 4)
        moved = {peer: at_ns + elapsed_ns - counted_ns for peer, at_ns in self._heard_ns.items()}
        moved.update(dict.fromkeys(self._news, now_ns))
        self._news.clear()
        self._heard_ns = {peer: at_ns for peer, at_ns in moved.items() if now_ns - at_ns < self._timeout_ns}
        if self._heard_ns.keys() == self.live:
            return False
        self.live = frozenset(self._heard_ns)
        return True
