"""Fuzz target for MongoDB messages: framing, compression, and the round trip from BSON to stored form.

The first byte of an input selects the framing to wrap around the rest, because random bytes rarely have valid lengths.
"""

from __future__ import annotations

import re
import struct
from contextlib import suppress
from datetime import datetime
from typing import Any

import bson
import orjson
from bson import Binary, Code, DBRef, Decimal128, Int64, MaxKey, ObjectId, Regex, Timestamp

from raftdoc.document.document import ParsedDocument
from raftdoc.errors import InvalidDocument, InvalidId, InvalidName, TooLarge
from raftdoc.gateway.codec.documents import convert_and_validate, to_stored_document
from raftdoc.gateway.codec.encoding import encode_document
from raftdoc.gateway.codec.references import decode_documents
from raftdoc.gateway.codec.values import DEPTH_MAX, bson_to_json
from raftdoc.gateway.protocol import compression, framing
from raftdoc.gateway.protocol.framing import HEADER, OP_COMPRESSED, OP_MSG, OP_QUERY, BadFrame
from raftdoc.limits import DOCUMENT_DEPTH_MAX

WORDS = [
    b"_id\0", b"$ref\0", b"$id\0", b"$db\0", b"$oid\0", b"$date\0", b"$cmd\0", b"\xff\xff\xff\x7f", b"\xff\xff\xff\xff",
    b"\0\0\0\0", b"\5\0\0\0\0", b"\0\0\0\0\0\0\xf0\x7f", b"\0\0\0\0\0\0\0\x80", b"\x13", b"\x05", b"\x09",
    b"\x0b", b"\x0f",
]  # fmt: skip
RAW, MSG, QUERY, COMPRESSED, MEMBERS = range(5)
REFUSALS = (InvalidDocument, InvalidName, InvalidId, TooLarge)
DOCUMENT_BYTES_MAX = 4096
VALUES = [
    1, -0.0, 1e300, Int64(1 << 62), "é$", None, True, ObjectId(b"a" * 12), datetime(2020, 1, 2), b"ab",
    Binary(b"a" * 16, 4), Binary(b"ab", 2), Decimal128("1.50"), Regex("a", re.I), Code("f", {"a": 1}), DBRef("a", 1),
    Timestamp(1, 2), MaxKey(), [1, [2.5], {"a": {}}], [0.5] * 17,
]  # fmt: skip


def seeds() -> list[bytes]:
    hello = bson.encode({"hello": 1, "maxAwaitTimeMS": 10, "$db": "admin"})
    sequence = b"documents\0" + bson.encode({"_id": 1}) + bson.encode({"a": "b"})
    insert = b"\0\0\0\0\0" + bson.encode({"insert": "c"}) + b"\1" + struct.pack("<i", 4 + len(sequence)) + sequence
    packed = [
        compression.compress_content(compression.UncompressedContent(OP_MSG, insert, each))
        for each in compression.COMPRESSORS.values()
    ]
    return [
        bytes([RAW]) + build_frame(OP_MSG, insert),
        bytes([MSG]) + insert,
        bytes([MSG]) + struct.pack("<IB", framing.EXHAUST_ALLOWED | framing.CHECKSUM_PRESENT, 0) + hello + bytes(4),
        bytes([QUERY]) + bytes(4) + b"admin.$cmd\0" + bytes(8) + hello,
        *(bytes([COMPRESSED]) + content for content in packed),
        *(bytes([MEMBERS]) + framing.encode_fields({name: value}) for value in VALUES for name in ("_id", "a")),
        *(bytes([MEMBERS]) + nested_bson_field(depth) for depth in (DOCUMENT_DEPTH_MAX - 2, DEPTH_MAX, 1200)),
    ]


def nested_bson_field(depth: int) -> bytes:
    """Return a BSON field nested `depth` levels deep. It is built by hand because the codec limits the depth."""
    member = framing.encode_fields({"a": datetime(2020, 1, 2)})
    for _ in range(depth):
        member = b"\3a\0" + struct.pack("<i", len(member) + 5) + member + b"\0"
    return member


def build_frame(opcode: int, content: bytes) -> bytes:
    return HEADER.pack(HEADER.size + len(content), 7, 0, opcode) + content


def check(data: bytes) -> None:
    choice, rest = sum(data[:1]) % 5, data[1:]
    if choice == MEMBERS:
        rest = build_frame(OP_MSG, bytes(5) + struct.pack("<i", len(rest) + 5) + rest + b"\0")
    elif choice != RAW:
        rest = build_frame({MSG: OP_MSG, QUERY: OP_QUERY, COMPRESSED: OP_COMPRESSED}[choice], rest)
    message = read_message(rest)
    if message is None or message.fault is not None:
        return
    with suppress(InvalidDocument, InvalidName):
        bson_to_json(message.body)
    check_document(message.body)


def read_message(data: bytes) -> framing.WireMessage | None:
    """Parse a message as a connection does. Return None if the connection would wait for more data or close."""
    if len(data) < HEADER.size:
        return None
    try:
        length, _, _ = framing.parse_header(data)
        if length > len(data):
            return None
        if data.startswith(framing.COMPRESSED_START, framing.OPCODE_OFFSET):
            framing.uncompressed_size(data[:length])
        return framing.parse_message(data[:length])
    except BadFrame:
        return None


def check_document(document: dict[str, Any]) -> None:
    """Check that the fast path for storing a document matches the general path, and that it round-trips."""
    document = {"_id": 1} | document
    general: ParsedDocument | None = None
    with suppress(*REFUSALS):
        general = convert_and_validate(document, DOCUMENT_BYTES_MAX)
    try:
        _, stored = to_stored_document(document, lambda: 1, DOCUMENT_BYTES_MAX)
    except REFUSALS:
        assert general is None, general
        return
    assert general is not None, stored
    assert stored == general[0], (stored, general)
    returned = encode_document(stored)
    (sent_back,) = decode_documents(returned, framing.LOSSLESS_CODEC_OPTIONS)
    again = to_stored_document(sent_back, lambda: 1, DOCUMENT_BYTES_MAX)[1]
    assert orjson.loads(again) == orjson.loads(stored), (again, stored)
