"""One HTTP/1.1 connection. It carries one request at a time, and is never reused after an error.

A connection returns to its pool only after the whole response has been read. If a call ends in any other way
(cancellation, a deadline, a peer error), the connection is closed, so that the rest of one response can never be
mistaken for the next.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple, cast

from raftdoc import errors as protocol_errors
from raftdoc.client.errors import InvalidAnswer, Lost, RaftdocError
from raftdoc.client.nodes import is_same_machine
from raftdoc.http.bodies import NO_BODY, BodyBuffer
from raftdoc.http.fields import HeaderFields
from raftdoc.http.responses import ResponseParser
from raftdoc.tls.progress import is_peer_silent, limit_read_ahead, peer_read_progress, reset_on_close

BUFFERED_BODY_BYTES_MAX: Final = 512 * 1024
"""How many response bytes are buffered while the caller is not reading. Beyond that, backpressure stalls the node."""


class ResponseHeaders(Mapping[str, str]):
    """Response headers, with case-insensitive lookup."""

    __slots__ = ("_fields",)

    def __init__(self, fields: HeaderFields) -> None:
        self._fields = fields

    def __getitem__(self, name: str) -> str:
        return self._fields[name.lower().encode()].decode("latin-1")

    def find(self, name: str) -> str | None:
        """A faster `get`, which avoids the extra call to `__getitem__` and its KeyError."""
        value = self._fields.get(name.lower().encode())
        return None if value is None else value.decode("latin-1")

    def __iter__(self) -> Iterator[str]:
        return (name.decode() for name in self._fields)

    def __len__(self) -> int:
        return len(self._fields)


class ResponseHead(NamedTuple):
    """The status and headers of a response whose body may still be arriving."""

    status: int
    fields: ResponseHeaders
    payload: BodyBuffer

    def get_header(self, name: str) -> str | None:
        return self.fields.find(name)


class Connection(asyncio.Protocol):
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.create_future = loop.create_future
        self._transport: asyncio.Transport | None = None
        self._parser = ResponseParser(self, BUFFERED_BODY_BYTES_MAX)
        self._waiter: asyncio.Future[ResponseHead] | None = None
        self._payload = NO_BODY
        self._is_kept = True
        """Whether the peer allows the connection to be reused."""
        self._writable: asyncio.Future[None] | None = None
        """Completes when the transport's write buffer has space again. None while writing is not paused."""
        self.is_near = False
        """Whether the node is on this machine, where compression costs more than it saves."""
        self.address = ""
        """The IP address that was dialled. Empty for a local socket."""
        self.idle_since_s = 0.0
        self.doubt = ""
        """A hint that is appended to the error if the node closes the connection before its first response."""

    @property
    def is_usable(self) -> bool:
        """Whether another request can be sent: none is in progress, and no unexpected bytes have arrived."""
        transport = self._transport
        return (
            transport is not None
            and not transport.is_closing()
            and self._is_kept
            and self._waiter is None
            and self._payload.is_whole
        )

    @property
    def is_silent(self) -> bool:
        """Whether the request stays unacknowledged: the machine is gone, or a firewall has dropped the connection."""
        return self._transport is not None and is_peer_silent(self._transport)

    def send(self, request: bytes, *, has_body: bool) -> asyncio.Future[ResponseHead]:
        """Send a request, and return a future for the response head. `has_body` is False for a HEAD request."""
        assert self.is_usable, "one request at a time"
        assert self._transport is not None
        self._parser.expect_response(has_body=has_body)
        self._waiter = waiter = self.create_future()
        self._transport.write(request)
        return waiter

    async def write(self, data: bytes) -> None:
        """Send a chunk of a streamed request body, and wait until the write buffer has space for more."""
        if self._transport is not None:
            self._transport.write(data)
        if self._writable is not None:
            await self._writable

    def send_progress(self) -> int:
        """Return a counter that increases while the node accepts request bytes, or 0 if the connection is closed."""
        transport = self._transport
        return 0 if transport is None or transport.is_closing() else peer_read_progress(transport)

    def abandon_request_body(self) -> None:
        """Mark the connection as not reusable, because the node responded before the whole request body was sent."""
        self._is_kept = False

    def abort(self, error: RaftdocError | None = None) -> None:
        """Close the connection immediately. A call that is waiting for a response fails with `error`."""
        if self._transport is not None and self._waiter is not None:
            # Safety: reset the connection. A normal close is queued behind the unsent request, so a frozen node would
            # still execute that request when it resumes.
            reset_on_close(self._transport)
        self._fail(error or Lost("the connection was given up"))
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    # Transport callbacks ----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have this interface, but are not subclasses of it.
        self._transport = cast("asyncio.Transport", transport)
        here, there = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
        # The address of a Unix socket is its path.
        self.is_near = isinstance(there, str) or (bool(here and there) and is_same_machine(here[0], there[0]))
        limit_read_ahead(transport)

    def data_received(self, data: bytes) -> None:
        waiter = self._waiter
        if waiter is None and self._payload.is_whole:
            self.abort(Lost("the node sent bytes that nobody asked for"))
            return
        try:
            # asyncio's event loop for Windows passes a bytearray. For bytes, this makes no copy.
            response = self._parser.feed(bytes(data))
        except protocol_errors.RaftdocError as error:
            self.abort(InvalidAnswer(f"what answers speaks no HTTP: {error.detail[:200]}"))
            return
        if response is not None:
            head, self._payload = response
            self.doubt = ""
            self._is_kept = not head.is_last
            self._waiter = None
            if waiter is not None and not waiter.done():
                waiter.set_result(ResponseHead(head.status, ResponseHeaders(head.header.fields), self._payload))
        if self._parser.has_more:
            self._is_kept = False

    def pause_writing(self) -> None:
        if self._writable is None:
            self._writable = self.create_future()

    def resume_writing(self) -> None:
        writable, self._writable = self._writable, None
        if writable is not None and not writable.done():
            # The future is already done if the call that was waiting for it was cancelled.
            writable.set_result(None)

    def eof_received(self) -> bool:
        try:
            self._parser.feed_eof()
        except protocol_errors.RaftdocError as error:
            self._payload.fail(Lost(f"the answer was cut short: {error.detail}"))
        self._fail(Lost(f"the node closed the connection before it had answered{self.doubt}"))
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.resume_writing()
        self._fail(Lost(f"the connection to the node was lost{f': {exc}' if exc else ''}{self.doubt}"))

    def _fail(self, error: RaftdocError) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_exception(error)
            # Mark the exception as retrieved, or asyncio would log it: a cancelled upload may never await its response.
            waiter.exception()
        if not self._payload.is_whole and self._payload.fault is None:
            self._payload.fail(error)

    # Called by the response body (which also uses create_future) ------------------------------------

    def pause_reading(self) -> None:
        if self._transport is not None and self._transport.is_reading():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing() and not self._transport.is_reading():
            self._transport.resume_reading()
