"""The steps of MODIFY and WRITE_MANY. Each step is a msgpack array that describes one document write.

    INSERT   [0, id key, document]                                 an existing document is a duplicate_key
    REPLACE  [1, id key, expected, document, upsert]
    UPDATE   [2, id key, expected, change, base or nil]            change: position in the command's list of changes
    DELETE   [3, id key, expected, change or -1]                   only the guard of the change is used
    UPDATED  [4, id key, expected, document]                       from cluster version 2: `precomputed_update_step`
             [4, id key, expected, document, paths]                from cluster version 6

    change   [kind, body (JSON), array filters (JSON) or nil, guard (JSON) or nil]

`expected` is a revision, 0 (the document must not exist), NEVER, or nil (no condition). A guard is a filter of
comparisons and logical operators. A document that does not match the guard counts as not found. An upsert starts from
`base` (JSON, with `_id`). The JSON pointer in an error refers to the request, such as `/update/$inc/qty`, or to the
patch.

The result of a step:

    code      ok, or the error code
    flags     CREATED | MODIFIED; neither if nothing changed
    revision  the document's revision after the step, or 0 if it does not exist
    reason    for an error: {"detail", "pointer", "mongo_code", ...}, limited in size; otherwise None
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from itertools import repeat
from stringprep import in_table_a1
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document import DocumentId, JsonValue, id_key
from raftdoc.document.json_writer import encode_json_trimmed
from raftdoc.document.key import ascending_keys
from raftdoc.errors import (
    ERROR_CLASSES_BY_CODE,
    InvalidQuery,
    InvalidRequest,
    NotFound,
    RaftdocError,
    SchemaViolation,
    StateCorrupt,
    TooLarge,
)
from raftdoc.levels import Feature
from raftdoc.limits import KIB
from raftdoc.query.filters.named import extract_basic_filter_id
from raftdoc.statemachine.documents.depth import encode_for_apply

STEPS_MAX: Final = 128
"""The maximum number of steps in a non-atomic command. The command is applied without interruption, and its response
must fit in an idempotency record.
"""
ATOMIC_STEPS_MAX: Final = 4096
REASON_TEXT_MAX: Final = 200
"""The maximum length, in characters, of each string in an error's reason."""
PATHS_BYTES_MAX: Final = 64 * KIB
PATHS_EXCESS_BYTES_MAX: Final = KIB
"""An update's paths are repeated for each of its documents, so they are omitted if they are much longer than that."""
NO_CHANGE: Final = -1
STALE_MATCH_CODES: Final = frozenset({"precondition_failed", "document_not_found"})
"""The codes for a step whose document changed after the proposer found it. The proposer then examines the document
again.
"""


class StepKind(IntEnum):
    INSERT = 0
    REPLACE = 1
    UPDATE = 2
    DELETE = 3
    UPDATED = 4


def creates_document(step: WriteStep) -> bool:
    """Return whether a step may create its document."""
    return step[0] == StepKind.INSERT or (step[0] in (StepKind.REPLACE, StepKind.UPDATE) and bool(step[4]))


class ChangeKind(IntEnum):
    UPDATE = 0
    JSON_PATCH = 1
    MERGE_PATCH = 2
    COLLATED_UPDATE = 3
    """An UPDATE that compares strings under its collection's default collation."""


NOT_FOUND_CODE: Final = "document_not_found"


class BulkMode(IntEnum):
    """How a failed step affects the other steps of a WRITE_MANY."""

    UNORDERED = 0
    """The other steps are unaffected."""
    ORDERED = 1
    """The later steps are skipped."""
    ATOMIC = 2
    """No step is applied."""
    ORDERED_PAST_MISSING = 3
    """The later steps are skipped, unless the step failed because its document does not exist. From cluster version 2
    on.
    """
    PREFIX = 4
    """The later steps are skipped, and the failed step has no result. If the first step fails, the outcome is not final
    and is not recorded under the idempotency key. From cluster version 3 on.
    """
    UNTIL_REJECTED = 5
    """The later steps are skipped, unless the step failed because its document has changed since the search. From
    cluster version 5 on.
    """

    @property
    def is_ordered(self) -> bool:
        return self in (BulkMode.ORDERED, BulkMode.ORDERED_PAST_MISSING)

    def should_continue(self, code: str) -> bool:
        """Return whether an ordered command continues after a step with this result."""
        if self == BulkMode.UNTIL_REJECTED and code in STALE_MATCH_CODES:
            return True
        return code == "ok" or (self == BulkMode.ORDERED_PAST_MISSING and code == NOT_FOUND_CODE)


class ReturnDocument(IntEnum):
    """Which version of the document a MODIFY returns."""

    NONE = 0
    BEFORE = 1
    AFTER = 2


class DocumentSelection(IntEnum):
    """How the proposer of a MODIFY chose its document. This determines how a missing document is handled."""

    NAMED = 0
    """The caller named the document, so a missing document is an error."""
    FOUND = 1
    """A filter found the document. If it has changed since, the outcome is not final and is not recorded, and the
    proposer searches again.
    """
    FILTERED = 2
    """The filter itself contains the id. If the document is missing, the result is that nothing matched."""
    ABSENT = 3
    """The caller named the document, and the proposer found that it did not exist. That is an error, unless the
    document has been created since, in which case the outcome is not final.
    """


class StepFlag(IntEnum):
    """The bits of `StepResult.flags`. Not an IntFlag, whose `&` runs in Python and is ten times slower."""

    NOTHING = 0
    CREATED = 1
    MODIFIED = 2


WriteStep = tuple[Any, ...]
EncodedChange = tuple[int, bytes, bytes | None, bytes | None]


class StepResult(NamedTuple):
    code: str
    flags: int = 0
    revision: int = 0
    reason: dict[str, Any] | None = None

    @property
    def is_deferred(self) -> bool:
        """Whether apply deferred this item of a bulk write to the next command."""
        return self.code == DEFERRED.code and self != REPLAY_OVER_BUDGET


DEFERRED: Final = StepResult("over_budget", 0, 0, {"detail": "the line is left to the next command"})
REPLAY_OVER_BUDGET: Final = StepResult(
    "over_budget", 0, 0, {"detail": "the lines before it read or wrote too much at once"}
)
"""The over-budget result in cluster version 1. It stays final after an upgrade, because the caller may have resent the
item under a new key.
"""


def encode_change(
    kind: ChangeKind, body: JsonValue, *, array_filters: JsonValue = None, guard: JsonValue = None
) -> EncodedChange:
    """Encode a change. `guard` is a filter that is safe to run during apply, or None to accept every document.

    Raises:
        InvalidQuery: one of the values is nested too deeply.
    """
    filters = None if array_filters is None else encode_for_apply(array_filters, encode_json_trimmed)
    condition = None if guard is None else encode_for_apply(guard, encode_json_trimmed)
    return int(kind), encode_for_apply(body, encode_json_trimmed), filters, condition


def with_default_collation(change: EncodedChange) -> EncodedChange:
    """Return an UPDATE as a COLLATED_UPDATE. The result needs `Feature.COLLATED_CHANGES`.

    Safety: the collation must not apply to row filters (access rules), because they could then match more documents.
    The change's guard has only the caller's conditions now, but row filters are added to it later. So wrap the caller's
    conditions in a one-element `$and`, which lets `split_collated_guard` separate them from the row filters.
    """
    _, body, array_filters, guard = change
    return int(ChangeKind.COLLATED_UPDATE), body, array_filters, guard and b'{"$and":[%b]}' % guard


def split_collated_guard(guard: JsonValue) -> tuple[list[JsonValue], JsonValue]:
    """Split the condition of a COLLATED_UPDATE into its row filters (access rules) and the caller's own filter."""
    match guard:
        case {"$and": [own]}:
            return [], own
        case {"$and": [row_filter, rest]}:
            others, own = split_collated_guard(rest)
            return [row_filter, *others], own
    return [guard], {}


def change_position_of(step: WriteStep) -> int | None:
    """Return the position of the change that a step refers to, or None if it has no change."""
    return step[3] if step[0] in (StepKind.UPDATE, StepKind.DELETE) and step[3] != NO_CHANGE else None


def has_conditions(change: EncodedChange) -> bool:
    """Return whether a change has conditions on more than the id: a guard, a `test` or array filters."""
    kind, body, array_filters, guard = change
    if array_filters is not None:
        return True
    if kind == ChangeKind.JSON_PATCH and any(operation["op"] == "test" for operation in orjson.loads(body)):
        return True
    filter_ = {} if guard is None else orjson.loads(guard)
    return bool(filter_) and (len(filter_) > 1 or extract_basic_filter_id(filter_) is None)


def insert_step(id: DocumentId, document: bytes) -> WriteStep:
    return int(StepKind.INSERT), id_key(id), document


def insert_steps(ids: list[Any], documents: list[bytes]) -> list[WriteStep]:
    """Apply `insert_step` to many documents, none of which has the id null."""
    return [*zip(repeat(int(StepKind.INSERT)), ascending_keys(ids), documents)]


def replace_step(key: bytes, document: bytes, *, expected: int | None = None, upsert: bool = False) -> WriteStep:
    return int(StepKind.REPLACE), key, expected, document, upsert


def update_step(key: bytes, *, expected: int | None = None, change: int = 0, base: bytes | None = None) -> WriteStep:
    return int(StepKind.UPDATE), key, expected, change, base


def precomputed_update_step(
    key: bytes, document: bytes, *, expected: int | None = None, paths: bytes = b""
) -> WriteStep:
    """Return a step that stores the result of an update that the proposer has already computed.

    It behaves like a REPLACE, but the change log reports it as an update, with its `Update.paths`.
    """
    step = int(StepKind.UPDATED), key, expected, document
    return (*step, paths) if should_log_paths(paths, document) else step


def should_log_paths(paths: bytes, document: bytes) -> bool:
    return 0 < len(paths) <= min(len(document) + PATHS_EXCESS_BYTES_MAX, PATHS_BYTES_MAX)


def delete_step(key: bytes, *, expected: int | None = None, change: int = NO_CHANGE) -> WriteStep:
    return int(StepKind.DELETE), key, expected, change


def error_to_reason(error: RaftdocError) -> dict[str, Any]:
    """Convert an error to the size-limited `reason` dict that is stored in an idempotency record."""
    reason: dict[str, Any] = {"detail": error.detail[:REASON_TEXT_MAX]}
    if error.pointer is not None and len(error.pointer) <= REASON_TEXT_MAX:
        reason["pointer"] = error.pointer
    if isinstance(error, InvalidQuery) or (type(error) is InvalidRequest and error.mongo_code):
        reason["mongo_code"] = error.mongo_code
    if isinstance(error, TooLarge):
        reason["limit"] = error.limit
    if isinstance(error, SchemaViolation):
        reason["rule"] = error.rule
    return reason


def deterministic_reason(error: RaftdocError, level: int) -> dict[str, Any]:
    """Return the `reason` for an error raised during apply, in a form that is identical on every replica.

    Messages format names with `repr`, which escapes the characters that are too new for the running Python version. To
    be independent of that version, escape every character that is unassigned in Unicode 3.2, whose table every Python
    has.
    """
    reason = error_to_reason(error)
    if level >= Feature.STABLE_ERROR_TEXTS and not reason["detail"].isascii():
        escaped = [ascii(char)[1:-1] if in_table_a1(char) else char for char in reason["detail"]]
        reason["detail"] = "".join(escaped)[:REASON_TEXT_MAX]
    return reason


def error_from_reason(code: str, reason: dict[str, Any]) -> RaftdocError:
    """Rebuild the error from its code and stored reason."""
    detail, pointer = reason["detail"], reason.get("pointer")
    cls = ERROR_CLASSES_BY_CODE.get(code)
    if cls is None:
        return StateCorrupt(f"apply answered an unknown code {code!r}")
    if issubclass(cls, InvalidQuery):
        return cls(detail, pointer=pointer or "", mongo_code=reason["mongo_code"])
    if issubclass(cls, TooLarge):
        error: RaftdocError = TooLarge("", limit=reason["limit"])
        error.detail = detail
        return error
    assert not issubclass(cls, NotFound), code
    error = cls(detail)
    error.pointer = pointer
    if type(error) is InvalidRequest:
        error.mongo_code = reason.get("mongo_code", 0)
    if isinstance(error, SchemaViolation):
        error.rule = reason.get("rule", "")
    return error


def encode_results(results: Sequence[StepResult]) -> tuple[tuple[Any, ...], ...]:
    """Encode results compactly as plain msgpack types: the code ok becomes "", and empty reasons are omitted."""
    encoded = []
    for code, flags, revision, reason in results:
        short = ("" if code == "ok" else code, flags, revision)
        encoded.append(short if reason is None else (*short, reason))
    return tuple(encoded)


def decode_results(encoded: Sequence[Sequence[Any]]) -> list[StepResult]:
    """Reverse `encode_results`, with or without a msgpack round trip in between."""
    return [StepResult(code or "ok", *rest) for code, *rest in encoded]
