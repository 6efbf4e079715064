"""Encodes the commands that write documents of one collection."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from raftdoc.document import DocumentId, id_key
from raftdoc.errors import TooLarge
from raftdoc.levels import Feature
from raftdoc.limits import DOCUMENT_BYTES_MAX
from raftdoc.statemachine.commands.envelope import encode, optional_field
from raftdoc.statemachine.commands.inspection import request_of
from raftdoc.statemachine.commands.ops import LEVEL_OFFSET, TRANSACTION_OPS, Op, command_from_array
from raftdoc.statemachine.documents.guards import RULES_GUARD_PREFIX, SIZE_GUARD, SKIP_VALIDATION_GUARD, TIME_GUARD
from raftdoc.statemachine.documents.update_steps import (
    ATOMIC_STEPS_MAX,
    STEPS_MAX,
    BulkMode,
    DocumentSelection,
    EncodedChange,
    ReturnDocument,
    WriteStep,
)
from raftdoc.statemachine.outcome import Idempotency

IMPOSSIBLE_REVISION: Final = -1
"""An expected revision that no document has: the condition always fails."""

CREATE_MANY_ITEMS_MAX: Final = 16_384
"""The maximum number of items in one command. The response must fit in an idempotency record, and the command is
applied in a single step.
"""


def put(
    collection: str,
    id: DocumentId,
    document: bytes,
    *,
    if_match: int | None = None,
    if_none_match: bool = False,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create or replace a document. `document` is normalised JSON with `_id` first.

    Outcome: ok with revision and created; precondition_failed; limit_reached (of collections).
    """
    key = id_key(id)
    if if_match is None and not if_none_match:
        return encode(Op.PUT, idempotency, collection, key, document)
    expected = 0 if if_match is None else IMPOSSIBLE_REVISION if if_none_match else expected_revision(if_match)
    return encode(Op.PUT_IF, idempotency, collection, key, document, expected)


def put_many(collection: str, puts: Sequence[tuple[str, bytes, bytes, bytes]], idempotency: Idempotency) -> bytes:
    """Batch independent puts, each given as (idempotency key, fingerprint, id key, document).

    `idempotency` holds the `shared_record_key` of the puts.

    Outcome: ok, data = {key suffix: (fingerprint, revision, created, violated rule or None)} for each applied put.
    """
    return encode(Op.PUT_MANY, idempotency, collection, puts)


def expected_revision(if_match: int | None) -> int | None:
    """Convert an If-Match value to an expected revision. An impossible revision becomes IMPOSSIBLE_REVISION."""
    return if_match if if_match is None or 0 < if_match < 1 << 64 else IMPOSSIBLE_REVISION


def create(
    collection: str,
    id: DocumentId,
    document: bytes,
    *,
    idempotency: Idempotency | None = None,
    reports_id: bool = False,
) -> bytes:
    """Create a document. Outcome: ok with revision (and the id, if `reports_id`); duplicate_key; limit_reached."""
    if reports_id:
        return encode(Op.CREATE, idempotency, collection, id_key(id), document, id, needs=Feature.CHOSEN_IDS)
    return encode(Op.CREATE, idempotency, collection, id_key(id), document)


def create_many(
    collection: str,
    items: Sequence[tuple[DocumentId, bytes]],
    *,
    atomic: bool,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create documents in order, either independently or atomically.

    Outcome: ok, data = ((code, revision), ...) per item, with code ok or duplicate_key; limit_reached. If `atomic`, the
    outcome is ok only if all were created. Otherwise it is duplicate_key with data = position of the first duplicate,
    and nothing was created.

    Raises:
        TooLarge: more than CREATE_MANY_ITEMS_MAX items.
    """
    if len(items) > CREATE_MANY_ITEMS_MAX:
        raise TooLarge("one command", limit=CREATE_MANY_ITEMS_MAX, unit="documents", came=len(items))
    flat = [field for id_, document in items for field in (id_key(id_), document)]
    return encode(Op.CREATE_MANY, idempotency, collection, flat, atomic)


def delete(
    collection: str,
    id: DocumentId,
    *,
    if_match: int | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Delete a document. Outcome: ok; document_not_found; collection_not_found; precondition_failed."""
    return encode(Op.DELETE, idempotency, collection, id_key(id), expected_revision(if_match))


def modify(
    collection: str,
    step: WriteStep,
    changes: Sequence[EncodedChange] = (),
    *,
    answer: ReturnDocument = ReturnDocument.NONE,
    bytes_max: int = DOCUMENT_BYTES_MAX,
    aim: DocumentSelection = DocumentSelection.NAMED,
    search: tuple[Any, ...] | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Modify one document in place. `bytes_max` limits its new size. For steps and changes, see `update_steps`.

    With DocumentSelection.FOUND, the step expects the revision that the preceding query found. If the `SearchCheck` in
    `search` fails, the outcome is precondition_failed, and is not recorded.

    Outcome: ok with revision and created, data = {"modified", "document": bytes or None, "id": JSON, if created}; with
    DocumentSelection.FILTERED, if nothing matched: ok with the data of a WRITE_MANY without steps;
    collection_not_found; document_not_found; precondition_failed; duplicate_key; or another error code, with its
    reason.
    """
    fields = collection, tuple(changes), step, int(answer), bytes_max, int(aim)
    return encode(Op.MODIFY, idempotency, *fields, *optional_field(search))


def write_many(
    collection: str,
    steps: Sequence[WriteStep],
    changes: Sequence[EncodedChange] = (),
    *,
    mode: BulkMode,
    resume: bytes | None = None,
    bytes_max: int = DOCUMENT_BYTES_MAX,
    search: tuple[Any, ...] | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Apply several write steps. The outcome echoes `resume`, so that a retry can continue from there.

    In an atomic command, `resume` indicates that the documents were found by a filter. For that and for
    `search`, see `modify`.

    Outcome: ok, data = {"results": see `decode_results`, "resume"}. An ordered command that stopped early has fewer
    results than steps. A failed atomic command has no effect, and returns the code of the rejected step, with its
    reason and `position` as data.

    Raises:
        TooLarge: more steps than one command may have.
    """
    steps_max = ATOMIC_STEPS_MAX if mode == BulkMode.ATOMIC else STEPS_MAX
    if len(steps) > steps_max:
        raise TooLarge("one command", limit=steps_max, unit="documents", came=len(steps))
    fields = collection, tuple(changes), tuple(steps), int(mode), resume, bytes_max
    return encode(Op.WRITE_MANY, idempotency, *fields, *optional_field(search))


def wrap_with_guards(
    command: bytes,
    guard: Callable[[str], bytes | None],
    validates: Callable[[str], bool] | None = None,
    *,
    rules: Callable[[str], bytes | None] | None = None,
    document_bytes_max: int | None = None,
    times_ms: Sequence[int] = (),
) -> bytes:
    """Wrap a write command with the access filters of a user who may write only some documents.

    `guard` returns, as JSON, the filter for the documents that the user may write in a collection, or None for no
    restriction. If `validates` is false for all of the command's collections, schema and validator checks are bypassed.
    For the other arguments, see `WriteGuards`. The outcome is the inner command's, access_denied or too_large.
    """
    # The inner command is built from the raw array, because `decoded` has defaults for the fields that it omits.
    op, level, request, *fields = array = msgpack.unpackb(command, use_list=False)
    decoded = command_from_array(array)
    if op in TRANSACTION_OPS:
        # The user needs no write permission on a collection that the transaction only checks.
        names = [decoded.collections[position] for position in sorted({position for position, _ in decoded.writes})]
    else:
        names = [decoded.collection]
    guards = tuple([(name, filter) for name in names if (filter := guard(name)) is not None])
    for name in dict(guards):
        if rules is not None and (encoded_rules := rules(name)) is not None:
            guards = *guards, (RULES_GUARD_PREFIX + name, encoded_rules)
    if validates is not None and not any(map(validates, names)):
        guards = *guards, (SKIP_VALIDATION_GUARD, b"")
    for name, numbers in ((SIZE_GUARD, [document_bytes_max] if document_bytes_max else []), (TIME_GUARD, times_ms)):
        if numbers:
            guards = *guards, (name, b" ".join([b"%d" % number for number in numbers]))
    if not guards:
        return command
    inner = op, level, None, *fields
    encoded: bytes = msgpack.packb((Op.GUARDED.number, level, request, guards, inner))
    return encoded


class PreviousChunk(NamedTuple):
    """The chunk of a bulk that has to be complete before the next one may be applied."""

    key: str
    item_count: int
    mode: BulkMode


def wrap_following(command: bytes, previous: PreviousChunk) -> bytes:
    """Wrap a chunk with an idempotency key, so that it applies only after the previous chunk of its bulk.

    The outcome is the inner command's outcome, or over_budget, which is not recorded.
    """
    level = command[LEVEL_OFFSET]
    encoded: bytes = msgpack.packb((Op.FOLLOWING.number, level, request_of(command), *previous, command))
    return encoded
