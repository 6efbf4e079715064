"""Applies DECIDE and RESOLVE: the primary shard records the decision of a two-phase commit.

No process owns a transaction, so a crash cannot orphan one. A node that finds a lock asks the primary shard for the
decision. If the primary shard has no record, the transaction is merely undecided. It is aborted once its deadline
passes or a RESOLVE arrives, and a later DECIDE is rejected.
"""

from __future__ import annotations

from bisect import bisect_left

import msgpack

from raftdoc.errors import QuotaExceeded
from raftdoc.levels import Feature
from raftdoc.statemachine.changes.undo import TRANSACTIONS
from raftdoc.statemachine.commands import Op
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.statemachine.transactions.handlers import apply_writes, create_step_appliers, validate_checks
from raftdoc.statemachine.transactions.locks import CommitDecision, decode_decision
from raftdoc.statemachine.transactions.prepare import (
    ABORTED,
    RequestPositions,
    adopt_time,
    is_ended_or_expired,
    record_ended,
    renumber_error,
    select_first_error,
)
from raftdoc.storage.keyspace import KeyKind


def decide(target: DatabaseSlice, command: Command) -> Outcome:
    staged, id = target.staged, command.transaction
    staged.check_effort_budget(len(command.results))
    if type(command.refusal) is int:
        adopt_time(target, command.refusal)
    elif command.refusal is not None:
        # Another group has rejected its share. The error is recorded under the idempotency key, unless the key already
        # has a commit.
        code, data = command.refusal
        theirs = Outcome(code, data=data, time_ms=staged.time_ms)
        rejection = _reject_with_first_error(target, command, id, command.numbers, theirs)
        if rejection.code == QuotaExceeded.code:
            # As in a single group, this is not recorded, so that a retry succeeds once there is space.
            raise RetryableConflict(rejection)
        return rejection
    return commit_own_share(target, command)


def commit_own_share(target: DatabaseSlice, command: Command) -> Outcome:
    """Apply the primary shard's own share, and record the commit if that succeeds."""
    staged, id, groups = target.staged, command.transaction, command.groups
    decision = staged.keys.transaction_key(KeyKind.DECISION, id)
    if is_ended_or_expired(target, id) or staged.get(decision) is not None:
        raise RetryableConflict(Outcome(ABORTED, time_ms=staged.time_ms))
    staged.transaction = id if groups else None
    try:
        outcome = target.handlers[Op.TRANSACTION](target, command._replace(op=Op.TRANSACTION))
    finally:
        staged.transaction = None
    if not outcome.is_ok:
        return renumber_error(outcome, command.numbers)
    if groups:
        has_times = staged.progress.feature_level >= Feature.OPERATION_TIMES
        decided = CommitDecision(groups, staged.operation_time if has_times else True)
        staged.put_meta(decision, decided.encode())
        if decided.verdict is not True:
            outcome = outcome._replace(data={**outcome.data, "time": decided.verdict})
        staged.progress.decision_count += 1
        target.record_undo(TRANSACTIONS, id, None)
    here = iter(outcome.data["results"])
    merged = tuple([next(here) if result is None else result for result in command.results])
    return outcome._replace(data={**outcome.data, "results": merged, "transaction": id})


def _reject_with_first_error(
    target: DatabaseSlice, command: Command, id: bytes, numbers: RequestPositions, theirs: Outcome
) -> Outcome:
    """Return the other groups' error, unless a check or an earlier write in the primary shard also fails.

    Nothing is written.

    Raises:
        RetryableConflict: a write was rejected, but the transaction had already been aborted.
    """
    runs = create_step_appliers(target, command)
    own = validate_checks(target, command)
    position = (theirs.data or {}).get("position")
    if own is None and position is not None:
        if is_ended_or_expired(target, id):
            # The transaction's locks may have been released before the write was tried, so a check or an earlier write
            # might fail by now.
            raise RetryableConflict(Outcome(ABORTED, time_ms=target.staged.time_ms))
        earlier = command.writes[: bisect_left(numbers[1], position)]
        savepoint = target.savepoint()
        tried = apply_writes(target, command._replace(writes=earlier), runs)
        # Safety: always roll back. The transaction is rejected even if these writes succeed.
        target.roll_back(savepoint)
        own = None if tried.is_ok else tried
    return theirs if own is None else select_first_error([renumber_error(own, numbers), theirs])


def resolve(target: DatabaseSlice, command: Command) -> Outcome:
    id = command.transaction
    staged = target.staged
    if (record := staged.get(staged.keys.transaction_key(KeyKind.DECISION, id))) is not None:
        return Outcome(OK, data=decode_decision(record).verdict, time_ms=staged.time_ms)
    ended = staged.get(staged.keys.transaction_key(KeyKind.ENDED, id))
    if ended is None and not is_ended_or_expired(target, id):
        record_ended(target, id, is_committed=False)
    return Outcome(OK, data=ended is not None and msgpack.unpackb(ended), time_ms=staged.time_ms)


def is_commit_decision(data: object) -> bool:
    """Return whether an outcome's data is from a transaction that DECIDE committed."""
    return isinstance(data, dict) and "transaction" in data
