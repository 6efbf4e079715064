"""The declaration of a route, used by the router, the request checks and the OpenAPI description."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from functools import partial
from typing import Final, NamedTuple, TypeVar

from raftdoc.access.grants import Verb

JSON: Final = "application/json"
NDJSON: Final = "application/x-ndjson"
ARROW: Final = "application/vnd.apache.arrow.stream"
EVENT_STREAM: Final = "text/event-stream"
PLAIN_TEXT: Final = "text/plain"
ANY_MEDIA: Final = "*/*"
"""A body of any media type, passed through unchanged."""
MERGE_PATCH: Final = "application/merge-patch+json"
JSON_PATCH: Final = "application/json-patch+json"
UPDATE_MEDIA: Final = "application/vnd.raftdoc.update+json"
PATCH_MEDIA: Final = (MERGE_PATCH, JSON_PATCH, UPDATE_MEDIA)


class AccessKind(Enum):
    """The kind of data that an operation accesses. This determines which headers apply to it."""

    LOCAL = "local"
    """Only this node's local state."""
    READ = "read"
    WRITE = "write"
    MEMBERSHIP = "membership"
    """An instruction to the nodes that takes no idempotency key, because repeating it does no harm."""


class Audience(Enum):
    """Who may call an operation that needs no specific privilege, in a cluster with users."""

    EVERYBODY = "everybody"
    """Anyone, without credentials."""
    USERS = "users"
    """Any authenticated user. The response may depend on the user's privileges."""
    SIGHTED = "sighted"
    """Users with any privilege on the path's database or collection. The body may require further privileges."""


READ: Final = (Verb.READ,)
WRITE: Final = (Verb.WRITE,)
READ_WRITE: Final = (Verb.READ, Verb.WRITE)
SCHEMA: Final = (Verb.SCHEMA,)
DEFINE: Final = (Verb.DEFINE,)
ALTER: Final = (Verb.ALTER,)
MONITOR: Final = (Verb.MONITOR,)
ADMIN: Final = (Verb.ADMIN,)


class BodyKind(StrEnum):
    """The kind of body that an operation reads."""

    NONE = "none"
    OBJECT = "object"
    """A JSON object with a query or an update. A missing body counts as `{}`.

    Its size limit is QUERY_BODY_BYTES_MAX or the document size limit, whichever is larger.
    """
    READ = "read"
    """An OBJECT with a query. If it has pending writes, it may be as large as a transaction."""
    OPTIONS = "options"
    """An OBJECT of at most OPTIONS_BYTES_MAX, without documents."""
    ACCOUNT = "account"
    """An OBJECT of at most ACCOUNT_BYTES_MAX: a user or a role."""
    WRITES = "writes"
    """An OBJECT with documents, up to the size of an atomic bulk."""
    DOCUMENT = "document"
    DOCUMENTS = "documents"
    """One document, or NDJSON. The handler reads it as it arrives."""
    PATCH = "patch"
    """A change of one document, with a media type of PATCH_MEDIA."""
    LINES = "lines"
    """NDJSON. The handler reads it as it arrives."""
    FILE = "file"
    """Arbitrary bytes of any length. The handler reads them as they arrive."""


_COMMON_HEADERS = {
    b"accept",
    b"accept-encoding",
    b"authorization",
    b"content-encoding",
    b"content-length",
    b"content-type",
    b"expect",
    b"if-modified-since",
    b"last-event-id",
    b"origin",
    b"raftdoc-hold",
    b"raftdoc-label",
    b"raftdoc-page",
    b"raftdoc-restore",
    b"raftdoc-timeout",
    b"transfer-encoding",
    b"x-request-id",
}
HEADERS_BY_ACCESS: Final = {
    AccessKind.LOCAL: frozenset(_COMMON_HEADERS | {b"if-none-match"}),
    AccessKind.READ: frozenset(
        _COMMON_HEADERS | {b"if-none-match", b"raftdoc-consistency", b"raftdoc-max-staleness", b"raftdoc-min-index"}
    ),
    AccessKind.WRITE: frozenset(_COMMON_HEADERS | {b"idempotency-key", b"idempotency-scope", b"raftdoc-consistency"}),
    AccessKind.MEMBERSHIP: frozenset(_COMMON_HEADERS),
}


REPLAY_HEADERS: Final = ("Idempotency-Replayed", "Idempotency-Expires")
"""The headers of every response to a write that may have an idempotency key."""
TAG_HEADERS: Final = ("ETag", "Last-Modified")


class ResponseSpec(NamedTuple):
    status: int
    text: str
    schema: str | None = None
    """The body's schema, as a name in SCHEMAS, or None if there is no body."""
    media: tuple[str, ...] = (JSON,)
    headers: tuple[str, ...] = ()
    """Names in `openapi.RESPONSE_HEADERS`, in addition to the headers implied by the operation's `AccessKind`."""
    line: str | None = None
    """The schema of one line of a streamed body, if that is not `schema`."""
    is_replayable: bool = True
    """Whether the response has the REPLAY_HEADERS, if its operation accepts an idempotency key."""


Method = TypeVar("Method", bound=Callable[..., object])


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """The declaration of one route. An instance is used as a decorator on the route's handler method."""

    id: str = ""
    """The operation's name in the OpenAPI description and in logs. By default, the name of its handler."""
    method: str
    path: str
    """The path, with `{name}` for a parameter segment. `{file}` matches the rest of the path, with slashes."""
    summary: str
    access: AccessKind
    needs: Audience | tuple[Verb, ...]
    """The privileges that a caller needs on the collection, database or cluster that the path refers to."""
    query: tuple[str, ...] = ()
    """The accepted query parameters, as names in PARAMETERS. Any other query parameter is rejected."""
    preconditions: tuple[bytes, ...] = ()
    body: BodyKind = BodyKind.NONE
    request: str | None = None
    """For an object body: its schema, as a name in SCHEMAS. None for an optional body of options."""
    is_body_required: bool = True
    """For an object body with a named schema: whether the body is required."""
    responses: tuple[ResponseSpec, ...]
    collection: str = ""
    """The collection on which `needs` is checked, if the path names none."""
    errors: tuple[int, ...] = ()
    """The error statuses in addition to those implied by the operation's `AccessKind` and body."""

    def __call__(self, handler: Method) -> Method:
        """Attach this declaration to its handler, for `declared_operations`.

        The handler is not wrapped, so calls stay fast.
        """
        vars(handler).setdefault("operations", []).append(replace(self, id=self.id or handler.__name__))
        return handler

    @property
    def accepted_headers(self) -> frozenset[bytes]:
        """The request headers that this operation accepts."""
        return HEADERS_BY_ACCESS[self.access] | frozenset(self.preconditions)

    @property
    def has_database(self) -> bool:
        """Whether the operation uses the contents of a database."""
        return self.path.startswith(DATABASE_PATH + "/")

    @property
    def media_types(self) -> tuple[str, ...]:
        """The possible media types of a successful response, default first. Empty if the client has no choice."""
        media = next((response.media for response in self.responses if response.schema is not None), ())
        return () if ANY_MEDIA in media else media


# The decorators for handlers. A route overrides `access` if it differs from the usual one of its method.
GET: Final = partial(Operation, method="GET", access=AccessKind.READ)
POST: Final = partial(Operation, method="POST", access=AccessKind.WRITE)
PUT: Final = partial(Operation, method="PUT", access=AccessKind.WRITE)
PATCH: Final = partial(Operation, method="PATCH", access=AccessKind.WRITE)
DELETE: Final = partial(Operation, method="DELETE", access=AccessKind.WRITE)


def declared_operations(resource: type) -> list[tuple[Operation, str]]:
    """Return the operations that decorate the methods of a class, each with the name of its method."""
    methods = vars(resource).items()
    return [(operation, name) for name, method in methods for operation in getattr(method, "operations", ())]


FILE_SEGMENT: Final = "{file}"
"""A last path segment that matches the rest of the path, including slashes."""

DATABASES_PATH = "/v1/dbs"
DATABASE_PATH = "/v1/dbs/{db}"
COLLECTIONS_PATH = DATABASE_PATH + "/collections"
COLLECTION_PATH = COLLECTIONS_PATH + "/{collection}"
DOCUMENTS_PATH = COLLECTION_PATH + "/docs"
DOCUMENT_PATH = DOCUMENTS_PATH + "/{id}"
