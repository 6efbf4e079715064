"""Applies DECIDE, DECIDE_GROUP and RESOLVE: the primary shard records the decision of a two-phase commit.

No process owns a transaction, so a crash cannot orphan one. A node that finds a lock asks the primary shard for the
decision. If the primary shard has no record, the transaction is merely undecided. It is aborted once its deadline
passes or a RESOLVE arrives, and a later DECIDE is rejected.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgpack

from raftdoc.errors import QuotaExceeded
from raftdoc.levels import Feature
from raftdoc.statemachine.commands import GroupMember, Op
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.update_steps import decode_results
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.statemachine.outcome import OK, Idempotency, Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.statemachine.transactions.handlers import apply_writes, create_step_appliers, validate_checks
from raftdoc.statemachine.transactions.locks import CommitDecision, decode_decision
from raftdoc.statemachine.transactions.prepare import (
    ABORTED,
    RequestPositions,
    is_ended_or_expired,
    record_ended,
    renumber_error,
    select_first_error,
)
from raftdoc.storage.keyspace import KeyKind

UNGROUPED: Final = "ungrouped"
"""The code for a group commit that was rejected, because some of its members have to be decided by themselves."""


def decide(target: DatabaseSlice, command: Command) -> Outcome:
    staged, id = target.staged, command.transaction
    staged.check_effort_budget(len(command.results))
    if command.refusal is not None:
        # Another group has rejected its share. The error is recorded under the idempotency key, unless the key already
        # has a commit.
        code, data = command.refusal
        theirs = Outcome(code, data=data, time_ms=staged.time_ms)
        rejection = _reject_with_first_error(target, command, id, command.numbers, theirs)
        if rejection.code == QuotaExceeded.code:
            # As in a single group, this is not recorded, so that a retry succeeds once there is space.
            raise RetryableConflict(rejection)
        return rejection
    return _commit(target, command)


def decide_group(target: DatabaseSlice, command: Command) -> Outcome:
    staged, requests = target.staged, target.requests
    assert requests is not None
    staged.check_effort_budget(len(command.results) + DOCUMENT_EFFORT * len(command.members))
    members = [GroupMember(Idempotency(*key), *rest) for key, *rest in command.members]
    keys = [member.idempotency.key for member in members]
    # Safety: a member may be a retry of a request that is already decided, or of an earlier member.
    used = tuple(
        number
        for number, key in enumerate(keys)
        if keys.index(key) < number or not requests.can_record(staged, key, members[number].idempotency.owner)
    )
    if used:
        return Outcome(UNGROUPED, data={"members": used}, time_ms=staged.time_ms)
    savepoint = target.savepoint()
    outcome = _commit(target, command)
    if not outcome.is_ok:
        return outcome
    if staged.violations is not None:
        # Only the member that violates a schema must get the warning, and it is unknown which one does.
        target.roll_back(savepoint)
        return Outcome(UNGROUPED, time_ms=staged.time_ms)
    for member in members:
        requests.run_once(staged, member.idempotency, partial(_build_member_record, command.results), outcome, member)
    return outcome


def _build_member_record(voted: Sequence[object], outcome: Outcome, member: GroupMember) -> Outcome:
    """Return a member's outcome with the revision of its last write in the primary shard, where `voted` is None."""
    own = extract_member_outcome(outcome, member)
    results = zip(decode_results(own.data["results"]), voted[member.write_offset :], strict=False)
    return own._replace(
        revision=max([each.revision for each, vote in results if each.flags and vote is None], default=0)
    )


def extract_member_outcome(outcome: Outcome, member: GroupMember) -> Outcome:
    """Return the outcome that one member of a committed group would have got from its own DECIDE, but no revision."""
    results = outcome.data["results"][member.write_offset : member.write_offset + member.write_count]
    answer = {} if member.answer is None else {"answer": member.answer}
    return outcome._replace(revision=0, data={**outcome.data, "results": results, **answer}, replayed=False)


def _commit(target: DatabaseSlice, command: Command) -> Outcome:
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
