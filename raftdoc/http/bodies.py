"""Framing and flow control for an HTTP/1.1 message body as it arrives. Source: RFC 9112, sections 6 and 7."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, Protocol

from raftdoc.errors import HeadersTooLarge, MalformedHttp
from raftdoc.http.fields import Header
from raftdoc.limits import HTTP_HEADER_BYTES_MAX

if TYPE_CHECKING:
    from asyncio import Future

_CHUNK_SIZE: Final = re.compile(rb"(0?[0-9A-Fa-f]{1,15})(?:[ \t]*+;[\t\x20-\x7e\x80-\xff]*)?")
_CHUNK_SIZE_PREFIX: Final = re.compile(rb"0?[0-9A-Fa-f]{0,15}[ \t]*+(?:;[\t\x20-\x7e\x80-\xff]*)?\r?")


class FlowControl(Protocol):
    """Flow control of the connection that a body arrives on."""

    def pause_reading(self) -> None:
        """Pause reading: the buffer is full."""

    def resume_reading(self) -> None: ...

    def create_future(self) -> Future[None]:
        """Return a future for a reader to wait on."""


class BodyBuffer:
    """The buffer of one body. The connection feeds it, and a reader consumes the bytes or waits for more."""

    __slots__ = ("_bytes_max", "_flow", "_is_full", "_pieces", "_size", "_waiter", "fault", "is_whole")

    def __init__(self, flow: FlowControl | None, bytes_max: int, whole: bytes | None = None) -> None:
        """Once more than `bytes_max` bytes are buffered, the connection pauses until the reader consumes them.

        If `whole` is given, it is the complete body, and no connection is needed.
        """
        self._flow = flow
        self._bytes_max = bytes_max
        self._pieces = [whole] if whole else []
        self._size = 0
        self._is_full = False
        self._waiter: Future[None] | None = None
        self.is_whole = whole is not None
        """Whether the end of the body has arrived."""
        self.fault: Exception | None = None
        """The error that ended the body early, if any."""

    @property
    def is_fully_read(self) -> bool:
        """Whether the whole body has arrived and has been consumed."""
        return self.is_whole and not self._pieces

    @property
    def is_awaiting_data(self) -> bool:
        """Whether a reader has to wait, because no data is buffered and the body has neither ended nor failed."""
        return not self._pieces and not self.is_whole and self.fault is None

    def take_buffered(self) -> bytes:
        """Remove and return the buffered bytes.

        Raises:
            Exception: the error that ended the body early.
        """
        if self.fault is not None:
            raise _copy_error(self.fault)
        pieces = self._pieces
        if not pieces:
            return b""
        taken = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        self._pieces = []
        self._size = 0
        if self._is_full:
            self._resume_reading()
        return taken

    async def read_next_piece(self) -> bytes:
        """Wait for more data and return it. Return b"" at the end of the body. Raises like `take`."""
        if self.is_awaiting_data:
            await self.wait()
        return self.take_buffered()

    async def wait(self) -> None:
        """Wait until data is buffered, or the body has ended or failed. Consume nothing."""
        while self.is_awaiting_data:
            await self.watch()

    def watch(self) -> Future[None]:
        """Return a future that is done when more data has arrived, or when the body has ended or failed."""
        assert self._flow is not None, "a body without an end needs a connection"
        assert self._waiter is None or self._waiter.done(), "somebody else reads this body"
        self._waiter = self._flow.create_future()
        return self._waiter

    # Called by the parser ---------------------------------------------------------------------------

    def feed(self, piece: bytes) -> None:
        self._pieces.append(piece)
        self._size += len(piece)
        self.wake_reader()
        if self._size > self._bytes_max and not self._is_full and self._flow is not None:
            self._is_full = True
            self._flow.pause_reading()

    def end(self) -> None:
        self.is_whole = True
        if self._is_full:
            # Further bytes belong to the next message, which need not wait until this body is consumed.
            self._resume_reading()
        self.wake_reader()

    def fail(self, fault: Exception) -> None:
        """End the body with an error. A waiting reader gets it now, and otherwise the next read does."""
        self.fault = fault.with_traceback(None)
        self.wake_reader()

    def _resume_reading(self) -> None:
        assert self._flow is not None, "it was paused"
        self._is_full = False
        self._flow.resume_reading()

    def wake_reader(self) -> None:
        """Complete the future of `watch`, if there is one."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


def _copy_error(fault: Exception) -> Exception:
    """Return a copy of an error.

    The traceback of a raised error refers to the body. If the body referred to that error too, only the garbage
    collector would free them.
    """
    same = type(fault).__new__(type(fault), *fault.args)
    vars(same).update(vars(fault))
    return same


NO_BODY: Final = BodyBuffer(None, 0, b"")


class BodyFraming(Protocol):
    """Finds the end of a body in the byte stream of its connection."""

    def feed_body(self, data: bytes, start: int, body: BodyBuffer) -> int | None:
        """Feed `body` its share of `data[start:]`. Return the offset at which the body ends, or None if it continues.

        Raises:
            MalformedHttp: the framing is invalid, so nothing that follows can be trusted.
        """


class FixedLengthFraming:
    """A body of known length."""

    __slots__ = ("_left",)

    def __init__(self, length: int) -> None:
        self._left = length

    def feed_body(self, data: bytes, start: int, body: BodyBuffer) -> int | None:
        piece = data[start : start + self._left]
        self._left -= len(piece)
        if piece:
            body.feed(piece)
        return None if self._left else start + len(piece)


class UntilCloseFraming:
    """A body that ends when the connection closes."""

    __slots__ = ()

    def feed_body(self, data: bytes, start: int, body: BodyBuffer) -> int | None:
        if start < len(data):
            body.feed(data[start:])
        return None


class ChunkedFraming:
    """A body in the chunked transfer coding. Extensions and trailers are ignored."""

    __slots__ = ("_is_in_trailers", "_left", "_line", "_must_end")

    def __init__(self) -> None:
        self._left = 0
        """The number of bytes still missing from the current chunk."""
        self._must_end = False
        """True between a chunk's size line and the CRLF that follows its data."""
        self._is_in_trailers = False
        self._line = b""
        """The start of a line whose end has not arrived yet."""

    def feed_body(self, data: bytes, start: int, body: BodyBuffer) -> int | None:
        position = start
        while position < len(data):
            if self._left:
                piece = data[position : position + self._left]
                self._left -= len(piece)
                position += len(piece)
                body.feed(piece)
                continue
            stop = data.find(b"\n", position) + 1
            self._line += data[position : stop or len(data)]
            if len(self._line) > HTTP_HEADER_BYTES_MAX:
                raise HeadersTooLarge("a line between chunks", limit=HTTP_HEADER_BYTES_MAX)
            if not stop:
                self._check_partial_line()
                return None
            position = stop
            line, self._line = self._line, b""
            if self._read_line(line):
                return position
        return None

    def _check_partial_line(self) -> None:
        """Reject an incomplete line early if it cannot become valid."""
        if self._must_end:
            if self._line != b"\r":
                raise MalformedHttp("a chunk must end with its line")
        elif not self._is_in_trailers and _CHUNK_SIZE_PREFIX.fullmatch(self._line) is None:
            raise _build_chunk_size_error(self._line)

    def _read_line(self, line: bytes) -> bool:
        """Read a line between chunks. Return whether the body has ended."""
        text = line[:-2]
        if not line.endswith(b"\r\n"):
            raise MalformedHttp("the lines between chunks must end in CRLF")
        if self._is_in_trailers:
            if text and b":" not in text:
                raise MalformedHttp("a trailer must be a header field")
            return not text
        if self._must_end:
            if text:
                raise MalformedHttp("a chunk must end with its line")
            self._must_end = False
            return False
        match = _CHUNK_SIZE.fullmatch(text)
        if match is None:
            raise _build_chunk_size_error(text)
        self._left = int(match[1], 16)
        self._must_end = bool(self._left)
        self._is_in_trailers = not self._left
        return False


def _build_chunk_size_error(line: bytes) -> MalformedHttp:
    return MalformedHttp(f"a chunk must begin with its size, not {line[:30].decode('latin-1')!r}")


def select_framing(header: Header) -> BodyFraming | None:
    """Return the framing of a message's body, or None if the header does not specify one."""
    if header.codings:
        return ChunkedFraming()
    return None if header.length is None else FixedLengthFraming(header.length)
