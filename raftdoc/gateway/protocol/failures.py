"""Maps errors to MongoDB's error codes, code names and labels.

Drivers act on the numbers and the labels. `RetryableWriteError` is given only where the same command is safe to be sent
again, because its outcome is remembered under its number in the session. With `RetryableError`, drivers also retry
commands that have no number, such as an update of many documents: it is given only where nothing of the command was
done.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, ClassVar, Final

import orjson

from raftdoc.document.tagged import date_ms_of
from raftdoc.errors import (
    AccessDenied,
    Cancelled,
    Compacted,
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
    RaftdocError,
    RoleInUse,
    SchemaViolation,
    TooLarge,
    Unavailable,
    UnfinishedOutput,
    UnknownOption,
    UpgradeUnfinished,
)
from raftdoc.errors.mongo_codes import BAD_VALUE, CANNOT_CREATE_INDEX
from raftdoc.gateway.codec.values import bson_of
from raftdoc.gateway.protocol.framing import Body
from raftdoc.routing.outcomes import DETAILS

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
NETWORK_TIMEOUT: Final = 89
SHUTDOWN_IN_PROGRESS: Final = 91
OPERATION_FAILED: Final = 96
NOT_SUPPORTED: Final = 115
MISSING_FIELD: Final = 40414
UNKNOWN_FIELD: Final = 40415
INDEX_OPTIONS_CONFLICT: Final = 85
WRITE_CONFLICT: Final = 112
UNSATISFIABLE: Final = 100
QUERY_PLAN_KILLED: Final = 175
DATABASE_DROP_PENDING: Final = 215
SNAPSHOT_TOO_OLD: Final = 239
NO_SUCH_TRANSACTION: Final = 251
TRANSACTION_COMMITTED: Final = 256
NOT_IN_TRANSACTIONS: Final = 263
CURSOR_FROM_OUTSIDE: Final = 50739
INVALID_TOKEN: Final = 260
STREAM_FAILED: Final = 280
HISTORY_LOST: Final = 286
OVERLOADED: Final = 462
ROLE_CHANGED: Final = 11602

NAMES: Final[Mapping[int, str]] = MappingProxyType(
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
        14031: "OutOfDiskSpace",
        17280: "KeyTooLong",
    }
)

_CODES: Final[tuple[tuple[type[RaftdocError], int], ...]] = (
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
    (DeadlineExceeded, 50),
    (Cancelled, 11601),
    (OutcomeUnknown, NETWORK_TIMEOUT),
    (DiskFull, 14031),
    (Draining, SHUTDOWN_IN_PROGRESS),
    (OverBudget, OVERLOADED),
    (Unavailable, HOST_UNREACHABLE),
    (Compacted, 286),
    (KeyExpired, 217),
    (KeyReused, 225),
    # For ILLEGAL_OPERATION, the driver for Node.js hides the text, and advises to switch retryable writes off.
    (LimitReached, OPERATION_FAILED),
    (KeysFull, OPERATION_FAILED),
    (OnePartOnly, NOT_SUPPORTED),
    (UnfinishedOutput, ILLEGAL_OPERATION),
    (LastAdministrator, ILLEGAL_OPERATION),
    (RoleInUse, ILLEGAL_OPERATION),
    (UpgradeUnfinished, NOT_SUPPORTED),
    (InvalidCursor, INVALID_TOKEN),
    (InvalidRequest, BAD_VALUE),
)
"""The first class that fits decides."""

_KEY: Final = re.compile(r"the key (\{.*\}) of the unique index ", re.DOTALL)
_MISSING: Final[Mapping[str, int]] = MappingProxyType({"index": INDEX_NOT_FOUND, "user": 11, "role": ROLE_NOT_FOUND})


TRANSIENT: Final = "TransientTransactionError"
"""The label that makes a driver rerun the whole transaction."""
RESUMABLE: Final = "ResumableChangeStreamError"
"""The label that makes a driver resume a change stream."""
WRITES: Final = ("documents", "updates", "deletes", "ops", "index")
"""The fields that hold the list of writes of a command."""
OF_CATALOG: Final = frozenset(
    {"create", "collMod", "drop", "renameCollection", "createIndexes", "dropIndexes", "deleteIndexes", "dropDatabase"}
    | {"convertToCapped", "cloneCollectionAsCapped"}
    | {"createUser", "updateUser", "dropUser", "grantRolesToUser", "revokeRolesFromUser"}
    | {"createRole", "updateRole", "dropRole"}
)
"""Commands that no driver sends again after a lost answer. Only the text of their error can tell its outcome."""
OUTCOMES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "applied": "; the change was made before this error",
        "unknown": "; the change, or a part of it, may have been made",
    }
)


class CommandRefused(RaftdocError):
    """A command is not valid or not supported. `mongo_code` is MongoDB's error code for the case."""

    code: ClassVar[str] = "command_refused"
    title: ClassVar[str] = "The command cannot be done"

    def __init__(self, detail: str, mongo_code: int = BAD_VALUE, *, labels: tuple[str, ...] = ()) -> None:
        super().__init__(detail)
        self.mongo_code = mongo_code
        self.labels = labels


def number_of(error: RaftdocError) -> int:
    """Return the number of an error."""
    if isinstance(error, InvalidId) and isinstance(error.__cause__, InvalidName):
        error = error.__cause__
    number = getattr(error, "mongo_code", 0)
    if number:
        return int(number)
    if isinstance(error, NotFound):
        return _MISSING.get(error.what, NAMESPACE_NOT_FOUND)
    return next((number for cls, number in _CODES if isinstance(error, cls)), INTERNAL_ERROR)


def snapshot_too_old(error: Compacted, *, is_in_transaction: bool = False) -> CommandRefused:
    """Return the error of a read whose snapshot is lost. The next run of a transaction gets a new one."""
    return CommandRefused(error.detail, SNAPSHOT_TOO_OLD, labels=(TRANSIENT,) if is_in_transaction else ())


def name_of(number: int) -> str:
    return NAMES.get(number, f"Location{number}")


def describe(error: RaftdocError, command: Body, *, is_feed: bool = False) -> Body:
    """Return the answer to a command that failed. `is_feed`: it was about a change stream."""
    number = number_of(error)
    is_repeated_bulk = "bulkWrite" in command and "txnNumber" in command and "autocommit" not in command
    if is_repeated_bulk and isinstance(error, DeadlineExceeded) and "maxTimeMS" not in command:
        # pymongo would raise MaxTimeMSExpired even after its retry has done all writes.
        number = NETWORK_TIMEOUT
    message = _message(error, _written_by(command)) + _outcome_text(error, command)
    answer = {"ok": 0.0, "errmsg": message, "code": number, "codeName": name_of(number), **_details(error)}
    labels = _labels(error, command)
    if is_feed and error.retryable:
        labels.append(RESUMABLE)
    return {**answer, "errorLabels": labels} if labels else answer


def describe_write(error: RaftdocError, position: int, namespace: str) -> Body:
    """Return the entry of `writeErrors` for one write."""
    # Safety: only the numbers of timeouts tell that the write may be done. Any error can end a later attempt at it.
    is_in_doubt = error.outcome == "unknown" and not isinstance(error, DeadlineExceeded)
    number = NETWORK_TIMEOUT if is_in_doubt else number_of(error)
    return {"index": position, "code": number, "errmsg": _message(error, namespace), **_details(error)}


def is_for_all(error: RaftdocError) -> bool:
    """Return whether an error says something about the node or the command, and nothing about a document.

    `AccessDenied` and `LoginRequired` are not among them: a grant with a filter refuses single documents, and a login
    can end between two writes. No driver sends such a command again, so its answer has to count what was done.
    """
    return is_transient(error) or error.outcome == "unknown" or isinstance(error, Cancelled)


def is_transient(error: RaftdocError) -> bool:
    """Return whether a transaction that met this error before its commit may succeed when it is retried."""
    return error.retryable or TRANSIENT in getattr(error, "labels", ())


def _written_by(command: Body) -> str:
    """Return the namespace in which a command can meet a duplicate. Empty: the command does not name it first."""
    name = next(iter(command), "")
    is_named = name in ("insert", "update", "findAndModify", "findandmodify", "createIndexes")
    database = command.get("$db")
    return f"{database}.{command[name]}" if is_named and type(database) is type(command[name]) is str else ""


def _message(error: RaftdocError, namespace: str) -> str:
    if isinstance(error, DuplicateKey):
        return _duplicate_message(error, namespace)
    # The usual text advises another kind of key, but a driver does not choose its keys.
    detail = error.detail.replace(
        DETAILS[KeysFull.code],
        "the database has no room to remember another retryable write or transaction until older ones expire. "
        "Try again later; raftdoc diagnostics health tells the operator what helps",
    )
    return f"{detail} (at {error.pointer})" if error.pointer else detail


def _outcome_text(error: RaftdocError, command: Body) -> str:
    """Return the end of a message that would otherwise pass for the refusal of the whole command."""
    if "autocommit" in command:
        return ""
    if next(iter(command), "") in OF_CATALOG:
        return OUTCOMES.get(error.outcome, "")
    if is_for_all(error) and _has_several_writes(command):
        return "; some writes of the command may be done"
    is_in_doubt = error.outcome == "unknown" and not isinstance(error, OutcomeUnknown | DeadlineExceeded)
    return OUTCOMES["unknown"] if is_in_doubt else ""


def _duplicate_message(error: DuplicateKey, namespace: str) -> str:
    """Return the text in which programs look for the collection, the index and the key, as far as they are known."""
    key = _key_of(error)
    # `$merge` knows only the fields.
    index = error.index or ("_id_" if key.keys() <= {"_id"} else None)
    where = (f" collection: {namespace}" if namespace else "") + (f" index: {index}" if index else "")
    message = f"E11000 duplicate key error{where} dup key: {_shell_text(key) if key else error.detail}"
    # Only the detail tells what has gone wrong in a pipeline or a commit.
    return f"{message}; {error.detail}" if key and not namespace else message


def _shell_text(value: Any) -> str:
    """Return a JSON value as the messages of MongoDB show it: `{ name: "tea" }`."""
    match value:
        case {"$oid": digits}:
            return f"ObjectId('{digits}')"
        case {"$date": _}:
            return f"new Date({date_ms_of(value)})"
        case {"$numberDecimal": digits} | {"$numberLong": digits} | {"$numberDouble": digits}:
            return str(digits)
        case dict() if value:
            return "{ " + ", ".join([f"{name}: {_shell_text(member)}" for name, member in value.items()]) + " }"
        case list() if value:
            return f"[ {', '.join(map(_shell_text, value))} ]"
        case _:
            return orjson.dumps(value).decode()


def _details(error: RaftdocError) -> Body:
    if isinstance(error, DuplicateKey):
        key = _key_of(error)
        if not key and error.index is None:
            return {"keyPattern": {"_id": 1}}
        return {"keyPattern": dict.fromkeys(key, 1), "keyValue": bson_of(key)} if key else {}
    if isinstance(error, SchemaViolation):
        return {"errInfo": {"details": {"rule": error.rule, "pointer": error.pointer or "", "reason": error.detail}}}
    return {}


def _key_of(error: DuplicateKey) -> dict[str, Any]:
    """Return the duplicate values by path, or nothing if they are not known.

    What is kept of one of many writes has them in its text only, which may be cut, and may name the write first.
    """
    found = _KEY.search(error.detail) if error.key is None else None
    text = error.key if found is None else found[1]
    try:
        return {} if text is None else orjson.loads(text)
    except orjson.JSONDecodeError:
        return {}


def _labels(error: RaftdocError, command: Body) -> list[str]:
    labels = [*getattr(error, "labels", ())]
    # A transaction has no effect before its commit. Every other write is remembered under its number.
    is_held = command.get("autocommit") is False and "commitTransaction" not in command
    is_nothing_done = error.outcome == "not_applied" and not _has_several_writes(command)
    if error.retryable and "txnNumber" in command:
        if is_held:
            labels.append(TRANSIENT)
        # Safety: pymongo raises these refusals of a bulkWrite, even after the retry that this label starts was done.
        elif "bulkWrite" not in command or not isinstance(error, DiskFull | KeysFull | OverBudget):
            labels.append("RetryableWriteError")
        # These errors speak of this attempt only. An earlier one, whose answer was lost, may be done.
        if isinstance(error, Unavailable | DiskFull | KeysFull) and not is_held:
            if "commitTransaction" in command:
                # pymongo adds this label by itself only for the numbers that it knows.
                labels.append("UnknownTransactionCommitResult")
            elif is_nothing_done:
                # A driver then reports the error of the attempt before.
                labels.append("NoWritesPerformed")
    if isinstance(error, OverBudget):
        labels.append("SystemOverloadedError")
        # Safety: pymongo 4.20 raises this error for a bulkWrite without a number, even after its retry was done.
        is_safe = "txnNumber" in command or (is_nothing_done and "bulkWrite" not in command)
        # Safety: the error has ended the transaction. Another node would begin it again with this command alone.
        if is_safe and not is_held:
            labels.append("RetryableError")
    return labels


def _has_several_writes(command: Body) -> bool:
    """Return whether some of the writes of a command may be done when another one is refused."""
    return any(isinstance(writes := command.get(name), list) and len(writes) > 1 for name in WRITES)
