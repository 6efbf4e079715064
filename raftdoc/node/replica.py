"""This node's member of one group: its Raft core, its state machine, and the requests that wait for them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import InitVar, dataclass, field
from typing import Protocol

from raftdoc.errors import DiskFull, NoLeader, NotHosted, NotLeader, OverBudget, RaftdocError, Unavailable
from raftdoc.ids import CATALOG_GROUP, NO_INDEX, GroupId, Incarnation, Index
from raftdoc.limits import APPLY_REST_MS, DIGEST_INTERVAL_ENTRIES, NS_PER_MS, NS_PER_US, PIECE_BYTES
from raftdoc.node.cluster_clock import CommitTimes
from raftdoc.node.health import HealthVerdict
from raftdoc.node.proposals import ProposalQueue
from raftdoc.node.reads import PendingReads
from raftdoc.raft import Raft, Ready, Rejection, RejectReason, Role, RoleChange
from raftdoc.raft.messages import Entry
from raftdoc.statemachine.commands import encode_batch
from raftdoc.statemachine.effort import UNLIMITED_EFFORT, EffortExceeded
from raftdoc.statemachine.outcome import IdempotencyUsage, Outcome
from raftdoc.storage.engine import EngineBusy, UncachedKeys

APPLY_BYTES_MAX = 128 * 1024
"""Payload bytes per apply call: about 300 small documents, which take 2-3 ms."""

APPLY_COST_US = 40
LEADER_COST_US = 100
READ_COST_US = 60
COST_NS_PER_BYTE = 30
"""Estimated CPU costs: of applying a command, of leading it (on top of that), of a read, and of each command byte."""

SPECULATION_BYTES_MAX = 16 * 1024
"""The largest entry that is computed before it is committed. Computing a larger one would delay a lone write."""

SMALL_ENTRIES_BYTES_MAX = 16 * 1024
"""In-flight entries count as small up to this total size, which is about 40 commands.

Beyond that size, the fixed cost of an entry no longer matters, and bulks need several entries in flight to keep the
disks and links busy.
"""

DISK_FULL_LAG_MESSAGE = "the disk of this node is full, so it lacks the newest writes: ask another node"


class StateMachine(Protocol):
    """The interface of a deterministic state machine: the same entries always produce the same bytes."""

    @property
    def applied_index(self) -> Index: ...

    @property
    def log_time_ms(self) -> int:
        """The log time of the last applied entry."""

    @property
    def state_format(self) -> int:
        """The format version of the state. A node must support it to receive the state as a snapshot."""

    @property
    def document_bytes(self) -> int:
        """The size of all documents."""

    @property
    def idempotency_usage(self) -> IdempotencyUsage:
        """How much of the limits for stored idempotency keys is in use."""

    def digest(self) -> dict[str, str]:
        """Return the digests of the state by name: equal on all replicas after the same entries."""

    def apply(self, entries: Sequence[Entry], effort_max: int = ...) -> list[list[Outcome]]:
        """Apply a non-empty prefix of the entries in one engine batch. Return the command outcomes of each one applied.

        `effort_max` lowers the effort that one entry may take on the event loop.

        Raises:
            EngineBusy: nothing was written and nothing changed in memory. Call again later.
            EffortExceeded: nothing changed either. Call `compute_next_entry` for the first entry off the event loop,
                then call again.
        """

    def compute_next_entry(self, entry: Entry) -> None:
        """Compute the effect of the entry after applied_index, however long it takes, for `apply` to use.

        Runs in a thread. Until it returns, the machine may only be read.
        """

    def command_weight(self, command: bytes) -> int:
        """Return a command's weight in bytes, which decides how entries are split. It can exceed the command's size."""

    def estimate_apply_us(self, command: bytes) -> int:
        """Return the estimated apply time in microseconds of a command that takes long to apply, or 0 for any other."""

    def find_uncached_for_entries(self, entries: Iterable[Entry]) -> UncachedKeys | None:
        """Return the keys to prefetch before these entries are applied, or None."""

    def speculate_entry(self, entry: Entry) -> None:
        """Speculatively compute the effect of the entry after applied_index.

        The entry may never be committed, so the result must stay invisible.
        """


@dataclass(slots=True, eq=False, repr=False)
class Replica:
    """One group's replica on this node. Only the cycle changes its state, and no method awaits."""

    group: GroupId
    incarnation: Incarnation
    core: Raft
    machine: StateMachine
    piece_bytes: InitVar[int] = PIECE_BYTES
    proposals: ProposalQueue = field(init=False)
    reads: PendingReads = field(default_factory=PendingReads)
    to_apply: deque[Entry] = field(default_factory=deque)
    logged_role: RoleChange | None = None
    """The last role that was logged. The core repeats its role in every pre-vote round, but it is logged only once."""
    rests_until_ns: int = 0
    """After catching up, the replica batches new entries until this time, unless a request is waiting."""
    stays_fresh_until_ns: int = 0
    """Until this time, the replica expects stale reads, so it does not delay apply by SATURATED_APPLY_REST_MS."""
    is_busy: bool = False
    """True if the engine rejected the last apply. The next tick retries."""
    is_working_out: bool = False
    """True while a thread computes the next entry, which takes long. Nothing is applied until it has finished."""
    prefetching: list[Index] = field(default_factory=list)
    """The first entry of each running prefetch. Apply stops before the lowest of them."""
    due_ns: int = 0
    """Ticks before this time are skipped, so an idle group costs one comparison. Only a cycle can make it earlier."""
    durable_applied_index: Index = field(init=False)
    digest_taken: tuple[Index, dict[str, str]] | None = None
    """The (index, digest) of the last sample, until it is sent to the peers."""
    applied_bytes: int = 0
    applied_entries: int = 0
    """The payload bytes and the number of entries applied since this node started."""
    applied_us: int = 0
    served_us: int = 0
    """Estimated CPU time since this node started: for applying entries, and for serving clients."""
    matched_everywhere: Index = NO_INDEX
    """Every member is known to hold the log durably up to here."""
    commit_times: CommitTimes | None = None
    """The cluster clock's time at each advance of the commit index. None unless the database is sharded."""
    is_parked: bool = False
    """The node does not tick this replica: see `quiescent_groups`."""
    quiesced_index: Index = NO_INDEX
    """The applied index at which the replica last became quiescent."""
    woke_ns: int | None = None
    """When the replica was last unparked, or None if it has never been parked."""
    used_ns: int = 0
    seen_served_us: int = 0
    """When the group was last seen in use, and `served_us` at that time. Ticks sample this, so requests pay nothing."""

    def __post_init__(self, piece_bytes: int) -> None:
        self.proposals = ProposalQueue(self.group, piece_bytes)
        self.durable_applied_index = self.machine.applied_index

    @property
    def has_waiters(self) -> bool:
        return bool(self.proposals.waiting_count or self.reads.waiting_count)

    @property
    def is_leader(self) -> bool:
        return self.core.role is Role.LEADER

    @property
    def is_committing_small_entries(self) -> bool:
        """Whether this leader is waiting for a quorum in its own region to store a few small entries."""
        proposals = self.proposals
        if not proposals.in_flight or proposals.in_flight_bytes > SMALL_ENTRIES_BYTES_MAX or proposals.round_trip_ns:
            return False
        return self.is_leader and self.core.commit_index < proposals.in_flight[-1].index

    def can_serve_lease_read(self, now_ns: int) -> bool:
        """Return whether the lease allows a linearizable read to be served from the current state."""
        return self.core.is_lease_valid(now_ns) and self.machine.applied_index >= self.core.commit_index

    def handle_ready(self, ready: Ready) -> None:
        """Handle the parts of a Ready that concern waiters and the state machine.

        The node handles messages and persistence.
        """
        if ready.truncated_from is not None:
            self.proposals.on_log_truncated(ready.truncated_from)
        if ready.entries:
            self.to_apply.extend(ready.entries)
            if self.proposals.traced:
                self.proposals.on_committed(ready.entries[-1].index)
        for context, index in ready.reads:
            self._confirm_or_fail_reads(context, index)
        if ready.failed_reads:
            error = NoLeader(f"group {self.group} has no leader that a quorum confirms", retry_after_ms=100)
            for context in ready.failed_reads:
                self.reads.on_failed(context, error)
        if ready.reads:
            self.reads.on_applied(self.machine.applied_index)

    def propose(self, wall_ms: int, now_ns: int, level: int, bytes_max: int | None = None) -> None:
        """Pass the queued commands to the core: as one entry, or more if the limits of an entry are reached.

        `level` is the cluster version as this node knows it. The commands are applied at that version.
        `bytes_max` leaves the commands after the entry that reaches this size in the queue.
        """
        if self.proposals.waits.holds or self.proposals.blocked_count:
            self.proposals.check_holds()
        if self.proposals.has_large:
            self._propose_pieces(wall_ms, now_ns, level)
        estimate = self.machine.estimate_apply_us if self.is_leader else None
        for proposals in self.proposals.take_batches(self.machine.command_weight, estimate, bytes_max):
            payload = encode_batch(self.proposals.entry_commands(proposals), level)
            taken = self.core.propose(payload, wall_ms, now_ns)
            self.served_us += len(proposals) * LEADER_COST_US
            if isinstance(taken, Rejection):
                self.proposals.reject(proposals, self._rejection_to_error(taken))
            else:
                # A command that takes long to apply always has its own entry.
                info = proposals[0].deferral if len(proposals) == 1 else None
                self.proposals.record_in_flight(*taken, proposals, len(payload), 0 if info is None else info.effort)

    def _propose_pieces(self, wall_ms: int, now_ns: int, level: int) -> None:
        """Pass the next pieces of a large command to the core, each as an entry."""
        has_pieces = self.is_leader and self.group != CATALOG_GROUP
        sending = self.proposals.choose_large_command(self.core.term if has_pieces else None)
        while sending is not None and (piece := sending.next_piece()) is not None:
            taken = self.core.propose(encode_batch([piece], level), wall_ms, now_ns)
            if isinstance(taken, Rejection):
                self.proposals.reject_large_command(sending, self._rejection_to_error(taken))
                return
            sending.on_piece_proposed(taken[1])

    def request_read_index(self, context: int, now_ns: int) -> None:
        """Request a read index for all queued reads, under one context."""
        self.reads.assign_context(context, now_ns)
        self.core.request_read_index(context, now_ns)

    def confirm_reads(self, context: int, index: Index) -> bool:
        """Let the reads of a context proceed once `index` is applied.

        Return whether no confirmed read is left waiting.
        """
        self._confirm_or_fail_reads(context, index)
        self.reads.on_applied(self.machine.applied_index)
        return not self.reads.applying

    def _confirm_or_fail_reads(self, context: int, index: Index) -> None:
        if error := self.disk_full_error(index):
            self.reads.on_failed(context, error)
        else:
            self.reads.on_confirmed(context, index)

    def disk_full_error(self, index: Index) -> Unavailable | None:
        """Return an error if a full disk keeps this replica from reaching `index`, else None.

        The read would otherwise wait until its deadline, and leave its client no time to try another node.
        """
        if not self.core.is_blocked_by_full_disk(index):
            return None
        return Unavailable(DISK_FULL_LAG_MESSAGE, retry_after_ms=100)

    def on_health_verdict(self, verdict: HealthVerdict, now_ns: int) -> None:
        """Notify the core of clock and disk events. This does not wake the replica."""
        core = self.core
        if verdict.is_clock_suspect:
            core.on_clock_suspect(now_ns)
            self.rests_until_ns = 0
        if verdict.stall_changed is not None:
            core.on_disk_stalled(verdict.stall_changed, now_ns)
        if verdict.full_changed is not None:
            core.on_disk_full(verdict.full_changed, now_ns)

    def tick(self, verdict: HealthVerdict, now_ns: int, *, may_campaign: bool = True) -> None:
        """Tick the core, and fail the waiters whose deadline has passed."""
        core = self.core
        self.on_health_verdict(verdict, now_ns)
        if verdict.is_stopping:
            core.transfer_leadership(None, now_ns, verdict.unfit)
            may_campaign = False
        elif verdict.is_wall_clock_skewed or verdict.is_state_hung:
            core.try_transfer_leadership(verdict.unfit, now_ns)
            # Delay the campaign, but don't cancel it: this may be the only live node that has the newest entry.
            may_campaign = may_campaign and core.is_campaign_overdue(now_ns)
        core.tick(now_ns, may_campaign=may_campaign)
        self._expire_waiters(now_ns)
        self.proposals.is_due = bool(self.proposals.queued)

    def reschedule_tick(self) -> None:
        """Recompute when the next tick is due. It is due immediately if a request or an apply is waiting."""
        is_waiting = self.is_busy or self.proposals.waiting_count or self.reads.waiting_count
        self.due_ns = 0 if is_waiting else self.core.next_tick_due_ns()
        if self.to_apply:
            self.due_ns = min(self.due_ns, self.rests_until_ns)

    def speculate_next_entry(self) -> None:
        """On a leader, compute the next entry while a quorum is still storing it, to reduce its clients' latency."""
        if self.to_apply or self.is_working_out or self.prefetching:
            return
        entry = self.core.first_uncommitted_entry()
        if entry is None or entry.index != self.machine.applied_index + 1 or len(entry.payload) > SPECULATION_BYTES_MAX:
            return
        with suppress(EngineBusy, EffortExceeded):
            self.machine.speculate_entry(entry)

    def _rejection_to_error(self, rejection: Rejection) -> RaftdocError:
        if rejection.reason is RejectReason.OVER_BUDGET:
            return OverBudget(f"too many bytes wait to be committed in group {self.group}")
        if rejection.reason is RejectReason.DISK:
            return DiskFull("the leader's disk is full; it is handing over its leadership")
        if rejection.reason is RejectReason.DISK_STALLED:
            return Unavailable(
                "a write to the leader's log takes too long: its disk is slow, or its node is overloaded"
            )
        return NotLeader(self.group, rejection.leader)

    def should_apply_now(self, now_ns: int) -> bool:
        """Return whether to apply now. If no request is waiting, entries are batched for a short time first."""
        if self.is_working_out or (self.prefetching and not self._has_prefetched_entry()):
            return False
        if not self.to_apply or now_ns >= self.rests_until_ns:
            return bool(self.to_apply)
        # Apply immediately if anyone is waiting: clients of this leader or former leader, local readers, or users of
        # the catalog.
        is_waited_for = self.proposals.in_flight or self.reads.waiting_count or self.is_leader
        return bool(is_waited_for) or self.group == CATALOG_GROUP

    def _has_prefetched_entry(self) -> bool:
        return bool(self.to_apply) and self.to_apply[0].index < min(self.prefetching)

    def apply(self, now_ns: int, effort_max: int = UNLIMITED_EFFORT) -> bool:
        """Apply one slice of the committed entries and resolve its waiters. Return whether more can be applied now.

        A slice ends with the entry that reaches APPLY_BYTES_MAX, or at which a digest is due.
        """
        entries: list[Entry] = []
        byte_count = 0
        for entry in self.to_apply:
            if entries and entry.index in self.prefetching:
                break
            entries.append(entry)
            byte_count += len(entry.payload)
            if byte_count >= APPLY_BYTES_MAX or entry.index % DIGEST_INTERVAL_ENTRIES == 0:
                break
        try:
            results = self.machine.apply(entries, effort_max)
        except EngineBusy:
            self.is_busy = True
            return False
        except EffortExceeded:
            self.is_working_out = True
            return False
        while len(entries) > len(results):
            byte_count -= len(entries.pop().payload)
        if entries[-1].index % DIGEST_INTERVAL_ENTRIES == 0:
            self.digest_taken = (entries[-1].index, self.machine.digest())
        self.applied_bytes += byte_count
        self.applied_entries += len(entries)
        self.applied_us += sum(map(len, results)) * APPLY_COST_US + byte_count * COST_NS_PER_BYTE // NS_PER_US
        self._resolve_waiters(entries, results, now_ns)
        has_more = bool(self.to_apply)
        if not has_more:
            self.rests_until_ns = now_ns + APPLY_REST_MS * NS_PER_MS
        return self._has_prefetched_entry() if self.prefetching else has_more

    def apply_until(
        self, until_ns: int, now_ns: int, read_ns: Callable[[], int], effort_max: int = UNLIMITED_EFFORT
    ) -> bool:
        """Apply at least one slice, and more until `until_ns`. Return whether more can be applied now.

        If `is_working_out` is set afterwards, the caller must compute the next entry off the event loop.
        """
        while self.apply(now_ns, effort_max):
            if read_ns() >= until_ns:
                return True
        return False

    def _resolve_waiters(self, entries: list[Entry], results: list[list[Outcome]], now_ns: int) -> None:
        self.is_busy = False
        core = self.core
        # Wake the reads first. They are cheap, and would otherwise queue behind the responses to all of these writes.
        if self.reads.applying:
            self.reads.on_applied(entries[-1].index)
        for entry, outcomes in zip(entries, results, strict=True):
            self.to_apply.popleft()
            if self.proposals.in_flight:
                self.proposals.on_entry_applied(entry, outcomes, core.leader)
        if self.proposals.has_large:
            self.proposals.advance_large_command(entries[-1].index)
        core.on_applied(entries[-1].index, now_ns)

    def freeze(self) -> None:
        """Stop applying, because a snapshot is about to replace this state."""
        self.to_apply.clear()
        self.is_busy = False

    def switch_to_snapshot(self, incarnation: Incarnation, machine: StateMachine) -> None:
        """Switch to the state of an installed snapshot, which is already durable.

        The outcome of proposals in flight below its index stays unknown, because the state does not show which entries
        it contains.
        """
        self.freeze()
        self.incarnation = incarnation
        self.machine = machine
        self.is_working_out = False
        self.durable_applied_index = machine.applied_index
        self.digest_taken = None
        self.proposals.on_snapshot_installed(machine.applied_index)
        self.reads.on_applied(machine.applied_index)

    def _expire_waiters(self, now_ns: int) -> None:
        if self.proposals.waiting_count:
            self.proposals.expire(now_ns)
        if self.reads.waiting_count:
            self.reads.process_timeouts(now_ns)

    def close(self, error: RaftdocError) -> None:
        """Fail all waiting requests.

        If the replica has moved away, reads are redirected, and writes go to the leader.
        """
        self.proposals.close(NotLeader(self.group, None) if isinstance(error, NotHosted) else error)
        self.reads.close(error)
