"""Errors for requests that are invalid in themselves, regardless of the state of the cluster."""

from __future__ import annotations

from raftdoc.errors.root import OutcomeKind, RaftdocError


class InvalidRequest(RaftdocError):
    code = "invalid_request"
    title = "The request is not valid"
    mongo_code = 0
    """MongoDB's error code, or 0 if the class of the error determines it."""


class MalformedJson(InvalidRequest):
    code = "malformed_json"
    title = "The body is not valid JSON"


class InvalidDocument(InvalidRequest):
    code = "invalid_document"
    title = "The body is JSON, but not a valid document"


class NotIndexable(InvalidDocument):
    """The document cannot be added to `index`: a key is too large, or it has too many entries or parallel arrays."""

    code = "not_indexable"
    title = "An index of the collection cannot take the document"

    def __init__(self, detail: str, *, index: str = "", mongo_code: int = 0) -> None:
        super().__init__(detail)
        self.index = index
        self.mongo_code = mongo_code


class SchemaViolation(InvalidDocument):
    """The document violates its collection's schema. `pointer` locates the value, and `rule` the schema keyword."""

    code = "schema_violation"
    title = "The document violates the schema of its collection"
    rule = ""


class InvalidId(InvalidRequest):
    code = "invalid_id"
    title = "The document id is not valid"


class InvalidName(InvalidRequest):
    code = "invalid_name"
    title = "The name is not valid"


class UnknownOption(InvalidRequest):
    code = "unknown_option"
    title = "The request has an option that does not exist"


class InvalidCursor(InvalidRequest):
    code = "invalid_cursor"
    title = "The cursor was not made by this query of this cluster"

    def __init__(self, detail: str, *, pointer: str | None = "/cursor", outcome: OutcomeKind = "not_applied") -> None:
        super().__init__(detail, pointer=pointer, outcome=outcome)


class InvalidQuery(InvalidRequest):
    """An invalid filter, projection, update, pipeline or expression, or a value that an operator does not accept.

    `pointer` locates the problem in the request. `mongo_code` is MongoDB's error code for it.
    """

    code = "invalid_query"
    title = "The query is not valid"

    def __init__(self, detail: str, *, pointer: str, mongo_code: int) -> None:
        super().__init__(detail, pointer=pointer)
        self.mongo_code = mongo_code


class UpdateRefused(InvalidQuery):
    code = "update_refused"
    title = "The update cannot be done to this document"


class InvalidPatch(InvalidRequest):
    code = "invalid_patch"
    title = "The patch is not valid"


class QueryOverBudget(InvalidQuery):
    """The query would exceed its own limits or those of the system. Narrow it, or add an index."""

    code = "query_over_budget"
    title = "The query needs more than its limits allow"


class IndexRequired(InvalidQuery):
    """The query would scan the whole collection, but the request requires an index."""

    code = "index_required"
    title = "No index can answer the query"


class KeyAhead(InvalidRequest):
    code = "key_ahead"
    title = "The time in the idempotency key is too far ahead"


class UnsupportedMediaType(InvalidRequest):
    code = "unsupported_media_type"
    title = "The media type is not supported here"
    accept_patch: tuple[str, ...] = ()
    accept_encoding: tuple[str, ...] = ()


class TooLarge(InvalidRequest):
    code = "too_large"
    title = "The request exceeds a limit"
    line: int | None = None
    """The 1-based line of the body that caused the error, if any."""

    def __init__(
        self, what: str, *, limit: int, unit: str = "bytes", came: int | None = None, line: int | None = None
    ) -> None:
        """`came` is the actual size, if it is known."""
        has = "" if came is None else f": it has {came}"
        super().__init__(f"{what} is over the limit of {limit} {unit}{has}")
        self.limit = limit
        self.came = came
        self.line = line


class HeadersTooLarge(TooLarge):
    code = "headers_too_large"
    title = "The header fields exceed a limit"


class TargetTooLong(TooLarge):
    code = "target_too_long"
    title = "The path and the query exceed a limit"


class InvalidLine(InvalidRequest):
    """The 1-based line `line` of an NDJSON body is invalid because of `cause`. No line was applied."""

    code = "invalid_line"
    title = "A line of the body is not valid"

    def __init__(self, line: int, cause: RaftdocError) -> None:
        super().__init__(f"line {line}: {cause.detail}", pointer=cause.pointer)
        self.line = line
        self.cause = cause


class AmbiguousImport(InvalidRequest):
    """Each of the `answers` has the command-line options that select one way to read the file."""

    code = "ambiguous_import"
    title = "The file can be read in several ways"

    def __init__(self, detail: str, *, answers: list[list[str]]) -> None:
        super().__init__(detail)
        self.answers = answers


class WrongChecksum(InvalidRequest):
    code = "wrong_checksum"
    title = "The bytes that arrived are not those that were sent"


class RangeNotSatisfiable(InvalidRequest):
    """`length` is the length of the whole file."""

    code = "range_not_satisfiable"
    title = "The file has no such bytes"

    def __init__(self, detail: str, *, length: int) -> None:
        super().__init__(detail)
        self.length = length


class MalformedHttp(InvalidRequest):
    code = "malformed_http"
    title = "This is not a valid HTTP/1.1 request"


class TlsRequired(InvalidRequest):
    code = "tls_required"
    title = "The connection must use TLS"

    def __init__(self) -> None:
        super().__init__("this port speaks HTTPS only: the URL must begin with https://")


class MethodNotAllowed(InvalidRequest):
    code = "method_not_allowed"
    title = "The resource does not have this method"

    def __init__(self, method: str, allowed: tuple[str, ...]) -> None:
        super().__init__(f"{method} is not one of {', '.join(allowed)}")
        self.allowed = allowed


class NotAcceptable(InvalidRequest):
    code = "not_acceptable"
    title = "The resource has no representation that the request accepts"

    def __init__(self, available: tuple[str, ...], reason: str = "") -> None:
        super().__init__(f"Accept must allow one of {', '.join(available)}" + (reason and f": {reason}"))
        self.available = available


class UnsupportedExpectation(InvalidRequest):
    code = "unsupported_expectation"
    title = "The expectation cannot be met"


class UnsupportedCoding(InvalidRequest):
    code = "unsupported_coding"
    title = "The transfer coding is not supported"


class UnsupportedVersion(InvalidRequest):
    code = "unsupported_version"
    title = "This version of HTTP is not supported"
