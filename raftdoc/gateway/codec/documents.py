"""Converts documents between BSON and their stored form."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import isfinite
from typing import Any, Final

import orjson
from bson.decimal128 import Decimal128
from bson.errors import BSONError
from bson.objectid import ObjectId
from bson.raw_bson import RawBSONDocument

from raftdoc.document import DocumentId, can_be_id, check_id, document_from_value, encode_json, with_id
from raftdoc.document.document import ParsedDocument, json_bytes_max
from raftdoc.document.json_writer import encode_each
from raftdoc.document.strict_json import is_too_deep
from raftdoc.document.types import check_tagged
from raftdoc.errors import InvalidDocument, TooLarge
from raftdoc.gateway.codec.encoding import DocumentArray, encode_document
from raftdoc.gateway.codec.pieces import encode_in_pieces
from raftdoc.gateway.codec.values import JSON_CONVERTERS_BY_TYPE, bson_to_json, json_to_bson
from raftdoc.limits import DOCUMENT_DEPTH_MAX, KIB, MONGO_MESSAGE_BYTES_MAX
from raftdoc.primitives.type_tags import OBJECT_ID_TAG

INLINE_CONVERSION_BYTES_MAX: Final = 64 * KIB
"""The largest response that is converted to BSON on the event loop, which takes about 2 ms."""
_TAG_LEVELS_MAX: Final = 2
"""The maximum nesting depth of a tagged scalar, which counts towards the depth of the JSON document."""
_SURELY_SHALLOW_BYTES_MAX: Final = 2 * DOCUMENT_DEPTH_MAX
"""JSON of at most this size cannot exceed the depth limit, because each level takes two brackets."""
_OBJECT_ID_DIGITS: Final = slice(len(b'{"_id":{"$oid":"'), len(b'{"_id":{"$oid":"') + 24)


def to_stored_document(
    document: dict[str, Any], new_id: Callable[[], DocumentId], bytes_max: int, *, sent_bytes: int | None = None
) -> tuple[DocumentId, bytes]:
    """Return a document's id and its stored JSON bytes.

    `sent_bytes` is the size of the message that contained the document.

    Raises:
        InvalidDocument, InvalidName, InvalidId, TooLarge: the document cannot be stored.
    """
    normal = _serialize_directly(document)
    if normal is None or (len(normal) > bytes_max and not _fits_by_bson_size(document, normal, bytes_max, sent_bytes)):
        normal, id = convert_and_validate(document, bytes_max)
    elif type(sent_id := document.get("_id")) is ObjectId and normal.startswith(b'{"_id":'):
        # Fast path for the id that drivers generate: every ObjectId is valid, and it is already the first field.
        return {OBJECT_ID_TAG: sent_id.binary.hex()}, normal
    else:
        id = check_id(bson_to_json(document["_id"])) if "_id" in document else None
    id = new_id() if id is None else id
    return id, with_id(normal, id)


def try_convert_batch(documents: Sequence[Any], bytes_max: int) -> tuple[list[DocumentId], list[bytes]] | None:
    """Fast path of `to_stored_document` for short documents that have common ids. Return their ids and their JSON.

    Return None if one of them is unusual or invalid.
    """
    sent_ids: list[Any] = [each.get("_id") if type(each) is dict else None for each in documents]
    id_types = {*map(type, sent_ids)}
    if id_types != {ObjectId} and not id_types <= {int, str}:
        return None
    if {*map(next, map(iter, documents))} != {"_id"}:
        documents = [{"_id": None, **each} for each in documents]
    texts = encode_each(documents, lambda values: _serialize_directly(values) or b"[]")
    if not texts or max(map(len, texts)) > bytes_max:
        return None
    if id_types == {ObjectId}:
        return [{OBJECT_ID_TAG: text[_OBJECT_ID_DIGITS].decode()} for text in texts], texts
    return (sent_ids, texts) if all(map(can_be_id, sent_ids)) else None


def _fits_by_bson_size(document: dict[str, Any], normal: bytes, bytes_max: int, sent_bytes: int | None) -> bool:
    """Return whether the document's BSON size is certainly within `bytes_max`.

    The BSON codec measures this several times as fast as `document_from_value`.
    """
    if len(normal) > json_bytes_max(bytes_max):
        return False
    return (sent_bytes is not None and sent_bytes <= bytes_max) or len(encode_in_pieces(document)) <= bytes_max


def convert_and_validate(document: dict[str, Any], bytes_max: int) -> ParsedDocument:
    """Slow path: convert any document to a JSON value, validate it, and return its canonical bytes.

    Raises the same errors as `to_stored_document`.
    """
    return document_from_value(bson_to_json(document), bytes_max=bytes_max)


def _serialize_directly(document: dict[str, Any] | list[Any]) -> bytes | None:
    """Fast path: serialize an ordinary document, or a list of them, to canonical JSON without copying it first.

    Return None if the document needs the full validation.
    """
    if encode_json is not orjson.dumps:
        # The installed version of orjson does not produce the canonical form.
        return None
    tagged_count = 0

    def convert_value(value: Any) -> Any:
        nonlocal tagged_count
        made = JSON_CONVERTERS_BY_TYPE[type(value)](value)
        if type(made) is dict:
            tagged_count += 1
            if type(value) is Decimal128:
                check_tagged(made)
        return made

    try:
        # Pass subclasses to `convert_value`, because BSON's JavaScript `Code` is a subclass of `str`.
        text = orjson.dumps(document, convert_value, orjson.OPT_PASSTHROUGH_SUBCLASS)
    except orjson.JSONEncodeError:
        return None
    # Each tagged scalar has exactly one key that starts with `$`. So if the counts are equal, no ordinary field name
    # starts with `$`.
    if ord("$") in text and text.count(b'{"$') + text.count(b',"$') != tagged_count:
        return None
    # orjson writes null for NaN and for infinity.
    if b"null" in text and not _has_only_finite_doubles(document):
        return None
    if len(text) > _SURELY_SHALLOW_BYTES_MAX and is_too_deep(
        document, text, depth_max=DOCUMENT_DEPTH_MAX - _TAG_LEVELS_MAX
    ):
        return None
    # Copy the text, because orjson overallocates its buffer by kilobytes.
    return b"%b" % text


def _has_only_finite_doubles(document: dict[str, Any] | list[Any]) -> bool:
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


def encode_values(values: list[Any]) -> DocumentArray:
    """Encode JSON values as a BSON array, and empty the list.

    Values are converted and freed one at a time, because freeing holds the GIL.

    Raises:
        InvalidDocument: BSON cannot represent a value that was written over HTTP, such as a field name with a NUL.
        TooLarge: the array does not fit into a message.
    """
    for position, value in enumerate(values):
        if type(value) is dict or type(value) is list:
            values[position] = json_to_bson(value)
    try:
        array = DocumentArray(encode_in_pieces(values), len(values))
    except (BSONError, OverflowError) as error:
        raise InvalidDocument(f"the answer cannot be written as BSON: {str(error)[:200]}") from None
    finally:
        while values:
            values.pop()
    if len(array.data) > MONGO_MESSAGE_BYTES_MAX:
        raise TooLarge("the answer, as BSON,", limit=MONGO_MESSAGE_BYTES_MAX, came=len(array.data))
    return array


def encode_changed_document(text: bytes, *, is_held: bool) -> Any:
    """Return the BSON of a document that a command changed or deleted, or None if there was no document.

    `is_held` means that the change is buffered in a transaction, which an error would abort.

    Raises:
        InvalidDocument: BSON cannot represent the document. If the change was already applied, the message says so.
    """
    if text == b"null":
        return None
    try:
        return RawBSONDocument(encode_document(text))
    except InvalidDocument as error:
        if not is_held:
            error.detail = f"the change was made, but {error.detail}"
        raise
