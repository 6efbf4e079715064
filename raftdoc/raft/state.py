"""The state that all roles share: term, vote, log, commit index, and the pending output for the next Ready.

The persistence rules that apply to all roles are here: which messages may be sent immediately and which only after the
disk write (P1, P3), what is durable (the LogMark), and what may be applied (P7).
"""

from __future__ import annotations

from collections import deque

from raftdoc.ids import Incarnation, Index, NodeId, Term
from raftdoc.primitives.records import Record
from raftdoc.raft.log import EntryReader, LogView
from raftdoc.raft.membership import ConfigurationHistory, decode_configuration
from raftdoc.raft.messages import Entry, EntryKind, HardState, Message
from raftdoc.raft.ready import LogMark, MembershipEvent, PersistTask, Ready, Role, RoleChange
from raftdoc.raft.settings import Configuration, RaftSettings, Random, RestoredRaftState
from raftdoc.raft.snapshots import LogReset, SnapshotMeta

APPLY_BYTES_MAX = 1 << 20
"""The most payload bytes that one Ready hands out to be applied. At most two such batches are outstanding."""
APPENDED_BYTES_MAX = 128 * 1024
"""Newly committed entries are added to the batch that is still waiting to be applied, up to this many bytes.

Only two batches may be outstanding. A follower may delay apply in order to collect more entries. If each addition
counted as a new batch, that follower could collect only two small batches.
"""
STEP_DOWN_BACKOFF_TIMEOUTS = 3
"""The extra election timeouts that a leader waits after stepping down for lack of a quorum. The other nodes need two to
elect a leader, and one more after a split vote.
"""
NEVER_NS = -(1 << 62)
NO_CONFIGURATION = 1 << 62
CONFIGURATION_ENTRY_KIND = int(EntryKind.CONFIGURATION)


class OutstandingPersist(Record):
    """A persist task that is not durable yet."""

    mark: LogMark
    hard_state: HardState
    safe_index: Index
    """The last index that becomes durable when the task completes. A later truncation lowers it."""
    has_reset: bool


class RaftState:
    """The core's mutable state. The role handlers change it, and `take_ready` collects their output."""

    __slots__ = (
        "_appended_bytes",
        "_emitted_before",
        "_entries",
        "_failed_reads",
        "_handed_index",
        "_hard_state",
        "_has_events",
        "_is_installed",
        "_membership_event",
        "_messages",
        "_messages_after",
        "_outstanding",
        "_reads",
        "_reset",
        "_role_event",
        "_snapshots",
        "_truncate_from",
        "_truncated_event",
        "_uncommitted_configuration",
        "applied_index",
        "commit_index",
        "configuration",
        "configurations",
        "durable_hard_state",
        "durable_index",
        "election_deadline_ns",
        "emitted_index",
        "floor",
        "gave_way_at",
        "has_failed",
        "has_handed_over",
        "heard_ns",
        "installing",
        "is_disk_full",
        "is_disk_stalled",
        "is_quiescent",
        "is_quiescing",
        "leader",
        "live",
        "log",
        "may_use_reserve",
        "random",
        "read_replicas",
        "refuse_votes_until_ns",
        "remote",
        "role",
        "settings",
        "shorter_promises_ns",
        "term",
        "vote",
    )

    def __init__(
        self, settings: RaftSettings, restored: RestoredRaftState, storage: EntryReader, random: Random, now_ns: int
    ) -> None:
        self.settings = settings
        self.random = random
        self.log = LogView(restored, storage, settings.cache_bytes_max)
        # The end of the log of an earlier replica on this node: see `RestoredRaftState.floor`.
        self.floor = restored.floor
        self.configurations = ConfigurationHistory(
            (restored.compacted_index, restored.configuration), restored.configurations
        )
        self.configuration: Configuration = self.configurations.configuration
        """The configuration in force: the newest one in the log, committed or not."""
        self.term = restored.hard_state.term
        self.vote = restored.hard_state.vote
        self.durable_hard_state = restored.hard_state
        self._hard_state = restored.hard_state
        """The hard state in the newest persist task."""
        self.role = Role.FOLLOWER
        self.leader: NodeId | None = None
        self.heard_ns = NEVER_NS
        """When the last message from a leader arrived. The clock is read after the frame is received."""
        self.durable_index = restored.last_index
        self.emitted_index = self._emitted_before = self.applied_index = restored.applied_index
        """The last index handed out to be applied, and its value before the latest batch. The next batch waits until
        the applied index reaches that earlier value.
        """
        # The bytes of entries handed out while earlier ones still awaited apply. Reset once apply has caught up.
        self._appended_bytes = 0
        # P11: the commit index on disk is a hint. It is not trusted beyond the log, nor below what was applied.
        self.commit_index = Index(max(restored.applied_index, min(restored.hard_state.commit, restored.last_index)))
        self._uncommitted_configuration = self._find_uncommitted_configuration()
        """The index of the configuration in force, or NO_CONFIGURATION if it is committed."""
        self.refuse_votes_until_ns = now_ns
        self.election_deadline_ns = 0
        self.is_disk_full = self.may_use_reserve = False
        self.has_handed_over = False
        """True after one leadership transfer for a full disk. It is not repeated, because
        other disks may be full too.
        """
        self.is_disk_stalled = False
        self.has_failed = False
        self._outstanding: deque[OutstandingPersist] = deque()
        self._entries: list[Entry] = []
        self._truncate_from: Index | None = None
        self._handed_index = restored.last_index
        """The last index on disk once all persist tasks handed out so far have completed."""
        self._truncated_event: Index | None = None
        self._messages: list[tuple[NodeId, Message]] = []
        self._messages_after: list[tuple[NodeId, Message]] = []
        self._reads: list[tuple[int, Index]] = []
        self._failed_reads: list[int] = []
        self._reset: LogReset | None = None
        self.installing: SnapshotMeta | None = None
        """The snapshot being installed, until the switch to it is durable and has been reported to the host."""
        self._has_events = False
        """True if any of the rare events below is pending."""
        self._role_event = False
        self._membership_event = False
        self._snapshots: list[NodeId] = []
        self._is_installed = False
        self._init_deadlines(now_ns)

    # Terms and roles ------------------------------------------------------------------------------

    def become_follower(self, term: Term, leader: NodeId | None) -> None:
        """Become a follower in the given term, which must not be older than the current one."""
        assert term >= self.term, (term, self.term)
        if term > self.term:
            self.term, self.vote = term, None
            # Safety: drop queued responses of the older term. They may acknowledge entries that the new leader replaces
            # before those reach the disk. Dropping is safe, because the network may lose messages anyway.
            self._messages_after.clear()
        elif self.role is Role.FOLLOWER and self.leader == leader:
            return
        self.set_role(Role.FOLLOWER, leader)

    def set_role(self, role: Role, leader: NodeId | None) -> None:
        self.role, self.leader = role, leader
        self.is_quiescing = self.is_quiescent = False
        self._role_event = self._has_events = True

    def reset_election_deadline(self, now_ns: int) -> None:
        """Draw a timeout from [W, 2W); priority shortens its random part."""
        base_ns = self.settings.election_timeout_ns
        spread_ns = int(self.random.random() * base_ns) // (1 + self.settings.priority)
        self.election_deadline_ns = now_ns + base_ns + spread_ns
        if self.gave_way_at == self.commit_index:
            # This node has the longest log and would win again. Delay the campaign, but don't cancel it: this node may
            # be the only electable one.
            self.election_deadline_ns += STEP_DOWN_BACKOFF_TIMEOUTS * base_ns

    def should_refuse_votes(self, now_ns: int) -> bool:
        """Return whether a promise to a live leader, or from an earlier run of this node, forbids a vote now."""
        if self.is_quiescent and self.role is Role.FOLLOWER:
            return True
        return now_ns < self.refuse_votes_until_ns or now_ns < self.heard_ns + self.settings.election_timeout_ns

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Return whether a log with this last entry is at least as up to date as this log (dissertation 3.6.1).

        Safety: entries that an earlier replica on this node acknowledged count as part of this log. Otherwise a
        candidate that missed that replica's removal could win with this replica's vote, and lose committed entries.
        """
        if (last_term, last_index) < self.floor:
            return False
        return (last_term, last_index) >= (self.log.last_term, self.log.last_index)

    @property
    def has_reached_log_floor(self) -> bool:
        """Return whether this log has caught up with the earlier replica's log. Only then may this node campaign."""
        return (self.log.last_term, self.log.last_index) >= self.floor

    def restart_vote_promise(self, now_ns: int) -> None:
        """Refuse votes for W from now. Called when earlier clock readings are void: after a jump (L4) or a start (L3).

        This covers every promise already given, whether under this run's W or the previous run's.
        """
        settings = self.settings
        self.refuse_votes_until_ns = now_ns + max(settings.election_timeout_ns, settings.earlier_timeout_ns)
        self.heard_ns = NEVER_NS
        self.reset_election_deadline(now_ns)

    def _init_deadlines(self, now_ns: int) -> None:
        """Set the first deadlines after a start."""
        # The W of each peer whose W is shorter than this node's. The peer refuses votes only for that long.
        self.shorter_promises_ns: dict[NodeId, int] = {}
        # The commit index at which this node stopped leading because its entries reached no quorum.
        self.gave_way_at: Index | None = None
        # The peers in other regions.
        self.remote: frozenset[NodeId] = frozenset()
        # The peers that the host has heard from recently.
        self.live: frozenset[NodeId] = frozenset()
        # The nodes that the host means to keep as learners. This never affects safety, so replicas may disagree.
        self.read_replicas: frozenset[NodeId] = frozenset()
        # A leader is quiescing from its first `Quiesce` on, and also quiescent once all followers have responded. A
        # follower sets both flags. It is only quiescing while its leader's node is not live and nothing else has
        # happened.
        self.is_quiescing = self.is_quiescent = False
        self.reset_election_deadline(now_ns)
        if self._was_sole_voter():
            self.election_deadline_ns = now_ns
        elif self.settings.refuse_votes_after_boot:
            # L3: the previous run of this node may have promised a leader not to vote.
            self.restart_vote_promise(now_ns)

    def _was_sole_voter(self) -> bool:
        """Return whether no other node can have led recently, in which case there is no promise to wait out.

        False for a node that has just become the only voter: the leader that removed itself may still hold a lease.
        """
        node, configurations = self.settings.node, self.configurations.configurations_since(self.log.compacted_index)
        is_alone = all(configuration.all_voters() == (node,) for configuration in configurations)
        return is_alone and (self.vote == node or not self.term)

    # The log --------------------------------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        self.log.append(entry)
        self._entries.append(entry)
        if entry.kind == CONFIGURATION_ENTRY_KIND:
            # It takes effect now, not when it is committed (dissertation 4.1).
            self.configurations.append(entry.index, decode_configuration(entry.payload))
            self._reload_configuration()

    def truncate(self, index: Index) -> None:
        """Discard the entries from index on. They must be uncommitted."""
        assert index > self.commit_index, (index, self.commit_index)
        self.log.truncate(index)
        kept = Index(index - 1)
        self._entries = [entry for entry in self._entries if entry.index < index]
        if index <= self._handed_index:
            # The disk only needs to truncate entries that were handed to it.
            self._truncate_from, self._handed_index = index, kept
        if self._truncated_event is None or index < self._truncated_event:
            self._truncated_event = index
        # Safety: in-flight writes must not mark the truncated indexes as durable, because these will hold other
        # entries.
        self.durable_index = min(self.durable_index, kept)
        for task in self._outstanding:
            task.safe_index = min(task.safe_index, kept)
        if index <= self.configurations.index:
            self.configurations.truncate(index)
            self._reload_configuration()

    def advance_commit_index(self, index: Index) -> bool:
        """Raise the commit index; return whether it rose."""
        assert index <= self.log.last_index, (index, self.log.last_index)
        if index <= self.commit_index:
            return False
        self.commit_index = index
        if index >= self._uncommitted_configuration:
            self._reload_configuration()
        return True

    def reset_to_snapshot(self, meta: SnapshotMeta, incarnation: Incarnation) -> None:
        """Restart the log after a snapshot that goes beyond this node's commit index.

        Nothing more is handed out to be applied until the switch is durable.
        """
        kept = self.commit_index
        assert meta.index > kept, (meta, kept)
        assert self.installing is None, (meta, self.installing)
        if self.log.last_index > kept:
            self._truncated_event = min(self._truncated_event or self.log.last_index, Index(kept + 1))
        if self._handed_index > kept:
            self._truncate_from = Index(kept + 1)
        self._entries = []
        # Safety: in-flight writes may mark only the committed prefix as durable, which the snapshot does not change.
        self.durable_index = min(self.durable_index, kept)
        for task in self._outstanding:
            task.safe_index = min(task.safe_index, kept)
        self.log.reset(meta.index, meta.index_term, meta.time_ms)
        self.commit_index = self.emitted_index = meta.index
        self._emitted_before = self.applied_index
        self.configurations.reset(meta.index, meta.configuration)
        self._reload_configuration()
        self.installing = meta
        self._reset = LogReset(meta.index, meta.index_term, meta.configuration, incarnation)

    def _reload_configuration(self) -> None:
        """Reload the configuration in force and whether it is committed, and report both in the next Ready."""
        self.configuration = self.configurations.configuration
        self._uncommitted_configuration = self._find_uncommitted_configuration()
        self._membership_event = self._has_events = True

    def _find_uncommitted_configuration(self) -> int:
        index = self.configurations.index
        return index if index > self.commit_index else NO_CONFIGURATION

    @property
    def is_configuration_committed(self) -> bool:
        return self._uncommitted_configuration == NO_CONFIGURATION

    # Messages -------------------------------------------------------------------------------------

    def send(self, peer: NodeId, message: Message) -> None:
        """Queue a message to be sent with the next Ready."""
        self._messages.append((peer, message))

    def send_when_durable(self, peer: NodeId, message: Message) -> None:
        """Queue a message to be sent once all state changes so far are durable."""
        self._messages_after.append((peer, message))

    def send_when_term_durable(self, peer: NodeId, message: Message) -> None:
        """Queue a message that depends only on the current term, to be sent once the term and the vote are durable."""
        if self.is_hard_state_durable:
            self._messages.append((peer, message))
        else:
            self._messages_after.append((peer, message))

    @property
    def is_hard_state_durable(self) -> bool:
        """Return whether the current term and vote are durable."""
        durable = self.durable_hard_state
        return durable.term == self.term and durable.vote == self.vote

    def complete_read(self, context: int, index: Index) -> None:
        self._reads.append((context, index))

    def fail_read(self, context: int) -> None:
        self._failed_reads.append(context)

    def request_snapshot(self, peer: NodeId) -> None:
        """Request that the host stream a snapshot to a peer."""
        self._snapshots.append(peer)
        self._has_events = True

    def clear_snapshot_requests(self) -> None:
        """Drop the snapshot requests that were not handed out yet, because this node is no longer the leader."""
        self._snapshots = []

    # Ready ----------------------------------------------------------------------------------------

    def on_persisted(self, mark: LogMark) -> None:
        """Handle the completion of the oldest outstanding persist task."""
        assert self._outstanding, f"nothing is outstanding: {mark}"
        task = self._outstanding.popleft()
        assert task.mark == mark, (task.mark, mark)
        self.durable_hard_state = task.hard_state
        # A mark of an earlier term says nothing about the present log; the task of the term change marks it again.
        if mark.term == self.term and task.safe_index > self.durable_index:
            self.durable_index = task.safe_index
        if task.has_reset:
            assert self.installing is not None
            # A snapshot contains only committed entries, so it counts as durable whatever the current term is.
            self.durable_index = max(self.durable_index, self.installing.index)
            self._is_installed = self._has_events = True
        # Evict committed, durable entries even if they are not applied yet: they can be read back from disk.
        self.log.evict(self.last_applicable_index())

    def has_ready(self) -> bool:
        return bool(
            self._messages
            or self._messages_after
            or self._entries
            or (self.emitted_index < self.commit_index and self._can_emit_entries())
            or self._reads
            or self._failed_reads
            or self._has_events
            or self._truncate_from is not None
            or self._needs_hard_state()
        )

    def take_ready(self) -> Ready:
        """Return the work that has accumulated since the last call."""
        if self.has_failed:
            self._drop_pending_work()
        persist = self._take_persist_task()
        ready, self._messages = Ready(self._messages, persist), []
        if persist is None and self._messages_after:
            # No disk write is pending or needed, so these messages can be sent immediately.
            ready.messages += self._messages_after
            self._messages_after = []
        if self.emitted_index < self.commit_index:
            ready.entries = self._take_committed()
        if self._reads or self._failed_reads:
            ready.reads, self._reads = self._reads, []
            ready.failed_reads, self._failed_reads = self._failed_reads, []
        ready.truncated_from, self._truncated_event = self._truncated_event, None
        if self._has_events:
            self._take_events(ready)
        return ready

    def _take_events(self, ready: Ready) -> None:
        self._has_events = False
        if self._role_event:
            self._role_event = False
            ready.role = RoleChange(self.role, self.term, self.leader)
        if self._membership_event:
            self._membership_event = False
            index, configuration = self.configurations.index, self.configuration
            ready.membership = MembershipEvent(configuration, index, self.is_configuration_committed)
        if self._snapshots:
            ready.snapshots, self._snapshots = self._snapshots, []
        if self._is_installed:
            assert self.installing is not None
            self._is_installed = False
            ready.installed, self.installing = self.installing, None
            self.applied_index = ready.installed.index

    def _drop_pending_work(self) -> None:
        """P9: after a failed write, drop all pending writes, messages and applies. Only failures are still reported."""
        self._messages, self._messages_after = [], []
        self._entries, self._truncate_from, self._reset = [], None, None
        self._hard_state = HardState(self.term, self.vote, self.commit_index)
        self.emitted_index = self.commit_index

    def _needs_hard_state(self) -> bool:
        return self._hard_state.term != self.term or self._hard_state.vote != self.vote

    def _take_persist_task(self) -> PersistTask | None:
        needs_hard_state = self._needs_hard_state()
        is_waiting = bool(self._messages_after and self._outstanding)
        reset = self._reset
        if not (needs_hard_state or self._entries or self._truncate_from is not None or is_waiting or reset):
            return None
        hard_state = None
        if needs_hard_state or self._entries or reset:
            hard_state = self._hard_state = HardState(self.term, self.vote, self.commit_index)
        mark = LogMark(self.term, self.log.last_index)
        self._handed_index = mark.last_index
        self._outstanding.append(
            OutstandingPersist(mark, self._hard_state, mark.last_index, has_reset=reset is not None)
        )
        task = PersistTask(hard_state, self._truncate_from, tuple(self._entries), self._messages_after, mark, reset)
        self._truncate_from = self._reset = None
        self._entries = []
        self._messages_after = []
        return task

    def last_applicable_index(self) -> Index:
        """Return the last index that may be applied. P7: applied <= durable, always."""
        return min(self.commit_index, self.durable_index)

    def _can_emit_entries(self) -> bool:
        """Return whether there are entries to apply, and at most one earlier batch is still being applied."""
        return self.emitted_index < self.last_applicable_index() and self.applied_index >= self._emitted_before

    def _take_committed(self) -> list[Entry]:
        if not self._can_emit_entries():
            return []
        entries = self.log.entries(Index(self.emitted_index + 1), self.last_applicable_index(), APPLY_BYTES_MAX)
        if self.applied_index >= self.emitted_index:
            self._appended_bytes = 0
        else:
            self._appended_bytes += sum([len(entry.payload) for entry in entries])
            if self._appended_bytes > APPENDED_BYTES_MAX:
                self._emitted_before = self.emitted_index
        self.emitted_index = entries[-1].index
        return entries
