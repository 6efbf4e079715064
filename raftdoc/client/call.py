"""`Call`, the parts of a request that are the same for every attempt, and its `Response`."""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from os import urandom
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar
from urllib.parse import quote, unquote

import orjson

from raftdoc.client.errors import InvalidAnswer, InvalidUse
from raftdoc.client.nodes import NodeState
from raftdoc.client.options import CallOptions
from raftdoc.http.codings import CODINGS, compress_bytes
from raftdoc.http.fields import unquote_value
from raftdoc.limits import PACKED_AT_ONCE_BYTES_MAX, PACKED_BYTES_MIN
from raftdoc.primitives.uuids import uuid7

if TYPE_CHECKING:
    from raftdoc.client.otel import CallSpan

JSON: Final = "application/json"
NDJSON: Final = "application/x-ndjson"
MERGE_PATCH: Final = "application/merge-patch+json"
JSON_PATCH: Final = "application/json-patch+json"
ACCEPT_ENCODING: Final = f"Accept-Encoding: {', '.join(CODINGS)}\r\n"
SAFE_METHODS: Final = frozenset({"GET", "HEAD"})
T = TypeVar("T")
_TRANSACTION_RUN_KEY_PATTERN: Final = re.compile(r"(raftdoc-run-[0-9a-f]{32})-([0-9]{1,18})")


class StreamedBody(Protocol):
    """A streamed request body, which may be larger than memory."""

    length: int | None
    """The length in bytes, or None if it is not known in advance."""

    def open(self) -> AsyncIterator[bytes]:
        """Yield the whole body from the start. This is called once per attempt."""
        ...


class Call(NamedTuple):
    method: str
    path: str
    """The percent-encoded path, including the query string."""
    database: str | None
    """The database whose leader is tried first, or None to use any node."""
    body: bytes
    fields: str
    """Header lines that do not change between attempts."""
    is_safe: bool
    """Whether the request is idempotent: a read, a write with an idempotency key, or one that sets a desired state."""
    is_write: bool
    idempotency_key: str | None
    options: CallOptions
    node: str | None = None
    """The node to try first, instead of the leader."""
    packed_body: bytes = b""
    """The zstd-compressed body. If empty, the body is sent uncompressed."""
    source: StreamedBody | None = None
    """Streams the body in chunks, instead of `body`."""
    make_body: Callable[[], bytes] | None = None
    """Builds the body for each attempt, instead of `body`. Calls in a batch may be abandoned between attempts."""
    is_bulk: bool = False
    """Whether each line of the body has its own result. If so, the call is retried until all lines are resolved."""
    has_turn: bool = False
    """Whether the call belongs to a transaction that has its turn. Those that wait for it may have all connections."""
    spans: Sequence[CallSpan] = ()
    """The spans that record the attempts: this call's span, or one span for each call in a batch."""

    def with_trace(self, traceparent: str, spans: Sequence[CallSpan]) -> Call:
        return self._replace(fields=f"{self.fields}traceparent: {traceparent}\r\n", spans=spans)

    @property
    def required_databases(self) -> tuple[str | None, ...]:
        """The databases whose leaders a node must be able to reach to serve this call. None stands for the catalog."""
        parent, _, name = self.path.rpartition("/")
        # Creating, reading, changing or deleting a database needs both that database and the catalog.
        return (unquote(name), None) if parent == "/v1/dbs" else (self.database,)

    @property
    def needs_health_check(self) -> bool:
        """Whether to check a node's health before sending, because this call cannot be hedged to a second node.

        Document writes without an idempotency key cannot be hedged either, but are too frequent to check each time.
        """
        return self.source is not None or (not self.is_safe and None in self.required_databases)

    def encode(
        self,
        authority: str,
        timeout_ms: int,
        *,
        prefix: str = "",
        authorization: str = "",
        accepts_packed: bool = False,
    ) -> bytes:
        """Encode the HTTP request. `authorization` is a full header line."""
        head = f"{self.method} {prefix}{self.path} HTTP/1.1\r\nHost: {authority}\r\n{authorization}{self.fields}"
        head += f"Raftdoc-Timeout: {timeout_ms}ms\r\n"
        session = self.options.session
        # Only for reads: a write is already ordered after all earlier responses, and nodes reject it with this header.
        if session is not None and not self.is_write and (token := session.token_for(self.database)):
            head += f"Raftdoc-Min-Index: {token}\r\n"
        if accepts_packed:
            head += ACCEPT_ENCODING
        body = self.body if self.make_body is None else self.make_body()
        if self.packed_body:
            body = self.packed_body
            head += "Content-Encoding: zstd\r\n"
        if self.source is not None and self.source.length is None:
            head += "Transfer-Encoding: chunked\r\n"
        elif self.source is not None:
            head += f"Content-Length: {self.source.length}\r\n"
        elif body or self.method not in SAFE_METHODS:
            head += f"Content-Length: {len(body)}\r\n"
        return head.encode("latin-1") + b"\r\n" + body


def is_replay(fields: Mapping[str, str]) -> bool:
    """Return whether the headers mark the response as the recorded outcome of an earlier attempt."""
    return fields.get("Idempotency-Replayed") == "true"


class Response(NamedTuple):
    """A fully read response with a success status."""

    status: int
    fields: Mapping[str, str]
    """The response headers. Lookup is case-insensitive."""
    body: bytes
    idempotency_key: str | None = None
    """The idempotency key that the write was sent with."""
    parsed: dict[str, Any] | None = None
    """The already parsed body, if this response was part of a batch response."""
    has_lost_attempt: bool = False
    """Whether another attempt of this write has an unknown outcome, and may have done more than this response shows."""
    node: NodeState | None = None
    """The node that sent this response, unless it was part of a batch response."""

    def json_object(self) -> dict[str, Any]:
        """Parse the body as a JSON object.

        Raises:
            InvalidAnswer: the body is not a JSON object.
        """
        if self.parsed is not None:
            return self.parsed
        try:
            value = orjson.loads(self.body)
        except ValueError as error:
            raise self.invalid_body_error(f"the answer is not JSON: {error}") from None
        if not isinstance(value, dict):
            raise self.invalid_body_error(f"the answer is not a JSON object: {self.body[:60]!r}")
        return value

    def member(self, name: str, kind: type[T]) -> T:
        """Return a top-level field of the JSON body, after checking its type.

        Raises:
            InvalidAnswer: the field is missing or has the wrong type.
        """
        return self.require_field(self.json_object(), name, kind)

    def require_field(self, body: dict[str, Any], name: str, kind: type[T]) -> T:
        """Like `member`, but for a body that the caller has already parsed."""
        value = body.get(name)
        if not isinstance(value, kind):
            raise self.invalid_body_error(f"the answer's {name} must be of type {kind.__name__}, not {value!r:.60}")
        return value

    def map_list_field(self, name: str, read: Callable[[dict[str, Any]], T]) -> list[T]:
        """Apply `read` to each element of a list field of the body, and return the results.

        Raises:
            InvalidAnswer: `read` fails.
        """
        elements = self.member(name, list)
        try:
            return [read(element) for element in elements]
        except (KeyError, TypeError, AttributeError) as error:
            raise self.invalid_body_error(f"the answer's {name} are not valid: {error!r}") from None

    def invalid_body_error(self, detail: str) -> InvalidAnswer:
        """Build the error for a response that has a success status but a malformed body."""
        node = self.fields.get("Raftdoc-Node")
        return InvalidAnswer(detail, status=self.status, node=node, idempotency_key=self.idempotency_key)


def build_path(*segments: str) -> str:
    """Return a path below /v1, each segment percent-encoded.

    Raises:
        InvalidUse: a segment is not a string, or is not valid Unicode.
    """
    return "/v1/" + "/".join([encode_path_segment(segment) for segment in segments])


def encode_path_segment(text: str) -> str:
    """Percent-encode a name as one path segment.

    Raises:
        InvalidUse: the name is not a string, or is not valid Unicode.
    """
    try:
        if isinstance(text, str):
            # Fast path: most ids need no quoting. `str.__str__` returns the value of an Enum member, where an f-string
            # would use its name.
            return str.__str__(text) if text.isascii() and text.isalnum() else quote(text, safe="")
    except UnicodeEncodeError:
        pass  # a lone surrogate is not valid Unicode
    raise InvalidUse(f"a name must be a string of valid Unicode, not {text!r:.60}")


def build_query_string(parameters: Mapping[str, object]) -> str:
    """Build `?name=value&...` from the parameters that are not None, or an empty string if there are none."""
    parts = [
        f"{name}={quote(_format_query_value(value), safe='')}"
        for name, value in parameters.items()
        if value is not None
    ]
    return "?" + "&".join(parts) if parts else ""


def _format_query_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return value if isinstance(value, str) else orjson.dumps(value).decode()


def make_call(
    method: str,
    path: str,
    options: CallOptions,
    *,
    database: str | None = None,
    body: bytes = b"",
    media: str = JSON,
    accept: str | None = None,
    is_read: bool = False,
    key: str | None = None,
    is_repeatable: bool = False,
    conditions: Iterable[tuple[str, str]] = (),
    source: StreamedBody | None = None,
    make_body: Callable[[], bytes] | None = None,
    node: str | None = None,
    is_bulk: bool = False,
    has_turn: bool = False,
) -> Call:
    """Build a call. `is_read` is True for a POST that changes nothing; `key` is the idempotency key of a write.

    `is_repeatable` marks a write that is idempotent even without a key.
    """
    is_read = is_read or method in SAFE_METHODS
    has_body = bool(body) or make_body is not None or (source is not None and bool(media))
    if source is not None:
        # A file's media type is supplied by the caller and may be untrusted, so guard against header injection.
        media = _check_header_value(media, "a content type")
    fields = f"Content-Type: {media}\r\n" if has_body else ""
    if accept is not None:
        fields += f"Accept: {accept}\r\n"
    if options.exact or (options.exact is None and database is not None):
        fields += "Prefer: types=exact\r\n"
    if options.label is not None and method not in SAFE_METHODS:
        fields += f"Raftdoc-Label: {quote(options.label, errors='backslashreplace')}\r\n"
    if options.hold and method not in SAFE_METHODS:
        fields += "Raftdoc-Hold: true\r\n"
    for name, value in conditions:
        fields += f"{name}: {_check_header_value(value)}\r\n"
    may_go_back = options.consistency == "stale" and options.session and options.session.needs_leader(database)
    if is_read and options.consistency != "linearizable" and not may_go_back:
        fields += f"Raftdoc-Consistency: {options.consistency}\r\n"
        if options.max_staleness_ms is not None:
            fields += f"Raftdoc-Max-Staleness: {options.max_staleness_ms}ms\r\n"
    if key is not None and not is_read:
        fields += f"Idempotency-Key: {_check_header_value(key)}\r\n"
        if options.idempotency_key is None:
            fields += "Idempotency-Scope: request\r\n"
    key = None if is_read else key
    is_safe = is_read or key is not None or is_repeatable
    optional = node, b"", source, make_body, is_bulk, has_turn
    return Call(method, path, database, body, fields, is_safe, not is_read, key, options, *optional)


async def compress_call(call: Call) -> Call:
    """Return the call with a compressed copy of its body, if compression is worthwhile."""
    import asyncio

    size = len(call.body)
    if size <= PACKED_BYTES_MIN:
        return call
    at_once = size <= PACKED_AT_ONCE_BYTES_MAX
    body = compress_bytes("zstd", call.body) if at_once else await asyncio.to_thread(compress_bytes, "zstd", call.body)
    return call._replace(packed_body=body) if len(body) < size else call


def _check_header_value(text: object, what: str = "a revision or a key") -> str:
    if not isinstance(text, str) or not text.isascii() or not text.isprintable():
        raise InvalidUse(f"{what} must be printable ASCII, not {text!r:.60}")
    return str.__str__(text)


def outcome_path(key: str, database: str | None) -> str:
    """Return the URL path for looking up the outcome of the write with idempotency key `key`.

    Nodes store the key without surrounding whitespace and quotes.

    Raises:
        InvalidUse: the key is not a valid header value.
    """
    key = unquote_value(_check_header_value(key, "a key").strip().encode()).decode()
    return build_path("requests", key) if database is None else build_path("dbs", database, "requests", key)


def derive_request_key(key: str, number: int) -> str:
    """Derive the idempotency key for request `number` (zero-based) of a call whose caller chose `key`.

    The key is hashed so that the result cannot collide with the caller's other keys. With a simple suffix such as
    `order/1`, a caller that used `order` for one call and `order/1` for another would be told that the second was
    already applied.
    """
    if not number:
        return key
    from hashlib import blake2b

    return f"{blake2b(key.encode(errors='surrogatepass'), digest_size=16).hexdigest()}-{number}"


def derive_transaction_run_key(key: str, number: int) -> str:
    """Derive the idempotency key for the run of a transaction that comes `number` runs after the one with `key`.

    Safety: an error reports the key of the run that failed. A retry with that key must produce the same sequence of
    keys as a retry with the transaction's original key. Otherwise both could commit.
    """
    if not number:
        return key
    if later := _TRANSACTION_RUN_KEY_PATTERN.fullmatch(key):
        return f"{later[1]}-{int(later[2]) + number}"
    return f"raftdoc-run-{derive_request_key(key, number)}"


def new_key() -> str:
    """Return a new idempotency key. It is a UUIDv7, whose timestamp tells the cluster when the key can expire."""
    return uuid7(time.time_ns() // 1_000_000, int.from_bytes(urandom(2)) >> 4)
