"""Parses requests from the bytes of an HTTP/1.1 connection. Source: RFC 9112.

A client usually sends the same header with every request, so the last header is cached, and a request that repeats it
costs one comparison. This makes the parser faster than one in C, which must pass every field to Python. The
value of `traceparent` differs in every request of an application that traces, so the comparison skips it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from raftdoc.errors import HeadersTooLarge, MalformedHttp, RaftdocError, TargetTooLong
from raftdoc.http.bodies import NO_BODY, BodyBuffer, BodyFraming, FlowControl, select_framing
from raftdoc.http.fields import FIELDS_MAX, Header, line_bytes_max, parse_header
from raftdoc.http.traceparent import TRACEPARENT_BYTES, VERSION_00_PATTERN
from raftdoc.limits import HTTP_HEADER_KEPT_BYTES_MAX, HTTP_PATH_BYTES_MAX

BODY_BUFFER_BYTES_MAX: Final = 128 * 1024
"""The connection pauses reading once this many bytes of an unread body are buffered."""

METHODS: Final = {
    name.encode(): name
    for name in (
        "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE",
        # Methods of other protocols over HTTP: they get a 405 with the supported methods.
        "ACL", "BIND", "CHECKOUT", "COPY", "LINK", "LOCK", "M-SEARCH", "MERGE", "MKACTIVITY", "MKCALENDAR", "MKCOL",
        "MOVE", "NOTIFY", "PROPFIND", "PROPPATCH", "PURGE", "QUERY", "REBIND", "REPORT", "SEARCH", "SOURCE",
        "SUBSCRIBE", "UNBIND", "UNLINK", "UNLOCK", "UNSUBSCRIBE",
    )
}  # fmt: skip
VERSIONS: Final = {b" HTTP/1.1": "1.1", b" HTTP/1.0": "1.0", b" HTTP/2.0": "2.0", b"": "0.9"}

_REQUEST_LINE: Final = re.compile(rb"([A-Z-]++) ([\x21-\x7e]++)( HTTP/\d\.\d)?")
_FAST_PATH_REQUEST_LINE: Final = re.compile(
    rb"(GET|PUT|POST|DELETE|PATCH|HEAD) (/[\x21-\x7e]{0,%d}+) HTTP/1\.1\r\n" % (HTTP_PATH_BYTES_MAX - 1)
)
_REQUEST_LINE_PREFIX: Final = re.compile(rb"[A-Z-]{1,16}(?: ([\x21-\x7e]*+)(?: [HTP/\d.]{0,8})?)?\r?")
_ABSOLUTE_TARGET_PATTERN: Final = re.compile(rb"[A-Za-z][A-Za-z0-9+.-]*+://[^/?#]")
_LENGTH_FIELD: Final = re.compile(rb"(?:\A|\r\n)content-length: ?([0-9]+)\r\n", re.IGNORECASE)
_LENGTH_DIGITS: Final = re.compile(rb"[0-9]{1,18}")
_HEAD_TERMINATOR: Final = b"\r\n\r\n"
_EMPTY_HEADER: Final = parse_header(b"")


@dataclass(slots=True)
class RequestHead:
    """A request without its body."""

    method: str
    target: str
    """The target as it was sent, in printable ASCII."""
    version: str
    """The HTTP version, usually "1.1"."""
    header: Header
    is_last: bool
    """True if the connection closes after the response."""
    traceparent: bytes = b""
    """The value of that header, which may be malformed. It is not among the fields of `header`."""
    template: Header | None = None
    """The header of an earlier request, if `header` differs from it only in the value of Content-Length."""


class RequestParser:
    """An incremental request parser. The connection feeds it all bytes that arrive."""

    __slots__ = (
        "_around_length",
        "_around_traceparent",
        "_begun",
        "_begun_lines",
        "_body",
        "_flow",
        "_framing",
        "_header",
        "_is_last",
        "_repeated",
        "fault",
        "is_over",
    )  # fmt: skip

    def __init__(self, flow: FlowControl) -> None:
        self._flow = flow
        self._begun = bytearray()
        """The bytes of a request whose header is not complete yet."""
        self._begun_lines = 0
        self._body = NO_BODY
        """The body of the latest request."""
        self._framing: BodyFraming | None = None
        """The framing of the body that is currently arriving, if any."""
        self._repeated = b""
        """The raw bytes of a header that the next request may repeat. `_header` is its parsed form."""
        self._around_traceparent: tuple[bytes, bytes] | None = None
        """Replaces `_repeated` if that header has a traceparent: the bytes before and after its value."""
        self._around_length: tuple[bytes, bytes] | None = None
        """The bytes of the cached raw header, `_repeated`, before and after its Content-Length value, if it has one."""
        self._header = _EMPTY_HEADER
        self._is_last = False
        """True if the latest request is the last one on this connection."""
        self.is_over = False
        """True once bytes are being dropped, because they follow the last request or are not a valid request."""
        self.fault: RaftdocError | None = None
        """The parse error, unless it was delivered through the body of a request that was already returned."""

    def feed(self, data: bytes) -> list[tuple[RequestHead, BodyBuffer]]:
        """Return the requests whose headers end in `data`, each with its body, which may still be arriving."""
        found: list[tuple[RequestHead, BodyBuffer]] = []
        position = 0
        try:
            while position < len(data):
                if self._framing is not None:
                    position = self._read_body(self._framing, data, position)
                elif self._is_last:
                    self.is_over = True
                    break
                elif self._begun:
                    position = self._resume_partial_head(data, position, found)
                else:
                    position = self._parse_request(data, position, position, found)
        except RaftdocError as fault:
            self.is_over = self._is_last = True
            self._framing = None
            if self._body.is_whole:
                self.fault = fault.with_traceback(None)
            else:
                self._body.fail(fault)
        return found

    def _read_body(self, framing: BodyFraming, data: bytes, start: int) -> int:
        stop = framing.feed_body(data, start, self._body)
        if stop is None:
            return len(data)
        self._framing = None
        self._body.end()
        return stop

    def _resume_partial_head(self, data: bytes, start: int, found: list[tuple[RequestHead, BodyBuffer]]) -> int:
        """Continue a request whose header had partly arrived. Return the offset in `data` after what was consumed."""
        if self._begun == b"\r" and data.startswith(b"\n", start):
            self._begun.clear()
            return start + 1
        searched = max(0, len(self._begun) - len(_HEAD_TERMINATOR) + 1)
        self._begun += data[start:]
        if self._begun.find(_HEAD_TERMINATOR, searched) < 0:
            self._begun_lines += data.count(b"\n", start)
            self._check_partial_head(searched)
            return len(data)
        whole, self._begun = bytes(self._begun), bytearray()
        return len(data) - (len(whole) - self._parse_request(whole, 0, searched, found))

    def _parse_request(
        self, data: bytes, start: int, searched: int, found: list[tuple[RequestHead, BodyBuffer]]
    ) -> int:
        """Parse a request, including its body if that has fully arrived. Return the offset after what was consumed.

        The end of the header is known not to be before the offset `searched`.
        """
        line = _FAST_PATH_REQUEST_LINE.match(data, start)
        if line is not None and self._repeated and data.startswith(self._repeated, line.end()):
            header, stop = self._header, line.end() + len(self._repeated)
            request = RequestHead(METHODS[line[1]], line[2].decode(), "1.1", header, False)
        elif line is not None and self._around_traceparent and (traced := self._match_traced_header(data, line.end())):
            header, (traceparent, stop) = self._header, traced
            request = RequestHead(METHODS[line[1]], line[2].decode(), "1.1", header, False, traceparent)
        elif line is not None and self._around_length and (resized := self._match_resized_header(data, line.end())):
            header, stop = resized
            request = RequestHead(METHODS[line[1]], line[2].decode(), "1.1", header, False, b"", self._header)
        else:
            while data.startswith(b"\r\n", start):
                # Some clients send an empty line after a body (RFC 9112, 2.2).
                start += 2
            stop = data.find(_HEAD_TERMINATOR, max(start, searched)) + len(_HEAD_TERMINATOR)
            if stop < len(_HEAD_TERMINATOR):
                self._begun += data[start:]
                self._begun_lines = data.count(b"\n", start)
                self._check_partial_head(0)
                return len(data)
            request = self._parse_head(data, start, stop)
            header = request.header
            self._is_last = request.is_last
        length = header.length
        if not length and not header.codings:
            self._body = NO_BODY
        elif length is not None and len(data) - stop >= length:
            self._body = BodyBuffer(None, 0, data[stop : stop + length])
            stop += length
        else:
            self._body = BodyBuffer(self._flow, BODY_BUFFER_BYTES_MAX)
            self._framing = select_framing(header)
        found.append((request, self._body))
        return stop

    def _match_traced_header(self, data: bytes, start: int) -> tuple[bytes, int] | None:
        """Return the traceparent and the end offset of a header that otherwise repeats the cached one, else None."""
        assert self._around_traceparent is not None
        before, after = self._around_traceparent
        # Safety: the pattern ensures that the skipped bytes contain no line break, and so no other field.
        value = VERSION_00_PATTERN.match(data, start + len(before)) if data.startswith(before, start) else None
        if value is None or not data.startswith(after, value.end()):
            return None
        return value[0], value.end() + len(after)

    def _match_resized_header(self, data: bytes, start: int) -> tuple[Header, int] | None:
        """Check whether `data` repeats the cached header at `start`, apart from the value of Content-Length.

        If so, return the header with the new length, and the offset at which the header ends. Otherwise return None.
        """
        assert self._around_length is not None
        before, after = self._around_length
        digits = _LENGTH_DIGITS.match(data, start + len(before)) if data.startswith(before, start) else None
        if digits is None or not data.startswith(after, digits.end()):
            return None
        fields, repeated, _, codings, options, _ = self._header
        fields, stop = {**fields, b"content-length": digits[0]}, digits.end() + len(after)
        return Header(fields, repeated, int(digits[0]), codings, options, stop - start - 2), stop

    def _cache_header(self, header: Header, text: bytes, traceparent: bytes) -> None:
        self._header, self._repeated, self._around_traceparent = header, b"" if traceparent else text, None
        length = None if traceparent or header.length is None else _LENGTH_FIELD.search(text)
        self._around_length = None if length is None else (text[: length.start(1)], text[length.end(1) :])
        if len(traceparent) == TRACEPARENT_BYTES and text.count(traceparent) == 1 and not header.repeated:
            before, _, after = text.partition(traceparent)
            self._around_traceparent = before, after

    def _parse_head(self, data: bytes, start: int, stop: int) -> RequestHead:
        """Parse the request head in `data[start:stop]`, and cache its header."""
        line_end = data.find(b"\r\n", start)
        method, target, version = _parse_request_line(data[start:line_end])
        header = parse_header(data[line_end + 2 : stop - 2])
        traceparent = header.fields.pop(b"traceparent", b"")
        if version != "1.1":
            return RequestHead(method, target, version, header, _is_last_request(method, version, header), traceparent)
        if b"host" not in header.fields:
            raise MalformedHttp("the header Host is missing")
        is_last = (bool(header.options) or method == "CONNECT") and _is_last_request(method, version, header)
        if not is_last and header.byte_count <= HTTP_HEADER_KEPT_BYTES_MAX:
            self._cache_header(header, data[line_end + 2 : stop], traceparent)
        return RequestHead(method, target, version, header, is_last, traceparent)

    def _check_partial_head(self, checked: int) -> None:
        """Reject an incomplete request head early if it cannot become valid.

        Lines that end before the offset `checked` have already been checked.

        Raises:
            RaftdocError: the request is malformed or exceeds a limit.
        """
        begun = self._begun
        if not begun or begun == b"\r":
            return
        line_end = begun.find(b"\n")
        if line_end < 0:
            match = _REQUEST_LINE_PREFIX.fullmatch(begun)
            if match is None:
                raise _build_request_line_error(begun)
            if len(match[1] or b"") > HTTP_PATH_BYTES_MAX:
                raise TargetTooLong("the path with its query", limit=HTTP_PATH_BYTES_MAX)
        elif _REQUEST_LINE.fullmatch(begun, 0, line_end - 1) is None:
            raise _build_request_line_error(begun[: line_end - 1])
        elif limit := _find_exceeded_limit(begun[max(line_end, begun.rfind(b"\n", 0, checked)) :]):
            raise HeadersTooLarge("a header field", limit=limit)
        elif self._begun_lines > FIELDS_MAX + 1:
            raise MalformedHttp(f"there are more than {FIELDS_MAX} header fields")


def _find_exceeded_limit(lines: bytearray) -> int | None:
    """Return the limit that the first overlong line exceeds, or None. The last CRLF may be incomplete."""
    for line in lines.split(b"\n"):
        if len(line) - line.endswith(b"\r") > (limit := line_bytes_max(line)):
            return limit
    return None


def _parse_request_line(line: bytes) -> tuple[str, str, str]:
    """Return method, target and version."""
    match = _REQUEST_LINE.fullmatch(line)
    if match is None or match[1] not in METHODS or (match[3] or b"") not in VERSIONS:
        raise _build_request_line_error(line)
    method, target = METHODS[match[1]], match[2]
    if len(target) > HTTP_PATH_BYTES_MAX:
        raise TargetTooLong("the path with its query", limit=HTTP_PATH_BYTES_MAX)
    if not target.startswith(b"/"):
        _check_non_path_target(method, target)
    return method, target.decode(), VERSIONS[match[3] or b""]


def _is_last_request(method: str, version: str, header: Header) -> bool:
    """Return whether this is the connection's last request, because the client will close it or switch protocols."""
    options = header.options
    if method == "CONNECT" or b"close" in options:
        return True
    if b"upgrade" in options and header.fields.get(b"upgrade", b"").lower() == b"websocket":
        return True
    # A proxy may not understand chunked HTTP/1.0, and so disagree about where the request ends (RFC 9112, 6.1).
    return version != "1.1" and (version != "1.0" or b"keep-alive" not in options or bool(header.codings))


def _check_non_path_target(method: str, target: bytes) -> None:
    """Check a target that is not a path (RFC 9112, 3.2)."""
    if method == "CONNECT" or _ABSOLUTE_TARGET_PATTERN.match(target) or (target == b"*" and method == "OPTIONS"):
        return
    raise MalformedHttp(f"the target of a request must begin with /, not {target[:30].decode()!r}")


def _build_request_line_error(line: bytes | bytearray) -> MalformedHttp:
    return MalformedHttp(f"a request must begin like GET /v1/dbs HTTP/1.1, not {line[:60].decode('latin-1')!r}")
