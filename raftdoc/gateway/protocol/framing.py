"""The framing of MongoDB's wire protocol: decodes commands and encodes responses. Does no I/O.

    length (4) | id (4) | id of the request, in a response (4) | opcode (4) | content         little-endian

Clients send OP_MSG, although most send their first hello as OP_QUERY and receive an OP_REPLY. An OP_MSG has a command,
and may also have document sequences, which are merged into the command. Either kind of message can be compressed, in
which case the response is compressed too. Source: the OP_MSG specification.
"""

from __future__ import annotations

import re
import struct
from functools import lru_cache
from typing import Any, Final, TypeAlias

import bson
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.errors import BSONError
from bson.int64 import Int64

from raftdoc.document.pieces import SINGLE_DECODE_BYTES_MAX
from raftdoc.errors import RaftdocError
from raftdoc.gateway.codec.encoding import DocumentArray
from raftdoc.gateway.codec.losses import find_decoding_loss, is_lossless_round_trip
from raftdoc.gateway.codec.pieces import ChunkedBsonDecoder
from raftdoc.gateway.codec.references import decode_documents
from raftdoc.gateway.codec.repeats import RepeatedUpdatePath, merge_repeats
from raftdoc.gateway.protocol import compression
from raftdoc.gateway.protocol.compression import Compressor, UncompressedContent
from raftdoc.limits import MONGO_MESSAGE_BYTES_MAX
from raftdoc.primitives.records import Record

Body: TypeAlias = "dict[str, Any]"
"""A command or a response, made of Python values and `bson` values."""
ConversionCache: TypeAlias = "dict[int, tuple[Any, Any]]"
"""Maps the `id()` of a BSON value to the value and its JSON form, or the error that the conversion raised.

Holding the value keeps its `id()` from being reused.
"""

HEADER: Final = struct.Struct("<iiii")
OP_REPLY: Final = 1
OP_QUERY: Final = 2004
OP_COMPRESSED: Final = 2012
OP_MSG: Final = 2013

CHECKSUM_PRESENT: Final = 1
MORE_TO_COME: Final = 2
"""In a request: the client expects no response. In a response: another response follows."""
EXHAUST_ALLOWED: Final = 1 << 16
"""The client accepts several responses to this request."""
HELLO_COMMANDS: Final = ("hello", "isMaster", "ismaster")
STREAMING_HELLO_BYTES_MAX: Final = 1024
"""The size limit of a streaming hello, which is parsed again for each response. Drivers send about 200 bytes."""
_FLAGS_THAT_MUST_BE_KNOWN: Final = 0xFFFF
CHECKSUM_BYTES: Final = 4
DOCUMENT_BYTES_MIN: Final = 5
PATH_CONFLICT_PREFIX: Final = "Updating the path"
"""The start of the fault for an update that names a path twice, which has its own error code."""

OPCODE_OFFSET: Final = 12
PLAIN_START: Final = struct.pack("<iIB", OP_MSG, 0, 0)
"""The bytes at OPCODE_OFFSET in an OP_MSG that has no flags, and whose first section is the body."""
STREAMED_START: Final = struct.pack("<iIB", OP_MSG, MORE_TO_COME, 0)
"""The bytes at OPCODE_OFFSET in a response with the flag moreToCome, which announces a further response."""
COMPRESSED_START: Final = struct.pack("<i", OP_COMPRESSED)

LOSSLESS_CODEC_OPTIONS: Final[CodecOptions[Body]] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_MS)
CACHED_NAMESPACE_CHARS_MAX: Final = 255
PEEKED_BYTES_MAX: Final = 2048
_DATABASE_FIELD: Final = re.compile(rb"\x02\$db\x00.{4}([^\x00]*)\x00", re.DOTALL)
_INT32: Final = struct.Struct("<i")
_UINT32: Final = struct.Struct("<I")
_REPLY_HEADER: Final = struct.Struct("<iqii")
_REPLY_HEADER_BYTES: Final = HEADER.size + _REPLY_HEADER.size
_MESSAGE_HEAD: Final = struct.Struct("<iii9si")
"""The start of an OP_MSG: the message length, two ids, a 9-byte field, and the length of the first section.

The 9-byte field combines the opcode, the flags and the section kind, so that one comparison checks all three.
"""
_SECTION_OFFSET: Final = _MESSAGE_HEAD.size - _INT32.size
_BATCH_HEADS: Final = {name: b"\x04%b\0" % name.encode() for name in ("firstBatch", "nextBatch")}
_OK_FIELD: Final = b"\x01ok\0" + struct.pack("<d", 1.0)
_COMPRESSED_BYTES_MIN: Final = HEADER.size + compression.HEADER_BYTES


class BadFrame(RaftdocError):
    """The bytes are not a valid message, so the rest of the connection cannot be parsed either."""

    code = "malformed_message"
    title = "This is not a message of the protocol"


class WireMessage(Record):
    id: int
    body: Body
    """The command, with all document sequences merged in as array fields."""
    is_answered: bool = True
    is_old: bool = False
    """Whether the message is a legacy OP_QUERY."""
    fault: str | None = None
    """Why the command must be rejected, although it could be decoded."""
    compressor: Compressor | None = None
    """The compressor to use for the response."""
    is_streamed: bool = False
    """Whether this is a streaming hello, which gets one response after another until one is an error."""
    converted: ConversionCache | None = None
    """The JSON of a large message, converted in advance: see `command.preconvert_large_fields`."""


def parse_header(data: bytes | bytearray) -> tuple[int, int, int]:
    """Parse the header at the start of `data`. Return the total message length, the id and the opcode.

    Raises:
        BadFrame: the opcode or the length is invalid.
    """
    length, id, _, opcode = HEADER.unpack_from(data)
    if opcode not in (OP_MSG, OP_QUERY, OP_COMPRESSED):
        raise BadFrame(f"unknown opcode {opcode}")
    if not HEADER.size + DOCUMENT_BYTES_MIN <= length <= MONGO_MESSAGE_BYTES_MAX:
        raise BadFrame(f"a message of {length} bytes: it must have at most {MONGO_MESSAGE_BYTES_MAX}")
    return length, id, opcode


def uncompressed_size(data: bytes) -> int:
    """Return the uncompressed length of a compressed message.

    Raises:
        BadFrame: the declared length is outside the limits for a message.
    """
    if len(data) < _COMPRESSED_BYTES_MIN:
        raise BadFrame(f"a compressed message of {len(data)} bytes")
    size = compression.declared_size(data[HEADER.size : _COMPRESSED_BYTES_MIN])
    if not DOCUMENT_BYTES_MIN <= size <= MONGO_MESSAGE_BYTES_MAX - HEADER.size:
        raise BadFrame(f"compressed content of {size} bytes: it must have at most {MONGO_MESSAGE_BYTES_MAX}")
    return HEADER.size + size


def parse_message(data: bytes) -> WireMessage:
    """Parse a complete message.

    Raises:
        BadFrame: the message is malformed.
    """
    if len(data) > _MESSAGE_HEAD.size:
        _, id, _, start, size = _MESSAGE_HEAD.unpack_from(data)
        if start == PLAIN_START and _SECTION_OFFSET + size == len(data):
            # Fast path of `_parse_op_msg` for a message without document sequences.
            documents, fault = _decode_and_check(data[_SECTION_OFFSET:])
            return WireMessage(id, documents[0], fault=fault)
    length, id, opcode = parse_header(data)
    assert length == len(data), (length, len(data))
    try:
        if opcode == OP_COMPRESSED:
            content = compression.decompress_content(data[HEADER.size :])
            plain = HEADER.pack(HEADER.size + len(content.data), id, 0, content.opcode) + content.data
            if content.opcode == OP_COMPRESSED:
                raise BadFrame("it is compressed twice")
            message = parse_message(plain)
            if message.is_streamed and len(data) <= STREAMING_HELLO_BYTES_MAX:
                # Don't compress streamed responses, because the connection checks their moreToCome flag in the encoded
                # bytes. Clients accept an uncompressed response to a compressed request.
                return message
            return message._replace(compressor=content.compressor, is_streamed=False)
        return _parse_op_query(id, data) if opcode == OP_QUERY else _parse_op_msg(id, data)
    except (BSONError, struct.error, ValueError, IndexError) as error:
        raise BadFrame(f"the content is damaged: {str(error)[:200]}") from None


def peek_database(data: bytes) -> str | None:
    """Return the probable database of a message without parsing it, or None. Use the result only for scheduling.

    Drivers put `$db` near the end of the command, which is the first section of their messages.
    """
    start = HEADER.size + _UINT32.size + 1
    if parse_header(data)[2] != OP_MSG or len(data) < start + _INT32.size or data[start - 1] != 0:
        return None
    stop = start + max(0, _INT32.unpack_from(data, start)[0])
    found = _DATABASE_FIELD.search(data, max(start, stop - PEEKED_BYTES_MAX), stop)
    return None if found is None else found[1].decode(errors="replace")


def _parse_op_msg(id: int, data: bytes) -> WireMessage:
    (flags,) = _UINT32.unpack_from(data, HEADER.size)
    unknown = flags & _FLAGS_THAT_MUST_BE_KNOWN & ~(CHECKSUM_PRESENT | MORE_TO_COME)
    if unknown:
        raise BadFrame(f"unknown flags {unknown:#x}")
    end = len(data) - (CHECKSUM_BYTES if flags & CHECKSUM_PRESENT else 0)
    body: Body | None = None
    sequences: Body = {}
    fault: str | None = None
    at = HEADER.size + _UINT32.size
    while at < end:
        kind, at = data[at], at + 1
        (size,) = _INT32.unpack_from(data, at)
        if size < DOCUMENT_BYTES_MIN or at + size > end:
            raise BadFrame(f"a section of {size} bytes, where {end - at} are left")
        section = data[at : at + size]
        at += size
        if kind == 0 and body is None:
            # The section's size is the document's own length prefix, so the section holds exactly one document.
            documents, found = _decode_and_check(section)
            body, fault = documents[0], fault or found
        elif kind == 1:
            name_end = section.index(0, _INT32.size)
            name = section[_INT32.size : name_end].decode()
            documents, found = _decode_and_check(section[name_end + 1 :], name)
            fault = fault or found
            if name in sequences:
                raise BadFrame(f"the sequence {name!r} is there twice")
            sequences[name] = documents
        else:
            raise BadFrame("two commands in one message" if kind == 0 else f"unknown kind of section {kind}")
    if body is None:
        raise BadFrame("no command in the message")
    if sequences:
        if both := body.keys() & sequences.keys():
            raise BadFrame(f"{min(both)!r} is there twice")
        body |= sequences
    if not flags:
        return WireMessage(id, body, fault=fault)
    is_streamed = (
        bool(flags & EXHAUST_ALLOWED)
        and "maxAwaitTimeMS" in body
        and next(iter(body)) in HELLO_COMMANDS
        and len(data) <= STREAMING_HELLO_BYTES_MAX
    )
    is_answered = not flags & MORE_TO_COME
    return WireMessage(id, body, is_answered=is_answered, fault=fault, is_streamed=is_streamed)


def _decode_and_check(content: bytes, sequence: str | None = None) -> tuple[list[Body], str | None]:
    """Decode a command, or its sequence with this name. Return the documents, and the reason to reject them or None.

    An undecodable value, such as a Latin-1 string, does not affect the following messages. So the client gets an error
    response, and the connection stays open.
    """
    try:
        if len(content) <= SINGLE_DECODE_BYTES_MAX:
            documents = decode_documents(content, LOSSLESS_CODEC_OPTIONS)
            if is_lossless_round_trip(content, documents):
                return documents, None
        decoded = _decode_and_find_loss(content)
        if decoded[1] is None or (merged := merge_repeats(content, sequence)) == content:
            return decoded
        return _decode_and_find_loss(merged)
    except RepeatedUpdatePath as path:
        return [{}], f"{PATH_CONFLICT_PREFIX} '{path}' would create a conflict at '{path}'"
    except (BSONError, ValueError, IndexError, RecursionError) as error:
        return [{}], f"the BSON is damaged: {str(error)[:200]}"


def _decode_and_find_loss(content: bytes) -> tuple[list[Body], str | None]:
    if len(content) > SINGLE_DECODE_BYTES_MAX:
        decoder = ChunkedBsonDecoder(content, LOSSLESS_CODEC_OPTIONS)
        return decoder.decode_all(), decoder.loss
    documents = decode_documents(content, LOSSLESS_CODEC_OPTIONS)
    return documents, find_decoding_loss(content, documents, allows_symbols=True)


def _parse_op_query(id: int, data: bytes) -> WireMessage:
    """Parse an OP_QUERY. Its layout is: flags, collection name, number to skip, number to return, command."""
    at = HEADER.size + _INT32.size
    name_end = data.index(0, at)
    collection = data[at:name_end].decode()
    database, _, rest = collection.partition(".")
    if rest != "$cmd":
        raise BadFrame(f"an old query on {collection[:100]!r}: only commands can be sent so")
    at = name_end + 1 + 2 * _INT32.size
    (size,) = _INT32.unpack_from(data, at)
    # A second document with a projection may follow. It is ignored, because no client sends one with a command.
    (body, *_), fault = _decode_and_check(data[at : at + max(size, 0)])
    return WireMessage(id, {**body, "$db": database}, is_old=True, fault=fault)


def encode_response(request: WireMessage, body: Body, last: bytes = b"") -> bytes:
    """Encode the response to a message.

    `last` holds extra fields to append after those of `body`, as encoded by `encode_fields`.
    """
    parts = _encode_cursor_response(body) if "cursor" in body else None
    if parts is None and type(values := body.get("values")) is DocumentArray:
        parts = b"\x04values\0", values.data, _encode_other_fields(body, "values")
    elif parts is None:
        parts = (encode_fields(body),)
    size = sum(map(len, parts), DOCUMENT_BYTES_MIN + len(last))
    if request.is_old:
        head = (
            HEADER.pack(_REPLY_HEADER_BYTES + size, 0, request.id, OP_REPLY)
            + _REPLY_HEADER.pack(0, 0, 0, 1)
            + _INT32.pack(size)
        )
    elif request.is_streamed and body.get("ok"):
        # Each streamed response must name the previous response's id as its request. So all of them use the same id.
        head = _MESSAGE_HEAD.pack(_SECTION_OFFSET + size, request.id, request.id, STREAMED_START, size)
    else:
        head = _MESSAGE_HEAD.pack(_SECTION_OFFSET + size, 0, request.id, PLAIN_START, size)
    return b"".join((head, *parts, last, b"\0"))


def encode_fields(body: Body) -> bytes:
    """Return the BSON of an object without its length prefix and its terminating NUL."""
    return bson.encode(body)[_INT32.size : -1]


def _encode_other_fields(body: Body, name: str) -> bytes:
    others = body.copy()
    del others[name]
    return encode_fields(others)


def _encode_cursor_response(body: Body) -> tuple[bytes, ...] | None:
    """Fast path: encode the fields of a cursor response whose batch is already BSON.

    Return None if the batch is not encoded yet.
    """
    cursor = body["cursor"]
    name = "firstBatch" if "firstBatch" in cursor else "nextBatch"
    batch = cursor.get(name)
    if type(batch) is not DocumentArray:
        return None
    if len(cursor) == 3 and len(cursor["ns"]) <= CACHED_NAMESPACE_CHARS_MAX:
        rest = _encode_cursor_fields(cursor["id"], cursor["ns"])
    else:
        rest = _encode_other_fields(cursor, name)
    inner = _BATCH_HEADS[name], batch.data, rest
    others = _OK_FIELD if len(body) == 2 and body.get("ok") == 1 else _encode_other_fields(body, "cursor")
    return b"\x03cursor\0", _INT32.pack(sum(map(len, inner), DOCUMENT_BYTES_MIN)), *inner, b"\0", others


@lru_cache(maxsize=1024)
def _encode_cursor_fields(id: int, namespace: str) -> bytes:
    """Encode a cursor's `id` and `ns` fields. The cache hits often, because every exhausted cursor has the id 0."""
    return encode_fields({"id": Int64(id), "ns": namespace})


def compress_response(answer: bytes, compressor: Compressor) -> bytes:
    """Compress a response with the client's compressor."""
    _, id, request, opcode = HEADER.unpack_from(answer)
    packed = compression.compress_content(UncompressedContent(opcode, answer[HEADER.size :], compressor))
    return HEADER.pack(HEADER.size + len(packed), id, request, OP_COMPRESSED) + packed
