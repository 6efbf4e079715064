"""The handler for TRANSACTION, which evaluates its checks and then applies all of its writes or none.

An entry is applied as a whole, so nothing can change between the checks and the writes. For cross-shard transactions,
see `prepare`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, TypeVar

import orjson

from raftdoc.document.replay import rewrite_query_for_version
from raftdoc.errors import InvalidRequest, TooLarge
from raftdoc.levels import Feature
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.statemachine.capped.order import OrderIndex
from raftdoc.statemachine.changes.log import tag_for_member
from raftdoc.statemachine.changes.since import build_read_to_validate, find_outdated_queries
from raftdoc.statemachine.collection import Collection, decode_stored_document, has_watch, revision_of
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.searches import is_search_valid
from raftdoc.statemachine.documents.update_steps import WriteStep, deterministic_reason
from raftdoc.statemachine.documents.updates import StepApplier, apply_all_or_none
from raftdoc.statemachine.documents.writes import check_work_budget, evict_over_cap
from raftdoc.statemachine.effort import (
    DOCUMENT_EFFORT,
    PARSE_UPDATE_EFFORT,
    READ_BYTES_PER_US,
    effort_of_change,
    effort_of_parsing,
)
from raftdoc.statemachine.indexes.room import check_index_budget
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.staging import StagedWrites
from raftdoc.statemachine.transactions.checks import CheckKind, projection_of
from raftdoc.statemachine.transactions.transaction_limits import limits_for_version

T = TypeVar("T")

CONFLICT: Final = "transaction_conflict"
RESUME_PREFIX: Final = b"\xc1"
"""A prefix for a transaction's `answer` field, if that field holds resume state instead of a JSON response.

An interrupted update continues from that state. JSON never contains this byte, so the prefix is unambiguous. It is used
from cluster version 7 on.
"""


def apply_transaction(target: DatabaseSlice, command: Command) -> Outcome:
    if target.staged.progress.feature_level >= Feature.LARGE_TRANSACTIONS:
        # Short transactions share an entry, so check the entry's budgets.
        check_work_budget(target)
        check_index_budget(target.staged)
    runs = create_step_appliers(target, command)
    refusal = validate_checks(target, command)
    if refusal is not None:
        return refusal
    target.staged.session = command.session
    try:
        outcome = apply_writes(target, command, runs)
    finally:
        target.staged.session = b""
    if command.answer is None or not outcome.is_ok:
        return outcome
    if command.answer.startswith(RESUME_PREFIX):
        return outcome._replace(data={**outcome.data, "resume": command.answer[1:]})
    return outcome._replace(data={**outcome.data, "answer": command.answer})


def create_step_appliers(target: DatabaseSlice, command: Command) -> list[StepApplier]:
    """Create a `StepApplier` for each collection. All reads from now on count towards the transaction's limits."""
    target.staged.check_effort_budget(DOCUMENT_EFFORT * (len(command.checks) + len(command.writes)))
    return [StepApplier(target, name, command.changes, bytes_max=command.bytes_max) for name in command.collections]


def apply_writes(target: DatabaseSlice, command: Command, runs: Sequence[StepApplier]) -> Outcome:
    """Apply all of a transaction's writes, or none."""
    steps: Iterable[tuple[StepApplier, WriteStep]] = [(runs[collection], step) for collection, step in command.writes]
    if (tag := target.staged.transaction) is not None and command.numbers[2:]:
        steps = _tag_by_member(target.staged, tag, command.numbers[2], steps)
    limits = limits_for_version(target.staged.progress.feature_level)
    # A read in a transaction gets only some of the earlier writes, so it cannot know what they would evict. For the
    # reads to agree with the commit, nothing is evicted before the last write, and a draft evicts nothing.
    evictions: list[tuple[Collection, OrderIndex, int]] = []
    if target.staged.progress.feature_level >= Feature.EVICTION_AT_COMMIT:
        target.pending_evictions = evictions
    try:
        outcome, _ = apply_all_or_none(
            target, steps, None, level=command.level, skips_missing=command.skips_missing, limits=limits
        )
    finally:
        target.pending_evictions = None
    if outcome.is_ok and not target.is_draft:
        for eviction in evictions:
            evict_over_cap(target, *eviction)
    return outcome


def _tag_by_member(staged: StagedWrites, tag: bytes, members: Sequence[int], steps: Iterable[T]) -> Iterator[T]:
    """Yield the steps of a group commit, and have the change log tag each one with its member."""
    for member, step in zip(members, steps, strict=True):
        staged.transaction = tag_for_member(tag, member)
        yield step


def validate_checks(target: DatabaseSlice, command: Command) -> Outcome | None:
    """Return an error outcome that lists all failed checks, or None if all checks pass."""
    staged = target.staged
    failed: set[int] = set()
    queries = []
    bytes_max = limits_for_version(staged.progress.feature_level).work_bytes
    stop_bytes = staged.work_bytes + bytes_max
    for position, (collection, *check) in enumerate(command.checks):
        name, (kind, subject, argument, *_) = command.collections[collection], check
        try:
            known = target.peek_collection(name)
            if known is not None and known.is_view:
                # Safety: no change is ever logged under a view's name, so the check would always pass.
                raise InvalidRequest(f"{name} is a view: read and check the collections below it")
            if kind == CheckKind.SINCE:
                staged.charge_effort(PARSE_UPDATE_EFFORT + effort_of_parsing(subject))
                condition = subject and rewrite_query_for_version(staged.progress.feature_level, subject)
                projection = projection_of(check)
                if known is not None and known.is_capped:
                    # Safety: check the whole collection. A read cut short by a limit is described as a range of ids,
                    # but a capped collection is read in insertion order.
                    condition = projection = None
                read = dict(argument).get(staged.keys.group)
                if (is_valid := _is_read_valid(target, name, condition, read)) is None:
                    index = read["index"] if isinstance(read, dict) else read
                    queries.append(build_read_to_validate(position, name, condition, index, projection))
                elif not is_valid:
                    failed.add(position)
            elif not _is_check_satisfied(target, name, check):
                failed.add(position)
            if staged.work_bytes > stop_bytes:
                raise TooLarge("what the checks of a transaction read", limit=bytes_max)
        except InvalidRequest as error:
            reason = deterministic_reason(error, command.level) | {
                "pointer": f"/checks/{position}{error.pointer or ''}"
            }
            return Outcome(error.code, data=reason, time_ms=staged.time_ms)
    if queries:
        written = {(command.collections[collection], step[1]) for collection, step in command.writes}
        failed |= find_outdated_queries(target, queries, written)
    return Outcome(CONFLICT, data={"failed": tuple(sorted(failed))}, time_ms=staged.time_ms) if failed else None


def _is_read_valid(target: DatabaseSlice, name: str, condition: bytes | None, read: Any) -> bool | None:
    """Return whether a SINCE check holds, or None if only the change log can tell. See `checks` for `read`."""
    match read:
        case {"watch": watch}:
            return has_watch(target.peek_collection(name), watch) or (False if condition is None else None)
        case tuple():
            return is_search_valid(target, name, condition, read)
    return None


def _is_check_satisfied(target: DatabaseSlice, name: str, check: Sequence[Any]) -> bool:
    kind, id_key, argument = check
    collection = target.collection(name)
    stored = None if collection is None else target.staged.get(collection.prefix + id_key)
    target.staged.charge_effort(DOCUMENT_EFFORT + len(stored or b"") // READ_BYTES_PER_US)
    if kind == CheckKind.REVISION:
        return bool(revision_of(stored) == argument)
    assert kind == CheckKind.FILTER, kind
    if stored is None:
        return False
    target.staged.work_bytes += len(stored)
    target.staged.charge_effort(effort_of_parsing(argument) + effort_of_change((0, b"", None, argument), stored))
    condition = rewrite_query_for_version(target.staged.progress.feature_level, argument)
    return parse_filter(orjson.loads(condition), "/filter", limits=SHORT_QUERY_LIMITS).matches_json(
        decode_stored_document(stored).body
    )
