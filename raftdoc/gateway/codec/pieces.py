"""Encodes and decodes large BSON in pieces, so that other threads get the GIL in between. See `document.pieces`."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count, islice
from typing import Any, Final

import bson
from bson.codec_options import CodecOptions

from raftdoc.document.pieces import CHUNK_BYTES
from raftdoc.gateway.codec.losses import (
    find_decoding_loss,
    format_duplicate_field_error,
    is_lossless_round_trip,
    read_length_prefix,
    value_size,
)
from raftdoc.gateway.codec.references import decode_documents

PIECE_VALUES: Final = 16_384
"""A piece is encoded once it has this many values, at any depth. That holds the GIL for about 2 ms."""

_TYPE_OBJECT: Final = 0x03
_TYPE_ARRAY: Final = 0x04
_LENGTH_BYTES: Final = 4
_EMPTY_DOCUMENT_BYTES: Final = 5
_WRAPPED_FIELDS: Final = slice(10, -2)
"""The position of an object's fields in the BSON of `{"": object}`."""


def encode_in_pieces(container: dict[str, Any] | list[Any]) -> bytes:
    """Return the BSON of an object or an array. Unlike `bson.encode`, this does not move `_id` to the front.

    Raises:
        BSONError, OverflowError: BSON cannot represent a name or a value.
    """
    parts = _encode_if_large(container, is_forced=True)
    assert isinstance(parts, list)
    return b"".join(parts)


def _encode_if_large(container: dict[str, Any] | list[Any], *, is_forced: bool = False) -> list[bytes] | int:
    """Return the parts of a container's BSON, or its number of values if it can be encoded within a piece."""
    fields = iter(container.items()) if isinstance(container, dict) else zip(map(str, count()), container, strict=False)
    parts: list[bytes] = []
    field_count = value_count = 0
    for member in container.values() if isinstance(container, dict) else container:
        inner = _encode_if_large(member) if type(member) is dict or type(member) is list else 1
        if isinstance(inner, int):
            field_count += 1
            value_count += inner
            if value_count < PIECE_VALUES:
                continue
        parts.append(_encode_fields(islice(fields, field_count)))
        field_count = value_count = 0
        if isinstance(inner, list):
            # Let the library encode the type and the name, because it rejects invalid names.
            parts += _encode_fields([(next(fields)[0], type(member)())])[:-_EMPTY_DOCUMENT_BYTES], *inner
    if not parts and not is_forced:
        return value_count + 1
    parts.append(_encode_fields(fields))
    return [(sum(map(len, parts)) + _EMPTY_DOCUMENT_BYTES).to_bytes(_LENGTH_BYTES, "little"), *parts, b"\0"]


def _encode_fields(fields: Iterable[tuple[str, Any]]) -> bytes:
    return bson.encode({"": dict(fields)})[_WRAPPED_FIELDS]


class ChunkedBsonDecoder:
    """Decodes a sequence of documents like `decode_documents`, and stores `find_decoding_loss`'s result in `loss`."""

    def __init__(self, content: bytes, options: CodecOptions[dict[str, Any]], piece_bytes: int = CHUNK_BYTES) -> None:
        self._content = content
        self._options = options
        self._piece_bytes = piece_bytes
        self.loss: str | None = None

    def decode_all(self) -> list[dict[str, Any]]:
        """Decode the documents. Raises ValueError, IndexError, or any error of `decode_documents`."""
        content, documents = self._content, list[dict[str, Any]]()
        start = at = 0
        while at < len(content):
            stop = self._find_container_end(at, len(content))
            if stop - at > self._piece_bytes:
                documents += self._decode_chunk(content[start:at])
                documents.append(self._decode_container(at, stop, _TYPE_OBJECT))
                start = stop
            elif stop - start > self._piece_bytes:
                documents += self._decode_chunk(content[start:stop])
                start = stop
            at = stop
        return documents + self._decode_chunk(content[start:])

    def _decode_container(self, begin: int, end: int, kind: int) -> Any:
        content, piece_bytes = self._content, self._piece_bytes
        made: Any = {} if kind == _TYPE_OBJECT else []
        start = at = begin + _LENGTH_BYTES
        while at < end - 1:
            inner, value_at = content[at], content.index(0, at + 1, end) + 1
            stop = value_at + value_size(content, value_at, inner)
            if stop - value_at > piece_bytes and inner in (_TYPE_OBJECT, _TYPE_ARRAY):
                self._extend_container(made, self._decode_elements(start, at, kind))
                value = self._decode_container(value_at, self._find_container_end(value_at, end - 1), inner)
                self._extend_container(
                    made, {content[at + 1 : value_at - 1].decode(): value} if kind == _TYPE_OBJECT else [value]
                )
                start = stop
            elif stop - start > piece_bytes:
                self._extend_container(made, self._decode_elements(start, stop, kind))
                start = stop
            at = stop
        if at != end - 1:
            raise ValueError("a document does not end where it says")
        self._extend_container(made, self._decode_elements(start, at, kind))
        return made

    def _find_container_end(self, start: int, stop_max: int) -> int:
        """Return the offset just past the object or array that begins at `start`."""
        stop = start + read_length_prefix(self._content, start)
        if not start + _EMPTY_DOCUMENT_BYTES <= stop <= stop_max or self._content[stop - 1]:
            raise ValueError("a document does not end where it says")
        return stop

    def _decode_elements(self, start: int, stop: int, kind: int) -> Any:
        """Decode the elements between two offsets as a separate object or array."""
        if kind == _TYPE_ARRAY:
            # Decode the elements as an object. An array would be renumbered from 0 when re-encoded, which would force
            # `find_decoding_loss` to scan every element.
            piece = self._wrap_elements(start, stop, _TYPE_OBJECT)
            documents = decode_documents(piece, self._options)
            if is_lossless_round_trip(piece, documents):
                return [*documents[0][""].values()]
        return self._decode_chunk(self._wrap_elements(start, stop, kind))[0][""]

    def _wrap_elements(self, start: int, stop: int, kind: int) -> bytes:
        """Wrap the elements between two offsets in a container, and return the BSON of `{"": container}`."""
        size = stop - start + _EMPTY_DOCUMENT_BYTES
        head = (size + _EMPTY_DOCUMENT_BYTES + 2).to_bytes(4, "little") + bytes((kind, 0)) + size.to_bytes(4, "little")
        return b"".join((head, memoryview(self._content)[start:stop], b"\0\0"))

    def _decode_chunk(self, piece: bytes) -> list[dict[str, Any]]:
        documents = decode_documents(piece, self._options)
        self.loss = self.loss or find_decoding_loss(piece, documents, allows_symbols=True)
        return documents

    def _extend_container(self, made: Any, members: Any) -> None:
        if isinstance(made, list):
            made += members
            return
        if not made.keys().isdisjoint(members):
            self.loss = self.loss or format_duplicate_field_error(next(name for name in members if name in made))
        made |= members
