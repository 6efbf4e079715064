"""Documents between BSON and the form in which they are stored."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import bson
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument

from raftdoc.document import DocumentId, document_of, with_id
from raftdoc.errors import InvalidDocument, InvalidName
from raftdoc.gateway.encoding import encode_documents
from raftdoc.gateway.values import bson_of, json_of
from raftdoc.limits import KIB
from raftdoc.query.values.regex import PATTERN

CONVERTED_AT_ONCE_BYTES_MAX: Final = 64 * KIB
"""Of answers that the loop itself turns into BSON: some 2 ms."""
_ONLY_MEMBER: Final = slice(6, -1)
"""The value in the BSON of `{"": value}`."""


def stored_document(
    document: dict[str, Any], new_id: Callable[[], DocumentId], bytes_max: int
) -> tuple[DocumentId, bytes]:
    """Return the id of a document, and its bytes as they are stored.

    Raises:
        InvalidDocument, InvalidName, InvalidId, TooLarge: it cannot be stored.
    """
    try:
        parsed = document_of(json_of(document), bytes_max=bytes_max)
    except InvalidName as error:
        if not (error.pointer or "").endswith(f"/{PATTERN}"):
            raise
        pointer = (error.pointer or "").removesuffix(f"/{PATTERN}")
        raise InvalidDocument("a regular expression cannot be stored", pointer=pointer) from None
    id = new_id() if parsed.id is None else parsed.id
    return id, with_id(parsed.normal, id)


def encode_values(values: list[Any]) -> list[Any]:
    """Turn JSON values into those of BSON, and return the same list. The loop has only to copy the objects then.

    Each value is encoded and freed on its own, because both hold Python's lock.
    """
    for place, value in enumerate(values):
        values[place] = converted = bson_of(value)
        if type(converted) is dict:
            # The server refuses such a value when it writes the answer.
            with suppress(BSONError, OverflowError):
                # At the top level, the library would move an `_id` to the front.
                values[place] = RawBSONDocument(bson.encode({"": converted})[_ONLY_MEMBER])
    return values


def changed_document(text: bytes, *, is_held: bool) -> Any:
    """Return a document that a command has changed or deleted, as BSON has it; None: there was none before it.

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
