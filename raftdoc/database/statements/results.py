"""The result of an update or deletion by filter, and how it is derived from the outcomes of its commands."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import orjson

from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.statements.plan import UpdatePlan
from raftdoc.database.statements.progress import resume_state_of
from raftdoc.document import DocumentId
from raftdoc.document.json_writer import encode_json
from raftdoc.document.pieces import decode_json
from raftdoc.document.value import id_from_stored_value, id_to_json_value
from raftdoc.errors import AnswerForgotten, NotFound, RaftdocError
from raftdoc.primitives.records import Record, factory
from raftdoc.routing.outcomes import earliest_time_ms, mark_errors_applied
from raftdoc.statemachine.documents.update_steps import StepFlag, StepResult, decode_results
from raftdoc.statemachine.idempotency.records import is_chunk
from raftdoc.statemachine.outcome import Idempotency, Outcome

ERRORS_REPORTED_MAX: Final = 16
DOCUMENT_EVICTED_FIELD: Final = "is_forgotten"
"""The field of a recorded outcome that marks the response's document as no longer stored."""
_TARGET_PREFIX: Final = b"  "
"""Precedes the id in the recorded answer of a targeted update. No other answer begins with more than one space."""
DOCUMENT_EVICTED_MESSAGE: Final = "the write was done, but the large document in its answer is no longer kept"


class RejectedUpdate(NamedTuple):
    """A document for which a multi-document update was rejected."""

    id: DocumentId
    error: RaftdocError


class FilterUpdateResult(Record):
    """The result of an update or a deletion."""

    matched: int = 0
    modified: int = 0
    """For a deletion: the number of deleted documents."""
    upserted_id: DocumentId | None = None
    document: bytes | None = None
    """The document that a find-and-modify returns."""
    revision: int = 0
    refused: int = 0
    errors: list[RejectedUpdate] = factory(list)
    """The first of the `refused` rejections."""
    replayed: bool = True
    time_ms: int = 0
    operation: str | None = None
    """For a chunked update with an idempotency key: the operation id under which its progress is reported."""
    following: list[FilterUpdateResult] = factory(list)
    """The results of the caller's next statements that were executed together with this one. An earlier attempt may
    have executed them, even if this attempt offered none. The caller must not execute them again.
    """
    target_id: DocumentId | None = None
    """If set, nothing was written yet, and the update has to continue by this id (`targets`)."""

    def merge_outcome(self, outcome: Outcome) -> None:
        """Merge in an outcome's time, revision and replay flag. The result is a replay only if every outcome is one."""
        self.replayed = self.replayed and outcome.replayed
        self.time_ms = earliest_time_ms(self.time_ms, outcome.time_ms)
        self.revision = max(self.revision, outcome.revision)

    def count_step(self, result: StepResult, new_id: DocumentId | None = None) -> None:
        """Count a successful step. `new_id` is the document's id, if the step may have created the document."""
        if result.flags & StepFlag.CREATED:
            self.upserted_id = new_id
        else:
            self.matched += 1
            self.modified += bool(result.flags & StepFlag.MODIFIED)

    def add(self, other: FilterUpdateResult) -> None:
        """Add the result of the same change in other shards."""
        self.matched += other.matched
        self.modified += other.modified
        self.refused += other.refused
        self.errors += other.errors
        self.upserted_id = other.upserted_id if self.upserted_id is None else self.upserted_id
        self.revision = max(self.revision, other.revision)
        self.replayed = self.replayed and other.replayed
        self.time_ms = earliest_time_ms(self.time_ms, other.time_ms)


async def build_single_result(queries: QueryRunner, outcome: Outcome, plan: UpdatePlan) -> FilterUpdateResult:
    """Return the result of a single-document change from its outcome, which may be from an earlier attempt.

    The outcome may come from a plain command, or from a transaction (`updates.cross_shard`). Both can occur for one
    request, because a node uses a transaction until it learns that the collection is stored in a single group.

    Raises:
        AnswerForgotten: the response's document is no longer stored.
        InvalidQuery: the change was applied, but the projection fails on the document.
    """
    projected = None if plan.spec.projection is None else outcome.data.get("document")
    byte_count = len(outcome.data.get("answer") or projected or b"")
    is_brief = projected is None or plan.is_entirely_cheap
    return await queries.run_in_thread_if_large(byte_count, _build_single_result, outcome, plan, is_brief=is_brief)


def _build_single_result(outcome: Outcome, plan: UpdatePlan) -> FilterUpdateResult:
    changed, data = FilterUpdateResult(), outcome.data
    changed.merge_outcome(outcome)
    if is_chunk(outcome) and (statements := resume_state_of(outcome).statements) is not None:
        first, *following = _iter_statement_results(outcome, statements)
        first.following = following
        return first
    if "results" in data:
        changed.target_id = find_target_id(outcome)
        for result in decode_results(data["results"]):
            answer = decode_json(data["answer"])
            if DOCUMENT_EVICTED_FIELD in answer:
                raise AnswerForgotten(DOCUMENT_EVICTED_MESSAGE)
            changed.revision = result.revision
            changed.count_step(result, id_from_stored_value(answer["id"]) if result.flags & StepFlag.CREATED else None)
            if "document" in answer:
                changed.document = encode_json(answer["document"])
        return changed
    if data.get(DOCUMENT_EVICTED_FIELD):
        raise AnswerForgotten(DOCUMENT_EVICTED_MESSAGE)
    changed.modified = int(data["modified"])
    if outcome.created:
        changed.upserted_id = id_from_stored_value(orjson.loads(data["id"]))
    else:
        changed.matched = 1
    if data["document"] is not None:
        with mark_errors_applied():
            changed.document = plan.project(data["document"])
    return changed


def find_target_id(outcome: Outcome) -> DocumentId | None:
    """Return the id by which an update has to continue, or None if the outcome is final."""
    answer = outcome.data.get("answer", b"") if isinstance(outcome.data, dict) else b""
    return id_from_stored_value(orjson.loads(answer)) if answer.startswith(_TARGET_PREFIX) else None


def encode_target(id: DocumentId) -> bytes:
    return _TARGET_PREFIX + encode_json(id_to_json_value(id))


def _iter_statement_results(outcome: Outcome, statements: Sequence[bytes | None]) -> Iterator[FilterUpdateResult]:
    """Yield the results of the statements of a `statement_batch` that were executed."""
    results = iter(decode_results(outcome.data["results"]))
    for upserted in statements:
        changed = FilterUpdateResult(replayed=outcome.replayed, time_ms=outcome.time_ms)
        if upserted is not None:
            if (result := next(results, None)) is None:
                return
            changed.revision = result.revision
            if upserted:
                changed.upserted_id = id_from_stored_value(orjson.loads(upserted))
            else:
                changed.matched, changed.modified = 1, int(bool(result.flags))
        yield changed


def build_all_rejected_error(changed: FilterUpdateResult, key: Idempotency | None) -> RaftdocError:
    """Return the error for an update that changed no document: the error of the first rejected document."""
    error = changed.errors[0].error
    error.replayed = changed.replayed and key is not None
    return error


def add_changed_count(error: RaftdocError, key: Idempotency | None) -> None:
    """Add to an error how many documents were changed before it, and what to do next. `key` is the request's key."""
    if error.changed_before:
        error.outcome = "unknown"
        error.detail += f"; at least {error.changed_before} documents were already changed"
        if key is not None and not isinstance(error, NotFound):
            error.detail += ": send the same request with the same key, and it continues from there"
