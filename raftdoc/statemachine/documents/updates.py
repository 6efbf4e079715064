"""Applies MODIFY and WRITE_MANY, which change documents in place. See `update_steps` for the steps."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

import orjson

from raftdoc.document.document import id_json
from raftdoc.document.json_writer import encode_json
from raftdoc.errors import DefaultCollation, InvalidRequest, PatchConflict, TooLarge
from raftdoc.levels import Feature
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, MIB
from raftdoc.query.values.collation import Collation, parse_collation
from raftdoc.statemachine.changes.log import REPLACE, UPDATE, Operation
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection, revision_of
from raftdoc.statemachine.commands.ops import Command
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.documents.atomic_limit import (
    atomic_keys_max,
    build_bytes_limit_result,
    build_keys_limit_result,
)
from raftdoc.statemachine.documents.batches import try_apply_batch
from raftdoc.statemachine.documents.searches import is_search_valid
from raftdoc.statemachine.documents.shard_keys import check_id_not_elsewhere
from raftdoc.statemachine.documents.time_series import sort_meta_fields
from raftdoc.statemachine.documents.update_changes import ParsedChange
from raftdoc.statemachine.documents.update_steps import (
    DEFERRED,
    NO_CHANGE,
    REPLAY_OVER_BUDGET,
    STALE_MATCH_CODES,
    BulkMode,
    ChangeKind,
    DocumentSelection,
    EncodedChange,
    ReturnDocument,
    StepFlag,
    StepKind,
    StepResult,
    WriteStep,
    creates_document,
    deterministic_reason,
    encode_results,
)
from raftdoc.statemachine.documents.validation import build_view_write_error
from raftdoc.statemachine.documents.writes import check_work_budget, delete_document, write_document
from raftdoc.statemachine.effort import (
    UNLIMITED_EFFORT,
    effort_of_parsing,
    effort_of_updates,
)
from raftdoc.statemachine.indexes.room import check_index_budget, has_index_budget
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import CommandRejected, RetryableConflict
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS, TransactionLimits

RETURNED_DOCUMENT_BYTES_MAX: Final = 60 * 1024
"""The maximum size of a returned document that is stored in an idempotency record, in cluster version 1. Later versions
have no limit.
"""

COMMIT_BATCH_STEPS_MIN: Final = 16
"""A batch of new documents computes the entries of all indexes, which pays off only for this many writes."""
COMMIT_BATCH_STEPS_MAX: Final = 128
"""Such a batch uses less than half of each of LARGE_LIMITS."""

REASONS_BYTES_MAX: Final = 24 * 1024
"""The maximum total size of the error reasons in one response."""


NOT_FOUND: Final = StepResult("document_not_found")
STALE: Final = StepResult("precondition_failed")
DUPLICATE_ID: Final = StepResult("duplicate_key")
"""The result for a duplicate `_id`. A duplicate in a unique index has the same code, but also a reason."""

LOST_RACE_RESULTS: Final = {
    DocumentSelection.FOUND: (NOT_FOUND, STALE, DUPLICATE_ID),
    DocumentSelection.ABSENT: (STALE,),
}
"""For each DocumentSelection, the results that indicate a concurrent write between the proposer's search and apply."""


class WriteLimit(NamedTuple):
    """The number of bytes that one command may read or write, and the result for the steps beyond that."""

    work_bytes: int
    rest: StepResult


CHUNK_LIMIT: Final = WriteLimit(2 * MIB, STALE)
"""The limit for an update by filter. The remaining documents are examined again and sent in the next chunk."""
REPLAY_BULK_LIMIT: Final = WriteLimit(2 * ATOMIC_BATCH_BYTES_MAX, REPLAY_OVER_BUDGET)
"""The limit for a bulk write in cluster version 1."""
ATOMIC_LIMIT: Final = WriteLimit(2 * ATOMIC_BATCH_BYTES_MAX, build_bytes_limit_result(2 * ATOMIC_BATCH_BYTES_MAX))


class StepApplier:
    """Applies one command's steps to one collection. Consecutive equal changes are parsed only once."""

    def __init__(
        self,
        target: DatabaseSlice,
        name: str,
        changes: Sequence[EncodedChange],
        *,
        bytes_max: int,
        answered_bytes_max: int | None = None,
    ) -> None:
        self._target = target
        self._name = name
        self._changes = changes
        self._parsed: tuple[EncodedChange, ParsedChange] | None = None
        """The last parsed change. Only one is cached, because thousands would slow down the garbage collector."""
        self._bytes_max = bytes_max
        self._answered_bytes_max = answered_bytes_max
        self._work_before = target.staged.work_bytes
        self._keys_before = target.staged.work_keys
        self.holder: bytes | None = None
        """If the last step violated a unique index, the id key of the document that already has the key."""

    @property
    def work_bytes(self) -> int:
        """The number of document bytes read or written, including for changes that had no effect."""
        return self._target.staged.work_bytes - self._work_before

    @property
    def work_keys(self) -> int:
        """The number of changed documents and index entries."""
        return self._target.staged.work_keys - self._keys_before

    @property
    def has_index_budget(self) -> bool:
        """Whether the entry's index budget allows more steps. Applies to steps that could be deferred instead."""
        return has_index_budget(self._target.staged)

    def try_apply_together(self, steps: Sequence[WriteStep]) -> list[StepResult] | None:
        """Fast path for steps of a transaction with LARGE_LIMITS, if none can be the one that exceeds a limit."""
        is_far = 2 * self.work_bytes < LARGE_LIMITS.work_bytes and 2 * self.work_keys < LARGE_LIMITS.key_count
        if len(steps) < COMMIT_BATCH_STEPS_MIN or not is_far or self._target.ledger:
            return None
        return try_apply_batch(self._target, self._name, steps, self.get_parsed_change)

    def apply_step(
        self, step: WriteStep, answer: ReturnDocument = ReturnDocument.NONE
    ) -> tuple[StepResult, bytes | None]:
        """Apply one step atomically. Return its result, and the document for the response."""
        if self._target.ledger is not None:
            self._target.ledger.begin_step()
        try:
            return self._apply_step(step, answer)
        except CommandRejected as refusal:
            self.holder = refusal.holder
            return StepResult(refusal.outcome.code, 0, 0, _truncate_error_data(refusal.outcome.data)), None
        except (InvalidRequest, PatchConflict) as error:
            return StepResult(
                error.code, 0, 0, deterministic_reason(error, self._target.staged.progress.feature_level)
            ), None

    def _apply_step(self, step: WriteStep, answer: ReturnDocument) -> tuple[StepResult, bytes | None]:
        target, kind, id_key = self._target, step[0], step[1]
        collection, guards = target.collection(self._name), target.guards
        old = None if collection is None else target.staged.get(collection.prefix + id_key)
        if old is not None:
            target.staged.work_bytes += len(old)
        elif collection is not None and collection.is_view:
            raise build_view_write_error(target.staged, self._name)
        if guards is not None and kind != StepKind.INSERT and guards.is_unwritable(self._name, old):
            if creates_document(step):
                # An upsert may not see the document, but cannot reuse its id either, so deny access.
                self._check_upserted_document(step)
                raise guards.build_denial(self._name)
            if guards.is_hidden(self._name, old):
                return NOT_FOUND, None
        if kind == StepKind.INSERT:
            return (DUPLICATE_ID, None) if old is not None else self._store(collection, id_key, None, step[2])
        expected, argument = step[2], step[3]
        if expected is not None and expected != revision_of(old):
            if expected == 0:
                self._check_upserted_document(step)
            return STALE, None
        if kind == StepKind.UPDATE:
            return self._update(collection, step, old, answer)
        if kind == StepKind.DELETE:
            return self._delete(collection, id_key, old, argument, answer)
        assert kind in (StepKind.REPLACE, StepKind.UPDATED), kind
        if old is None and not (kind == StepKind.REPLACE and step[4]):
            return NOT_FOUND, None
        operation = REPLACE if kind == StepKind.REPLACE else step[4] if step[4:] else UPDATE
        return self._store(collection, id_key, old, argument, answer, operation)

    def _update(
        self, collection: Collection | None, step: WriteStep, old: bytes | None, answer: ReturnDocument
    ) -> tuple[StepResult, bytes | None]:
        _, id_key, _, number, base = step
        change = self.get_parsed_change(number)
        if old is None:
            if base is None:
                return NOT_FOUND, None
            created = change.apply_to(orjson.loads(base), is_insert=True) or base
            if self._target.routes:
                # Report a duplicate id before validating the document, as an unsharded collection does.
                check_id_not_elsewhere(self._target, self._name, id_key)
            return self._store(collection, id_key, None, created, answer)
        body = old[DOCUMENT_HEADER.size :]
        after = change.apply_to_stored(body, self._target.staged.charge_effort)
        if after is None:
            # A document with this id exists but does not match the guard, so an upsert would create a duplicate.
            self._check_upserted_document(step)
            return (NOT_FOUND if base is None else DUPLICATE_ID), None
        if after is body:
            return self._leave_unchanged(old, answer)
        stored = sort_meta_fields(self._target, collection, after)
        if stored is not after and stored == body:
            return self._leave_unchanged(old, answer)
        return self._write(collection, id_key, old, stored, answer, change.operation_for(stored))

    def _check_upserted_document(self, step: WriteStep) -> None:
        """Raise if an upsert cannot build its new document. Call this before reporting that the id is a duplicate.

        MongoDB reports the two errors in that order. An upsert inside a transaction has the same order, because the
        transaction builds the document before it commits.
        """
        is_upsert = step[0] == StepKind.UPDATE and step[4] is not None
        if is_upsert and self._target.staged.progress.feature_level >= Feature.UPSERT_ERRORS:
            self.get_parsed_change(step[3]).apply_to(orjson.loads(step[4]), is_insert=True)

    def _store(
        self,
        collection: Collection | None,
        id_key: bytes,
        old: bytes | None,
        document: bytes,
        answer: ReturnDocument = ReturnDocument.NONE,
        operation: Operation = REPLACE,
    ) -> tuple[StepResult, bytes | None]:
        """Write a whole document, unless it equals the stored one. A time series sorts its metadata first."""
        document = sort_meta_fields(self._target, collection, document)
        if old is not None and len(old) == DOCUMENT_HEADER.size + len(document) and old.endswith(document):
            return self._leave_unchanged(old, answer)
        return self._write(collection, id_key, old, document, answer, operation)

    def _leave_unchanged(self, old: bytes, answer: ReturnDocument) -> tuple[StepResult, bytes | None]:
        guards = self._target.guards
        if guards is not None and self._name in guards.rules and guards.is_unwritable(self._name, old):
            # The sender may only read the document, so it must not be told that its write has succeeded.
            raise guards.build_denial(self._name)
        return StepResult(OK, 0, revision_of(old)), self._build_returned_document(answer, old, _strip_header(old))

    def _delete(
        self, collection: Collection | None, id_key: bytes, old: bytes | None, number: int, answer: ReturnDocument
    ) -> tuple[StepResult, bytes | None]:
        if collection is None or old is None:
            return NOT_FOUND, None
        if number != NO_CHANGE and not self.get_parsed_change(number).matches_json(_strip_header(old)):
            return NOT_FOUND, None
        shown = self._build_returned_document(answer, old, b"null")
        delete_document(self._target, collection, id_key, old)
        return StepResult(OK, StepFlag.MODIFIED), shown

    def _write(
        self,
        collection: Collection | None,
        id_key: bytes,
        old: bytes | None,
        document: bytes,
        answer: ReturnDocument,
        operation: Operation,
    ) -> tuple[StepResult, bytes | None]:
        target, shown = self._target, self._build_returned_document(answer, old, document) if answer else None
        if (collection := collection or target.create_collection(self._name)) is None:
            return StepResult("limit_reached"), shown
        revision = write_document(target, collection, id_key, document, old, operation)
        target.staged.work_bytes += max(0, len(document) - len(old or b""))
        return StepResult(OK, StepFlag.MODIFIED if old is not None else StepFlag.CREATED, revision), shown

    def get_parsed_change(self, number: int) -> ParsedChange:
        """Return one of the command's changes. Raises like `ParsedChange`."""
        encoded = self._changes[number]
        if self._parsed is None or self._parsed[0] != encoded:
            staged = self._target.staged
            kind, body, array_filters, guard = encoded
            # Only `$pull` and `$pullAll` have conditions. Other operators store their values.
            staged.charge_effort(effort_of_parsing(guard, array_filters, body if b'"$pull' in body else None))
            level, now_ms = staged.progress.feature_level, self._target.permits.now_ms or staged.time_ms
            collation = self._get_default_collation() if kind == ChangeKind.COLLATED_UPDATE else None
            parsed = ParsedChange(encoded, bytes_max=self._bytes_max, now_ms=now_ms, level=level, collation=collation)
            self._parsed = encoded, parsed
        return self._parsed[1]

    def _get_default_collation(self) -> Collation | None:
        """Return the collection's collation, if it has one.

        Raises:
            InvalidRequest: the collection pins no ICU version, so its replicas could compare strings differently.
        """
        collection = self._target.collection(self._name)
        if collection is None or not collection.has_collation:
            return None
        if not collection.has_collation_tables:
            raise InvalidRequest(
                f"a write by id cannot compare strings in {self._name}, a time series with a collation or a collection "
                "whose collation is suspended: use an update request"
            )
        return parse_collation(orjson.loads(collection.options)["collation"], "/collation", is_stored=True)

    def _build_returned_document(self, answer: ReturnDocument, old: bytes | None, after: bytes) -> bytes | None:
        """Return the document for the response. Call this before writing anything, because it may raise.

        Raises:
            TooLarge: the document is too large for an idempotency record.
        """
        if answer == ReturnDocument.NONE:
            return None
        shown = after if answer == ReturnDocument.AFTER else b"null" if old is None else _strip_header(old)
        limit = self._answered_bytes_max
        if limit is not None and len(shown) > limit:
            raise TooLarge("the document in an answer under an idempotency key", limit=limit)
        return shown


AssignedStep: TypeAlias = tuple[StepApplier, WriteStep]


def modify(target: DatabaseSlice, command: Command) -> Outcome:
    time_ms = target.staged.time_ms
    if command.level >= Feature.ENTRY_BUDGETS:
        check_work_budget(target)
        check_index_budget(target.staged)
    upserts = bool(command.step[-1]) and command.step[0] in (StepKind.REPLACE, StepKind.UPDATE)
    collection = target.collection(command.collection)
    if collection is None and not upserts:
        return Outcome("collection_not_found", time_ms=time_ms)
    if collection is not None and collection.has_collation and command.aim == DocumentSelection.FILTERED:
        # The proposer did not know about the collection's collation. It must search again using the collation.
        reason = {"detail": DefaultCollation.for_name(collection.name).detail}
        raise RetryableConflict(Outcome(DefaultCollation.code, data=reason, time_ms=time_ms))
    if command.search is not None:
        _check_search(target, command)
    run = StepApplier(
        target,
        command.collection,
        command.changes,
        bytes_max=command.bytes_max,
        answered_bytes_max=None
        if command.request is None or command.level >= Feature.RETAINED_KEYS
        else RETURNED_DOCUMENT_BYTES_MAX,
    )
    result, shown = run.apply_step(command.step, ReturnDocument(command.answer))
    if result.code != OK:
        outcome = Outcome(result.code, data=result.reason, time_ms=time_ms)
        if (
            command.level >= Feature.UPSERT_RETRIES
            and command.aim == DocumentSelection.FOUND
            and _is_create_only(command.step)
            and run.holder is not None
        ):
            raise RetryableConflict(_with_conflicting_document(outcome, run.holder))
        if result in LOST_RACE_RESULTS.get(DocumentSelection(command.aim), ()):
            raise RetryableConflict(outcome)
        return (
            _build_bulk_outcome([], None, time_ms)
            if command.aim == DocumentSelection.FILTERED and result == NOT_FOUND
            else outcome
        )
    data = {"modified": bool(result.flags & StepFlag.MODIFIED), "document": shown}
    is_created = bool(result.flags & StepFlag.CREATED)
    if is_created:
        data["id"] = _created_id(target, command)
    return Outcome(OK, result.revision, is_created, data=data, time_ms=time_ms)


def _check_search(target: DatabaseSlice, command: Command) -> None:
    """Raise RetryableConflict if a concurrent write may have changed the result of the command's search."""
    if not is_search_valid(target, command.collection, *command.search):
        raise RetryableConflict(Outcome(STALE.code, time_ms=target.staged.time_ms))


def _created_id(target: DatabaseSlice, command: Command) -> bytes:
    """Return the id of the created document, as JSON."""
    collection = target.collection(command.collection)
    assert collection is not None, command.collection
    stored = target.staged.get(collection.prefix + command.step[1])
    assert stored is not None, command.step[1]
    return id_json(_strip_header(stored))


def write_many(target: DatabaseSlice, command: Command) -> Outcome:
    target.staged.charge_effort(
        effort_of_updates(len(command.changes), b"".join([body for _, body, _, _ in command.changes]))
    )
    time_ms = target.staged.time_ms
    if command.search is not None:
        _check_search(target, command)
    run = StepApplier(target, command.collection, command.changes, bytes_max=command.bytes_max)
    steps = [(run, step) for step in command.steps]
    if command.mode == BulkMode.PREFIX:
        return _build_bulk_outcome(_apply_until_failure(steps, time_ms), command.resume, time_ms)
    if command.mode != BulkMode.ATOMIC:
        limit = CHUNK_LIMIT
        if command.resume is None:
            # From cluster version 2 on, the proposer sends the remaining steps with its next command.
            limit = (
                CHUNK_LIMIT._replace(rest=DEFERRED) if command.level >= Feature.CONTINUED_BULKS else REPLAY_BULK_LIMIT
            )
        results = try_apply_batch(target, command.collection, command.steps, run.get_parsed_change)
        if results is None:
            results = _apply_steps(steps, mode=BulkMode(command.mode), limit=limit)
        return _build_bulk_outcome(results, command.resume, time_ms)
    outcome, results = apply_all_or_none(target, steps, command.resume, level=command.level)
    if command.resume is not None and not outcome.is_ok:
        code = outcome.code
        if code in STALE_MATCH_CODES or results[-1] == DUPLICATE_ID:
            raise RetryableConflict(outcome)
        if (
            command.level >= Feature.UPSERT_RETRIES
            and _is_create_only(command.steps[len(results) - 1])
            and run.holder is not None
        ):
            raise RetryableConflict(_with_conflicting_document(outcome, run.holder))
    return outcome


def _apply_until_failure(steps: Sequence[tuple[StepApplier, WriteStep]], time_ms: int) -> list[StepResult]:
    """Apply steps until one fails, and return the results of those that succeeded.

    Raises:
        RetryableConflict: the first step failed.
    """
    results = [result for result in _apply_steps(steps, mode=BulkMode.PREFIX, limit=CHUNK_LIMIT) if result.code == OK]
    if steps and not results:
        raise RetryableConflict(Outcome(STALE.code, time_ms=time_ms))
    return results


def apply_all_or_none(
    target: DatabaseSlice,
    steps: Iterable[tuple[StepApplier, WriteStep]],
    resume: bytes | None,
    *,
    level: int,
    skips_missing: bool = False,
    limits: TransactionLimits | None = None,
) -> tuple[Outcome, list[StepResult]]:
    """Apply all steps or none. On failure, the last result is the failed step's, and the outcome has its reason.

    `limits` are a transaction's limits, or None for the limits of an atomic bulk write.
    """
    target.staged.is_atomic = True
    limit, key_count = ATOMIC_LIMIT, atomic_keys_max(level)
    if limits is not None:
        limit, key_count = WriteLimit(limits.work_bytes, build_bytes_limit_result(limits.work_bytes)), limits.key_count
    savepoint = target.savepoint()
    mode = BulkMode.ORDERED_PAST_MISSING if skips_missing else BulkMode.ORDERED
    # The steps of a group commit set their tags as they are read, so they must not be read ahead.
    may_batch = limits is LARGE_LIMITS and target.staged.transaction is None
    results: list[StepResult] = []
    try:
        for run, some in _split_into_batches(steps) if may_batch else [(None, steps)]:
            done = run and run.try_apply_together([step for _, step in some])
            results += done or _apply_steps(some, mode=mode, limit=limit, keys_max=key_count, is_atomic=True)
            if results and not mode.should_continue(results[-1].code):
                break
    except RetryableConflict:
        target.roll_back(savepoint)
        raise
    time_ms = target.staged.time_ms
    if not results or mode.should_continue(results[-1].code):
        return _build_bulk_outcome(results, resume, time_ms), results
    target.roll_back(savepoint)
    code, _, _, reason = results[-1]
    return Outcome(code, data={**(reason or {}), "position": len(results) - 1}, time_ms=time_ms), results


def _split_into_batches(steps: Iterable[AssignedStep]) -> Iterator[tuple[StepApplier, list[AssignedStep]]]:
    """Yield consecutive steps of one kind in one collection."""
    for (run, _), similar in groupby(steps, lambda each: (each[0], each[1][0])):
        while some := [*islice(similar, COMMIT_BATCH_STEPS_MAX)]:
            yield run, some


def _is_create_only(step: WriteStep) -> bool:
    """Return whether a step can only create a document: an insert, or an upsert whose filter matched nothing."""
    kind = step[0]
    return bool(kind == StepKind.INSERT or (kind != StepKind.DELETE and step[2] == 0))


def _with_conflicting_document(outcome: Outcome, holder: bytes) -> Outcome:
    """Add the conflicting document to a unique index error, so the proposer can check if it matches the filter."""
    return outcome._replace(data={**outcome.data, "holder": holder})


def _apply_steps(
    steps: Iterable[tuple[StepApplier, WriteStep]],
    *,
    mode: BulkMode,
    limit: WriteLimit,
    keys_max: int = UNLIMITED_EFFORT,
    is_atomic: bool = False,
) -> list[StepResult]:
    """Apply the steps in order and return their results. An ordered mode stops at the first failure.

    Each step is paired with the `StepApplier` for its collection. The runs were created together, so each one's
    counters include the work of all of them.

    Once the bytes read or written reach the limit, the remaining steps are skipped and get the result `limit.rest`. A
    step that takes the command over `keys_max` is reported as failed although it was applied, so the caller must roll
    it back.
    """
    results = []
    for run, step in steps:
        has_room = run.work_bytes < limit.work_bytes and (run.has_index_budget or is_atomic)
        result = run.apply_step(step)[0] if has_room else limit.rest
        if run.work_keys > keys_max:
            result = build_keys_limit_result(keys_max)
        results.append(result)
        if result.code != OK and mode != BulkMode.UNORDERED and not mode.should_continue(result.code):
            break
    return results


def _build_bulk_outcome(results: list[StepResult], resume: bytes | None, time_ms: int) -> Outcome:
    revision = max([result.revision for result in results if result.flags], default=0)
    data = {"results": encode_results(_with_bounded_reasons(results)), "resume": resume}
    return Outcome(OK, revision, data=data, time_ms=time_ms)


def _with_bounded_reasons(results: list[StepResult]) -> list[StepResult]:
    """Return the results, shortening the error reasons once their total exceeds REASONS_BYTES_MAX."""
    if not any(map(attrgetter("reason"), results)):
        return results
    room, bounded = REASONS_BYTES_MAX, []
    for result in results:
        if result.reason is not None:
            room -= len(encode_json(result.reason))
        bounded.append(result if room >= 0 else _with_short_reason(result))
    return bounded


def _with_short_reason(result: StepResult) -> StepResult:
    if result.reason is None:
        return result
    numbers = {name: value for name, value in result.reason.items() if name in ("mongo_code", "limit", "index")}
    return result._replace(reason={"detail": "refused, as others before", **numbers})


def _strip_header(stored: bytes) -> bytes:
    return stored[DOCUMENT_HEADER.size :]


def _truncate_error_data(data: Any) -> dict[str, Any] | None:
    """Return an error's data without its `key` field, and with long strings truncated."""
    if not isinstance(data, dict):
        return None
    return {name: value[:200] if isinstance(value, str) else value for name, value in data.items() if name != "key"}
