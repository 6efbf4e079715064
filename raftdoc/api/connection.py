"""One client's HTTP connection: parses its requests, and sends each response in a single write.

Pipelined requests are answered in order, one at a time. A request does not need its own task: the dispatcher is called
from `data_received`, so a read under a leader lease is answered in the same event loop iteration in which it arrived.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from time import perf_counter_ns
from typing import Any, Final, Protocol, cast

from raftdoc.access.caller import Caller
from raftdoc.api.dispatcher import Dispatcher
from raftdoc.api.protocol.exchange import Call
from raftdoc.api.protocol.known_header import CachedHeader
from raftdoc.api.protocol.outbox import Outbox
from raftdoc.api.protocol.responses import NO_CACHE, OWN_CACHE_CONTROL, ResponseHeadCache
from raftdoc.errors import MalformedHttp, RaftdocError
from raftdoc.http.bodies import NO_BODY, BodyBuffer
from raftdoc.http.fields import parse_header
from raftdoc.http.proxies import Networks
from raftdoc.http.requests import RequestHead, RequestParser
from raftdoc.http.responses import STATUSES_WITHOUT_BODY
from raftdoc.limits import HTTP_FIRST_REQUEST_S, HTTP_PIPELINE_MAX, LOOP_BLOCK_MS_MAX, NS_PER_MS
from raftdoc.node.tenants import yield_to_others
from raftdoc.tls.certificates import common_name
from raftdoc.tls.progress import acknowledged_bytes, has_peer_closed, reset_on_close
from raftdoc.transport.acceptor import TLS_HANDSHAKE
from raftdoc.transport.client_listener import ClientTls, is_local
from raftdoc.transport.pause_detector import PauseDetector

CONTINUE_RESPONSE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
PLACEHOLDER_REQUEST: Final = RequestHead("?", "", "1.1", parse_header(b""), True)
"""A placeholder request, used to respond to bytes that are not a valid request."""
LARGE_CHUNK_BYTES: Final = 16 * 1024
"""After sending a stream piece of at least this size, the connection yields to the event loop."""
CHUNK_COST_NS: Final = 50_000
"""The estimated CPU time to send such a piece."""
WRITE_BUFFER_BYTES_MAX: Final = 64 * 1024
"""The write buffer limit of a TLS connection. It matches the default for a connection without TLS."""
HALF_CLOSE_PROBE_S_MIN: Final = 0.01
HALF_CLOSE_PROBE_S_MAX: Final = 0.5
"""How often the server checks whether a client that has half-closed is still waiting. The interval doubles."""
FIRST_BYTE: Final = b"H"
"""The first byte of every response. `_probe_half_closed_client` sends it early."""
PLAIN_HTTP_PORT_MESSAGE: Final = "this port speaks plain HTTP, not TLS: the URL must begin with http://"


class ConnectionHost(Protocol):
    """What a connection needs from its server."""

    dispatcher: Dispatcher
    heads: ResponseHeadCache
    outbox: Outbox
    is_closing: bool
    linger_s: float
    pause_detector: PauseDetector
    tls: ClientTls
    trusted_proxies: Networks

    def on_connection_opened(self, connection: Connection) -> RaftdocError | None:
        """Register a new connection. Return the error for its requests if it is above the limit, else None."""

    def on_login(self, connection: Connection, user: str) -> None: ...

    def on_connection_lost(self, connection: Connection) -> None: ...

    def on_connection_refused(self, address: str, reason: str) -> None:
        """Log that a client was disconnected without a response, or used the wrong protocol."""


class Connection(asyncio.Protocol):
    def __init__(
        self, host: ConnectionHost, loop: asyncio.AbstractEventLoop, refusal: RaftdocError | None = None
    ) -> None:
        """If `refusal` is given, it is the only response, whatever the client sends."""
        self._host = host
        self._loop = loop
        self._standstills_before = host.pause_detector.count
        self._parser = RequestParser(self)
        self.departure: asyncio.Future[None] = loop.create_future()
        self._transport: asyncio.Transport | None = None
        self._waiting: list[tuple[RequestHead, BodyBuffer]] = []
        """Pipelined requests, oldest first. An empty deque would take 760 bytes of every connection."""
        self._payload: BodyBuffer = NO_BODY
        """The body of the newest request, which may still be arriving."""
        self._fault = refusal
        """The error to send after the queued requests: the next bytes were not HTTP, or the connection is refused."""
        self.certificate_name = ""
        """The common name in the client's verified certificate, or empty if there is none."""
        self.has_tls = False
        self.over_limit: RaftdocError | None = None
        self.known: CachedHeader | None = None
        self.admitted: tuple[bytes | None, Caller] | None = None
        self.is_busy = False
        """Whether a request is being answered."""
        self._watched: asyncio.Future[Any] | None = None
        """The future that the newest read request is waiting for. It is cancelled if the client disconnects."""
        self._is_taking_up = False
        self._is_deaf = False
        """Whether further input is dropped. The connection closes after responding to the queued requests."""
        self._has_eof = False
        self._is_begun = False
        """Whether the current response has started: `_probe_half_closed_client` has sent its first byte, or it is being
        streamed.
        """
        self._has_answered = False
        self._is_over = False
        """Whether the connection's last response has been sent."""
        self._is_payload_full = False
        self._is_queue_full = False
        self._drained: asyncio.Future[None] | None = None
        self._held = b""
        """Responses that will be written at the end of this event loop iteration."""
        self._idle_checks = 0
        """The number of idle checks since the last activity: a complete header, or the client reading a response."""
        self._unsent_bytes = 0
        """The number of unsent bytes at the last idle check."""
        self._taken_bytes = 0
        """With TLS, the number of bytes that the client had acknowledged at the last idle check."""

    @property
    def address(self) -> str:
        """The client's address without its port, or empty if the client has disconnected."""
        peer = None if self._transport is None else self._transport.get_extra_info("peername")
        return str(peer[0]) if peer else ""

    @property
    def trusted_proxies(self) -> Networks:
        return self._host.trusted_proxies

    @property
    def is_local(self) -> bool:
        """Whether the client is on this machine."""
        return self._transport is not None and is_local(self._transport)

    @property
    def _has_pending_requests(self) -> bool:
        """Whether a request is being handled, or is queued behind another one or behind a slow reader."""
        return self.is_busy or bool(self._waiting) or self._fault is not None

    # Callbacks for the transport --------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast("asyncio.Transport", transport)  # uvloop's transport is not a subclass
        self.has_tls = transport.get_extra_info("ssl_object") is not None
        if self.has_tls:
            self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES_MAX)
            self.certificate_name = common_name(transport.get_extra_info("peercert"))
        self.over_limit = self._host.on_connection_opened(self)
        if self._fault is not None:
            self._is_deaf = True
            self._start_queued_requests()

    def data_received(self, data: bytes) -> None:
        if self._is_deaf or self.close_if_process_paused():
            return
        messages = self._parser.feed(data)
        if messages:
            self._idle_checks = 0
            is_free = not self.is_busy and self._drained is None and not self._waiting
            if is_free and len(messages) == 1 and not self._parser.is_over:
                # Fast path, and by far the most common case: a single request, with nothing queued before it.
                self.is_busy = True
                message, self._payload = messages[0]
                self._host.dispatcher.serve(message, self._payload, self)
                return
            self._waiting.extend(messages)
            self._payload = messages[-1][1]
        if self._parser.is_over:
            # Respond to the earlier requests, then send the error, and then close the connection.
            self._is_deaf = True
            self._fault = self._parser.fault
            if self._fault is not None and data[0] == TLS_HANDSHAKE and self._payload is NO_BODY:
                self._fault = MalformedHttp(PLAIN_HTTP_PORT_MESSAGE)
                self._host.on_connection_refused(self.address, PLAIN_HTTP_PORT_MESSAGE)
        if (messages or self._fault is not None) and not self.is_busy:
            self._start_queued_requests()
        if len(self._waiting) >= HTTP_PIPELINE_MAX:
            self._set_queue_full(True)

    def eof_received(self) -> bool:
        """Keep the write side open for a client that has half-closed, but is still waiting for responses.

        TLS does not support half-close, so such a client gets only the responses that are already complete.
        """
        self._is_deaf = self._has_eof = True
        self._fail_incomplete_payload("the client ended in the middle of a body")
        self.flush()
        if self.has_tls:
            self._transport = None
            return False
        stays = self._has_pending_requests and not self._is_over
        if stays:
            self._loop.call_later(HALF_CLOSE_PROBE_S_MIN, self._probe_half_closed_client, HALF_CLOSE_PROBE_S_MIN)
        return stays

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._is_deaf = True
        self._waiting.clear()
        self.departure.cancel()
        self._fail_incomplete_payload("the connection was lost in the middle of a body")
        self._wake_writer()
        if self._watched is not None:
            self._watched.cancel()
        # Break reference cycles, which would outlive a long connection until a full garbage collection. The parser and
        # the body refer to this connection, and so does the traceback of the future's error.
        del self._parser
        self._payload, self._watched = NO_BODY, None
        self._host.on_connection_lost(self)

    def pause_writing(self) -> None:
        if self._drained is None:
            self._drained = self._loop.create_future()

    def resume_writing(self) -> None:
        self._wake_writer()
        if not self.is_busy:
            self._start_queued_requests()

    def _wake_writer(self) -> None:
        drained, self._drained = self._drained, None
        if drained is not None and not drained.done():
            # The future is already done if a task was cancelled while waiting for it.
            drained.set_result(None)

    def _fail_incomplete_payload(self, detail: str) -> None:
        if not self._payload.is_whole:
            self._payload.fail(MalformedHttp(detail))

    # Callbacks for the request body -----------------------------------------------------------------

    def create_future(self) -> asyncio.Future[Any]:
        return self._loop.create_future()

    def pause_reading(self) -> None:
        self._is_payload_full = True
        self._adjust_reading()

    def resume_reading(self) -> None:
        self._is_payload_full = False
        self._adjust_reading()

    def _set_queue_full(self, is_full: bool) -> None:
        self._is_queue_full = is_full
        self._adjust_reading()

    def _adjust_reading(self) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        should_read = self._is_deaf or not (self._is_payload_full or self._is_queue_full)
        if should_read != transport.is_reading():
            if should_read:
                transport.resume_reading()
            else:
                transport.pause_reading()

    # Requests, in order -----------------------------------------------------------------------------

    def _start_queued_requests(self) -> None:
        """Start queued requests until one has to wait, or until the client stops reading responses."""
        if self._is_taking_up:
            return
        self._is_taking_up = True
        taken, until_ns = 0, perf_counter_ns() + LOOP_BLOCK_MS_MAX * NS_PER_MS
        while not self.is_busy and self._drained is None and self._transport is not None:
            if taken == HTTP_PIPELINE_MAX or (taken and perf_counter_ns() >= until_ns):
                # Yield to the event loop, so that other connections are not starved.
                self._loop.call_soon(self._start_queued_requests)
                break
            if not self._start_next_request():
                break
            taken += 1
        self._is_taking_up = False
        if self._is_queue_full and len(self._waiting) < HTTP_PIPELINE_MAX:
            self._set_queue_full(False)

    def _start_next_request(self) -> bool:
        """Start handling the next request. Return False if there is none."""
        if self._waiting and not self.close_if_process_paused():
            self.is_busy = True
            message, payload = self._waiting.pop(0)
            self._host.dispatcher.serve(message, payload, self)
            return True
        fault, self._fault = self._fault, None
        if fault is None:
            return False
        self.is_busy = True
        self._host.dispatcher.reject_malformed(PLACEHOLDER_REQUEST, self, fault)
        return True

    # Callbacks for the dispatcher -------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        return self._transport is not None

    def on_login(self, user: str) -> None:
        if self.over_limit is None:
            self._host.on_login(self, user)

    def has_client_closed(self) -> bool:
        return has_peer_closed(self._transport)

    def may_be_abandoned(self, call: Call) -> bool:
        return self._host.pause_detector.may_have_waited(call.started_ns) and self.has_client_closed()

    def respond(self, call: Call, status: int, fields: str, body: bytes) -> None:
        if self._transport is None:
            return
        message = call.message
        is_last = self._is_last_request(call)
        if is_last:
            fields += "Connection: close\r\n"
        elif message.version == "1.0":
            fields += "Connection: keep-alive\r\n"
        # Omit the length from a HEAD response without an ETag. The body of a following GET may have another length, and
        # clients compare the two.
        if status not in STATUSES_WITHOUT_BODY and (message.method != "HEAD" or "ETag: " in fields):
            fields += f"Content-Length: {len(body)}\r\n"
        if message.method == "HEAD":
            body = b""
        self._held += self._encode_response_head(status, fields) + body
        if is_last:
            held, self._held = self._held, b""
            self._write(held, is_last=True)
        elif self._waiting:
            # Write immediately. Only writing reveals whether a pipelining client is reading its responses.
            self.flush()
        else:
            self._host.outbox.add(self)
        self._on_response_sent(is_last)

    def _encode_response_head(self, status: int, fields: str) -> bytes:
        """Return the head of a response, without the first byte if `_probe_half_closed_client` has already sent it."""
        first = self._host.heads.for_status(status)
        if OWN_CACHE_CONTROL in fields and fields.startswith(OWN_CACHE_CONTROL):
            first = first.removesuffix(NO_CACHE)
        head = f"{first}{fields}\r\n".encode()
        return head.removeprefix(FIRST_BYTE) if self._is_begun else head

    def flush(self) -> None:
        """Write the buffered responses."""
        if self._transport is not None and self._held:
            held, self._held = self._held, b""
            self._transport.write(held)

    def _write(self, data: bytes, *, is_last: bool) -> None:
        """Write part of a response. `is_last` means that the connection closes after this response."""
        transport = self._transport
        assert transport is not None
        if not (is_last and self.has_tls):
            transport.write(data)
            return
        # The TLS layer passes a write of any length on to the socket's buffer, and then no longer counts it. It holds
        # back the next write until that buffer has space. So write the last byte separately, which is the only way for
        # `_drained` to see that the client is behind.
        transport.set_write_buffer_limits(high=1)
        transport.write(memoryview(data)[:-1])
        transport.write(data[-1:])

    async def stream(
        self, call: Call, status: int, fields: str, pieces: AsyncIterator[bytes], length: int | None
    ) -> None:
        """Stream a response, no faster than the client reads it. Stop early if the client disconnects."""
        is_chunked = length is None and call.message.version != "1.0"
        ends_with_connection = length is None and not is_chunked
        is_last = self._is_last_request(call) or ends_with_connection
        if ends_with_connection and self._transport is not None:
            # Safety: only a TCP reset tells an HTTP/1.0 client, such as nginx, that the response is incomplete. A reset
            # must remain possible until the kernel has the last byte, so wait for each piece to be written. Over TLS,
            # nginx does not notice the reset.
            reset_on_close(self._transport)
            self._transport.set_write_buffer_limits(high=1)
        if length is not None:
            fields += f"Content-Length: {length}\r\n"
        elif is_chunked:
            fields += "Transfer-Encoding: chunked\r\n"
        if is_last or call.message.version == "1.0":
            fields += f"Connection: {'close' if is_last else 'keep-alive'}\r\n"
        self.flush()
        head = self._encode_response_head(status, fields)
        self._is_begun = True
        if call.message.method != "HEAD":
            async for piece in pieces:
                if self._transport is None:
                    return
                if piece:
                    if call.account is not None:
                        call.account.count_streamed(0, len(piece))
                    head += b"%x\r\n%b\r\n" % (len(piece), piece) if is_chunked else piece
                    self._write(head, is_last=is_last)
                    head = b""
                is_long = len(piece) >= LARGE_CHUNK_BYTES
                # Free the piece before waiting. The transport has its own copy of any unsent data.
                del piece
                await self._wait_after_chunk(is_long=is_long)
            if is_chunked:
                head += b"0\r\n\r\n"
        if self._transport is not None:
            self._transport.write(head)
            if ends_with_connection:
                reset_on_close(self._transport, is_wanted=False)
            # Check again: since the response began, the server may have started to shut down, or the connection may
            # have stopped accepting requests.
            self._on_response_sent(is_last or self._is_last_request(call))

    async def _wait_after_chunk(self, *, is_long: bool) -> None:
        if self._drained is not None:
            await self._drained
        elif is_long:
            # Yield explicitly: a fast reader never makes the stream wait, and the next piece may be ready immediately.
            await yield_to_others(CHUNK_COST_NS)

    def write_continue(self) -> None:
        self.flush()
        if self._transport is not None and not self._is_begun:
            self._transport.write(CONTINUE_RESPONSE)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def cancel_on_disconnect(self, work: asyncio.Future[Any] | None) -> None:
        self._watched = work

    def _is_last_request(self, call: Call) -> bool:
        return (
            call.message.is_last
            or not call.payload.is_whole
            or (self._is_deaf and not self._waiting and self._fault is None)
            or self._host.is_closing
            or self.over_limit is not None
        )

    def _on_response_sent(self, is_last: bool) -> None:
        self._has_answered = True
        if is_last:
            self._start_lingering_close()
            return
        self.is_busy = self._is_begun = False
        self._idle_checks = 0
        if self._waiting or self._fault is not None:
            self._start_queued_requests()

    # Closing ----------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the connection if it is idle. Otherwise it closes after the current response."""
        if self._has_answered or self._is_deaf:
            self._close_if_idle()
        else:
            # The first request is probably in transit, so wait for it. Its sender, such as a proxy, could not tell that
            # it had no effect, and so could not retry it on another node.
            self._loop.call_later(HTTP_FIRST_REQUEST_S, self._close_if_idle)

    def _close_if_idle(self) -> None:
        if not self.is_busy and self._transport is not None:
            self.flush()
            self._transport.close()

    def close_if_process_paused(self) -> bool:
        """Stop accepting requests if the process was paused since this connection opened. Return True if so."""
        pause_detector = self._host.pause_detector
        pause_detector.check_for_pause()
        if pause_detector.count == self._standstills_before:
            return False
        self._is_deaf = True
        self._waiting.clear()
        self._fault = None
        if not self._payload.is_whole:
            self.abort()
        elif self._transport is not None and not self._transport.is_closing():
            self.close()
        return True

    def check_idle(self, checks_max: int) -> None:
        """Close the connection if `checks_max` consecutive checks find it idle. The server calls this periodically.

        A request in progress is bounded by its deadline instead. A client that does not read its response counts as
        idle.
        """
        transport = self._transport
        if transport is None:
            return
        unsent_bytes, before = transport.get_write_buffer_size(), self._unsent_bytes
        self._unsent_bytes = unsent_bytes
        taken_before, self._taken_bytes = self._taken_bytes, acknowledged_bytes(transport) if self.has_tls else 0
        # A few bytes do not count as activity, because TLS sends some on its own.
        is_taking = self._taken_bytes - taken_before >= WRITE_BUFFER_BYTES_MAX
        if is_taking or unsent_bytes < before or (self.is_busy and not unsent_bytes):
            self._idle_checks = 0
            return
        self._idle_checks += 1
        if self._idle_checks >= checks_max:
            # Also abort if the previous check closed the connection in vain. With TLS, `unsent_bytes` omits the data in
            # the socket's buffer, and after the client has half-closed, a close waits for that buffer to drain.
            if unsent_bytes or self._idle_checks > checks_max:
                transport.abort()
            else:
                transport.close()

    def _probe_half_closed_client(self, interval_s: float) -> None:
        """End the connection if its client has fully disconnected, as opposed to half-closed.

        TCP reveals the difference only after a write: the kernel of a client that is gone responds with a reset.
        """
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self.is_busy and not self._is_over:
            # The event loop no longer reads from this socket, so it would not see the reset.
            if transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                transport.abort()
                return
            if not self._is_begun:
                self._is_begun = True
                self._held += FIRST_BYTE
                self.flush()
        self._loop.call_later(interval_s, self._probe_half_closed_client, min(2 * interval_s, HALF_CLOSE_PROBE_S_MAX))

    def _start_lingering_close(self) -> None:
        """Do a lingering close, so that the last response arrives.

        Closing a socket that has unread input sends a reset, which would discard that response.
        """
        transport = self._transport
        assert transport is not None
        has_unread = not self._payload.is_whole or self._is_deaf or self._host.is_closing
        self._is_over = self._is_deaf = True
        self._waiting.clear()
        self._fault = None
        if self.has_tls and self._drained is not None:
            # Safety: close only after the buffer has drained. TLS drops any unsent data `linger_s` after a close.
            self._drained.add_done_callback(lambda _: transport.close())
            return
        if self._has_eof or self.has_tls or not has_unread:
            # With TLS, the transport itself keeps reading until the client has closed its side too.
            transport.close()
            return
        if transport.can_write_eof():
            transport.write_eof()
        self._adjust_reading()
        self._loop.call_later(self._host.linger_s, transport.close)
