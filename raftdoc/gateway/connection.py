"""One client's connection: assembles messages from bytes, and serves them in order.

A client with `w=0` does not wait for responses, and may disconnect long before its writes are applied. So every
complete message that it sent is still served, and the connection counts as open until then.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, Protocol, cast

from raftdoc.errors import RaftdocError
from raftdoc.gateway.protocol.framing import (
    HEADER,
    OPCODE_OFFSET,
    PLAIN_START,
    STREAMED_START,
    STREAMING_HELLO_BYTES_MAX,
    BadFrame,
    parse_header,
)
from raftdoc.gateway.request.command import ConnectionSession
from raftdoc.limits import KIB
from raftdoc.tls.certificates import common_name
from raftdoc.tls.progress import has_peer_closed, limit_read_ahead
from raftdoc.transport.acceptor import TLS_HANDSHAKE
from raftdoc.transport.client_listener import is_local

PIPELINED_BYTES_MAX: Final = 64 * KIB
"""How much pipelined input the connection buffers. The rest stays in the socket."""
PRE_LOGIN_BYTES_MAX: Final = 64 * KIB
"""The size limit of a message before login, in a cluster with users. A login takes less than 4 KiB."""
MESSAGES_PER_YIELD: Final = 32
"""How many pipelined messages are served before the connection yields to the loop."""
UNEXPECTED_TLS_MESSAGE: Final = "this port speaks MongoDB's protocol without TLS: the URI must not have tls=true"
UNEXPECTED_HTTP_MESSAGE: Final = "this port speaks MongoDB's protocol, not HTTP"
HTTP_METHODS: Final = (b"GET ", b"POST", b"PUT ", b"HEAD", b"DELE", b"PATC", b"OPTI")
HTTP_REJECTION_RESPONSE: Final = (
    b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This port speaks MongoDB's protocol. The HTTP API of raftdoc has a port of its own.\n"
)


class GatewayConnectionHost(Protocol):
    """What a connection needs from its server."""

    def on_connection_opened(self, connection: GatewayConnection) -> None:
        """Register a new connection."""

    def on_connection_lost(self, connection: GatewayConnection) -> None:
        """Unregister a connection. This may be called more than once."""

    def message_bytes_max(self, session: ConnectionSession) -> int:
        """Return the maximum message size for a client, which is at least PRE_LOGIN_BYTES_MAX."""

    def on_client_refused(self, address: str, reason: str) -> None:
        """Record that a client was disconnected without a response, or used the wrong protocol."""

    def serve_message(self, connection: GatewayConnection, data: bytes) -> None:
        """Handle a message, and call `connection.finish_message` with the response."""


class GatewayConnection(asyncio.Protocol):
    def __init__(self, host: GatewayConnectionHost, id: int, refusal: RaftdocError | None = None) -> None:
        """If `refusal` is given, the connection is refused for that reason."""
        self._host = host
        self._refusal = refusal
        self._transport: asyncio.Transport | None = None
        self._data = bytearray()
        self._wanted = HEADER.size
        """How many bytes must be buffered before parsing can continue."""
        self._last = b""
        """The last message, if it is short enough to be served again for a streamed response."""
        self._is_reading = True
        self._is_taking_up = False
        self._is_full = False
        """True while the write buffer is full. No further messages are served until the client reads."""
        self.is_busy = False
        self.is_closing = False
        """The connection closes after the current response."""
        self.work: asyncio.Future[Any] | None = None
        """The task of the current command, if it can be cancelled when the client disconnects."""
        self.session = ConnectionSession(id)

    @property
    def has_client_closed(self) -> bool:
        """Whether the client has closed its side of the connection. This queries the operating system."""
        return has_peer_closed(self._transport)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast("asyncio.Transport", transport)  # uvloop's transport is not a subclass
        peer = transport.get_extra_info("peername")
        self.session.address = str(peer[0]) if peer else ""
        own = transport.get_extra_info("sockname")
        self.session.server = f"{own[0]}:{own[1]}" if isinstance(own, tuple) else own or ""
        self.session.is_local = is_local(transport)
        if transport.get_extra_info("ssl_object") is not None:
            self.session.certificate = common_name(transport.get_extra_info("peercert"))
            limit_read_ahead(transport)
        if self._refusal is not None:
            # Close only after reading what the client has sent. Otherwise the client would see a reset.
            self.is_closing = True
            self._host.on_client_refused(self.session.address, self._refusal.detail)
            return
        self._host.on_connection_opened(self)

    def data_received(self, data: bytes) -> None:
        if self.is_closing:
            if self._refusal is not None and self._transport is not None:
                self._transport.close()
        elif (
            not (self._data or self.is_busy or self._is_full)
            and data.startswith(PLAIN_START, OPCODE_OFFSET)
            and HEADER.unpack_from(data)[0] == len(data) <= PRE_LOGIN_BYTES_MAX
        ):
            # Fast path: a driver waits for each response, so the data is usually exactly one message and needs no
            # buffering.
            self.is_busy = True
            try:
                self._host.serve_message(self, bytes(data))
            except BaseException:
                self.abort()
                raise
        else:
            self._data += data
            self._serve_buffered_messages()

    def _serve_buffered_messages(self) -> None:
        """Serve buffered messages until one has to wait, or until the client stops reading responses."""
        if self._is_taking_up:
            return
        self._is_taking_up = True
        taken = 0
        try:
            while self._data and not (self.is_busy or self._is_full or self.is_closing) and self._serve_next_message():
                taken += 1
                if taken == MESSAGES_PER_YIELD:
                    # Yield to the event loop, so that other connections are not starved.
                    asyncio.get_running_loop().call_soon(self._serve_buffered_messages)
                    break
        except BaseException:
            # Abort, because nothing would serve the remaining messages, and the connection would count as open forever.
            self.abort()
            raise
        self._is_taking_up = False
        if self._data or not self._is_reading:
            self._adjust_reading()
        if self.session.is_gone:
            self._unregister_if_done()

    def _adjust_reading(self) -> None:
        """Keep reading while the buffer is small, or while the next message is incomplete."""
        transport, size = self._transport, len(self._data)
        should_read = size <= PIPELINED_BYTES_MAX or size < self._wanted
        if should_read == self._is_reading or transport is None or transport.is_closing():
            return
        self._is_reading = should_read
        if should_read:
            transport.resume_reading()
        else:
            transport.pause_reading()

    def _unregister_if_done(self) -> None:
        if self.session.is_gone and (self.is_closing or len(self._data) < self._wanted):
            self._host.on_connection_lost(self)

    def _serve_next_message(self) -> bool:
        """Serve the next message. Return False if it is incomplete or not valid."""
        data = self._data
        if len(data) < self._wanted:
            return False
        try:
            length = parse_header(data)[0]
            if length > PRE_LOGIN_BYTES_MAX and length > (most := self._host.message_bytes_max(self.session)):
                raise BadFrame(f"a message of {length} bytes: before the login it must have at most {most}")
        except BadFrame as error:
            self._reject_frame(error)
            return False
        if len(data) < length:
            self._wanted = length
            return False
        message = bytes(data if len(data) == length else data[:length])
        del data[:length]
        self._wanted = HEADER.size
        self._last = message if length <= STREAMING_HELLO_BYTES_MAX else b""
        self.is_busy = True
        self._host.serve_message(self, message)
        return True

    def finish_message(self, answer: bytes | None) -> None:
        """Send the response, if there is one, and continue with the next message."""
        self.is_busy = False
        self.work = None
        if self.session.lockout is not None:
            # Close without a response. The driver then drops its other connections to this node too, and retries the
            # command.
            self._close_with_reason(self.session.lockout)
            return
        if self._transport is None:
            self._serve_buffered_messages()
            return
        if answer is not None:
            self._transport.write(answer)
            self.session.is_streaming = answer.startswith(STREAMED_START, OPCODE_OFFSET)
            if self.session.is_streaming:
                # Requeue the request for the next streamed response. Like any message, it is served only while the
                # client reads its responses.
                self._data[:0] = self._last
        if self.is_closing:
            self._transport.close()
        elif self._data:
            self._serve_buffered_messages()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._serve_buffered_messages()

    def close_with_error(self, error: RaftdocError) -> None:
        """Close the connection after a protocol error."""
        self._close_with_reason(error.detail)

    def close(self) -> None:
        """Close the connection once it is idle. A waiting hello or change stream counts as idle."""
        self.is_closing = True
        self.session.may_wait = False
        if self.session.is_waiting or self.session.is_streaming:
            self.abort()
        elif not self.is_busy and self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        self.is_closing = True
        if self._transport is not None:
            self._transport.abort()
        self._unregister_if_done()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self.session.is_gone = True
        if self.session.departure is not None:
            self.session.departure.cancel()
        if self.session.on_close is not None:
            self.session.on_close()
        self.session.may_wait = False
        self._is_full = False
        if self.work is not None:
            # Defer the cancellation: a task that is cancelled before its first step would leave its coroutine
            # unawaited, with a warning.
            asyncio.get_running_loop().call_soon(self.work.cancel)
        self._serve_buffered_messages()
        self._unregister_if_done()

    def _reject_frame(self, error: BadFrame) -> None:
        """Close the connection after an invalid frame, naming the client's protocol if it is TLS or HTTP."""
        start = bytes(self._data[:4])
        if start[0] == TLS_HANDSHAKE:
            self._close_with_reason(UNEXPECTED_TLS_MESSAGE)
        elif start in HTTP_METHODS and self._transport is not None:
            self._transport.write(HTTP_REJECTION_RESPONSE)
            self._close_with_reason(UNEXPECTED_HTTP_MESSAGE)
        else:
            self._close_with_reason(error.detail)

    def _close_with_reason(self, reason: str) -> None:
        self.is_closing = True
        self._data.clear()
        self._host.on_client_refused(self.session.address, reason)
        if self._transport is not None:
            self._transport.close()
        self._unregister_if_done()
