"""Reads the body of a request, within its limits and its deadline.

In all functions here, `limit` is the size limit that an error reports. `room` is an extra allowance for bytes that do
not count towards the limit, such as whitespace. See `document.document.input_slack_bytes`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from typing import Any, TypeVar

from raftdoc.api.protocol.exchange import Call
from raftdoc.api.protocol.request_fields import content_coding, expects_continue
from raftdoc.document import parse_json
from raftdoc.document.strict_json import parse_strictly
from raftdoc.errors import (
    DeadlineExceeded,
    InvalidRequest,
    TooLarge,
    check_known_fields,
    format_for_message,
    invalid_field_error,
)
from raftdoc.http.codings import CodingError, StreamDecompressor
from raftdoc.limits import BODY_DEPTH_MAX, DOCUMENT_DEPTH_MAX, NS_PER_S, QUERY_BODY_BYTES_MAX
from raftdoc.node.tenants import yield_to_others
from raftdoc.routing.fast_path import DeferredResult

T = TypeVar("T")


def is_body_buffered(call: Call) -> bool:
    """Return whether the whole body has arrived and is not compressed, so that `take` can return it."""
    return call.payload.is_whole and call.payload.fault is None and b"content-encoding" not in call.fields


def has_body(call: Call) -> bool:
    """Return whether a request has a body. Call this before any of the body is consumed.

    A chunked body counts, unless it has already ended without any data.
    """
    return call.message.header.has_body and not call.payload.is_fully_read


def waits_for_continue(call: Call) -> bool:
    """Return whether the client is waiting for 100 Continue before it sends its body."""
    return expects_continue(call.fields) and not call.payload.is_whole


async def wait_for_body_start(call: Call, now_ns: Callable[[], int]) -> None:
    """Wait until `has_body` can tell whether a chunked body is empty.

    Raises:
        DeadlineExceeded: nothing arrived in time.
    """
    if waits_for_continue(call):
        call.channel.write_continue()
    await _await_with_deadline(call, call.payload.wait(), now_ns)


def defer_until_body_starts(call: Call, now_ns: Callable[[], int], proceed: Callable[[], T]) -> DeferredResult[T]:
    """Call `proceed` when the first bytes of the body have arrived, or at the deadline. This needs no task."""
    arrival = call.payload.watch()
    timer = arrival.get_loop().call_later((call.request.deadline_ns - now_ns()) / NS_PER_S, call.payload.wake_reader)

    def finish(_: None) -> T:
        timer.cancel()
        return proceed()

    return DeferredResult(arrival, finish)


def take_buffered_body(call: Call, limit: int, room: int = 0) -> bytes:
    """Return a body that has fully arrived.

    Raises:
        TooLarge: it is over the limit.
    """
    body = call.payload.take_buffered()
    if call.account is not None:
        call.account.bytes_received += len(body)
    if len(body) > limit + room:
        raise TooLarge("the body", limit=limit, came=len(body))
    return body


def check_length(call: Call, limit: int, room: int = 0) -> None:
    """Reject a body whose declared length is over the limit, before any of it is read.

    Raises:
        TooLarge: it is over the limit.
    """
    length = call.message.header.length
    if length is not None and length > limit + room:
        raise TooLarge("the body", limit=limit, came=length)


async def read_whole_body(call: Call, limit: int, now_ns: Callable[[], int], room: int = 0) -> bytes:
    """Wait for the whole body and return it, decompressed if necessary.

    Raises:
        UnsupportedMediaType: the Content-Encoding is not supported.
        InvalidRequest: the body does not match its Content-Encoding.
        TooLarge: the body is over the limit, as sent or decompressed. This applies even without a Content-Length.
        DeadlineExceeded: the body did not arrive in time. The request has had no effect.
    """
    return b"".join([piece async for piece in read_body_chunks(call, limit, now_ns, room)])


def read_body_chunks(
    call: Call,
    limit: int,
    now_ns: Callable[[], int],
    room: int = 0,
    note_packed: Callable[[bytes], object] | None = None,
) -> AsyncIterator[bytes]:
    """Yield the body as it arrives, in pieces that are never empty. Raises as `read_whole_body` does.

    `note_packed` is called with each piece of a compressed body, before decompression.
    """
    coding = content_coding(call.fields)
    arriving = _read_raw_chunks(call, limit, now_ns, room)
    if coding is None:
        return arriving
    return _decompress_chunks(
        arriving if note_packed is None else _observe_chunks(arriving, note_packed), coding, limit, room
    )


async def _observe_chunks(pieces: AsyncIterator[bytes], note: Callable[[bytes], object]) -> AsyncIterator[bytes]:
    async for piece in pieces:
        note(piece)
        yield piece


async def _decompress_chunks(
    arriving: AsyncIterator[bytes], coding: str, limit: int, room: int
) -> AsyncIterator[bytes]:
    """Yield the decompressed body. Reject it as soon as it exceeds the limit."""
    unpacker, size = StreamDecompressor(coding), 0
    try:
        async for piece in arriving:
            for part in unpacker.feed(piece):
                size += len(part)
                if size > limit + room:
                    raise TooLarge("the body, unpacked,", limit=limit)
                if part:
                    yield part
                # Yield after each part, which takes at most a few milliseconds.
                await yield_to_others()
        unpacker.end()
    except CodingError as error:
        raise InvalidRequest(f"the body is not what Content-Encoding says: {error}") from None


async def _read_raw_chunks(call: Call, limit: int, now_ns: Callable[[], int], room: int) -> AsyncIterator[bytes]:
    check_length(call, limit, room)
    if waits_for_continue(call):
        call.channel.write_continue()
    size = 0
    while True:
        piece = await _read_next_chunk(call, now_ns)
        size += len(piece)
        if call.account is not None:
            call.account.count_streamed(len(piece), 0)
        if size > limit + room:
            raise TooLarge("the body", limit=limit)
        if not piece:
            return
        yield piece


def _read_next_chunk(call: Call, now_ns: Callable[[], int]) -> Awaitable[bytes]:
    return _await_with_deadline(call, call.payload.read_next_piece(), now_ns)


async def _await_with_deadline(call: Call, arrival: Awaitable[T], now_ns: Callable[[], int]) -> T:
    try:
        async with asyncio.timeout((call.request.deadline_ns - now_ns()) / NS_PER_S):
            return await arrival
    except TimeoutError:
        # Report a cancellation instead, because a client would retry after a timeout.
        call.request.check_not_cancelled()
        raise DeadlineExceeded("the body did not arrive before the deadline") from None


async def discard_body(call: Call, limit: int, now_ns: Callable[[], int]) -> None:
    """Read and discard a body, within a size limit and the deadline, so that the connection can be reused."""
    size = 0
    while size <= limit and not call.payload.is_fully_read:
        size += len(await _read_next_chunk(call, now_ns))


def parse_object(body: bytes, *, depth_max: int = DOCUMENT_DEPTH_MAX) -> dict[str, object]:
    """Parse a body as a JSON object. An empty body counts as `{}`.

    Raises:
        MalformedJson, InvalidRequest: it is not valid JSON, or not an object.
    """
    if not body.strip():
        return {}
    # The fast parser holds the GIL until it is done. The strict parser lets the event loop run after each object.
    parse = parse_json if len(body) <= QUERY_BODY_BYTES_MAX else parse_strictly
    value = parse(body, depth_max=depth_max)
    if not isinstance(value, dict):
        raise InvalidRequest(f"the body must be a JSON object, not {format_for_message(value)}")
    return dict(value)


def parse_body_fields(call: Call) -> dict[str, object]:
    """Parse the body as a JSON object that may have only the fields of its route's schema."""
    body = parse_object(call.body)
    check_known_fields(body, call.route.body_fields)
    return body


def parse_request_fields(body: bytes, known: Collection[str]) -> dict[str, Any]:
    """Like `parse_body_fields`, for a body that may contain documents."""
    fields: dict[str, Any] = parse_object(body, depth_max=BODY_DEPTH_MAX)
    check_known_fields(fields, known)
    return fields


def get_required(fields: Mapping[str, Any], name: str) -> Any:
    if name not in fields:
        raise InvalidRequest(f"the member {name} is missing", pointer=f"/{name}")
    return fields[name]


def get_flag(fields: Mapping[str, Any], name: str) -> bool:
    value = fields.get(name, False)
    if not isinstance(value, bool):
        raise invalid_field_error(name, "true or false", value)
    return value
