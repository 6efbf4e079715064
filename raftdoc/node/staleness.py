"""Estimates the age of stale reads, and the differences between the nodes' wall clocks.

Every node sends each peer a Ping with its own clock reading. The peer responds with the commit index of every group
that it leads under a valid lease. Once the local replica has applied that index, its data is at least as new as the
moment when the Ping was sent. That moment is measured on this node's own clock, so no clocks need to be compared
between machines.

A quiescent group has no lease. In a cluster with several regions, its voters also respond with the last index of their
logs. A committed entry is in the logs of a majority. So if a majority has nothing that the local replica has not
applied, that replica was current when the Ping was sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable, Set
from statistics import median_low

from raftdoc.errors import Unavailable
from raftdoc.ids import CATALOG_GROUP, GroupId, Index, NodeId, node_of_process
from raftdoc.limits import HEARTBEAT_INTERVAL_MS, NS_PER_MS, PEER_SILENCE_MS_MAX, WALL_CLOCK_SKEW_MS_MAX
from raftdoc.node.patrol import QUIESCENT_PER_ROUND
from raftdoc.node.replica import Replica
from raftdoc.raft.quorum import quorum_value
from raftdoc.wire.messages import Ping, Pong, QuiescentIndexes

PENDING_COMMITS_MAX = 64
PEER_SILENCE_NS = PEER_SILENCE_MS_MAX * NS_PER_MS
"""A peer that does not respond to Pings for this long counts as silent."""
PING_GAP_NS_MAX = 5 * HEARTBEAT_INTERVAL_MS * NS_PER_MS
"""If two Pings are further apart than this, the excess counts as a pause of this node."""
SPARSE_PING_ROUNDS = 3
"""A peer that shares no database group gets one Ping in this many rounds, well before its link would be suspect."""
PING_COVERAGE_NS = 60_000 * NS_PER_MS
"""Within this time, a peer's Pings cover every one of its groups."""
ROUNDING_MS = 2
"""Allowance for rounding, because clocks are compared in whole milliseconds."""


class StalenessTracker:
    """Tracks, for each group, the latest moment up to which all commits are known to be applied on this node."""

    def __init__(self, me: NodeId | None = None) -> None:
        self._own_node = None if me is None else node_of_process(me)
        self._fresh_ns: dict[GroupId, int] = {}
        self._pending: dict[GroupId, deque[tuple[Index, int]]] = {}
        self._log_ends: dict[GroupId, dict[NodeId, tuple[Index, int]]] = {}
        """For each quiescent group: where the log of each peer ended, and when this node asked for that."""
        self._wall_ahead_ms: dict[NodeId, int] = {}
        """How far each peer's wall clock is ahead of this node's monotonic clock."""
        self._doubt_ms: dict[NodeId, int] = {}
        """The maximum error of each value in `_wall_ahead_ms`."""
        self._lost_ahead_ms: dict[NodeId, int] = {}
        """The last values of `_wall_ahead_ms` for the peers whose link broke, in the order in which the links broke."""
        self._compared_ahead_ms: dict[NodeId, int] = {}
        """The values of `_wall_ahead_ms` for the peers whose wall clocks the local wall clock is compared with."""
        self._middle_ms: tuple[int, int] | None = None
        """The two middle values of `_compared_ahead_ms`, or None if it has fewer than two values.

        Clamping the local clock's offset to this range gives the median offset of all the clocks. The range is cached
        because every request needs it.
        """
        self._raw_ahead_ms: dict[NodeId, int] = {}
        """Each connected or lost peer's wall clock offset from the raw clock.

        The raw clock stops while this machine is suspended.
        """
        self._applied: dict[NodeId, dict[GroupId, Index]] = {}
        self._named: dict[NodeId, tuple[int, dict[GroupId, Index]]] = {}
        """A start time, and what each peer has reported since.

        It periodically replaces `_applied`, to drop old groups.
        """
        self._lacked: dict[GroupId, tuple[Index, int]] = {}
        """For each group: an index that a voter applied before this node did, and when the voter reported it."""
        self._leads: dict[NodeId, frozenset[GroupId]] = {}
        self._answered_ns: dict[NodeId, int] = {}
        """When each peer last responded, or was first expected to. Pauses of this node move these times forward."""
        self._asked_ns = 0
        self._silent: frozenset[NodeId] = frozenset()
        self.catalog_confirmed_ns: int | None = None
        """When a majority last confirmed the catalog, for the grace period of logins while its staleness is unknown."""

    def build_ping(self, replicas: Iterable[Replica], now_ns: int, wall_ms: int) -> Ping:
        """Build the Ping for the peers. It also reports how far this node has applied each group."""
        pause_ns = now_ns - self._asked_ns - PING_GAP_NS_MAX
        if pause_ns > 0:
            self._answered_ns = {peer: min(now_ns, at_ns + pause_ns) for peer, at_ns in self._answered_ns.items()}
        self._asked_ns = now_ns
        self._silent = frozenset(self.peers_silent_for(PEER_SILENCE_NS))
        return Ping(now_ns, wall_ms, tuple((replica.group, replica.machine.applied_index) for replica in replicas))

    def expect_pong(self, peer: NodeId) -> None:
        """Record that the last Ping is sent to a connected peer.

        The peer then counts as silent even if it never responds.
        """
        self._answered_ns.setdefault(peer, self._asked_ns)

    def on_ping(self, peer: NodeId, ping: Ping, replicas: Iterable[Replica], now_ns: int, wall_ms: int) -> Pong:
        """Record a peer's Ping.

        Return a Pong with the commit indexes of the groups that this node leads under a lease.
        """
        applied = self._record_applied_indexes(peer, dict(ping.applied), now_ns)
        commits = []
        for replica in replicas:
            is_ahead = replica.group in applied and applied[replica.group] > replica.machine.applied_index
            if (
                is_ahead
                and replica.core.configuration.is_voter(peer)
                and self.lag_lower_bound_ms(replica, now_ns) is None
            ):
                self._lacked[replica.group] = applied[replica.group], now_ns
            if replica.core.is_lease_valid(now_ns):
                commits.append((replica.group, replica.core.commit_index))
                if replica.machine.applied_index >= replica.core.commit_index:
                    # Record the leader's own freshness. If it is partitioned, nobody else reports the age of its state.
                    self._fresh_ns[replica.group] = now_ns
        return Pong(ping.sent_ns, wall_ms, tuple(commits))

    def _record_applied_indexes(
        self, peer: NodeId, reported: dict[GroupId, Index], now_ns: int
    ) -> dict[GroupId, Index]:
        """Record the applied indexes in a Ping, and return all that are known for the peer.

        A Ping with fewer than QUIESCENT_PER_ROUND groups lists all groups of the peer.
        """
        if len(reported) < QUIESCENT_PER_ROUND:
            self._named.pop(peer, None)
            self._applied[peer] = reported
            return reported
        since_ns, named = self._named.setdefault(peer, (now_ns, {}))
        named.update(reported)
        self._applied.setdefault(peer, {}).update(reported)
        if abs(now_ns - since_ns) > PING_COVERAGE_NS:
            self._applied[peer] = self._named.pop(peer)[1]
        return self._applied[peer]

    def on_pong(self, peer: NodeId, pong: Pong, now_ns: int, raw_ns: int) -> None:
        """Record a Pong. Its commit indexes count as of the time when this node sent the Ping."""
        flight_ms = (now_ns - pong.sent_ns) // NS_PER_MS
        if flight_ms < 0:
            return  # The Ping's timestamp came from a different clock.
        # The processes of one node share a clock. Count it once, or a large machine would outvote the others.
        if flight_ms <= PEER_SILENCE_MS_MAX and peer == node_of_process(peer) != self._own_node:
            # The estimate may be off by half of the round trip, which is long if either node was hung.
            self._wall_ahead_ms[peer] = pong.wall_ms + flight_ms // 2 - now_ns // NS_PER_MS
            self._raw_ahead_ms[peer] = pong.wall_ms + flight_ms // 2 - raw_ns // NS_PER_MS
            self._doubt_ms[peer] = flight_ms // 2 + ROUNDING_MS
            self._lost_ahead_ms.pop(peer, None)
            self._update_compared_clocks()
        self._answered_ns[peer] = now_ns
        self._silent -= {peer}
        self._leads[peer] = frozenset(dict(pong.commits))
        for group, commit_index in pong.commits:
            pending = self._pending.setdefault(group, deque(maxlen=PENDING_COMMITS_MAX))
            pending.append((commit_index, pong.sent_ns))

    def on_quiescent_indexes(
        self, peer: NodeId, report: QuiescentIndexes, hosted: Container[GroupId], now_ns: int
    ) -> None:
        """Record where a peer's logs ended. This counts as of the time when this node sent the Ping."""
        if report.sent_ns > now_ns:
            return  # The Ping's timestamp came from a different clock.
        for group, last_index in report.last_indexes:
            if group in hosted:
                self._log_ends.setdefault(group, {})[peer] = last_index, report.sent_ns

    def forget_peer(self, peer: NodeId) -> None:
        if peer in self._wall_ahead_ms:
            self._lost_ahead_ms[peer] = self._wall_ahead_ms.pop(peer)
            self._update_compared_clocks()
        self._applied.pop(peer, None)
        self._named.pop(peer, None)
        self._leads.pop(peer, None)
        self._answered_ns.pop(peer, None)
        self._silent -= {peer}

    def forget_group(self, group: GroupId) -> None:
        """Forget the age of a replica that is leaving this node.

        A later replica of the group will not have its state.
        """
        self._fresh_ns.pop(group, None)
        self._pending.pop(group, None)
        self._log_ends.pop(group, None)
        self._lacked.pop(group, None)

    def on_quiescent(self, replica: Replica) -> None:
        """Drop the pending commit indexes of a replica that has become quiescent.

        Its age grows until the group wakes, unless its voters report their last indexes.
        """
        self._resolve_pending_commits(replica)
        self._pending.pop(replica.group, None)

    def on_read_confirmed(self, replica: Replica, asked_ns: int) -> None:
        """Record that a replica has passed a read barrier that started at `asked_ns`."""
        self._fresh_ns[replica.group] = max(asked_ns, self._fresh_ns.get(replica.group, 0))

    def on_clock_suspect(self, catalog: Replica | None, uncounted_ns: int) -> None:
        """Forget the age of every replica. After a clock was set back, a state could look newer than it is.

        The grace period of logins continues, and is charged with the time that the clock may have missed.
        """
        if catalog is not None:
            self._resolve_pending_commits(catalog)
        if (confirmed_ns := self._fresh_ns.get(CATALOG_GROUP, self.catalog_confirmed_ns)) is not None:
            self.catalog_confirmed_ns = confirmed_ns - uncounted_ns
        self._fresh_ns.clear()
        self._pending.clear()
        self._log_ends.clear()
        self._lacked.clear()

    def silent_peers(self) -> frozenset[NodeId]:
        """Return the peers that have stopped responding. Their links may be up, because a hung process keeps them open.

        Only time during which this node sent Pings counts. Otherwise all peers would look silent after a pause of this
        node.
        """
        return self._silent

    def peers_silent_for(self, duration_ns: int) -> set[NodeId]:
        since_ns = self._asked_ns - duration_ns
        return {peer for peer, answered_ns in self._answered_ns.items() if answered_ns < since_ns}

    def has_responded(self, peer: NodeId) -> bool:
        return peer in self._leads

    def shares_database_group(self, peer: NodeId, hosted: Set[GroupId]) -> bool:
        """Return whether a peer has reported a replica of one of these groups, other than the catalog (group 0)."""
        return not hosted.isdisjoint(filter(None, self._applied.get(peer, ())))

    def reported_leader(self, group: GroupId, *, but: Container[NodeId] = ()) -> NodeId | None:
        """Return a peer that last reported leading the group under a valid lease, or None.

        Peers in `but` are excluded.
        """
        return next((peer for peer, groups in self._leads.items() if group in groups and peer not in but), None)

    def applied_index(self, peer: NodeId, group: GroupId) -> Index | None:
        """Return a peer's last reported applied index for a group, or None."""
        return self._applied.get(peer, {}).get(group)

    def staleness_ms(self, replica: Replica, now_ns: int) -> int | None:
        """Return an upper bound on the age of the replica's state, or None if it is unknown."""
        if replica.can_serve_lease_read(now_ns):
            self._fresh_ns[replica.group] = now_ns
            return 0
        self._resolve_pending_commits(replica)
        if replica.group in self._log_ends:
            self._resolve_log_ends(replica, now_ns)
        fresh_ns = self._fresh_ns.get(replica.group)
        return None if fresh_ns is None else max(0, now_ns - fresh_ns) // NS_PER_MS + 1

    def disk_full_error(self, replica: Replica) -> Unavailable | None:
        """Return an error if a full disk keeps the replica from storing entries that its leader has applied."""
        leader = replica.core.leader
        reported = None if leader is None else self.applied_index(leader, replica.group)
        return None if reported is None else replica.disk_full_error(reported)

    def lag_lower_bound_ms(self, replica: Replica, now_ns: int) -> int | None:
        """Return a lower bound on how long the replica has lacked an entry that a voter has applied, or None.

        Unlike `staleness_ms`, this needs neither a lease nor a Pong.
        """
        index, since_ns = self._lacked.get(replica.group, (0, 0))
        return (now_ns - since_ns) // NS_PER_MS if index > replica.machine.applied_index else None

    def wall_skew_ms(self, now_ns: int, wall_ms: int, peer: NodeId | None = None) -> int:
        """Return how far the wall clock of this node, or of `peer`, is ahead of the median of all known clocks.

        A step of the local clock is reflected immediately. With fewer than two other clocks, it is impossible to tell
        which one is wrong, so the result is 0.
        """
        if self._middle_ms is None:
            return 0
        ahead_ms, (low_ms, high_ms) = wall_ms - now_ns // NS_PER_MS, self._middle_ms
        middle_ms = low_ms if ahead_ms < low_ms else min(ahead_ms, high_ms)
        if peer is None or node_of_process(peer) == self._own_node:
            return ahead_ms - middle_ms
        return self._wall_ahead_ms.get(node_of_process(peer), middle_ms) - middle_ms

    def clock_spread_ms(self, now_ns: int, wall_ms: int) -> int:
        """Return an upper bound on the difference between the nodes' wall clocks, or 0 if they may all be equal."""
        clocks = [
            (ahead_ms, self._doubt_ms[peer]) for peer, ahead_ms in (self._lost_ahead_ms | self._wall_ahead_ms).items()
        ]
        clocks.append((wall_ms - now_ns // NS_PER_MS, ROUNDING_MS))
        lows, highs = [ahead - doubt for ahead, doubt in clocks], [ahead + doubt for ahead, doubt in clocks]
        return 0 if max(lows) <= min(highs) else max(highs) - min(lows)

    def majority_wall_ms(self, now_ns: int, wall_ms: int) -> int:
        """Return the latest time that a majority of the known wall clocks have reached.

        With two clocks, the earlier.
        """
        now_ms = now_ns // NS_PER_MS
        return median_low([wall_ms, *(now_ms + ahead_ms for ahead_ms in self._compared_ahead_ms.values())])

    def entry_time_ms(self, now_ns: int, raw_ns: int, wall_ms: int) -> int:
        """Return the timestamp for new entries: the wall clock, or the peers' time if the wall clock is far ahead.

        Safety: the result is never later than the wall clock. The peers' clocks are tracked relative to a local clock.
        If the local clock jumps, they appear to be ahead until their next Pong.
        """
        if len(self._compared_ahead_ms) < 2:
            return wall_ms
        skew_ms = self.wall_skew_ms(now_ns, wall_ms)
        return self.correct_for_suspend(raw_ns, wall_ms - skew_ms if skew_ms > WALL_CLOCK_SKEW_MS_MAX else wall_ms)

    def correct_for_suspend(self, raw_ns: int, time_ms: int) -> int:
        """Return `time_ms`, corrected for a long suspend of this machine that the peers' clocks have not confirmed.

        A machine can misjudge how long it was suspended. Its estimates of the peers' wall clocks are then all wrong by
        the same amount, so this uses their offsets from the raw clock.
        """
        if len(self._compared_ahead_ms) < 2:
            return time_ms
        others_ms = [raw_ns // NS_PER_MS + self._raw_ahead_ms[peer] for peer in self._compared_ahead_ms]
        middle_ms = median_low([time_ms, *others_ms])
        return middle_ms if time_ms - middle_ms > WALL_CLOCK_SKEW_MS_MAX else time_ms

    def is_suspend_unconfirmed(self, now_ns: int, raw_ns: int) -> bool:
        """Return whether a responsive peer has yet to confirm a long suspend of this machine."""
        slept_ms = (now_ns - raw_ns) // NS_PER_MS
        return any(
            slept_ms + ahead_ms - self._raw_ahead_ms[peer] > WALL_CLOCK_SKEW_MS_MAX and peer not in self.silent_peers()
            for peer, ahead_ms in self._wall_ahead_ms.items()
        )

    def _update_compared_clocks(self) -> None:
        self._compared_ahead_ms = self._select_compared_clocks()
        others_ms = sorted(self._compared_ahead_ms.values())
        middle = len(others_ms) // 2
        self._middle_ms = (others_ms[middle - 1], others_ms[middle]) if middle else None

    def _select_compared_clocks(self) -> dict[NodeId, int]:
        """Return the offsets of the peers' clocks. If the live clocks could tie, add the most recently lost peer's.

        However old that offset is, it cannot move the median beyond the two live clocks in the middle.
        """
        others_ms = dict(self._wall_ahead_ms)
        if len(others_ms) % 2 and self._lost_ahead_ms:
            last = next(reversed(self._lost_ahead_ms))
            others_ms[last] = self._lost_ahead_ms[last]
        return others_ms

    def _resolve_log_ends(self, replica: Replica, now_ns: int) -> None:
        """Advance a replica's freshness to the last moment at which a quorum had no entry that it has not applied.

        Safety: the quorum is of the configuration at the applied index. No later entry can be committed, under any
        configuration, before a majority of these voters has one.
        """
        core, group, applied_index = replica.core, replica.group, replica.machine.applied_index
        reported = self._log_ends[group] if core.is_quiescent else self._log_ends.pop(group)
        if core.has_applied_membership:
            ends = {**reported, core.node: (core.last_index, now_ns)}
            times_ns = {node: at_ns for node, (last_index, at_ns) in ends.items() if last_index <= applied_index}
            if fresh_ns := quorum_value(core.configuration_at(applied_index), times_ns):
                self._fresh_ns[group] = max(fresh_ns, self._fresh_ns.get(group, 0))

    def _resolve_pending_commits(self, replica: Replica) -> None:
        pending = self._pending.get(replica.group)
        applied_index = replica.machine.applied_index
        while pending and pending[0][0] <= applied_index:
            sent_ns = pending.popleft()[1]
            self._fresh_ns[replica.group] = max(sent_ns, self._fresh_ns.get(replica.group, 0))
