"""Reads the NDJSON body of a bulk or a batch, assigns ids to its documents, and writes NDJSON responses.

Lines are parsed as they arrive, in time slices that never block the event loop for long. Nothing is proposed until the
last line is known to be valid.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Iterable
from time import perf_counter_ns
from typing import Final, Generic, TypeAlias, TypeVar

import orjson

from raftdoc.api.protocol.bodies import is_body_buffered, read_body_chunks, take_buffered_body
from raftdoc.api.protocol.errors import describe_error
from raftdoc.api.protocol.exchange import Call
from raftdoc.api.protocol.idempotency import begin_fingerprint, set_idempotency
from raftdoc.api.protocol.parsing import CallBodyParser, is_large
from raftdoc.api.protocol.request_fields import idempotency_key
from raftdoc.api.routes.generated_ids import IdGenerator, derive_id, derive_line_id
from raftdoc.api.settings import HttpSettings
from raftdoc.document import DocumentId, with_id
from raftdoc.document.document import ParsedDocument, check_text_length, input_slack_bytes
from raftdoc.errors import DeadlineExceeded, InvalidLine, InvalidRequest, RaftdocError, TooLarge
from raftdoc.node.tenants import yield_to_others

TIME_SLICE_NS: Final = 1_000_000
"""How long lines are parsed, or results are written, before yielding to the event loop."""
PIECE_BYTES: Final = 64 * 1024
BLANK_LINES: Final = re.compile(rb"(?:[ \t\r]*+\n)++")
T = TypeVar("T")
IdentifiedDocument: TypeAlias = tuple[DocumentId, bytes]
IdAssigner: TypeAlias = Callable[[ParsedDocument, int], IdentifiedDocument]
LineReader: TypeAlias = Callable[[bytes, int], tuple[T, int]]
"""Takes a line and its position among the non-empty lines. Returns the parsed line and its size in bytes."""


def make_id_assigner(key: str | None, path: str, ids: IdGenerator) -> IdAssigner:
    """Return a function that determines a document's id, generating one if the document has none.

    `key` is the idempotency key, which is unique within `path`.
    """

    def assign_id(parsed: ParsedDocument, position: int) -> IdentifiedDocument:
        normal, id_ = parsed
        if id_ is None:
            id_ = ids.next_id() if key is None else derive_id(key, path, position, normal)
        return id_, with_id(normal, id_)

    return assign_id


class LineIdAssigner:
    """Like `make_id_assigner`, for the lines of a bulk. The ids generated for one request increase in line order."""

    __slots__ = ("_ids", "_key", "_path", "has_derived_ids")

    def __init__(self, call: Call, ids: IdGenerator) -> None:
        self._key = idempotency_key(call.fields)
        self._path = call.path
        self._ids = ids
        self.has_derived_ids = False
        """Whether the id of any line was derived from the idempotency key."""

    def __call__(self, parsed: ParsedDocument, position: int) -> IdentifiedDocument:
        normal, id_ = parsed
        if id_ is None:
            self.has_derived_ids = self._key is not None
            id_ = self._ids.next_id() if self._key is None else derive_line_id(self._key, self._path, position, normal)
        return id_, with_id(normal, id_)


class TimeSlicer:
    """Splits long work into time slices, between which the event loop can run."""

    __slots__ = ("_stop_ns",)

    def __init__(self) -> None:
        self._stop_ns = perf_counter_ns() + TIME_SLICE_NS

    def is_expired(self) -> bool:
        return perf_counter_ns() >= self._stop_ns

    async def start_next_slice(self) -> None:
        """Yield to the event loop once, and start the next slice."""
        await yield_to_others(perf_counter_ns() - self._stop_ns + TIME_SLICE_NS)
        self._stop_ns = perf_counter_ns() + TIME_SLICE_NS


async def stream_lines(lines: Iterable[object]) -> AsyncIterator[bytes]:
    """Encode the lines of a response, in pieces and time slices."""
    slices = TimeSlicer()
    piece = bytearray()
    for line in lines:
        piece += orjson.dumps(line, option=orjson.OPT_APPEND_NEWLINE)
        if len(piece) >= PIECE_BYTES or slices.is_expired():
            yield bytes(piece)
            piece.clear()
            await slices.start_next_slice()
    yield bytes(piece)


def format_error_line(error: RaftdocError) -> bytes:
    """Return the line that ends a stream which has failed after its status was sent."""
    return orjson.dumps({"$error": describe_error(error)}) + b"\n"


class NdjsonParser(Generic[T]):
    """Parses the lines of an NDJSON body. Lines end in LF or CRLF. Empty lines count only for line numbers."""

    def __init__(
        self, settings: HttpSettings, read: LineReader[T], parser: CallBodyParser, deadline_ns: int, *, is_atomic: bool
    ) -> None:
        self._settings = settings
        self._line_bytes_max = settings.document_bytes_max + input_slack_bytes(settings.document_bytes_max)
        self._read = read
        self._parser = parser
        self._deadline_ns = deadline_ns
        self._is_atomic = is_atomic
        self._rest: list[bytes] = []
        self._rest_bytes = 0
        self._line_count = 0
        self._bytes = 0
        self._items: list[T] = []
        self._arrived_count = 0
        """The number of non-empty lines that have arrived, whether or not they have been parsed."""
        self._is_in_text = False
        """Whether the last non-empty line that has arrived is still incomplete."""

    def count_lines(self, piece: bytes) -> None:
        """Count the lines in a piece that has just arrived, and will be parsed later.

        Raises:
            TooLarge: the body has too many lines.
        """
        texts = [bool(part.strip()) for part in piece.split(b"\n")]
        self._arrived_count += sum(texts) - (self._is_in_text and texts[0])
        self._is_in_text = texts[-1] or (self._is_in_text and len(texts) == 1)
        self._check_count()

    def _check_count(self) -> None:
        if self._arrived_count > self._settings.bulk_documents_max:
            raise TooLarge("the body", limit=self._settings.bulk_documents_max, unit="documents")

    async def feed(self, piece: bytes, check: Callable[[], None] = lambda: None) -> None:
        """Parse the lines that end in `piece`. More pieces may arrive meanwhile. `check` runs between slices.

        Raises:
            InvalidLine: a line is not valid. The error has its number.
            TooLarge: a line, the number of documents, or an atomic batch is over its limit.
        """
        slices = TimeSlicer()
        start = 0
        while (stop := piece.find(b"\n", start)) >= 0:
            line = self._join_line(piece[start:stop])
            start = stop + 1
            if is_large(line):
                await self._parse_large_line(line)
            elif line:
                self._add_item(self._read_line(line))
            elif blank := BLANK_LINES.match(piece, start):
                # Skip blank lines in bulk, because a small compressed body can contain millions of them.
                self._line_count += piece.count(b"\n", start, blank.end())
                start = blank.end()
            if slices.is_expired():
                await slices.start_next_slice()
                self._check_count()
                check()
        self._buffer_partial_line(piece[start:])

    async def finish(self) -> list[T]:
        """Parse the last line, which may lack a newline, and return all parsed lines.

        Raises:
            InvalidRequest: the body has no document. The errors of `feed` can be raised too.
        """
        line = self._join_line(b"")
        if line:
            await self._parse_large_line(line)
        if not self._items:
            raise InvalidRequest("the body must have at least one document")
        return self._items

    def _buffer_partial_line(self, part: bytes) -> None:
        self._rest.append(part)
        self._rest_bytes += len(part)
        if self._rest_bytes > self._line_bytes_max + 2:
            raise self._too_large_error(self._line_count + 1)

    def _join_line(self, last_part: bytes) -> bytes:
        """Join the buffered start of a line with its last part, and strip the surrounding whitespace."""
        line = last_part
        if self._rest:
            line = b"".join((*self._rest, last_part))
            self._rest, self._rest_bytes = [], 0
        self._line_count += 1
        line = line.strip(b" \t\r")
        try:
            check_text_length(line, self._settings.document_bytes_max)
        except TooLarge as error:
            raise self._too_large_error(self._line_count, error.came) from None
        return line

    def _too_large_error(self, line: int, came: int | None = None) -> TooLarge:
        return TooLarge(f"line {line}", limit=self._settings.document_bytes_max, came=came, line=line)

    def _read_line(self, line: bytes) -> tuple[T, int]:
        try:
            return self._read(line, len(self._items))
        except TooLarge as error:
            raise self._too_large_error(self._line_count, error.came) from None
        except RaftdocError as error:
            raise InvalidLine(self._line_count, error) from None

    async def _parse_large_line(self, line: bytes) -> None:
        self._add_item(await self._parser.parse(self._read_line, line, self._deadline_ns))

    def _add_item(self, read: tuple[T, int]) -> None:
        item, byte_count = read
        self._items.append(item)
        self._bytes += byte_count
        if self._is_atomic and self._bytes > self._settings.atomic_bytes_max:
            raise TooLarge("an atomic batch", limit=self._settings.atomic_bytes_max)


async def read_lines(
    call: Call, lines: NdjsonParser[T], limit: int, now_ns: Callable[[], int], note: Callable[[bytes], None]
) -> list[T]:
    """Read and parse all lines of a body.

    Lines are counted as they arrive, and parsed separately, because parsing takes much longer.

    `note` is called with each piece of the body. Raises the errors of `NdjsonParser` and `read_body_chunks`.
    """

    def check_deadline() -> None:
        call.request.check_not_cancelled()
        if now_ns() >= call.request.deadline_ns:
            raise DeadlineExceeded("the node could not parse all lines in time: send fewer, or allow more time")

    if is_body_buffered(call):
        body = take_buffered_body(call, limit)
        lines.count_lines(body)
        note(body)
        await lines.feed(body, check_deadline)
        return await lines.finish()
    pieces: asyncio.Queue[bytes] = asyncio.Queue()

    async def receive_chunks() -> None:
        try:
            async for piece in read_body_chunks(call, limit, now_ns):
                lines.count_lines(piece)
                note(piece)
                pieces.put_nowait(piece)
        finally:
            pieces.put_nowait(b"")

    arriving = asyncio.create_task(receive_chunks())
    try:
        while piece := await pieces.get():
            call.request.check_not_cancelled()
            await lines.feed(piece, check_deadline)
            if arriving.done():
                arriving.result()
        await arriving
        return await lines.finish()
    finally:
        # Wait for the task to end, because the rest of the body cannot be read until then.
        arriving.cancel()
        await asyncio.wait([arriving])
        if not arriving.cancelled():
            arriving.exception()


async def receive_lines(
    call: Call, lines: NdjsonParser[T], identify: LineIdAssigner, settings: HttpSettings, now_ns: Callable[[], int]
) -> list[T]:
    """Return the parsed lines of a body, and set the idempotency key of the request.

    Raises the same errors as `NdjsonParser`.
    """
    fingerprint = begin_fingerprint(call)
    items = await read_lines(call, lines, settings.bulk_bytes_max, now_ns, fingerprint.update)
    call.request.check_not_cancelled()
    if identify.has_derived_ids:
        # Safety: stored idempotency records have this suffix. Those of cluster version 1 lack it and belong to other
        # ids, so a retry must not match them.
        fingerprint.update(b"ids in the order of the lines")
    key = idempotency_key(call.fields)
    if key is not None:
        set_idempotency(call, key, fingerprint, settings.idempotency_retention_ms)
    return items
