"""The age of stale reads, and the difference between the nodes' wall clocks.

Every node sends each peer a Ping with its own clock; the peer answers with the commit index of every group it
leads by a valid lease. Once a group here has applied that commit, its data is at least as new as the moment the
Ping was sent, by this node's own clock: no comparison of clocks between machines is needed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from statistics import median_low

from raftdoc.errors import Unavailable
from raftdoc.ids import GroupId, Index, NodeId, node_of
from raftdoc.limits import HEARTBEAT_INTERVAL_MS, NS_PER_MS, PEER_SILENCE_MS_MAX, WALL_CLOCK_SKEW_MS_MAX
from raftdoc.node.patrol import QUIESCENT_PER_ROUND
from raftdoc.node.replica import Replica
from raftdoc.wire.messages import Ping, Pong

PENDING_MAX = 64
SILENT_NS = PEER_SILENCE_MS_MAX * NS_PER_MS
"""A peer that does not answer Pings for this long is silent."""
PING_GAP_NS_MAX = 5 * HEARTBEAT_INTERVAL_MS * NS_PER_MS
"""If two Pings are further apart than this, the rest of the time counts as a pause of this node."""
NAMED_WITHIN_NS = 60_000 * NS_PER_MS
"""The Pings of a peer name each of its groups within this time."""
ROUNDING_MS = 2
"""Clocks are compared in whole milliseconds."""


class Staleness:
    """Per group: the newest moment whose commits are known to be applied here."""

    def __init__(self, me: NodeId | None = None) -> None:
        self._own_node = None if me is None else node_of(me)
        self._fresh_ns: dict[GroupId, int] = {}
        self._pending: dict[GroupId, deque[tuple[Index, int]]] = {}
        self._wall_ahead_ms: dict[NodeId, int] = {}
        """How far each peer's wall clock is ahead of the clock of this node that is never set."""
        self._doubt_ms: dict[NodeId, int] = {}
        """By how much that may be wrong."""
        self._lost_ahead_ms: dict[NodeId, int] = {}
        """The same for the peers whose link broke, in the order in which that happened."""
        self._raw_ahead_ms: dict[NodeId, int] = {}
        """The same for both kinds of peers, against the clock that stands still while this machine sleeps."""
        self._applied: dict[NodeId, dict[GroupId, Index]] = {}
        self._named: dict[NodeId, tuple[int, dict[GroupId, Index]]] = {}
        """What each peer has reported since some time. It replaces `_applied` periodically, to drop old groups."""
        self._lacked: dict[GroupId, tuple[Index, int]] = {}
        """An index that a voter had applied before this node, and when it said so."""
        self._leads: dict[NodeId, frozenset[GroupId]] = {}
        self._answered_ns: dict[NodeId, int] = {}
        """When each peer last answered or was first expected to, moved on by the pauses of this node since."""
        self._asked_ns = 0

    def ping(self, replicas: Iterable[Replica], now_ns: int, wall_ms: int) -> Ping:
        """Return the question to the peers. It also says how far this node has applied each group."""
        pause_ns = now_ns - self._asked_ns - PING_GAP_NS_MAX
        if pause_ns > 0:
            self._answered_ns = {peer: min(now_ns, at_ns + pause_ns) for peer, at_ns in self._answered_ns.items()}
        self._asked_ns = now_ns
        return Ping(now_ns, wall_ms, tuple((replica.group, replica.machine.applied_index) for replica in replicas))

    def expect(self, peer: NodeId) -> None:
        """Note that the last Ping goes to a peer over a link that is up. A peer that never answers is silent, too."""
        self._answered_ns.setdefault(peer, self._asked_ns)

    def pong(self, peer: NodeId, ping: Ping, replicas: Iterable[Replica], now_ns: int, wall_ms: int) -> Pong:
        """Note a peer's Ping and answer it with the commits of the groups that this node leads by a valid lease."""
        applied = self._note_applied(peer, dict(ping.applied), now_ns)
        commits = []
        for replica in replicas:
            is_ahead = applied.get(replica.group, 0) > replica.machine.applied_index
            if is_ahead and replica.core.configuration.is_voter(peer) and self.behind_ms(replica, now_ns) is None:
                self._lacked[replica.group] = applied[replica.group], now_ns
            if replica.core.lease_valid(now_ns):
                commits.append((replica.group, replica.core.commit_index))
                if replica.machine.applied_index >= replica.core.commit_index:
                    # If it loses the others, nobody else tells it how old its state is.
                    self._fresh_ns[replica.group] = now_ns
        return Pong(ping.sent_ns, wall_ms, tuple(commits))

    def _note_applied(self, peer: NodeId, reported: dict[GroupId, Index], now_ns: int) -> dict[GroupId, Index]:
        """Note the indexes of a Ping, and return all that are known of the peer. A short Ping names all its groups."""
        if len(reported) < QUIESCENT_PER_ROUND:
            self._named.pop(peer, None)
            self._applied[peer] = reported
            return reported
        since_ns, named = self._named.setdefault(peer, (now_ns, {}))
        named.update(reported)
        self._applied.setdefault(peer, {}).update(reported)
        if abs(now_ns - since_ns) > NAMED_WITHIN_NS:
            self._applied[peer] = self._named.pop(peer)[1]
        return self._applied[peer]

    def heard(self, peer: NodeId, pong: Pong, now_ns: int, raw_ns: int) -> None:
        """Note an answer: its commits count as of the time this node sent the question."""
        flight_ms = (now_ns - pong.sent_ns) // NS_PER_MS
        if flight_ms < 0:
            return  # The question was asked by another clock.
        # The processes of a node read one clock. It counts once, or a large machine would outvote the others.
        if flight_ms <= PEER_SILENCE_MS_MAX and peer == node_of(peer) != self._own_node:
            # The estimate may be wrong by half of the flight, and that is long if one of the two nodes hung.
            self._wall_ahead_ms[peer] = pong.wall_ms + flight_ms // 2 - now_ns // NS_PER_MS
            self._raw_ahead_ms[peer] = pong.wall_ms + flight_ms // 2 - raw_ns // NS_PER_MS
            self._doubt_ms[peer] = flight_ms // 2 + ROUNDING_MS
            self._lost_ahead_ms.pop(peer, None)
        self._answered_ns[peer] = now_ns
        self._leads[peer] = frozenset(group for group, _ in pong.commits)
        for group, commit_index in pong.commits:
            pending = self._pending.setdefault(group, deque(maxlen=PENDING_MAX))
            pending.append((commit_index, pong.sent_ns))

    def forget(self, peer: NodeId) -> None:
        if peer in self._wall_ahead_ms:
            self._lost_ahead_ms[peer] = self._wall_ahead_ms.pop(peer)
        self._applied.pop(peer, None)
        self._named.pop(peer, None)
        self._leads.pop(peer, None)
        self._answered_ns.pop(peer, None)

    def forget_group(self, group: GroupId) -> None:
        """Forget the age of a group's replica here: it leaves, and a later replica does not have its state."""
        self._fresh_ns.pop(group, None)
        self._pending.pop(group, None)
        self._lacked.pop(group, None)

    def note_quiescent(self, replica: Replica) -> None:
        """Keep only the age of a replica that has become quiescent. The age grows until the group wakes."""
        self._settle(replica)
        self._pending.pop(replica.group, None)

    def note_confirmed(self, replica: Replica, asked_ns: int) -> None:
        """Note that a replica has passed a read barrier that began at asked_ns."""
        self._fresh_ns[replica.group] = max(asked_ns, self._fresh_ns.get(replica.group, 0))

    def on_clock_suspect(self) -> None:
        """Forget the age of every state: after a clock was set back, a state could look newer than it is."""
        self._fresh_ns.clear()
        self._pending.clear()
        self._lacked.clear()

    def silent(self) -> set[NodeId]:
        """Return the peers that answer no more, although their links may be up: a process that hangs keeps them.

        Only time in which this node has asked counts. Otherwise it would consider all peers silent after its own pause.
        """
        since_ns = self._asked_ns - SILENT_NS
        return {peer for peer, answered_ns in self._answered_ns.items() if answered_ns < since_ns}

    def has_answered(self, peer: NodeId) -> bool:
        return peer in self._leads

    def leader(self, group: GroupId, *, but: Container[NodeId] = ()) -> NodeId | None:
        """Return the peer that last reported to lead a group with a valid lease, or None."""
        return next((peer for peer, groups in self._leads.items() if group in groups and peer not in but), None)

    def applied_index(self, peer: NodeId, group: GroupId) -> Index | None:
        """Return the applied index of a group that a peer reported, or None."""
        return self._applied.get(peer, {}).get(group)

    def staleness_ms(self, replica: Replica, now_ns: int) -> int | None:
        """Return the maximum age of the group's state here, or None if it is not known."""
        if replica.can_serve_now(now_ns):
            self._fresh_ns[replica.group] = now_ns
            return 0
        self._settle(replica)
        fresh_ns = self._fresh_ns.get(replica.group)
        return None if fresh_ns is None else max(0, now_ns - fresh_ns) // NS_PER_MS + 1

    def lack_of_room(self, replica: Replica) -> Unavailable | None:
        """Return an error if a full disk keeps entries from the replica that its leader has applied."""
        leader = replica.core.leader
        reported = None if leader is None else self.applied_index(leader, replica.group)
        return None if reported is None else replica.refusal_to_wait(reported)

    def behind_ms(self, replica: Replica, now_ns: int) -> int | None:
        """Return for how long at least the replica has lacked an entry that a voter has applied, or None.

        Unlike the age, this needs neither a lease nor an answer.
        """
        index, since_ns = self._lacked.get(replica.group, (0, 0))
        return (now_ns - since_ns) // NS_PER_MS if index > replica.machine.applied_index else None

    def wall_skew_ms(self, now_ns: int, wall_ms: int, peer: NodeId | None = None) -> int:
        """Return how far the wall clock of this node, or of a peer, is ahead of the median of all that are known.

        A clock that was set shows it at once. With fewer than two others there is no telling whose clock is wrong: 0.
        """
        others_ms = self._others_ahead_ms()
        if len(others_ms) < 2:
            return 0
        ahead_ms = wall_ms - now_ns // NS_PER_MS
        middle_ms = median_low([ahead_ms, *others_ms.values()])
        if peer is None or node_of(peer) == self._own_node:
            return ahead_ms - middle_ms
        return self._wall_ahead_ms.get(node_of(peer), middle_ms) - middle_ms

    def clock_spread_ms(self, now_ns: int, wall_ms: int) -> int:
        """Return by how much the wall clocks of the nodes differ at most. 0: they may all be the same."""
        clocks = [
            (ahead_ms, self._doubt_ms[peer]) for peer, ahead_ms in (self._lost_ahead_ms | self._wall_ahead_ms).items()
        ]
        clocks.append((wall_ms - now_ns // NS_PER_MS, ROUNDING_MS))
        lows, highs = [ahead - doubt for ahead, doubt in clocks], [ahead + doubt for ahead, doubt in clocks]
        return 0 if max(lows) <= min(highs) else max(highs) - min(lows)

    def majority_wall_ms(self, now_ns: int, wall_ms: int) -> int:
        """Return the latest time that most of the known wall clocks have reached: of two clocks, the earlier one."""
        now_ms = now_ns // NS_PER_MS
        return median_low([wall_ms, *(now_ms + ahead_ms for ahead_ms in self._others_ahead_ms().values())])

    def confirmed_ms(self, raw_ns: int, time_ms: int) -> int:
        """Return a time of this node without a long sleep that the other clocks have not confirmed.

        A machine can be wrong about how long it has slept. All that it knows of the others is then wrong alike.
        """
        others_ms = [raw_ns // NS_PER_MS + self._raw_ahead_ms[peer] for peer in self._others_ahead_ms()]
        middle_ms = median_low([time_ms, *others_ms])
        return middle_ms if len(others_ms) >= 2 and time_ms - middle_ms > WALL_CLOCK_SKEW_MS_MAX else time_ms

    def awaits_clocks(self, now_ns: int, raw_ns: int) -> bool:
        """Return whether a peer may still confirm a long sleep of this machine."""
        slept_ms = (now_ns - raw_ns) // NS_PER_MS
        return any(
            slept_ms + ahead_ms - self._raw_ahead_ms[peer] > WALL_CLOCK_SKEW_MS_MAX and peer not in self.silent()
            for peer, ahead_ms in self._wall_ahead_ms.items()
        )

    def _others_ahead_ms(self) -> dict[NodeId, int]:
        """Return the other clocks that count. If the living ones could tie, the one that was lost last decides.

        However old that knowledge is, it cannot move the median beyond the two living clocks in the middle.
        """
        others_ms = dict(self._wall_ahead_ms)
        if len(others_ms) % 2 and self._lost_ahead_ms:
            last = next(reversed(self._lost_ahead_ms))
            others_ms[last] = self._lost_ahead_ms[last]
        return others_ms

    def _settle(self, replica: Replica) -> None:
        pending = self._pending.get(replica.group)
        applied_index = replica.machine.applied_index
        while pending and pending[0][0] <= applied_index:
            sent_ns = pending.popleft()[1]
            self._fresh_ns[replica.group] = max(sent_ns, self._fresh_ns.get(replica.group, 0))
