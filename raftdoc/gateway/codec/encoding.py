"""Encodes many JSON documents as BSON in one call. Does no I/O.

The result equals `bson.encode` applied to `values.decode_to_bson_values`, which is the reference implementation. This
module is faster because it calls the libraries once for many documents, and its Python code walks a document only until
all tagged scalars have been found.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import accumulate
from typing import Any, Final

import bson
from bson.errors import BSONError
from bson.objectid import ObjectId

from raftdoc.document.pieces import decode_json
from raftdoc.document.tagged import UTC_TIME_PATTERN, object_id_of, try_parse_object_ids, try_parse_utc_datetimes
from raftdoc.errors import InvalidDocument
from raftdoc.gateway.codec.pieces import encode_in_pieces
from raftdoc.gateway.codec.values import BSON_CONVERTERS_BY_TAG, ESCAPED_NUL, decode_to_bson_values
from raftdoc.limits import KIB
from raftdoc.primitives.type_tags import DATE_TAG, OBJECT_ID_TAG

CHUNK_BYTES: Final = 32 * KIB
"""The bytes of documents per library call. Such a call holds the GIL for about 0.3 ms."""
SINGLE_ENCODE_BYTES_MAX: Final = 256 * KIB
"""A longer document is encoded in pieces. That takes twice as long, but lets other threads run in between."""
BATCHED_DOCUMENTS_MIN: Final = 4
"""From this many documents on, converting a field of all of them together is faster."""

_TAG_PREFIX: Final = b'{"$'
_INT32: Final = struct.Struct("<i")
_FIRST_ELEMENT_OFFSET: Final = 10
"""The offset of the first array element in the BSON of `{"": [...]}`."""
_ELEMENT_HEADERS: Final = tuple([b"\x03%d\0" % position for position in range(10_000)])
"""The type byte and key that precede each document in a BSON array, by position."""


@dataclass(slots=True)
class DocumentArray:
    """A cursor batch or the result of a `distinct`, as a BSON array. `framing` copies it into the response."""

    data: bytes
    count: int

    def __len__(self) -> int:
        return self.count


def build_document_array(documents: Sequence[bytes]) -> DocumentArray:
    """Build a BSON array from documents that are already encoded."""
    count = len(documents)
    if count == 1:
        return DocumentArray(b"%b\x030\0%b\0" % (_INT32.pack(len(documents[0]) + 8), documents[0]), 1)
    parts = [b""] * (2 * count)
    parts[::2] = _ELEMENT_HEADERS[:count] if count <= len(_ELEMENT_HEADERS) else [b"\x03%d\0" % n for n in range(count)]
    parts[1::2] = documents
    elements = b"".join(parts)
    return DocumentArray(b"".join((_INT32.pack(len(elements) + 5), elements, b"\0")), count)


def iter_array_documents(array: DocumentArray) -> Iterator[bytes]:
    """Yield the BSON of each document in an array."""
    data, stop = array.data, _INT32.size
    for _ in range(array.count):
        start = data.index(0, stop) + 1
        stop = start + _INT32.unpack_from(data, start)[0]
        yield data[start:stop]


def encode_documents(texts: Sequence[bytes]) -> list[bytes]:
    """Encode JSON documents as BSON.

    The texts must not contain whitespace between tokens. Stored documents and query results never do.

    Raises:
        InvalidDocument: BSON cannot represent one of the documents.
    """
    if len(texts) == 1:
        return _encode_chunk(texts)
    return [document for piece in _split_into_chunks(texts) for document in _encode_chunk(piece)]


def _split_into_chunks(texts: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    ends = [*accumulate(map(len, texts))]
    start = 0
    while start < len(texts):
        stop_max = min(len(texts), start + len(_ELEMENT_HEADERS))
        stop = bisect_right(ends, ends[start] - len(texts[start]) + CHUNK_BYTES, start + 1, stop_max)
        yield texts[start:stop]
        start = stop


def _encode_chunk(texts: Sequence[bytes]) -> list[bytes]:
    joined = b"[%b]" % b",".join(texts)
    documents = decode_json(joined)
    # Search for a single byte first, which is many times faster.
    if ord("\\") in joined and ESCAPED_NUL in joined:
        for text in texts:
            if ESCAPED_NUL in text:
                # This raises InvalidDocument if the NUL is in a field name.
                decode_to_bson_values(text)
    if ord("$") in joined:
        replaced_count = _replace_tagged_columns(documents) if len(texts) >= BATCHED_DOCUMENTS_MIN else 0
        for document, text in zip(documents, texts, strict=True):
            if count := text.count(_TAG_PREFIX, 1) - replaced_count:
                _replace_tagged(document, count)
    try:
        if len(joined) > SINGLE_ENCODE_BYTES_MAX:
            return [*map(encode_in_pieces, documents)]
        # Wrap the documents, because `bson.encode` moves a top-level `_id` to the front.
        return _split_array_elements(bson.encode({"": documents}), len(texts))
    except (BSONError, OverflowError) as error:
        raise InvalidDocument(f"a document cannot be written as BSON: {str(error)[:200]}") from None


def _replace_tagged_columns(documents: list[dict[str, Any]]) -> int:
    """Fast path of `_replace_tagged` for the fields that hold an ObjectId, or a date, in all the documents.

    Return how many values it has replaced in each document.
    """
    count, tables = 0, [documents]
    for objects in tables:
        for name, first in objects[0].items():
            if type(first) is not dict:
                continue
            column: list[Any] = [each.get(name) for each in objects]
            converted: Iterable[object]
            if OBJECT_ID_TAG in first and (ids := try_parse_object_ids(column)):
                converted = map(ObjectId, ids)
            elif DATE_TAG in first and (dates := try_parse_utc_datetimes(column)):
                converted = dates
            else:
                # An object with several fields is not a tagged scalar.
                if {*map(type, column)} == {dict} and min(map(len, column)) > 1:
                    tables.append(column)
                continue
            for each, value in zip(objects, converted, strict=True):
                each[name] = value
            count += 1
    return count


def _replace_tagged(document: dict[str, Any], count_max: int) -> None:
    """Replace tagged scalars with BSON values, breadth first, because most are at the top level."""
    holders: list[Any] = [document]
    for holder in holders:
        for step, member in holder.items() if type(holder) is dict else enumerate(holder):
            kind = type(member)
            if kind is dict and len(member) == 1 and (value := _tagged_to_bson(member)) is not None:
                holder[step] = value
                count_max -= 1
                if not count_max:
                    return
            elif kind is dict or kind is list:
                holders.append(member)


def _tagged_to_bson(value: dict[str, Any]) -> Any:
    """Return the BSON value of a tagged scalar, or None if the one-field object is an ordinary object."""
    ((name, content),) = value.items()
    if name == OBJECT_ID_TAG:
        return ObjectId(object_id_of(value))
    if name == DATE_TAG and type(content) is str and UTC_TIME_PATTERN.fullmatch(content):
        try:
            # `bson` treats a datetime without a time zone as UTC.
            return datetime.fromisoformat(content[:-1])
        except ValueError:
            return BSON_CONVERTERS_BY_TAG[name](value)
    read = BSON_CONVERTERS_BY_TAG.get(name)
    return None if read is None else read(value)


def _split_array_elements(data: bytes, count: int) -> list[bytes]:
    """Return the documents in the BSON of `{"": [...]}`."""
    documents, stop = [], _FIRST_ELEMENT_OFFSET
    for head in _ELEMENT_HEADERS[:count]:
        start = stop + len(head)
        stop = start + _INT32.unpack_from(data, start)[0]
        documents.append(data[start:stop])
    assert stop + 2 == len(data), (stop, len(data))
    return documents
