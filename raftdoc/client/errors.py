"""The exception hierarchy of the client. Programs import these classes from `raftdoc`.

    RaftdocError                        carries code, status, retryable, outcome, problem, node, request_id
    ├── InvalidUse                      a caller bug: a closed client, the wrong event loop, a non-JSON value
    │   └── DocumentMismatch            a stored document does not fit the collection's class: `id`, `document`
    ├── CannotOpen                      `raftdoc.open`: the folder is in use by a server, or its node cannot start
    ├── Unreachable                     no node could be reached; nothing was sent
    │   └── Untrusted                   a node's certificate is not trusted, or the node has no TLS
    ├── InvalidAnswer                   the peer does not speak raftdoc's API: garbage, a proxy, a redirect
    │   └── Lost · TimedOut             the connection was lost, or one attempt timed out
    ├── WrongCluster                    the addresses belong to more than one cluster
    ├── OutcomeUnknown                  the write may or may not have happened: look up `idempotency_key`
    ├── DeadlineExceeded                the call's deadline passed; a write did not happen, unless `outcome` says so
    ├── BulkWriteError                  some operations of a bulk failed: `results` has one entry for each
    ├── UndoConflicts                   an undo has `conflicts`, and `wins` was not given
    ├── MigrationFailed                 a migration has raised an exception, or its files are wrong: `file`, `line`
    ├── IndexNotReady                   an index was created, but is not usable: `index` says why
    └── Refused                         a node responded with an error
        ├── InvalidRequest              400, 405, 406, 413, 415, 422, ...
        ├── LoginRequired               401: no credentials, or wrong or expired ones
        ├── AccessDenied                403: the user lacks the permission
        ├── NotFound                    404
        ├── Conflict                    409
        │   └── DuplicateKey · TransactionConflict
        ├── PreconditionFailed          412
        ├── QuotaExceeded               507: the write would grow the database beyond its size quota
        └── Unavailable                 429, 503, 507: nothing was done; retries are exhausted

`outcome` reports what happened to a write: `applied`, `not_applied` or `unknown`. It is always reliable. Pickling
preserves all attributes of an exception.

Programs may also catch the classes of `raftdoc.errors`, which a node raises internally. So each class here derives from
the class of the same name in that package, and an error response also derives from the class for its error code.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, ClassVar, Final

from raftdoc import errors as node_errors

OUTCOMES: Final = ("applied", "not_applied", "unknown")
_PROBLEM_ATTRIBUTES: Final = ("first", "index", "key", "leader", "limit", "mongo_code", "rule")
"""The fields of a problem document that are attributes of the classes in `raftdoc.errors`."""


class RaftdocError(node_errors.RaftdocError):
    """The base class of all exceptions of the client."""

    code: str = "client_error"
    retryable: bool = False
    outcome: str = "not_applied"  # type: ignore[assignment]

    def __init__(self, detail: str, **attributes: Any) -> None:
        """`attributes` override the instance attributes set below, and the class-level defaults."""
        # Skip the constructors of `raftdoc.errors`, which build the message that the node has already built.
        Exception.__init__(self, detail)
        self.detail = detail
        self.pointer = None
        self.status: int | None = None
        """The HTTP status, if a response arrived."""
        self.problem: Mapping[str, Any] | None = None
        """The full `application/problem+json` body, if one was received."""
        self.node: str | None = None
        self.request_id: str | None = None
        self.as_of: str | None = None
        """The `Raftdoc-Index` header of the response, which identifies the state that the error is based on."""
        self.snapshot_verdict: str | None = None
        """The `Raftdoc-Snapshot` header of the response to a read of a transaction."""
        self.idempotency_key: str | None = None
        """The idempotency key that the write was sent with."""
        self.replayed = False
        """Whether this is the stored response of an earlier attempt."""
        self.retry_after_s = 0.0
        """The delay that the node requested before the next attempt."""
        for name, value in attributes.items():
            setattr(self, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self.args[:1], vars(self)


class InvalidUse(RaftdocError):
    """The calling code is wrong: an argument is not valid, or the client is closed or in another event loop."""

    code = "invalid_use"


class DocumentMismatch(InvalidUse):
    """A stored document does not fit the class of its collection. A cursor or a watch can continue after it."""

    id: Any = None
    document: Mapping[str, Any]
    result: Any = None
    """What `page`, `tail` or a watch would have returned, with a dict for each document that does not fit."""


class CannotOpen(RaftdocError):
    """`raftdoc.open` cannot use a folder."""

    code = "cannot_open"


class Unreachable(RaftdocError):
    """No node could be reached, and nothing was sent."""

    code = "unreachable"
    retryable = True


class Untrusted(Unreachable):
    """A node's certificate is not trusted, or the node has no TLS."""

    code = "untrusted"
    retryable = False


class InvalidAnswer(RaftdocError):
    """The response does not follow raftdoc's API. It may come from a proxy or another server."""

    code = "invalid_answer"
    outcome = "unknown"


class Lost(InvalidAnswer):
    """The connection ended before the response was complete."""

    code = "connection_lost"
    retryable = True


class TimedOut(Lost):
    """One attempt at a read timed out."""

    code = "timed_out"


class WrongCluster(RaftdocError, node_errors.WrongCluster):
    """The URLs of the client belong to more than one cluster."""

    code = "wrong_cluster"


class OutcomeUnknown(RaftdocError, node_errors.OutcomeUnknown):
    """The write may or may not have been applied. Pass `idempotency_key` to `request_outcome` to find out."""

    code = "outcome_unknown"
    outcome = "unknown"


class DeadlineExceeded(RaftdocError, node_errors.DeadlineExceeded):
    """The call timed out. A write was not applied, unless `outcome` says otherwise."""

    code = "deadline_exceeded"
    retryable = True


class BulkWriteError(RaftdocError):
    """Some operations of a bulk write failed.

    `results` has the result of each operation, in order. `write_errors` has those that failed, with their positions.

    `outcome` describes the whole call: it is `applied` if at least one operation was applied.
    """

    code = "bulk_write"
    results: Sequence[Any] = ()

    @property
    def write_errors(self) -> list[tuple[int, Mapping[str, Any]]]:
        return [(position, result.error) for position, result in enumerate(self.results) if result.error is not None]


class IndexNotReady(RaftdocError):
    """An index is not usable. `index` describes it: its `state` is `failed`, with a `failure`, or still `building`."""

    code = "index_not_ready"
    outcome = "applied"
    index: Mapping[str, Any] = {}


class MigrationFailed(RaftdocError):
    """A migration has raised the exception in `__cause__`, or the files do not fit what has run."""

    code = "migration_failed"
    file: Path
    line: int | None = None


class UndoConflicts(RaftdocError):
    """An undo stopped because it conflicts with later writes, and the option `wins` did not say which side to keep."""

    code = "undo_conflicts"
    conflicts: Sequence[Any] = ()
    """The first 1,000 conflicts, each with its `collection`, `id` and `reason`."""


class Refused(RaftdocError):
    """A node rejected the request. `code`, `retryable` and `outcome` come from its problem document."""

    statuses: ClassVar[Sequence[int]] = ()


class InvalidRequest(Refused, node_errors.InvalidRequest):
    """The request is not valid (400, 405, 406, 413, 415, 422, ...)."""

    statuses = (400, 405, 406, 410, 413, 414, 415, 416, 417, 422, 428, 431)


class LoginRequired(Refused, node_errors.LoginRequired):
    """The cluster has users, and the credentials are missing or not valid."""

    statuses = (401,)


class AccessDenied(Refused, node_errors.AccessDenied):
    """The user lacks a permission, which the message names."""

    statuses = (403,)


class NotFound(Refused, node_errors.NotFound):
    """The database, collection, document or other resource does not exist (404); `code` says which."""

    statuses = (404,)


class missing_is_answer:  # noqa: N801  # used as contextlib.suppress is
    """Suppress a NotFound error that has one of these codes. Execution continues after the block."""

    def __init__(self, *codes: str) -> None:
        self._codes = codes

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, NotFound) and error.code in self._codes


class Conflict(Refused, node_errors.Conflict):
    """The request conflicts with the current state (409)."""

    statuses = (409,)


class DuplicateKey(Conflict, node_errors.DuplicateKey):
    """A document with this `_id`, or with this key in a unique index, exists."""


class PreconditionFailed(Refused, node_errors.PreconditionFailed):
    """A condition of the request, such as `if_revision`, does not hold (412)."""

    statuses = (412,)


class QuotaExceeded(Refused, node_errors.QuotaExceeded):
    """The write would grow the database beyond its size quota (507). It can be repeated once there is space."""


class Unavailable(Refused, node_errors.Unavailable):
    """The cluster cannot serve the request now (429, 503, 507), and the retries are exhausted."""

    statuses = (429, 503, 507)


class TransactionConflict(Conflict, node_errors.TransactionConflict):
    """Something that a transaction read has changed, and nothing was written. `problem` names the failed checks."""


_ERRORS_BY_CODE: Final[dict[str, type[RaftdocError]]] = {
    "duplicate_key": DuplicateKey,
    "quota_exceeded": QuotaExceeded,
    "transaction_conflict": TransactionConflict,
    "outcome_unknown": OutcomeUnknown,
    "deadline_exceeded": DeadlineExceeded,
    "tls_required": Untrusted,
}
_ERRORS_BY_STATUS: Final[dict[int, type[Refused]]] = {
    status: cls
    for cls in (InvalidRequest, LoginRequired, AccessDenied, NotFound, Conflict, PreconditionFailed, Unavailable)
    for status in cls.statuses
}


def error_of_problem(status: int, problem: Mapping[str, Any], **attributes: Any) -> RaftdocError:
    """Return the exception for a response of `application/problem+json`."""
    code, outcome = str(problem.get("code", "internal")), problem.get("outcome")
    if outcome not in OUTCOMES:
        outcome = "unknown"
    cls = _ERRORS_BY_CODE.get(code) or _ERRORS_BY_STATUS.get(status, Refused)
    if cls is DeadlineExceeded and outcome == "unknown":
        cls = OutcomeUnknown
    elif code in node_errors.ERROR_CLASSES_BY_CODE:
        cls = _class_for_code(cls, code)  # type: ignore[arg-type]  # a class is hashable
    if type(wait_ms := problem.get("retry_after_ms")) is int:
        # This is more precise than Retry-After, which has whole seconds.
        attributes["retry_after_s"] = wait_ms / 1000
    match problem.get("errors"):
        case [{"pointer": pointer}, *_]:
            attributes["pointer"] = pointer
    return cls(
        str(problem.get("detail") or problem.get("title") or code),
        code=code,
        status=status,
        retryable=problem.get("retryable") is True,
        outcome=outcome,
        problem=dict(problem),
        node=problem.get("node"),
        request_id=problem.get("request_id"),
        **{name: problem[name] for name in _PROBLEM_ATTRIBUTES if name in problem},
        **attributes,
    )


@cache
def _class_for_code(cls: type[RaftdocError], code: str) -> type[RaftdocError]:
    """Return `cls`, or a subclass of the same name that also derives from the node's class for `code`."""
    specific = node_errors.ERROR_CLASSES_BY_CODE[code]
    if issubclass(cls, specific):
        return cls

    def reduce(error: RaftdocError) -> tuple[Any, ...]:
        return _rebuild_error, (cls, code, *error.args[:1]), vars(error)

    return type(cls.__name__, (cls, specific), {"__module__": __name__, "__reduce__": reduce})


def _rebuild_error(cls: type[RaftdocError], code: str, message: str) -> RaftdocError:
    return _class_for_code(cls, code)(message)  # type: ignore[arg-type]  # a class is hashable
