"""Applies FOLLOWING, a command that runs one chunk of a bulk write only if the previous chunk is complete.

This lets a node send the chunks of one bulk write without waiting for each outcome (`database.bulks.chunks_ahead`). The
previous chunk's idempotency record shows whether that chunk is complete. So the check needs no state of its own, and is
correct even if commands are delayed, reordered or repeated.
"""

from __future__ import annotations

from raftdoc.errors import OverBudget
from raftdoc.statemachine.commands.ops import Command, decode
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.update_steps import BulkMode, decode_results
from raftdoc.statemachine.idempotency.records import find_record, has_expired
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import RetryableConflict


def apply_following(target: DatabaseSlice, command: Command) -> Outcome:
    staged = target.staged
    _, fingerprint, *_ = command.request
    previous = find_record(staged.keys, staged.get, command.previous_key)
    if (
        previous is None
        or previous.fingerprint != fingerprint
        or has_expired(previous, staged.time_ms)
        or not _is_complete(previous.outcome, command.previous_count, BulkMode(command.mode))
    ):
        raise RetryableConflict(Outcome(OverBudget.code, time_ms=staged.time_ms))
    inner = decode(command.inner)._replace(level=command.level)
    return target.handlers[inner.op](target, inner)


def _is_complete(outcome: Outcome, item_count: int, mode: BulkMode) -> bool:
    """Return whether a chunk needs no follow-up command, and does not stop its bulk."""
    data = outcome.data if outcome.is_ok else None
    if isinstance(data, tuple):
        return len(data) == item_count  # A CREATE_MANY is never ordered, and defers nothing.
    if not isinstance(data, dict) or len(data.get("results", ())) != item_count:
        return False
    results = decode_results(data["results"])
    if any(result.is_deferred for result in results):
        return False
    return not mode.is_ordered or mode.should_continue(results[-1].code)
