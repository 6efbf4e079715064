"""Tracks proposed commands: first queued for the next cycle, then in flight until their entry is applied.

A waiter is resolved exactly once, with the Outcome of its command or with an error that states the true outcome.
Stepping down resolves no waiter. If an entry of the same term is applied at the proposal's index, that is its result.
If an entry of another term is applied there, the command will never be applied. A truncation proves nothing, because
with five nodes the entry can still be committed by another leader.

Commands that take long to apply enter the log in order and only a few at a time, so other writes to the group never
wait behind many of them. Other commands overtake them in the queue. Only the chunks of one bulk keep their order,
because clients expect that, of two documents with the same id or unique key, the first is the one created.

A large command stays queued until its pieces are in the log (`large_commands`). Only one such command is sent at a
time, and other commands overtake it too.

While a group's writes are paused (`GroupWriteHold`), only commands that end a multi-group transaction or claim unique
keys enter the log.

A command also waits if another writer has an advisory lock on one of its documents (a `Hold` in the `WaitTable`).
Other commands overtake it, except for the later chunks of the same bulk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, chain, compress
from operator import attrgetter, not_
from typing import Any, Final, NamedTuple

from raftdoc.errors import DeadlineExceeded, NotLeader, OutcomeUnknown, OverBudget, RaftdocError
from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId, Index, NodeId, Term
from raftdoc.limits import (
    ENTRY_BYTES_MAX,
    ENTRY_COMMANDS_MAX,
    LARGE_WAITING_BYTES_MAX,
    LONG_IN_FLIGHT_US_MAX,
    NS_PER_US,
    PIECE_BYTES,
    PROPOSALS_WAITING_MAX,
)
from raftdoc.node.large_commands import UNSPLIT_PIECES_MAX, LargeCommandTransfer
from raftdoc.node.round_trips import window_factor
from raftdoc.node.wait_table import DocumentKey, Footprint, Hold, WaitTable, read_footprint
from raftdoc.node.waiters import ProposalWaiter, TracedWaiter
from raftdoc.primitives.records import FrozenRecord, Record
from raftdoc.raft.messages import Entry
from raftdoc.statemachine.commands import Op, assemble, op_of, unordered_bulk_key
from raftdoc.statemachine.commands.ops import CLAIMING_OPS, OP_OFFSET, TRANSACTION_ENDING_OPS
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.transactions.locks import BUSY

_DEADLINE_OF: Final = attrgetter("deadline_ns")
BLOCKED_MAX: Final = PROPOSALS_WAITING_MAX // 2
"""The limit on commands that wait for locked documents. The rest of the queue is reserved for unblocked commands."""
FOLLOWED_COMMIT_BYTES_MAX: Final = 32 * 1024
"""The size limit for a commit that the commands blocked by its locks may directly follow into the log.

Recognising a commit requires decoding it, and decoding a larger command would delay the cycle.
"""


class QueuedCommandInfo(NamedTuple):
    """Cached facts about a queued command. Decoding hundreds again in each cycle would block the loop."""

    effort: int
    bulk: tuple[str, str | None] | None


class Proposal(Record, eq=False):
    command: bytes
    waiter: ProposalWaiter
    deadline_ns: int
    ticket: str = ""
    """Identifies the writer, so that the writer's own advisory document locks do not block this command."""
    request: Any = None
    """The `admission.AdmittedRequest` that has sent the command on this node, if any."""
    deferral: QueuedCommandInfo | None = None
    footprint: Footprint | None = None
    blockers: list[Hold] | None = None
    """The advisory locks that this command is waiting or has waited for. None if it has never been blocked."""
    is_blocked: bool = False
    wait_error: RaftdocError | None = None
    """The error with which the command is rejected if it is still blocked. Set when its wait has timed out."""

    def read_footprint(self) -> Footprint:
        if self.footprint is None:
            self.footprint = read_footprint(self.command)
        return self.footprint


class GroupWriteHold(NamedTuple):
    """Briefly pauses the writes of a group: they stay queued instead of entering the log.

    Used while a consistent snapshot is taken (`raftdoc.database.snapshots`), and to throttle writes during a split
    (`raftdoc.database.resharding.backpressure`).
    """

    name: str
    """The name of the consistent snapshot or the split that the hold is for."""
    term: Term
    """The term in which this node led the group when the hold began."""
    vote: Outcome = Outcome(BUSY)
    """The response to a PREPARE. Its sender may have locks in other groups, for which the hold's owner is waiting."""


class ProposalBatch(FrozenRecord, frozen=True):
    """The proposals that share one log entry."""

    term: Term
    index: Index
    proposals: list[Proposal]
    deadline_ns: int
    """The earliest deadline of these proposals."""
    byte_count: int
    effort: int = 0
    """The estimated effort to apply the entry, or 0 if it is small."""


@dataclass(slots=True)
class ProposalQueue:
    """The queued and the in-flight proposals of one group."""

    group: GroupId
    piece_bytes: int = PIECE_BYTES
    queued: list[Proposal] = field(default_factory=list)
    is_due: bool = False
    """True if the next cycle should propose the queued commands."""
    in_flight: deque[ProposalBatch] = field(default_factory=deque)
    waiting_count: int = 0
    in_flight_bytes: int = 0
    in_flight_effort: int = 0
    """The total estimated effort of the in-flight commands that take long to apply."""
    round_trip_ns: int = 0
    """The time to reach a quorum in other regions, or 0. What is on its way there needs room in the windows too."""
    added_count: int = 0
    """The number of commands added since this replica was created."""
    hold: GroupWriteHold | None = None
    waits: WaitTable = field(init=False)
    blocked_count: int = 0
    """The number of queued commands that were waiting for locked documents when `check_holds` last ran."""
    has_large: bool = False
    """True if a large command may be queued."""
    sending: LargeCommandTransfer | None = None
    """The queued large command whose pieces are being proposed."""
    traced: list[tuple[Index, TracedWaiter]] = field(default_factory=list)
    """The traced proposals whose entries are not committed yet, with the index of each entry."""

    def __post_init__(self) -> None:
        self.waits = WaitTable(self.group)

    def add(self, proposal: Proposal, *, is_urgent: bool = True) -> None:
        """Queue a command. One that is not urgent waits until another command or a tick makes the queue due."""
        self.is_due |= is_urgent
        self.queued.append(proposal)
        self.waiting_count += 1
        self.added_count += 1
        if len(proposal.command) > UNSPLIT_PIECES_MAX * self.piece_bytes:
            self.has_large = True

    def choose_large_command(self, term: Term | None) -> LargeCommandTransfer | None:
        """Return the large command whose pieces to propose now. Reject large commands that exceed the queue's budget.

        `term` is the term in which this node leads. If it is None, pieces cannot be used, and all commands are proposed
        whole.
        """
        large = [proposal for proposal in self.queued if self._is_large(proposal.command)]
        # Sort the commands that wait for a locked document to the end. Otherwise they could use up the byte budget or
        # be sent first. Either would delay the lock owner's command, which is the command that they are waiting for.
        large.sort(key=attrgetter("is_blocked"))
        for proposal, byte_count in zip(large, accumulate([len(each.command) for each in large]), strict=True):
            if byte_count > LARGE_WAITING_BYTES_MAX:
                self._reject_queued(proposal, OverBudget(f"too many large writes wait in group {self.group}"))
        self.has_large = bool(large)
        self._cancel_orphaned_transfer()
        if self.sending is not None and any(each.is_blocked and each.waiter is self.sending.waiter for each in large):
            self.sending = None
        if term is None or not large or large[0].is_blocked:
            self.sending = None
        elif self.sending is None or self.sending.term != term:
            self.sending = LargeCommandTransfer(
                large[0].command, large[0].waiter, term, self.piece_bytes, window_factor(self.round_trip_ns)
            )
        return self.sending if self.hold is None else None

    def advance_large_command(self, applied_index: Index) -> None:
        """Record that entries up to an index are applied, so that the next cycle proposes what was waiting for them."""
        if self.sending is not None:
            self.sending.on_applied(applied_index)
        self.is_due = bool(self.queued)

    def reject_large_command(self, sending: LargeCommandTransfer, error: RaftdocError) -> None:
        """Fail a large command because the core has rejected one of its pieces."""
        self._reject_queued(next(each for each in self.queued if each.waiter is sending.waiter), error)

    def reject_unless(self, is_allowed: Callable[[bytes], bool], error: RaftdocError) -> None:
        """Fail the queued commands that are not allowed."""
        allowed = [is_allowed(proposal.command) for proposal in self.queued]
        refused = [*compress(self.queued, map(not_, allowed))]
        self.queued = [*compress(self.queued, allowed)]
        self._cancel_orphaned_transfer()
        self.reject(refused, error)

    def entry_commands(self, proposals: list[Proposal]) -> list[bytes]:
        """Return the commands to put into the entry for proposals returned by `take_batches`.

        A large command whose pieces are all applied is replaced by an ASSEMBLE.
        """
        sending = self.sending
        if sending is not None and len(proposals) == 1 and proposals[0].waiter is sending.waiter:
            self.sending = None
            if sending.is_complete:
                return [assemble(len(sending.command))]
        return [proposal.command for proposal in proposals]

    def take_batches(
        self,
        weigh: Callable[[bytes], int] = len,
        estimate: Callable[[bytes], int] | None = None,
        bytes_max: int | None = None,
    ) -> list[list[Proposal]]:
        """Dequeue the proposals that may enter the log now, split into one list per entry.

        `estimate` returns the effort of a command that takes long to apply, and 0 for any other. Only a limited amount
        of such effort is dequeued. If `bytes_max` is given, the entry that reaches this size is the last one.
        """
        queued, self.queued = self.queued, []
        self.is_due = False
        held: list[Proposal] = []
        blocked = [proposal for proposal in queued if proposal.is_blocked] if self.blocked_count else []
        if blocked:
            queued = [proposal for proposal in queued if not proposal.is_blocked]
        if self.hold is not None:
            queued, held = self._partition_by_group_hold(queued, self.hold)
        elif self.sending is not None and estimate is not None:
            queued, held = self._partition_by_large_command(queued, self.sending, estimate)
            weigh = partial(self._weigh_isolating_large, weigh)
        if estimate is not None:
            queued = self._throttle_long_commands(queued, estimate)
        if blocked:
            following, blocked = self._partition_by_commits(blocked, queued, estimate)
            queued += following
        self.queued += held
        self.queued += blocked
        batches = split_into_batches(queued, weigh) if queued else []
        return batches if bytes_max is None else self._requeue_excess(batches, bytes_max)

    def _partition_by_commits(
        self, blocked: list[Proposal], taken: list[Proposal], estimate: Callable[[bytes], int] | None
    ) -> tuple[list[Proposal], list[Proposal]]:
        """Split `blocked` into the proposals that wait only for commits in `taken`, and those that must keep waiting.

        `taken` has the proposals that are about to enter the log. A proposal that waits only for these commits can
        enter the log right after them. If it waited until the locks are released, it would need a log entry of its own,
        and the next lock owner would have to wait for that entry.
        """
        short = [each for each in taken if each.ticket and len(each.command) <= FOLLOWED_COMMIT_BYTES_MAX]
        committing = {each.ticket for each in short if each.read_footprint().is_commit}
        if not committing:
            return [], blocked
        following, waiting = list[Proposal](), list[Proposal]()
        for proposal in blocked:
            # Keep bulk chunks, large commands and slow commands waiting: `take_batches` has special rules for them.
            is_plain = proposal.read_footprint().bulk is None and not self._is_large(proposal.command)
            is_free = is_plain and all(hold.ticket in committing for hold in self._find_blockers(proposal))
            if is_free and not (estimate and estimate(proposal.command)):
                proposal.is_blocked = False
                following.append(proposal)
            else:
                waiting.append(proposal)
        self.blocked_count = len(waiting)
        return following, waiting

    def _requeue_excess(self, batches: list[list[Proposal]], bytes_max: int) -> list[list[Proposal]]:
        """Return the batches up to the one that reaches `bytes_max`. The others go back to the head of the queue."""
        for count, batch in enumerate(batches[:-1], 1):
            bytes_max -= sum([len(proposal.command) for proposal in batch])
            if bytes_max <= 0:
                self.queued[:0] = chain.from_iterable(batches[count:])
                self.is_due = True
                return batches[:count]
        return batches

    def release_hold(self, hold: GroupWriteHold) -> None:
        """Release a hold, unless a later hold has replaced it."""
        if self.hold is hold:
            self.hold = None
            self.is_due = bool(self.queued)

    def _partition_by_group_hold(
        self, queued: list[Proposal], hold: GroupWriteHold
    ) -> tuple[list[Proposal], list[Proposal]]:
        """Return the proposals that may enter the log despite a hold, and those that must wait for its release."""
        taken, held = [], []
        for proposal in queued:
            op = op_of(proposal.command)
            # The hold's owner waits for open transactions to end, so the commands that end them must pass. A FREEZE
            # overtakes the writes that its split holds back, so that those writes need not be copied.
            if op in TRANSACTION_ENDING_OPS or op in CLAIMING_OPS or op == Op.FREEZE:
                taken.append(proposal)
            elif op == Op.PREPARE:
                self._respond_without_proposing(proposal, hold.vote)
            else:
                held.append(proposal)
        return taken, held

    def check_holds(self) -> None:
        """Mark the queued commands that must wait for an advisory document lock. Reject those that may not wait."""
        queued, self.queued, self.blocked_count = self.queued, [], 0
        waiting_bulks: dict[tuple[str, str | None] | None, list[Hold]] = {}
        for proposal in queued:
            blockers = self._find_blockers(proposal)
            bulk = None if proposal.footprint is None else proposal.footprint.bulk
            blockers = blockers or waiting_bulks.get(bulk, [])
            proposal.is_blocked = bool(blockers)
            if not blockers:
                proposal.wait_error = None
                self.queued.append(proposal)
            elif self._block(proposal, blockers):
                self.queued.append(proposal)
                self.blocked_count += 1
                if bulk is not None:
                    waiting_bulks[bulk] = blockers
        if self.sending is not None:
            self._cancel_orphaned_transfer()

    def _find_blockers(self, proposal: Proposal) -> list[Hold]:
        ticket, found = proposal.ticket, proposal.blockers
        if found is not None and (left := [hold for hold in found if hold.delays_command(ticket)]):
            return left
        # `read_footprint` decodes the command, so call it only if another writer has a lock in this group.
        has_rival = self.waits.has_rival(ticket)
        blockers = self.waits.find_blockers(proposal.read_footprint(), ticket) if has_rival else []
        if found is not None:
            # A command that is already waiting ignores locks that were granted after it arrived. The exception is a new
            # lock of the transaction that blocked the command, if that transaction was retried and wrote the document
            # again.
            return [hold for hold in blockers if hold.is_open and hold.ticket in [each.ticket for each in found]]
        if ticket and self.waits.leases:
            self.waits.on_holder_command(ticket, blockers)
        return blockers

    def _block(self, proposal: Proposal, blockers: list[Hold]) -> bool:
        """Make a command wait for the advisory locks in `blockers`, or reject it. Return whether it waits."""
        # A two-phase commit must not wait with its locks in other groups, which the holder may need.
        if proposal.read_footprint().is_decision:
            # Safety: not BUSY. LOCKED tells the coordinator that an earlier copy of the DECIDE may have committed.
            self._respond_without_proposing(proposal, Outcome(LOCKED))
        elif op_of(proposal.command) == Op.PREPARE:
            self._respond_without_proposing(proposal, Outcome(BUSY))
        elif proposal.wait_error is not None:
            self.reject([proposal], proposal.wait_error)
        elif self.blocked_count >= BLOCKED_MAX:
            self.reject([proposal], OverBudget(f"{BLOCKED_MAX} writes wait for held documents in group {self.group}"))
        else:
            if proposal.blockers is None:
                proposal.blockers = blockers
                blockers[0].on_block(blockers, self.group, proposal)
            return True
        return False

    def find_writes_ahead(self, documents: set[DocumentKey], ticket: str) -> list[Footprint]:
        """Return the pending writes to `documents` that a newly granted lock does not block.

        A write is not blocked if it is already in the log, or was already waiting before the lock was granted. `ticket`
        identifies the lock's owner.
        """
        ahead = [proposal for batch in self.in_flight for proposal in batch.proposals]
        ahead += [
            proposal
            for proposal in self.queued
            if proposal.blockers and not any(hold.ticket == ticket and hold.is_granted for hold in proposal.blockers)
        ]
        return [each for each in map(Proposal.read_footprint, ahead) if not documents.isdisjoint(each.written)]

    def _respond_without_proposing(self, proposal: Proposal, outcome: Outcome) -> None:
        self.waiting_count -= 1
        if not proposal.waiter.done():
            proposal.waiter.set_result(outcome)

    def _partition_by_large_command(
        self, queued: list[Proposal], sending: LargeCommandTransfer, estimate: Callable[[bytes], int]
    ) -> tuple[list[Proposal], list[Proposal]]:
        """Return the proposals that may enter the log, and those that must wait.

        A large command waits until all its pieces are applied, and so do the later chunks of its bulk.
        """
        taken, held = [], []
        waiting_bulks = set[tuple[str, str | None]]()
        ready = sending.waiter if sending.is_complete else None
        for proposal in queued:
            command, deferral = proposal.command, proposal.deferral
            waits = self._is_large(command) and proposal.waiter is not ready
            if waits or waiting_bulks:
                bulk = unordered_bulk_key(command) if deferral is None else deferral.bulk
                if waits or bulk in waiting_bulks:
                    proposal.deferral = deferral or QueuedCommandInfo(estimate(command), bulk)
                    held.append(proposal)
                    if bulk is not None:
                        waiting_bulks.add(bulk)
                    continue
            taken.append(proposal)
        return taken, held

    def _weigh_isolating_large(self, weigh: Callable[[bytes], int], command: bytes) -> int:
        """Return a command's weight, such that a large command gets its own entry, as an ASSEMBLE requires."""
        return ENTRY_BYTES_MAX if self._is_large(command) else weigh(command)

    def _is_large(self, command: bytes) -> bool:
        if len(command) <= UNSPLIT_PIECES_MAX * self.piece_bytes:
            return False
        # A PREPARE is never split into pieces: every hold rejects the queued PREPAREs, so a slow one might starve. A
        # fenced command always counts as large, because inspecting it would copy it.
        return command[OP_OFFSET] == Op.FENCED or op_of(command) != Op.PREPARE

    def _reject_queued(self, proposal: Proposal, error: RaftdocError) -> None:
        self.queued = [each for each in self.queued if each is not proposal]
        self._cancel_orphaned_transfer()
        self.reject([proposal], error)

    def _cancel_orphaned_transfer(self) -> None:
        """Stop sending a command that has left the queue."""
        if self.sending is not None and not any(each.waiter is self.sending.waiter for each in self.queued):
            self.sending = None

    def _throttle_long_commands(self, queued: list[Proposal], estimate: Callable[[bytes], int]) -> list[Proposal]:
        """Return the proposals that may enter the log now.

        The others stay queued in order until an entry is applied. Every slow command gets its estimate in `deferral`.
        """
        taken = []
        under_way = self.in_flight_effort
        effort_max = LONG_IN_FLIGHT_US_MAX + self.round_trip_ns // NS_PER_US
        waiting_bulks = set()
        for proposal in queued:
            if proposal.deferral is not None and self.queued:
                effort, bulk = proposal.deferral
            # Re-estimate the first waiting command, because the commands before it have changed the data.
            elif (effort := estimate(proposal.command)) or self.queued:
                bulk = unordered_bulk_key(proposal.command)
            else:
                proposal.deferral = None
                taken.append(proposal)
                continue
            is_too_long = effort and (self.queued or (under_way and under_way + effort > effort_max))
            if is_too_long or (bulk is not None and bulk in waiting_bulks):
                proposal.deferral = proposal.deferral or QueuedCommandInfo(effort, bulk)
                self.queued.append(proposal)
                waiting_bulks.add(bulk)
            else:
                proposal.deferral = QueuedCommandInfo(effort, bulk) if effort else None
                taken.append(proposal)
                under_way += effort
        return taken

    def record_in_flight(
        self, term: Term, index: Index, proposals: list[Proposal], byte_count: int, effort: int = 0
    ) -> None:
        """Store the proposals of one entry that the core has accepted."""
        deadline_ns = min(map(_DEADLINE_OF, proposals))
        self.in_flight.append(ProposalBatch(term, index, proposals, deadline_ns, byte_count, effort))
        self.in_flight_bytes += byte_count
        self.in_flight_effort += effort
        for proposal in proposals:
            if type(proposal.waiter) is TracedWaiter:
                proposal.waiter.on_proposed()
                self.traced.append((index, proposal.waiter))

    def on_committed(self, commit_index: Index) -> None:
        """End the commit phase of the traced proposals up to an index."""
        for index, waiter in self.traced:
            if index <= commit_index:
                waiter.on_committed()
        self.traced = [(index, waiter) for index, waiter in self.traced if index > commit_index]

    def reject(self, proposals: list[Proposal], error: RaftdocError) -> None:
        """Fail proposals that never reached the log."""
        self.waiting_count -= len(proposals)
        fail_proposals(proposals, error)

    def on_entry_applied(self, entry: Entry, outcomes: list[Outcome], leader: NodeId | None) -> None:
        """Resolve the waiters of the proposals that an applied entry decides."""
        in_flight = self.in_flight
        while in_flight and in_flight[0].index <= entry.index:
            batch = in_flight.popleft()
            if batch.index == entry.index and batch.term == entry.term:
                self._untrack_batch(batch)
                assert len(outcomes) == len(batch.proposals), (entry.index, len(outcomes), len(batch.proposals))
                for proposal, outcome in zip(batch.proposals, outcomes, strict=True):
                    if not proposal.waiter.done():
                        # The revision contains the plain entry index only in an old database. Otherwise add the index
                        # explicitly.
                        is_told = outcome.revision >> REVISION_ORDINAL_BITS == entry.index
                        told = outcome if is_told else outcome.with_entry_index(entry.index)
                        proposal.waiter.set_result(told)
            else:
                self._fail_batch(batch, NotLeader(self.group, leader))

    def on_log_truncated(self, index: Index) -> None:
        """Fail the proposals at or after `index`, whose entries this node has discarded.

        Their outcome is unknown, because another node may still commit them.
        """
        while self.in_flight and self.in_flight[-1].index >= index:
            error = OutcomeUnknown("a new leader replaced the entry on this node; another node may still have it")
            self._fail_batch(self.in_flight.pop(), error)

    def on_snapshot_installed(self, index: Index) -> None:
        """Fail the proposals up to `index` with an unknown outcome, because a snapshot has replaced their entries."""
        while self.in_flight and self.in_flight[0].index <= index:
            error = OutcomeUnknown("a snapshot replaced the entry; it may or may not contain the write")
            self._fail_batch(self.in_flight.popleft(), error)

    def expire(self, now_ns: int) -> None:
        """Fail the proposals whose deadline has passed."""
        if self.queued:
            self._expire_queued(now_ns)
        for batch in self.in_flight:
            if batch.deadline_ns <= now_ns:
                for proposal in batch.proposals:
                    if proposal.deadline_ns <= now_ns and not proposal.waiter.done():
                        error = DeadlineExceeded("the write was not committed in time", outcome="unknown")
                        proposal.waiter.set_exception(error)

    def close(self, error: RaftdocError) -> None:
        """Fail all proposals, because this node is stopping or the group is gone."""
        self.reject(self.queued, error)
        self.queued = []
        self.is_due = False
        while self.in_flight:
            unknown = OutcomeUnknown(f"the write was in progress when this node gave it up: {error.detail}")
            self._fail_batch(self.in_flight.popleft(), unknown)

    def _expire_queued(self, now_ns: int) -> None:
        expired = [proposal for proposal in self.queued if proposal.deadline_ns <= now_ns]
        if expired:
            self.queued = [proposal for proposal in self.queued if proposal.deadline_ns > now_ns]
            self.is_due = self.is_due and bool(self.queued)
            self._cancel_orphaned_transfer()
            self.reject(expired, DeadlineExceeded("the deadline passed before the write was proposed"))

    def _untrack_batch(self, batch: ProposalBatch) -> None:
        self.waiting_count -= len(batch.proposals)
        self.in_flight_bytes -= batch.byte_count
        if batch.effort:
            self.in_flight_effort -= batch.effort
            self.is_due = bool(self.queued)

    def _fail_batch(self, batch: ProposalBatch, error: RaftdocError) -> None:
        self._untrack_batch(batch)
        for proposal in batch.proposals:
            if not proposal.waiter.done():
                proposal.waiter.set_exception(error.copy())


def fail_proposals(proposals: list[Proposal], error: RaftdocError) -> None:
    for proposal in proposals:
        if not proposal.waiter.done():
            proposal.waiter.set_exception(error.copy())


def split_into_batches(proposals: list[Proposal], weigh: Callable[[bytes], int] = len) -> list[list[Proposal]]:
    """Split a non-empty list of proposals into one list per entry, limited by count and by weight in bytes."""
    if len(proposals) == 1:
        return [proposals]
    sizes = [weigh(proposal.command) for proposal in proposals]
    if len(sizes) <= ENTRY_COMMANDS_MAX and sum(sizes) <= ENTRY_BYTES_MAX:
        return [proposals]
    batches: list[list[Proposal]] = []
    start = byte_count = 0
    for position, size in enumerate(sizes):
        if position > start and (position - start >= ENTRY_COMMANDS_MAX or byte_count + size > ENTRY_BYTES_MAX):
            batches.append(proposals[start:position])
            start, byte_count = position, 0
        byte_count += size
    batches.append(proposals[start:])
    return batches
