"""Encodes many JSON documents as BSON in one call. Does no I/O.

The reference implementation calls `values.decode_to_bson_values` and then `bson.encode` for each document. This module
produces the same bytes faster: it calls the JSON and BSON libraries once for many documents, and avoids walking the
documents in Python where it can (`layouts`).
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, Final

import bson
from bson.errors import BSONError

from raftdoc.document.pieces import decode_json
from raftdoc.errors import InvalidDocument
from raftdoc.gateway.codec.layouts import replace_tagged
from raftdoc.gateway.codec.pieces import encode_in_pieces
from raftdoc.gateway.codec.values import decode_to_bson_values
from raftdoc.limits import KIB
from raftdoc.primitives.records import Record

CHUNK_BYTES: Final = 64 * KIB
"""The size of the JSON that one library call converts. A call of this size holds the GIL for about 0.6 ms."""
SINGLE_ENCODE_BYTES_MAX: Final = 256 * KIB
"""A longer document is encoded in pieces. That takes twice as long, but lets other threads run in between."""

_INT32: Final = struct.Struct("<i")
_WRAPPED_VALUE: Final = slice(6, -1)
"""The position of the value in the BSON of `{"": value}`."""
_ONLY_ELEMENT: Final = slice(7, -1)
"""The position of the value in a BSON array with one element."""


class DocumentArray(Record):
    """A cursor batch or the result of a `distinct`, as a BSON array. `framing` copies it into the response."""

    data: bytes
    count: int

    def __len__(self) -> int:
        return self.count


def build_document_array(documents: Sequence[bytes]) -> DocumentArray:
    """Build a BSON array from documents that are already encoded."""
    return _join_elements([b"\x03%d\0%b" % element for element in enumerate(documents)], len(documents))


def _join_elements(parts: Sequence[bytes | memoryview], count: int) -> DocumentArray:
    return DocumentArray(b"".join((_INT32.pack(sum(map(len, parts)) + 5), *parts, b"\0")), count)


def iter_array_documents(array: DocumentArray) -> Iterator[bytes]:
    """Yield the BSON of each document in an array."""
    data, stop = array.data, _INT32.size
    for _ in range(array.count):
        start = data.index(0, stop) + 1
        stop = start + _INT32.unpack_from(data, start)[0]
        yield data[start:stop]


def encode_array(texts: Sequence[bytes]) -> DocumentArray:
    """Encode JSON documents as a BSON array.

    The texts must not contain whitespace between tokens. Stored documents and query results never do.

    Raises:
        InvalidDocument: BSON cannot represent one of the documents.
    """
    try:
        if sum(map(len, texts)) > CHUNK_BYTES:
            return _join_elements([*_encode_chunks(texts)], len(texts))
        return DocumentArray(bson.encode({"": _decode_documents(texts)})[_WRAPPED_VALUE], len(texts))
    except (BSONError, OverflowError, ValueError) as error:
        for text in texts:
            # Convert each document with the slower reference implementation, so that it raises the error. Its messages
            # for an invalid tagged scalar and for a NUL in a field name are clearer.
            decode_to_bson_values(text)
        raise InvalidDocument(f"a document cannot be written as BSON: {str(error)[:200]}") from None


def encode_document(text: bytes) -> bytes:
    """Encode one JSON document as BSON. The text must not contain whitespace between tokens."""
    return encode_array((text,)).data[_ONLY_ELEMENT]


def _encode_chunks(texts: Sequence[bytes]) -> Iterator[memoryview]:
    """Yield the elements of the array, about CHUNK_BYTES at a time."""
    ends = [*accumulate(map(len, texts))]
    start = 0
    while start < len(texts):
        stop = bisect_right(ends, ends[start] - len(texts[start]) + CHUNK_BYTES, start + 1)
        # In BSON, an array is an object whose field names are the positions.
        fields = dict(zip(map(str, range(start, stop)), _decode_documents(texts[start:stop]), strict=True))
        is_large = len(texts[start]) > SINGLE_ENCODE_BYTES_MAX
        yield memoryview(encode_in_pieces(fields) if is_large else bson.encode(fields))[_INT32.size : -1]
        start = stop


def _decode_documents(texts: Sequence[bytes]) -> list[Any]:
    joined = b"[%b]" % b",".join(texts)
    documents: list[Any] = decode_json(joined)
    # Search for the single byte `$` (0x24) first, which is many times faster than counting `{"$`.
    if 0x24 in joined and (count := joined.count(b'{"$')):
        replace_tagged(documents, count)
    return documents
