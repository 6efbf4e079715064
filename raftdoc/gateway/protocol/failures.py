"""Maps errors to MongoDB's error codes, code names and labels.

Drivers decide what to do from the error code and the labels. `RetryableWriteError` is added only if the command is safe
to send again, because its outcome is stored under its session's `txnNumber`. `RetryableError` also makes drivers retry
commands that have no `txnNumber`, such as a multi-document update, so it is added only if no part of the command was
applied.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import MappingProxyType
from typing import Any, ClassVar, Final

import orjson

from raftdoc.database.interactive.aborts import (
    NoSuchTransaction,
    SnapshotLost,
    TransactionAborted,
    TransactionFailed,
    WriteConflict,
)
from raftdoc.document.tagged import date_ms_of
from raftdoc.errors import (
    AccessDenied,
    Cancelled,
    Compacted,
    Conflict,
    DeadlineExceeded,
    DiskFull,
    Draining,
    DuplicateKey,
    InvalidCursor,
    InvalidDocument,
    InvalidId,
    InvalidName,
    InvalidRequest,
    KeyExpired,
    KeyReused,
    KeysFull,
    LastAdministrator,
    LibraryMissing,
    LimitReached,
    LoginRequired,
    LoginSlowed,
    NotFound,
    OnePartOnly,
    OutcomeUnknown,
    OverBudget,
    QuotaExceeded,
    RaftdocError,
    RoleInUse,
    SchemaViolation,
    TooLarge,
    Unavailable,
    UnfinishedOutput,
    UnknownOption,
    UpgradeUnfinished,
)
from raftdoc.errors.mongo_codes import BAD_VALUE, CANNOT_CREATE_INDEX, QUOTA_EXCEEDED
from raftdoc.gateway.codec.values import json_to_bson
from raftdoc.gateway.protocol.framing import Body
from raftdoc.routing.outcomes import DETAIL_TEMPLATES

INTERNAL_ERROR: Final = 1
HOST_UNREACHABLE: Final = 6
UNAUTHORIZED: Final = 13
PROTOCOL_ERROR: Final = 17
AUTHENTICATION_FAILED: Final = 18
ILLEGAL_OPERATION: Final = 20
NAMESPACE_NOT_FOUND: Final = 26
INDEX_NOT_FOUND: Final = 27
ROLE_NOT_FOUND: Final = 31
CURSOR_NOT_FOUND: Final = 43
COMMAND_NOT_FOUND: Final = 59
UNKNOWN_WRITE_CONCERN: Final = 79
MAX_TIME_EXPIRED: Final = 50
NETWORK_TIMEOUT: Final = 89
SHUTDOWN_IN_PROGRESS: Final = 91
OPERATION_FAILED: Final = 96
NOT_SUPPORTED: Final = 115
MISSING_FIELD: Final = 40414
UNKNOWN_FIELD: Final = 40415
INDEX_OPTIONS_CONFLICT: Final = 85
WRITE_CONFLICT: Final = 112
UNSATISFIABLE_WRITE_CONCERN: Final = 100
QUERY_PLAN_KILLED: Final = 175
DATABASE_DROP_PENDING: Final = 215
SNAPSHOT_TOO_OLD: Final = 239
NO_SUCH_TRANSACTION: Final = 251
TRANSACTION_COMMITTED: Final = 256
NOT_SUPPORTED_IN_TRANSACTION: Final = 263
CURSOR_OPENED_OUTSIDE_TRANSACTION: Final = 50739
INVALID_RESUME_TOKEN: Final = 260
CHANGE_STREAM_FATAL_ERROR: Final = 280
CHANGE_STREAM_HISTORY_LOST: Final = 286
OVERLOADED: Final = 462
REPLICA_STATE_CHANGED: Final = 11602

CODE_NAMES: Final[Mapping[int, str]] = MappingProxyType(
    {
        1: "InternalError",
        2: "BadValue",
        5: "GraphContainsCycle",
        6: "HostUnreachable",
        9: "FailedToParse",
        11: "UserNotFound",
        13: "Unauthorized",
        14: "TypeMismatch",
        16: "InvalidLength",
        17: "ProtocolError",
        18: "AuthenticationFailed",
        20: "IllegalOperation",
        23: "AlreadyInitialized",
        26: "NamespaceNotFound",
        27: "IndexNotFound",
        28: "PathNotViable",
        31: "RoleNotFound",
        40: "ConflictingUpdateOperators",
        43: "CursorNotFound",
        48: "NamespaceExists",
        49: "InvalidRoleModification",
        50: "MaxTimeMSExpired",
        52: "DollarPrefixedFieldName",
        53: "InvalidIdField",
        59: "CommandNotFound",
        66: "ImmutableField",
        67: "CannotCreateIndex",
        72: "InvalidOptions",
        73: "InvalidNamespace",
        76: "NoReplicationEnabled",
        79: "UnknownReplWriteConcern",
        85: "IndexOptionsConflict",
        86: "IndexKeySpecsConflict",
        89: "NetworkTimeout",
        91: "ShutdownInProgress",
        96: "OperationFailed",
        100: "UnsatisfiableWriteConcern",
        112: "WriteConflict",
        115: "CommandNotSupported",
        121: "DocumentValidationFailure",
        136: "CappedPositionLost",
        146: "ExceededMemoryLimit",
        165: "ViewDepthLimitExceeded",
        166: "CommandNotSupportedOnView",
        167: "OptionNotSupportedOnView",
        171: "CannotIndexParallelArrays",
        175: "QueryPlanKilled",
        197: "InvalidIndexSpecificationOption",
        215: "DatabaseDropPending",
        217: "IncompleteTransactionHistory",
        225: "TransactionTooOld",
        239: "SnapshotTooOld",
        251: "NoSuchTransaction",
        256: "TransactionCommitted",
        260: "InvalidResumeToken",
        263: "OperationNotSupportedInTransaction",
        276: "IndexBuildAborted",
        280: "ChangeStreamFatalError",
        286: "ChangeStreamHistoryLost",
        291: "NoQueryExecutionPlans",
        292: "QueryExceededMemoryLimitNoDiskUseAllowed",
        361: "CollectionUUIDMismatch",
        462: "IngressRequestRateLimitExceeded",
        10334: "BSONObjectTooLarge",
        11000: "DuplicateKey",
        11600: "InterruptedAtShutdown",
        11601: "Interrupted",
        11602: "InterruptedDueToReplStateChange",
        12501: "QuotaExceeded",
        14031: "OutOfDiskSpace",
        17280: "KeyTooLong",
    }
)

_CODES_BY_ERROR_CLASS: Final[tuple[tuple[type[RaftdocError], int], ...]] = (
    (WriteConflict, WRITE_CONFLICT),
    (SnapshotLost, SNAPSHOT_TOO_OLD),
    (NoSuchTransaction, NO_SUCH_TRANSACTION),
    (TransactionFailed, NO_SUCH_TRANSACTION),
    (LibraryMissing, CANNOT_CREATE_INDEX),
    (DuplicateKey, 11000),
    (SchemaViolation, 121),
    (InvalidId, 53),
    (InvalidDocument, BAD_VALUE),
    (InvalidName, 52),
    (TooLarge, 10334),
    (UnknownOption, 72),
    (LoginRequired, UNAUTHORIZED),
    (LoginSlowed, AUTHENTICATION_FAILED),
    (AccessDenied, UNAUTHORIZED),
    (DeadlineExceeded, MAX_TIME_EXPIRED),
    (Cancelled, 11601),
    (OutcomeUnknown, NETWORK_TIMEOUT),
    (QuotaExceeded, QUOTA_EXCEEDED),
    (DiskFull, 14031),
    (Draining, SHUTDOWN_IN_PROGRESS),
    (OverBudget, OVERLOADED),
    (Unavailable, HOST_UNREACHABLE),
    (Compacted, 286),
    (KeyExpired, 217),
    (KeyReused, 225),
    # Not ILLEGAL_OPERATION: for that code, the Node.js driver hides the message and advises disabling retryable writes.
    (LimitReached, OPERATION_FAILED),
    (KeysFull, OPERATION_FAILED),
    (OnePartOnly, NOT_SUPPORTED),
    (UnfinishedOutput, ILLEGAL_OPERATION),
    (LastAdministrator, ILLEGAL_OPERATION),
    (RoleInUse, ILLEGAL_OPERATION),
    (UpgradeUnfinished, NOT_SUPPORTED),
    (InvalidCursor, INVALID_RESUME_TOKEN),
    (InvalidRequest, BAD_VALUE),
)
"""Maps error classes to MongoDB error codes. The first matching class wins."""

DUPLICATE_KEY_CHARS_MAX: Final = 65_536
"""A longer key is not reported as `keyValue`, because errors are encoded on the event loop."""
_DUPLICATE_KEY_PATTERN: Final = re.compile(r"the key (\{.*\}) of the unique index ", re.DOTALL)
_NOT_FOUND_CODES: Final[Mapping[str, int]] = MappingProxyType(
    {"index": INDEX_NOT_FOUND, "user": 11, "role": ROLE_NOT_FOUND}
)


TRANSIENT_TRANSACTION_LABEL: Final = "TransientTransactionError"
"""The label that makes a driver rerun the whole transaction."""
RESUMABLE_STREAM_LABEL: Final = "ResumableChangeStreamError"
"""The label that makes a driver resume a change stream."""
WRITE_LIST_FIELDS: Final = ("documents", "updates", "deletes", "ops", "index")
"""The fields that hold the list of writes of a command."""
CATALOG_COMMANDS: Final = frozenset(
    {"create", "collMod", "drop", "renameCollection", "createIndexes", "dropIndexes", "deleteIndexes", "dropDatabase"}
    | {"convertToCapped", "cloneCollectionAsCapped", "shardCollection", "shardcollection"}
    | {"createUser", "updateUser", "dropUser", "grantRolesToUser", "revokeRolesFromUser"}
    | {"createRole", "updateRole", "dropRole"}
)
"""Commands that drivers never retry after a lost response.

Only the error message can tell the user whether such a command took effect.
"""
OUTCOME_MESSAGE_SUFFIXES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "applied": "; the change was made before this error",
        "unknown": "; the change, or a part of it, may have been made",
    }
)
_NAME: Final = r"""['"](.*?)['"]"""
_WORDINGS: Final = tuple(
    (code, re.compile(pattern), wording)
    for code, pattern, wording in (
        (2, rf"there is no operator {_NAME} for a field", r"unknown operator: \1"),
        (2, rf"there is no operator {_NAME} at the top level of a filter", r"unknown top level operator: \1"),
        (9, rf"there is no update operator {_NAME}", r"Unknown modifier: \1"),
        (40, r"updating ('.*') conflicts with another update at", r"Updating the path \1 would create a conflict at"),
        (168, rf"there is no operator {_NAME}", r"Unrecognized expression '\1'"),
        (15952, rf"there is no accumulator {_NAME}", r"unknown group operator '\1'"),
        (31325, rf"there is no operator {_NAME}", r"Unknown expression \1"),
        (40324, rf"there is no stage {_NAME}", r"Unrecognized pipeline stage name: '\1'"),
        (
            66,
            r"(an update|\$rename) cannot change _id",
            "Performing an update on the path '_id' would modify the immutable field '_id'",
        ),
        (112, r"^", "WriteConflict: "),
        (121, r"^(?!Document failed validation)", "Document failed validation: "),
    )
)
"""MongoDB's error code, the part of our message to replace, and its replacement."""


class CommandRefused(RaftdocError):
    """A command is not valid or not supported. `mongo_code` is MongoDB's error code for the case."""

    code: str = "command_refused"
    title: ClassVar[str] = "The command cannot be done"

    def __init__(self, detail: str, mongo_code: int = BAD_VALUE, *, labels: tuple[str, ...] = ()) -> None:
        super().__init__(detail)
        self.mongo_code = mongo_code
        self.labels = labels


@contextmanager
def report_conflict_as(mongo_code: int) -> Iterator[None]:
    """Give a plain `Conflict` the code that MongoDB has for the case. Its subclasses keep their own codes."""
    try:
        yield
    except Conflict as error:
        if error.code != Conflict.code:
            raise
        raise CommandRefused(error.detail, mongo_code) from None


def mongo_code_of(error: RaftdocError) -> int:
    """Return the MongoDB error code for an error."""
    if isinstance(error, InvalidId) and isinstance(error.__cause__, InvalidName):
        error = error.__cause__
    number = getattr(error, "mongo_code", 0)
    if number:
        return int(number)
    if isinstance(error, NotFound):
        return _NOT_FOUND_CODES.get(error.what, NAMESPACE_NOT_FOUND)
    return next((number for cls, number in _CODES_BY_ERROR_CLASS if isinstance(error, cls)), INTERNAL_ERROR)


def snapshot_too_old_error(error: Compacted) -> CommandRefused:
    """Return the error for a read outside a transaction whose snapshot is no longer available."""
    return CommandRefused(error.detail, SNAPSHOT_TOO_OLD)


def code_name_of(number: int) -> str:
    return CODE_NAMES.get(number, f"Location{number}")


def build_error_response(error: RaftdocError, command: Body, *, is_feed: bool = False) -> Body:
    """Return the response to a failed command. `is_feed` is true if the command read a change stream."""
    number = mongo_code_of(error)
    is_repeated_bulk = "bulkWrite" in command and "txnNumber" in command and "autocommit" not in command
    if is_repeated_bulk and isinstance(error, DeadlineExceeded) and "maxTimeMS" not in command:
        # pymongo would raise MaxTimeMSExpired even after its retry has applied all the writes.
        number = NETWORK_TIMEOUT
    message = _format_message(error, _written_namespace(command)) + _outcome_suffix(error, command)
    answer = {
        "ok": 0.0,
        "errmsg": message,
        "code": number,
        "codeName": code_name_of(number),
        **_build_error_details(error),
    }
    labels = _error_labels(error, command)
    if is_feed and error.retryable:
        labels.append(RESUMABLE_STREAM_LABEL)
    return {**answer, "errorLabels": labels} if labels else answer


def build_write_error(error: RaftdocError, position: int, namespace: str) -> Body:
    """Return the entry of `writeErrors` for one write."""
    # Safety: only a timeout code tells the client that the write may have been applied. Any kind of error can have an
    # unknown outcome, if it ended a retry of the write.
    is_in_doubt = error.outcome == "unknown" and not isinstance(error, DeadlineExceeded)
    number = NETWORK_TIMEOUT if is_in_doubt else mongo_code_of(error)
    return {
        "index": position,
        "code": number,
        "errmsg": _format_message(error, namespace),
        **_build_error_details(error),
    }


def is_command_level_error(error: RaftdocError) -> bool:
    """Return whether an error concerns the node or the whole command, not an individual document.

    `AccessDenied` and `LoginRequired` do not count: a grant with a filter rejects individual documents, and a login can
    expire between two writes. Drivers do not retry such a command, so its response must report the writes that were
    applied.
    """
    return is_transient(error) or error.outcome == "unknown" or isinstance(error, Cancelled)


def is_transient(error: RaftdocError) -> bool:
    """Return whether a transaction that failed with this error before its commit may succeed on retry."""
    return error.retryable or isinstance(error, TransactionAborted)


def _written_namespace(command: Body) -> str:
    """Return the namespace in which a command can hit a duplicate key.

    Return "" if the command's first field does not name that collection.
    """
    name = next(iter(command), "")
    is_named = name in ("insert", "update", "findAndModify", "findandmodify", "createIndexes")
    database = command.get("$db")
    return f"{database}.{command[name]}" if is_named and type(database) is type(command[name]) is str else ""


def _format_message(error: RaftdocError, namespace: str) -> str:
    if isinstance(error, DuplicateKey):
        return _format_duplicate_key_message(error, namespace)
    # The default message suggests using another kind of idempotency key, but drivers do not choose their keys.
    detail = error.detail.replace(
        DETAIL_TEMPLATES[KeysFull.code],
        "the database has no room to remember another retryable write or transaction until older ones expire. "
        "Try again later; raftdoc diagnostics health tells the operator what helps",
    )
    detail = reword(mongo_code_of(error), detail)
    return f"{detail} (at {error.pointer})" if error.pointer else detail


def _outcome_suffix(error: RaftdocError, command: Body) -> str:
    """Return a message suffix that warns that the command may have taken effect, or "" if none is needed."""
    if "autocommit" in command:
        return ""
    if next(iter(command), "") in CATALOG_COMMANDS:
        return OUTCOME_MESSAGE_SUFFIXES.get(error.outcome, "")
    if is_command_level_error(error) and _has_several_writes(command):
        return "; some writes of the command may be done"
    is_in_doubt = error.outcome == "unknown" and not isinstance(error, OutcomeUnknown | DeadlineExceeded)
    return OUTCOME_MESSAGE_SUFFIXES["unknown"] if is_in_doubt else ""


def _format_duplicate_key_message(error: DuplicateKey, namespace: str) -> str:
    """Build MongoDB's E11000 message, which applications parse for the collection, index and key.

    Parts that are not known are omitted.
    """
    key = _extract_duplicate_key(error)
    # A duplicate found by `$merge` has only the key fields, and no index name.
    index = error.index or ("_id_" if key.keys() <= {"_id"} else None)
    where = (f" collection: {namespace}" if namespace else "") + (f" index: {index}" if index else "")
    message = f"E11000 duplicate key error{where} dup key: {_format_shell_value(key) if key else error.detail}"
    # In a pipeline or a commit, only the original detail says which write failed.
    return f"{message}; {error.detail}" if key and not namespace else message


def _format_shell_value(value: Any) -> str:
    """Format a JSON value as MongoDB's error messages do, for example `{ name: "tea" }`."""
    match value:
        case {"$oid": digits}:
            return f"ObjectId('{digits}')"
        case {"$date": _}:
            return f"new Date({date_ms_of(value)})"
        case {"$numberDecimal": digits} | {"$numberLong": digits} | {"$numberDouble": digits}:
            return str(digits)
        case dict() if value:
            return "{ " + ", ".join([f"{name}: {_format_shell_value(member)}" for name, member in value.items()]) + " }"
        case list() if value:
            return f"[ {', '.join(map(_format_shell_value, value))} ]"
        case _:
            return orjson.dumps(value).decode()


def _build_error_details(error: RaftdocError) -> Body:
    if isinstance(error, DuplicateKey):
        key = _extract_duplicate_key(error)
        if not key and error.index is None:
            return {"keyPattern": {"_id": 1}}
        return {"keyPattern": dict.fromkeys(key, 1), "keyValue": json_to_bson(key)} if key else {}
    if isinstance(error, SchemaViolation):
        return {"errInfo": {"details": {"rule": error.rule, "pointer": error.pointer or "", "reason": error.detail}}}
    return {}


def _extract_duplicate_key(error: DuplicateKey) -> dict[str, Any]:
    """Return the duplicate key's values by path, or {} if they are not known or too long.

    The stored outcome of a write in a batch has the key only in its message, which may be truncated or have a prefix
    that names the write.
    """
    found = _DUPLICATE_KEY_PATTERN.search(error.detail) if error.key is None else None
    text = error.key if found is None else found[1]
    try:
        return {} if text is None or len(text) > DUPLICATE_KEY_CHARS_MAX else orjson.loads(text)
    except orjson.JSONDecodeError:
        return {}


def _error_labels(error: RaftdocError, command: Body) -> list[str]:
    labels = [TRANSIENT_TRANSACTION_LABEL] if isinstance(error, TransactionAborted) else [*getattr(error, "labels", ())]
    # A transaction has no effect before its commit. The outcome of any other write is stored under its `txnNumber`.
    is_held = command.get("autocommit") is False and "commitTransaction" not in command
    is_nothing_done = error.outcome == "not_applied" and not _has_several_writes(command)
    if error.retryable and "txnNumber" in command:
        if is_held:
            labels.append(TRANSIENT_TRANSACTION_LABEL)
        # Safety: for a bulkWrite, pymongo raises these errors even after the retry triggered by this label has
        # succeeded.
        elif "bulkWrite" not in command or not isinstance(error, DiskFull | KeysFull | OverBudget):
            labels.append("RetryableWriteError")
        # These errors describe only this attempt. An earlier attempt whose response was lost may have been applied.
        if isinstance(error, Unavailable | DiskFull | KeysFull) and not is_held:
            if "commitTransaction" in command:
                # pymongo adds this label itself only for the error codes that it knows.
                labels.append("UnknownTransactionCommitResult")
            elif is_nothing_done:
                # With this label, the driver reports the error of the previous attempt instead.
                labels.append("NoWritesPerformed")
    if isinstance(error, OverBudget):
        labels.append("SystemOverloadedError")
        # Safety: for a bulkWrite without a `txnNumber`, pymongo 4.20 raises this error even after its retry has
        # succeeded.
        is_safe = "txnNumber" in command or (is_nothing_done and "bulkWrite" not in command)
        # Safety: the error has aborted the transaction. On a retry, another node would restart it with only this
        # command.
        if is_safe and not is_held:
            labels.append("RetryableError")
    return labels


def _has_several_writes(command: Body) -> bool:
    """Return whether a command has several writes, so that some may be applied when another one fails."""
    return any(isinstance(writes := command.get(name), list) and len(writes) > 1 for name in WRITE_LIST_FIELDS)


def reword(code: int, message: str) -> str:
    """Return an error message in MongoDB's wording, or unchanged if nothing is known to depend on its text.

    The query layer words its errors for HTTP too, and apply stores some of them. So they are translated here.
    """
    for known, pattern, wording in _WORDINGS:
        if known == code:
            message = pattern.sub(wording, message, count=1)
    return message
