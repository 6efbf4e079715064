"""Converts documents between BSON and their stored form."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import isfinite
from typing import Any, Final

import bson
import orjson
from bson.decimal128 import Decimal128
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument

from raftdoc.document import DocumentId, check_id, document_of, encode_json, with_id
from raftdoc.document.document import ParsedDocument, json_bytes_max
from raftdoc.document.strict_json import is_too_deep
from raftdoc.document.tagged import tag_of
from raftdoc.document.types import check_tagged
from raftdoc.errors import InvalidDocument
from raftdoc.gateway.codec.encoding import encode_documents
from raftdoc.gateway.codec.values import WRITERS, bson_of, json_of
from raftdoc.limits import DOCUMENT_DEPTH_MAX, KIB

CONVERTED_AT_ONCE_BYTES_MAX: Final = 64 * KIB
"""The largest response that the loop itself converts to BSON, in about 2 ms."""
_TAG_LEVELS_MAX: Final = 2
"""The nesting depth of a tagged scalar, which counts in JSON."""
_SURELY_FLAT_BYTES: Final = 2 * DOCUMENT_DEPTH_MAX
"""A level takes two brackets."""
_ONLY_MEMBER: Final = slice(6, -1)
"""The position of the value in the BSON of `{"": value}`."""


def stored_document(
    document: dict[str, Any], new_id: Callable[[], DocumentId], bytes_max: int, *, sent_bytes: int | None = None
) -> tuple[DocumentId, bytes]:
    """Return the id of a document, and its bytes as they are stored. `sent_bytes` is the size of its message.

    Raises:
        InvalidDocument, InvalidName, InvalidId, TooLarge: it cannot be stored.
    """
    normal = _write_directly(document)
    if normal is None or (len(normal) > bytes_max and not _fits_as_sent(document, normal, bytes_max, sent_bytes)):
        normal, id = parsed_document(document, bytes_max)
    else:
        id = check_id(json_of(document["_id"])) if "_id" in document else None
    id = new_id() if id is None else id
    return id, with_id(normal, id)


def _fits_as_sent(document: dict[str, Any], normal: bytes, bytes_max: int, sent_bytes: int | None) -> bool:
    """Return whether a document surely fits as BSON. The codec finds that out ten times as fast as `document_of`."""
    if len(normal) > json_bytes_max(bytes_max):
        return False
    return (sent_bytes is not None and sent_bytes <= bytes_max) or len(bson.encode(document)) <= bytes_max


def parsed_document(document: dict[str, Any], bytes_max: int) -> ParsedDocument:
    """Return the canonical bytes of any document, by way of its JSON value. Raises as `stored_document` does."""
    return document_of(json_of(document), bytes_max=bytes_max)


def _write_directly(document: dict[str, Any]) -> bytes | None:
    """Return the canonical bytes of an ordinary document without copying it, or None if it needs the full
    validation."""
    if encode_json is not orjson.dumps:
        # This version of the library does not write the canonical form.
        return None
    tagged_count = 0

    def write(value: Any) -> Any:
        nonlocal tagged_count
        made = WRITERS[type(value)](value)
        if type(made) is dict:
            tagged_count += tag_of(made) is not None
            if type(value) is Decimal128:
                check_tagged(made)
        return made

    try:
        # JavaScript code is a subclass of `str`.
        text = orjson.dumps(document, write, orjson.OPT_PASSTHROUGH_SUBCLASS)
    except orjson.JSONEncodeError:
        return None
    # Each tagged scalar has a name with `$`. So if the numbers are equal, no other name has one.
    if ord("$") in text and text.count(b'{"$') + text.count(b',"$') != tagged_count:
        return None
    # The library writes null for NaN and for infinity.
    if b"null" in text and not _is_finite(document):
        return None
    if len(text) > _SURELY_FLAT_BYTES and is_too_deep(document, text, depth_max=DOCUMENT_DEPTH_MAX - _TAG_LEVELS_MAX):
        return None
    # A copy, because the library's buffer has kilobytes to spare.
    return b"%b" % text


def _is_finite(document: dict[str, Any]) -> bool:
    """Return whether all doubles of a document are finite."""
    holders: list[Any] = [document]
    for holder in holders:
        for member in holder.values() if type(holder) is dict else holder:
            kind = type(member)
            if kind is float and not isfinite(member):
                return False
            if kind is dict or kind is list:
                holders.append(member)
    return True


def encode_values(values: list[Any]) -> list[Any]:
    """Convert JSON values to BSON values in place, and return the list. The loop then only copies the objects.

    Each value is encoded and freed on its own, because both hold the GIL.
    """
    for position, value in enumerate(values):
        values[position] = converted = bson_of(value)
        if type(converted) is dict:
            # The server refuses such a value when it writes the answer.
            with suppress(BSONError, OverflowError):
                # At the top level, the library would move an `_id` to the front.
                values[position] = RawBSONDocument(bson.encode({"": converted})[_ONLY_MEMBER])
    return values


def changed_document(text: bytes, *, is_held: bool) -> Any:
    """Return the BSON of a document that a command changed or deleted, or None if there was no document.

    `is_held`: a transaction holds the change, and an error ends that transaction.

    Raises:
        InvalidDocument: BSON cannot have it. If the change is made, this says so.
    """
    if text == b"null":
        return None
    try:
        return RawBSONDocument(encode_documents([text])[0])
    except InvalidDocument as error:
        if not is_held:
            error.detail = f"the change was made, but {error.detail}"
        raise
