"""Two-phase commit of a transaction across groups: prepare it in each group, then have the primary shard decide.

    coordinator = TwoPhaseCoordinator(ask, begin, now_ns, wall_ms, random)
    decided = await coordinator.commit(work, deadline_ns)

The coordinator keeps no durable state. If this process dies at any point, each group's leader asks the primary shard
for the decision, and releases the locks (`intent_resolver`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raftdoc.database.statements.commits import ON_LOOP_STEPS_MAX
from raftdoc.database.transactions.permits import find_vote_problem, obtain_missing_permits, strip_key_changes
from raftdoc.database.waits.turns import TURN_DOCUMENTS_MAX
from raftdoc.errors import DeadlineExceeded, KeyAhead, KeyExpired, KeyReused, KeysFull, QuotaExceeded, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.limits import KIB, NS_PER_MS, NS_PER_S, TRANSACTION_MS
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.routing.claims import ClaimRetryNeeded, UniqueKeyClaimer
from raftdoc.routing.fan_out import SpawnTask, fan_out, fan_out_best_effort
from raftdoc.routing.outcomes import check_conclusive, check_outcome
from raftdoc.statemachine import commands
from raftdoc.statemachine.claims.ledger import UNCLAIMED
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.commands.transactions import Verdict
from raftdoc.statemachine.fencing.output_leases import LEASE_LOST
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.shards.service import MOVED
from raftdoc.statemachine.transactions.handlers import CONFLICT
from raftdoc.statemachine.transactions.locks import BUSY
from raftdoc.statemachine.transactions.prepare import ABORTED, KEEPS_HISTORY, select_first_error
from raftdoc.statemachine.transactions.transaction_limits import SMALL_LIMITS

CommandSender: TypeAlias = Callable[[GroupId, bytes, int], Awaitable[Outcome]]
"""`ask(group, command, deadline_ns)` sends an idempotent command to a group, and returns its outcome."""

FINISH_TIMEOUT_MS: Final = 5_000
FORGET_AFTER_S: Final = 0.1
UNRECORDED_DECISION_CODES: Final = frozenset(
    (
        KeyAhead.code,
        KeyExpired.code,
        KeyReused.code,
        KeysFull.code,
        QuotaExceeded.code,
        MOVED,
        LEASE_LOST,
        LOCKED,
        ABORTED,
    )
)
"""The codes with which the primary shard rejects a decision without recording it. Another copy of the message may have
committed the transaction, or may still commit it.
"""
CHECK_FAILURE_CODES: Final = (MOVED, LEASE_LOST, BUSY, CONFLICT, LOCKED, ABORTED)
"""The vote codes of a group whose checks failed or were not evaluated, in order of precedence. They take precedence
over a write that another group rejects, because the client may have computed that write from outdated documents, and
has to read again.

Safety: no rejection is final until every group has confirmed that it holds its documents, which MOVED and BUSY do not
confirm. If the request was divided incorrectly, a single shard may hold all documents, and may have executed the
request under the same key.
"""
TIMEOUT_DOUBLINGS_MAX: Final = 4
"""How many times an attempt's time limit may be doubled. At that point it is half of TRANSACTION_MS."""
STEPS_PREPARED_PER_S: Final = 512
"""The number of checks and writes that a busy machine can prepare within a second."""
INITIAL_DOUBLINGS_MAX: Final = 3
"""Chosen so that, if the coordinator dies, the locks of a first attempt remain for at most 8 s, which is less than a
request's default timeout. For a transaction above SMALL_LIMITS, they remain for 16 s.
"""
HUGE_STEP_COUNT: Final = 32_768
"""With at least this many checks and writes, an attempt's time limit is doubled once more, and so is TRANSACTION_MS."""
BACKOFF_S_MIN: Final = 0.002
BACKOFF_S_MAX: Final = 0.05
UNHELD_COMMAND_BYTES_MAX: Final = 64 * KIB
"""A larger command is slower than competing writes, so its later attempts hold its documents against them."""
UNHELD_ATTEMPTS_MAX: Final = 2
"""A smaller PREPARE holds them once it has found them locked this often."""
YIELDED_NS_MAX: Final = 100 * NS_PER_MS
"""A transaction releases its locks for consistent snapshots until it has lost this much work. Snapshots leave no longer
gaps, so it might otherwise never finish. It always yields to an older snapshot, so that neither of the two can starve.
"""


class Mover(Protocol):
    """Moves documents whose new shard key value belongs to another shard. The prepare votes list these documents."""

    def list_destinations(self, votes: Mapping[GroupId, Outcome]) -> Collection[GroupId]: ...

    async def deliver(self, id: bytes, votes: Mapping[GroupId, Outcome], deadline_ns: int) -> dict[GroupId, Outcome]:
        """Have each moving document's new shard lock that document, and return the prepare votes of those shards."""
        ...

    async def settle(self, votes: Mapping[GroupId, Outcome]) -> None:
        """After the commit, record each moved document's new shard in the shard that its id hashes to.

        If this fails, the next writer of the document corrects the record.
        """
        ...


class DistributedTransaction(NamedTuple):
    """One transaction, divided among the groups that hold its documents."""

    primary: GroupId
    own: ParticipantShare
    """The primary shard's checks and writes, which may be empty."""
    participants: Mapping[GroupId, ParticipantShare]
    """The checks and writes of each other group."""
    results: Sequence[Any]
    """The encoded result of each write of the request if it is known in advance, or else None."""
    bytes_max: int
    idempotency: Idempotency
    ask: CommandSender
    """Sends a command on behalf of the request's caller."""
    answer: bytes | None = None
    undecided: Collection[str] = ()
    """The rejection codes that are returned without recording a decision."""
    aside: Callable[[Callable[[], bytes]], Awaitable[bytes]] | None = None
    """Encodes a large command in a thread. None if no thread is available."""
    claimer: UniqueKeyClaimer | None = None
    """Obtains the permits for unique indexes, which `ask` attaches to the commands."""
    take_turn: Callable[[], Awaitable[bool]] | None = None
    """Waits for advisory locks on the transaction's documents, behind the other writers that want them.

    Returns True if the next attempt can then start without a backoff.
    """
    wait_for_unlock: Callable[[GroupId, bytes], Awaitable[None]] | None = None
    """Waits until a group has finished a prepared transaction."""
    is_contended: bool = False
    """Whether other transactions are known to wait for its documents, so that even the first attempt waits in line."""
    hold_share: Callable[[GroupId, ParticipantShare], AbstractAsyncContextManager[None]] | None = None
    """Keeps other writes away from the documents that a share writes."""
    release_turn: Callable[[], None] = lambda: None
    """Releases the advisory locks that `take_turn` has taken, so that the next queued writer can proceed."""
    mover: Mover | None = None
    moved: Mapping[GroupId, Outcome] | None = None
    """The participants' prepare votes in the current attempt, if that attempt moves documents between shards."""

    @property
    def step_count(self) -> int:
        return sum(map(count_steps, (self.own, *self.participants.values())))

    @property
    def validates_search(self) -> bool:
        return any(share.validates_search for share in self.participants.values())

    def add_destinations(self, votes: Mapping[GroupId, Outcome]) -> DistributedTransaction:
        """Return the transaction with the destination shards of its moving documents added as participants."""
        if self.mover is None or not (groups := self.mover.list_destinations(votes)):
            return self
        return self._replace(
            participants={**dict.fromkeys(groups, ParticipantShare()), **self.participants}, moved=votes
        )

    def is_large(self, command: bytes) -> bool:
        """Return whether the transaction exceeds a turn, or smaller ones could always overtake this command."""
        write_count = sum([len(share.writes) for share in (self.own, *self.participants.values())])
        return write_count > TURN_DOCUMENTS_MAX or len(command) > UNHELD_COMMAND_BYTES_MAX

    def hold(self, group: GroupId) -> AbstractAsyncContextManager[None]:
        """Hold the documents that the transaction writes in a group against other writes."""
        return (
            nullcontext() if self.hold_share is None else self.hold_share(group, self.participants.get(group, self.own))
        )

    async def run_encoder(self, encode: Callable[[], bytes]) -> bytes:
        return encode() if self.aside is None or self.step_count <= ON_LOOP_STEPS_MAX else await self.aside(encode)


def count_steps(participant: ParticipantShare) -> int:
    return len(participant.checks) + len(participant.writes)


class TwoPhaseDecision(NamedTuple):
    outcome: Outcome
    """The outcome of the whole request. No decision was recorded if its code is in `DistributedTransaction.undecided`,
    or is `moved` (a document was sent to the wrong group) or `passed` (the caller has lost its lease).
    """
    answers: Mapping[GroupId, Outcome]
    """Each group's outcome, with the deciding group first. A later read must see the entries of these outcomes."""


class _AttemptAborted(Exception):
    """An attempt hit a lock or timed out. No decision was recorded, so the next attempt may start."""

    def __init__(self, reason: str, time_ms: int = 0, *, was_slow: bool = False, code: str = ABORTED) -> None:
        """`time_ms` is the log time of the group in which the attempt failed."""
        super().__init__(reason)
        self.time_ms = time_ms
        self.was_slow = was_slow
        self.code = code
        self.is_unsettled = False
        """True if another copy of the decision message may still commit the attempt."""
        self.is_for_snapshot = False


class TwoPhaseCoordinator:
    def __init__(
        self,
        ask: CommandSender,
        begin: SpawnTask,
        now_ns: Callable[[], int],
        wall_ms: Callable[[], int],
        random: Random,
    ) -> None:
        self._ask = ask
        self._begin = begin
        self._now_ns = now_ns
        self._wall_ms = wall_ms
        self._random = random
        self._ended: dict[GroupId, list[bytes]] = {}
        """For each primary shard, the pending commands that make it forget transactions that
        all groups have finished.
        """

    async def commit(self, work: DistributedTransaction, deadline_ns: int) -> TwoPhaseDecision:
        """Apply all writes if all checks pass, and otherwise none. The outcome may be a rejection.

        The first attempt never waits for a lock, and instead releases the locks that it holds. Later attempts prepare
        the groups in id order and wait for locks, so deadlocks are impossible. After an attempt is aborted for taking
        too long, the next one gets more time, because on a busy machine all attempts would otherwise be aborted.

        A large or slow transaction does not starve. Its later attempts hold its documents against other writes, and
        keep their locks while a younger consistent snapshot holds a group.

        The write of a search gets the outcome `locked` instead of waiting, and also `busy` if that is in `undecided`.
        A stream of other transactions or reservations may never leave its collection free, so its caller has to queue
        for a reservation.

        Raises:
            DeadlineExceeded: the error's `outcome` says whether the transaction may still be committed.
            RaftdocError: a group does not respond.
        """
        attempt, slow_count, log_ms, is_unsettled = 0, _initial_timeout_doublings(work), 0, False
        must_queue, lost_reason, yielded_ns = work.is_contended, "", 0
        outlasting_ask = partial(self._outlast_snapshots, work.ask, self._now_ns())
        try:
            while True:
                is_granted = must_queue and work.take_turn is not None and await work.take_turn()
                if attempt and not is_granted:
                    await self._sleep_backoff(attempt - 1, deadline_ns, lost_reason)
                began_ns = self._now_ns()
                try:
                    # The groups enforce the deadline by their log time, and this node's clock may be far behind that.
                    end_ms = max(self._wall_ms(), log_ms) + TRANSACTION_MS * (
                        2 if slow_count > TIMEOUT_DOUBLINGS_MAX else 1
                    )
                    id = commands.build_transaction_id(end_ms, self._random.randbytes(7), slow_count)
                    decision = await self._attempt_commit(id, work, deadline_ns, is_patient=attempt > 0)
                    if is_unsettled and decision.outcome.code == MOVED:
                        # Safety: the caller would start over, with a new key if its request has none. Locked documents
                        # do not move, so the earlier attempt has been decided, and the key's record is final.
                        known = await self._ask(work.primary, commands.look_up_outcome(work.idempotency), deadline_ns)
                        if known.code != MOVED:
                            return TwoPhaseDecision(known, {work.primary: known})
                    check_conclusive(decision.outcome, is_earlier_unknown=is_unsettled)
                    return decision
                except _AttemptAborted as lost:
                    slow_count += lost.was_slow and slow_count < TIMEOUT_DOUBLINGS_MAX
                    log_ms = max(log_ms, lost.time_ms)
                    is_unsettled |= lost.is_unsettled
                    if not is_unsettled and work.validates_search and lost.code in (LOCKED, *work.undecided):
                        return TwoPhaseDecision(Outcome(lost.code), {})
                    must_queue, lost_reason = lost.code != ABORTED, str(lost)
                    if lost.is_for_snapshot and (yielded_ns := yielded_ns + self._now_ns() - began_ns) > YIELDED_NS_MAX:
                        work = work._replace(ask=outlasting_ask)
                attempt += 1
        except RaftdocError as error:
            if is_unsettled:
                error.outcome = "unknown"
            raise

    async def commit_prepared(
        self, id: bytes, work: DistributedTransaction, votes: dict[GroupId, Outcome], deadline_ns: int
    ) -> Verdict:
        """Commit or abort a transaction that its participants have already prepared.

        Return the commit time, or a false value if the transaction was aborted.
        """
        try:
            outcome = (await self._attempt_commit(id, work, deadline_ns, is_patient=False, votes=votes)).outcome
        except _AttemptAborted as lost:
            if not lost.is_unsettled:
                return False
            outcome = Outcome(lost.code)
        if outcome.is_ok:
            return int(outcome.data["time"])
        return int(check_outcome(await self._ask(work.primary, commands.resolve(id), deadline_ns), {}).data)

    async def _attempt_commit(
        self,
        id: bytes,
        work: DistributedTransaction,
        deadline_ns: int,
        *,
        is_patient: bool,
        votes: dict[GroupId, Outcome] | None = None,
    ) -> TwoPhaseDecision:
        is_committed: Verdict | None = False
        arrivals: dict[GroupId, Outcome] = {}
        try:
            votes = votes or await self._prepare(id, work, deadline_ns, is_patient=is_patient)
            if work.claimer is not None:
                votes = strip_key_changes(await self._obtain_permits(id, work, work.claimer, votes, deadline_ns))
            refusals = [vote for vote in votes.values() if not vote.is_ok]
            refused = min(refusals, key=_rejection_precedence, default=None)
            if refused is not None:
                _check_decided(refused)
                if refused.code not in (MOVED, LEASE_LOST):
                    refused = select_first_error(refusals)
                if refused.code in (MOVED, LEASE_LOST, *work.undecided):
                    return TwoPhaseDecision(refused, {})
                # The transaction is rejected, so this attempt will write nothing. Release its advisory locks now, so
                # that the next writer need not wait until the rejection is recorded.
                work.release_turn()
            else:
                _check_same_collection_ids(votes.values())
                work = work.add_destinations(votes)
                arrivals = await self._deliver(id, work, votes, deadline_ns)
            # From here on, only the primary shard knows whether the transaction commits.
            is_committed = None if refused is None else False
            outcome = await self._record_decision(
                id, work, {**votes, **arrivals}, refused, deadline_ns, is_patient=is_patient
            )
            if refused is None and outcome.code in UNRECORDED_DECISION_CODES:
                if work.participants:
                    self._begin(self._resolve(id, work))
            else:
                data = outcome.data if isinstance(outcome.data, dict) else {}
                is_committed = outcome.is_ok and data.get("transaction") == id and data.get("time", True)
            _check_decided(outcome)
            if not is_committed:
                # Drop the votes' schema violations, because they wrote nothing. Keep their indexes, which cover what an
                # earlier attempt may have written.
                votes = {group: vote._replace(violations=None) for group, vote in votes.items()}
            return TwoPhaseDecision(outcome, {work.primary: outcome, **votes, **arrivals})
        except _AttemptAborted as lost:
            lost.is_unsettled = is_committed is None
            raise
        finally:
            if is_committed is not None and work.participants:
                self._begin(self._broadcast_decision(id, work, is_committed=is_committed))

    async def _deliver(
        self, id: bytes, work: DistributedTransaction, votes: Mapping[GroupId, Outcome], deadline_ns: int
    ) -> dict[GroupId, Outcome]:
        """Send the moving documents to their new shards, and return the votes. Raise _AttemptAborted on a rejection."""
        if work.mover is None or not work.moved:
            return {}
        try:
            arrivals = await work.mover.deliver(id, votes, deadline_ns)
        except ClaimRetryNeeded:
            raise _AttemptAborted("a unique index of a moving document is changing") from None
        for vote in arrivals.values():
            _check_decided(vote)
            if not vote.is_ok:
                raise _AttemptAborted(f"the new shard of a moving document responded {vote.code}")
        # A destination shard that was already a participant has now voted twice. Keep its first vote, which reports any
        # schema violations, but take the log index and the time from the second vote.
        return {
            group: votes.get(group, vote).with_entry_index(vote.entry_index)._replace(time_ms=vote.time_ms)
            for group, vote in arrivals.items()
        }

    async def _prepare(
        self, id: bytes, work: DistributedTransaction, deadline_ns: int, *, is_patient: bool
    ) -> dict[GroupId, Outcome]:
        """Prepare the groups and return their votes. After a vote that ends the attempt, the rest may be skipped."""
        pending = {
            group: await work.run_encoder(partial(commands.prepare, id, participant, bytes_max=work.bytes_max))
            for group, participant in sorted(work.participants.items())
        }
        votes: dict[GroupId, Outcome] = {}
        for group in list(pending) if is_patient else ():
            vote = votes[group] = await self._prepare_when_unlocked(work, group, pending.pop(group), deadline_ns)
            if vote.code == CONFLICT:
                # Do not wait for locks in the remaining groups. They only have to confirm that they hold their
                # documents.
                break
            if vote.code in CHECK_FAILURE_CODES:
                return votes
        answers = await fan_out(work.ask(group, command, deadline_ns) for group, command in pending.items())
        return votes | dict(zip(pending, answers, strict=True))

    async def _obtain_permits(
        self,
        id: bytes,
        work: DistributedTransaction,
        claimer: UniqueKeyClaimer,
        votes: dict[GroupId, Outcome],
        deadline_ns: int,
    ) -> dict[GroupId, Outcome]:
        """Obtain the permits that some groups lack, and prepare those groups again. Return all votes.

        Raises:
            _AttemptAborted: the attempt would have to wait for another write, or a group has to vote again. The next
                attempt keeps the permits that this one has obtained.
        """
        try:
            while lacking := [group for group, vote in votes.items() if vote.code == UNCLAIMED]:
                if any(vote.code in CHECK_FAILURE_CODES for vote in votes.values()):
                    return {group: vote for group, vote in votes.items() if group not in lacking}
                await obtain_missing_permits(claimer, work.participants, votes)
                again = work._replace(participants={group: work.participants[group] for group in lacking})
                votes |= await self._prepare(id, again, deadline_ns, is_patient=False)
        except ClaimRetryNeeded:
            raise _AttemptAborted(
                "another write is about to take the key of a unique index, or the index is changing"
            ) from None
        finally:
            claimer.clear_duplicates()
        if reason := await find_vote_problem(claimer, work.participants, votes):
            raise _AttemptAborted(reason)
        return votes

    async def _prepare_when_unlocked(
        self, work: DistributedTransaction, group: GroupId, command: bytes, deadline_ns: int
    ) -> Outcome:
        """Retry a group's PREPARE until none of its documents is locked, and return the vote."""
        # Without a hold, a client whose PREPARE directly follows its last FINISH would always come first.
        attempt, held_from = 0, 0 if work.is_large(command) else UNHELD_ATTEMPTS_MAX
        async with AsyncExitStack() as holds:
            while True:
                if attempt == held_from:
                    await holds.enter_async_context(work.hold(group))
                if (vote := await work.ask(group, command, deadline_ns)).code != LOCKED:
                    return vote
                if work.wait_for_unlock is not None and vote.data is not None:
                    await work.wait_for_unlock(group, vote.data["transaction"])
                else:
                    await self._sleep_backoff(attempt, deadline_ns, "a document is locked by another transaction")
                attempt += 1

    async def _outlast_snapshots(
        self, ask: CommandSender, began_ns: int, group: GroupId, command: bytes, deadline_ns: int
    ) -> Outcome:
        """Resend a command while a snapshot requested after `began_ns` holds the group. That hold will expire."""
        attempt = 0
        while _is_held_for_snapshot(vote := await ask(group, command, deadline_ns)):
            if self._now_ns() - vote.data * NS_PER_MS < began_ns:
                break
            await self._sleep_backoff(attempt, deadline_ns, "a consistent snapshot kept all writes waiting")
            attempt += 1
        return vote

    async def _record_decision(
        self,
        id: bytes,
        work: DistributedTransaction,
        votes: Mapping[GroupId, Outcome],
        refused: Outcome | None,
        deadline_ns: int,
        *,
        is_patient: bool,
    ) -> Outcome:
        refusal = None if refused is None else (refused.code, refused.data)

        def encode() -> bytes:
            results = merge_write_results(work, votes) if refused is None else ()
            has_history = refused is None and [vote for vote in votes.values() if KEEPS_HISTORY in vote.data]
            return commands.decide(
                id,
                work.own,
                groups=tuple(work.participants),
                results=results,
                refusal=refusal,
                bytes_max=work.bytes_max,
                answer=work.answer,
                prepared_ms=max([vote.time_ms for vote in votes.values()]) if has_history else None,
                idempotency=work.idempotency,
            )

        command = await work.run_encoder(encode)
        try:
            async with work.hold(work.primary) if is_patient and work.is_large(command) else nullcontext():
                return await work.ask(work.primary, command, deadline_ns)
        except RaftdocError as error:
            if refused is None and work.participants and error.outcome == "not_applied":
                # The caller has lost a right, or the database its name. Resolve the transaction now, so that others
                # need not wait for the intent resolver.
                self._begin(self._resolve(id, work))
            raise

    async def _resolve(self, id: bytes, work: DistributedTransaction) -> None:
        """Get the primary shard's final decision on a transaction, and send it to all groups."""
        deadline_ns = self._now_ns() + FINISH_TIMEOUT_MS * NS_PER_MS
        for answer in await fan_out_best_effort([self._ask(work.primary, commands.resolve(id), deadline_ns)]):
            if answer.is_ok:
                await self._broadcast_decision(id, work, is_committed=answer.data)

    async def _broadcast_decision(self, id: bytes, work: DistributedTransaction, *, is_committed: Verdict) -> None:
        """Send a transaction's decision to all groups. If that fails, their leaders fetch the decision themselves."""
        deadline_ns = self._now_ns() + FINISH_TIMEOUT_MS * NS_PER_MS
        command = commands.finish(id, is_committed=is_committed)
        answers = await fan_out_best_effort(self._ask(group, command, deadline_ns) for group in work.participants)
        if is_committed and work.mover is not None and work.moved:
            self._begin(work.mover.settle(work.moved))
        if is_committed and sum(answer.is_ok for answer in answers) == len(work.participants):
            await self._forget_transaction(work.primary, command)

    async def _forget_transaction(self, primary: GroupId, command: bytes) -> None:
        """Tell the primary shard that all groups have finished a transaction.

        No request waits for this, so the commands are batched to share one log entry.
        """
        commands_due = self._ended.get(primary)
        if commands_due is not None:
            commands_due.append(command)
            return
        commands_due = self._ended[primary] = [command]
        await asyncio.sleep(FORGET_AFTER_S)
        del self._ended[primary]
        deadline_ns = self._now_ns() + FINISH_TIMEOUT_MS * NS_PER_MS
        await fan_out_best_effort(self._ask(primary, each, deadline_ns) for each in commands_due)

    async def _sleep_backoff(self, attempt: int, deadline_ns: int, reason: str) -> None:
        """Sleep for a randomized, exponentially growing backoff.

        Raises:
            DeadlineExceeded: there is no time left for another attempt.
        """
        delay_s = self._random.uniform(
            BACKOFF_S_MIN, exponential_backoff(BACKOFF_S_MIN, attempt + 1, bound=BACKOFF_S_MAX)
        )
        if self._now_ns() + int(delay_s * NS_PER_S) >= deadline_ns:
            raise DeadlineExceeded(f"the deadline passed; the last attempt failed: {reason}", outcome="not_applied")
        await asyncio.sleep(delay_s)


def _initial_timeout_doublings(work: DistributedTransaction) -> int:
    """Return how many times to double the time limit of the first attempt.

    A large transaction's deadline leaves no time for several attempts, and a client's retry starts with a first attempt
    again.
    """
    if work.step_count > SMALL_LIMITS.write_count + SMALL_LIMITS.check_count:
        return TIMEOUT_DOUBLINGS_MAX + (work.step_count >= HUGE_STEP_COUNT)
    return min((work.step_count // STEPS_PREPARED_PER_S).bit_length(), INITIAL_DOUBLINGS_MAX)


def _rejection_precedence(refusal: Outcome) -> int:
    """Return a rejection's precedence within an attempt.

    The lowest one determines whether the attempt can be decided.
    """
    return CHECK_FAILURE_CODES.index(refusal.code) if refusal.code in CHECK_FAILURE_CODES else len(CHECK_FAILURE_CODES)


def _check_decided(outcome: Outcome) -> None:
    """Raise `_AttemptAborted` if an outcome decides nothing, so that the attempt has to be retried."""
    if outcome.code == LOCKED:
        raise _AttemptAborted("a document is locked by another transaction", outcome.time_ms, code=LOCKED)
    if outcome.code == BUSY:
        lost = _AttemptAborted(
            "another writer holds a document, a consistent snapshot or a split kept all writes waiting, or a "
            "collection is being created or dropped",
            outcome.time_ms,
            code=BUSY,
        )
        lost.is_for_snapshot = _is_held_for_snapshot(outcome)
        raise lost
    if outcome.code == ABORTED:
        raise _AttemptAborted("the transaction took too long, and was aborted", outcome.time_ms, was_slow=True)


def _is_held_for_snapshot(vote: Outcome) -> bool:
    """Return whether a consistent snapshot has rejected a PREPARE. The vote's data is then its age in milliseconds."""
    return vote.code == BUSY and vote.data is not None


def _check_same_collection_ids(votes: Iterable[Outcome]) -> None:
    """Check that all votes refer to the same collection ids. While a collection is recreated, some groups lag behind.

    Raises:
        _AttemptAborted: the ids differ.
    """
    known: dict[str, int | None] = {}
    for vote in votes:
        for name, id_ in vote.data["collections"].items():
            if known.setdefault(name, id_) != id_:
                raise _AttemptAborted(f"the collection {name} is being created or dropped")


def merge_write_results(work: DistributedTransaction, votes: Mapping[GroupId, Outcome]) -> Sequence[Any]:
    """Return the results of all writes in request order, with None for the primary shard's writes."""
    results = list(work.results)
    for group, vote in votes.items():
        for position, result in zip(work.participants[group].numbers[1], vote.data.get("results", ()), strict=True):
            results[position] = result
    return results
