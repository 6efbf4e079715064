"""Applies DECIDE_GROUP, with which release 0.5.0 committed several transactions in one two-phase commit.

No later release proposes it, because its result could differ from a serial run of the members. It is still applied
from old logs.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.update_steps import decode_results
from raftdoc.statemachine.effort import DOCUMENT_EFFORT
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions.decide import commit_own_share

UNGROUPED: Final = "ungrouped"
"""The code for a group commit that was rejected, because some of its members have to be decided by themselves."""


class GroupMember(NamedTuple):
    """One of the transactions that share a two-phase commit."""

    idempotency: Idempotency
    write_offset: int
    """The position of its first write among the writes of all members."""
    write_count: int
    answer: bytes | None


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
    outcome = commit_own_share(target, command)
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
    own = outcome.data["results"][member.write_offset : member.write_offset + member.write_count]
    results = zip(decode_results(own), voted[member.write_offset :], strict=False)
    revision = max([each.revision for each, vote in results if each.flags and vote is None], default=0)
    answer = {} if member.answer is None else {"answer": member.answer}
    return outcome._replace(revision=revision, data={**outcome.data, "results": own, **answer}, replayed=False)
