"""One request and its response, as the handlers see them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, final

from raftdoc.access.caller import Caller
from raftdoc.access.grants import Verb
from raftdoc.api.operation import Audience, BodyKind
from raftdoc.api.protocol.known_header import CachedHeader
from raftdoc.api.protocol.signed_urls import UrlTerms
from raftdoc.api.protocol.targets import EMPTY_QUERY, split_target
from raftdoc.errors import RaftdocError
from raftdoc.http.bodies import BodyBuffer as Payload
from raftdoc.http.fields import HeaderFields
from raftdoc.http.proxies import Networks, find_forwarded_address
from raftdoc.http.requests import RequestHead
from raftdoc.node.tenants import UsageAccount
from raftdoc.routing.fast_path import MaybeAwaitable
from raftdoc.routing.requests import Request

JSON_HEADER = "Content-Type: application/json\r\n"
NDJSON_HEADER = "Content-Type: application/x-ndjson\r\n"


@final
class Response(NamedTuple):
    """A complete response. `fields` holds the header lines, each ending in CRLF, except Content-Length."""

    status: int
    fields: str
    body: bytes


@final
class StreamedResponse(NamedTuple):
    """A response that is written piece by piece. The pieces can end early only with an exception."""

    status: int
    fields: str
    pieces: AsyncIterator[bytes]
    length: int | None = None
    """The total length of the pieces, if it is known. Such a response is sent unchanged, and never compressed."""


Reply: TypeAlias = Response | StreamedResponse
HandlerResult: TypeAlias = MaybeAwaitable[Reply]
Handler: TypeAlias = "Callable[[Call], HandlerResult]"


class Responder(Protocol):
    """Receives the response to a call: its channel, or the sequence that the call is a part of."""

    def respond(self, call: Call, status: int, fields: str, body: bytes) -> None:
        """Send the response. For each call, exactly one of `respond`, `stream` and `abort` is called, once."""

    async def stream(
        self, call: Call, status: int, fields: str, pieces: AsyncIterator[bytes], length: int | None
    ) -> None:
        """Send the response piece by piece. `length` is the total length, if it is known."""

    def abort(self) -> None:
        """Close the connection without a response, because no response would be accurate."""


class Channel(Responder, Protocol):
    """The connection on which a call arrived."""

    @property
    def address(self) -> str:
        """The address of the other end, without its port. It may be a proxy: see `Call.address`."""

    @property
    def trusted_proxies(self) -> Networks: ...

    @property
    def certificate_name(self) -> str:
        """The name in the client's verified certificate, or empty if there is none."""

    @property
    def has_tls(self) -> bool:
        """Whether the connection to this node is encrypted."""

    known: CachedHeader | None
    """The cached parsed header of the newest request. None before the first request, or if it is too long."""

    admitted: tuple[bytes | None, Caller] | None
    """The Authorization value of the newest authenticated request, and the caller that it identified.

    This is a cache, because a client sends the same value with each request.
    """

    over_limit: RaftdocError | None
    """Set if the connection is above the limit. It then serves one request, and only if that must always work."""

    departure: asyncio.Future[None]
    """Done once the client has certainly left."""

    @property
    def is_local(self) -> bool:
        """Whether the client is on this machine."""

    @property
    def is_open(self) -> bool:
        """Whether the connection has not been lost yet."""

    def on_login(self, user: str) -> None:
        """Count the connection for a user, or raise TooManyConnections."""

    def has_client_closed(self) -> bool:
        """Return whether the client has closed its side."""

    def may_be_abandoned(self, call: Call) -> bool:
        """Return whether the client may have abandoned a call while this process was paused."""

    def flush(self) -> None:
        """Write the buffered responses."""

    def write_continue(self) -> None:
        """Send 100 Continue, if the client is waiting for it."""

    def cancel_on_disconnect(self, work: asyncio.Future[Any] | None) -> None:
        """Cancel `work` if the client disconnects before it finishes. With None, nothing is cancelled."""


@dataclass(frozen=True, slots=True)
class Route:
    """An operation and its handler, with the requirements that are checked for every request."""

    id: str
    method: str
    handler: Handler
    is_write: bool
    is_bodiless: bool
    body: BodyKind
    fields: frozenset[bytes]
    query: frozenset[str]
    media: tuple[str, ...]
    has_database: bool = False
    """Whether the route uses the contents of the database named by its first parameter."""
    needs: Audience | tuple[Verb, ...] = Audience.EVERYBODY
    is_change: bool = False
    """Whether the route changes anything: accounts, schema, cluster membership or documents."""
    scope_length: int = 0
    """How many leading path parameters name the route's scope: 1 for a database, 2 for a collection."""
    collection: str = ""
    """See `Operation.collection`."""
    lane: str = ""
    """The operation under which `node.admission` queues the route's requests, or empty if they are never queued."""
    body_fields: tuple[str, ...] = ()
    """The fields that an object body may have, from the schema that `Operation.request` names."""


def _fail_unrouted_call(call: Call) -> Response:
    raise AssertionError("a call without a route was handled")


NO_ROUTE: Final = Route("none", "", _fail_unrouted_call, False, True, BodyKind.NONE, frozenset(), frozenset(), ())


class Call:
    """One HTTP request. The class attributes are defaults, which the dispatcher overrides as it checks the request."""

    request_id = ""
    account: UsageAccount | None = None
    """The account for the call's usage, once the call is authorized for an existing database."""
    route: Route = NO_ROUTE
    parameters: Sequence[str] = ()
    """The path parameters, in order and decoded."""
    query: Mapping[str, str] = EMPTY_QUERY
    fields: HeaderFields = {}
    body = b""
    is_pretty = False
    """Whether the response should be pretty-printed."""
    is_resting = False
    """Whether the response stream is waiting for the client to read. It checks for cancellation afterwards."""
    to = ""
    """The namespace that a pipeline or a rename writes to, such as `shop.orders`, for the audit log."""
    read_set: Sequence[tuple[str, object]] | None = None
    """The collections and filters that the query's result depends on, if the client has requested them."""
    read_projection: Mapping[str, int] | None = None
    snapshot_header = ""
    """The header line that answers `Prefer: snapshot`. An error response has it too."""
    url_terms: UrlTerms | None = None
    """The verified contents of the URL's signature, if it has one."""

    def __init__(
        self, message: RequestHead, payload: Payload, channel: Channel, started_ns: int, request: Request
    ) -> None:
        self.message = message
        self.payload = payload
        self.channel = channel
        self.responder: Responder = channel
        self.started_ns = started_ns
        self.request = request

    def header(self, wanted: bytes) -> str:
        """Return any header, even one that is not in `fields`, or "" if it is missing. `wanted` is lowercase."""
        return self.message.header.fields.get(wanted, b"").decode("latin-1")

    @property
    def forwarded_address(self) -> str:
        """The client's address as a trusted proxy reports it, or empty if the request did not come through one."""
        forwarded_for, channel = self.header(b"x-forwarded-for"), self.channel
        return forwarded_for and find_forwarded_address(channel.address, forwarded_for, channel.trusted_proxies)

    @property
    def address(self) -> str:
        """The client's address, without its port."""
        is_forwarded = b"x-forwarded-for" in self.message.header.fields
        return (self.forwarded_address if is_forwarded else "") or self.channel.address

    @property
    def path(self) -> str:
        """The path as it was sent, still percent-encoded."""
        return split_target(self.message.target)[0]
