"""Converts errors to RFC 9457 problem details, using one table from error class to HTTP status."""

from __future__ import annotations

from typing import Any, Final

import orjson

from raftdoc import errors
from raftdoc.api.protocol.credentials import AUTH_CHALLENGE
from raftdoc.api.protocol.exchange import Response
from raftdoc.document.number_forms import with_plain_longs
from raftdoc.errors import ERROR_CLASSES_BY_CODE, MISSING_KINDS, RaftdocError
from raftdoc.ids import NodeId
from raftdoc.primitives.type_tags import LONG_TAG

STATUS_BY_ERROR: Final[dict[type[RaftdocError], int]] = {
    RaftdocError: 500,
    errors.InvalidRequest: 400,
    errors.InvalidDocument: 422,
    errors.UpdateRefused: 422,
    errors.TooLarge: 413,
    errors.HeadersTooLarge: 431,
    errors.TargetTooLong: 414,
    errors.RangeNotSatisfiable: 416,
    errors.MethodNotAllowed: 405,
    errors.NotAcceptable: 406,
    errors.UnsupportedMediaType: 415,
    errors.UnsupportedExpectation: 417,
    errors.UnsupportedCoding: 501,
    errors.UnsupportedVersion: 505,
    errors.LoginRequired: 401,
    errors.AccessDenied: 403,
    errors.LoginSlowed: 429,
    errors.RateLimited: 429,
    errors.TooManyConnections: 429,
    errors.NotFound: 404,
    errors.Conflict: 409,
    errors.LimitReached: 409,
    errors.PreconditionFailed: 412,
    errors.KeyReused: 422,
    errors.KeyExpired: 422,
    errors.KeysFull: 507,
    errors.QuotaExceeded: 507,
    errors.AnswerForgotten: 410,
    errors.Unavailable: 503,
    errors.DeadlineExceeded: 504,
    errors.OutcomeUnknown: 503,
    errors.DiskFull: 507,
    errors.Compacted: 410,
    errors.DatabaseReplaced: 410,
    errors.Fatal: 500,
}
"""The HTTP status of each error class. An unlisted class inherits the status of its nearest listed base."""

PROBLEM_JSON: Final = "Content-Type: application/problem+json\r\n"
RETRY_AFTER_MS: Final = 1000
RETRYABLE_STATUSES: Final = frozenset({429, 503, 507})


def status_of(cls: type[RaftdocError]) -> int:
    """Return the HTTP status of an error class."""
    return next(STATUS_BY_ERROR[above] for above in cls.__mro__ if above in STATUS_BY_ERROR)


def status_of_code(code: str) -> int:
    """Return the HTTP status for an error code, or 500 for an unknown code."""
    if code.endswith("_not_found"):
        return status_of(errors.NotFound)
    return status_of(errors.ERROR_CLASSES_BY_CODE.get(code, RaftdocError))


def title_of_code(code: str) -> str:
    return (
        errors.NotFound.title
        if code.endswith("_not_found")
        else errors.ERROR_CLASSES_BY_CODE.get(code, RaftdocError).title
    )


def describe_error(error: RaftdocError) -> dict[str, Any]:
    """Return the problem details fields that depend only on the error."""
    problem: dict[str, Any] = {
        "type": problem_type_urn(error.code),
        "title": error.title,
        "status": status_of(type(error)),
        "detail": _untag_longs(error.detail),
        "code": error.code,
        "retryable": error.retryable,
        "outcome": error.outcome,
    }
    places = _error_locations(error)
    if places:
        problem["errors"] = places
    return problem | _error_attributes(error)


def _untag_longs(text: str) -> str:
    """Return a message with the tagged longs in any quoted JSON replaced by plain numbers."""
    return with_plain_longs(text.encode(errors="replace")).decode() if LONG_TAG in text else text


def problem_type_urn(code: str) -> str:
    """Return the problem type URN for an error code."""
    return "urn:raftdoc:problem:" + code.replace("_", "-")


def _error_locations(error: RaftdocError) -> list[dict[str, Any]]:
    if isinstance(error, errors.InvalidLine):
        place: dict[str, Any] = {"line": error.line, "code": error.cause.code, "detail": error.cause.detail}
        return [place if error.pointer is None else place | {"pointer": error.pointer}]
    if isinstance(error, errors.TooLarge) and error.line is not None:
        detail = errors.TooLarge("the document", limit=error.limit, came=error.came).detail
        return [{"line": error.line, "code": error.code, "detail": detail}]
    if isinstance(error, errors.TransactionConflict):
        return [{"pointer": f"/checks/{position}", "detail": what} for position, what in error.failed]
    if isinstance(error, errors.NotReady):
        return [{"detail": what} for what in error.missing]
    if error.pointer is not None:
        return [{"pointer": error.pointer, "detail": error.detail}]
    return []


def _error_attributes(error: RaftdocError) -> dict[str, Any]:
    """Return the error's machine-readable attributes."""
    if isinstance(error, errors.TooLarge):
        return {"limit": error.limit}
    if isinstance(error, errors.TransactionConflict) and error.turn is not None:
        return {"turn": error.turn}
    if isinstance(error, errors.NotLeader):
        return {"leader": error.leader}
    if isinstance(error, errors.RateLimited):
        return {"retry_after_ms": error.retry_after_ms}
    if isinstance(error, errors.AmbiguousImport):
        return {"answers": error.answers}
    if isinstance(error, errors.Compacted):
        return {"first": error.first}
    if isinstance(error, errors.InvalidQuery):
        return {"mongo_code": error.mongo_code}
    if isinstance(error, errors.SchemaViolation):
        return {"rule": error.rule}
    if isinstance(error, errors.NotIndexable):
        return {"mongo_code": error.mongo_code, "index": error.index}
    if isinstance(error, errors.DuplicateKey):
        key = {} if error.key is None else {"key": _untag_longs(error.key)}
        return {"mongo_code": error.mongo_code, "index": error.index} | key
    return {}


def problem_response(
    error: RaftdocError, *, node: NodeId, request_id: str, challenge: str = AUTH_CHALLENGE
) -> Response:
    """Return the complete response for an error.

    `challenge` is the header of a 401.
    """
    body = describe_error(error) | {"node": node, "request_id": request_id}
    return Response(body["status"], _format_error_headers(error, challenge), orjson.dumps(body))


def _format_error_headers(error: RaftdocError, challenge: str) -> str:
    fields = PROBLEM_JSON
    if isinstance(error, errors.LoginRequired):
        fields += challenge
    if isinstance(error, errors.MethodNotAllowed):
        fields += f"Allow: {', '.join(error.allowed)}\r\n"
    if isinstance(error, errors.UnsupportedMediaType) and error.accept_patch:
        fields += f"Accept-Patch: {', '.join(error.accept_patch)}\r\n"
    if isinstance(error, errors.UnsupportedMediaType) and error.accept_encoding:
        fields += f"Accept-Encoding: {', '.join(error.accept_encoding)}\r\n"
    if isinstance(error, errors.RangeNotSatisfiable):
        fields += f"Content-Range: bytes */{error.length}\r\n"
    if error.replayed:
        fields += "Idempotency-Replayed: true\r\n"
    if status_of(type(error)) in RETRYABLE_STATUSES and not isinstance(error, errors.QuotaExceeded):
        wait_ms = error.retry_after_ms if isinstance(error, errors.Unavailable) else RETRY_AFTER_MS
        fields += f"Retry-After: {max(1, -(-wait_ms // 1000))}\r\n"
    return fields


def list_error_codes() -> list[str]:
    """Return every code that a problem can have."""
    shown = [code for code, cls in ERROR_CLASSES_BY_CODE.items() if not issubclass(cls, errors.Fatal)]
    return sorted({*shown, *(f"{what}_not_found" for what in MISSING_KINDS)})
