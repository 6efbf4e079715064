"""Translates documents from BSON to what a node stores."""

from __future__ import annotations

from typing import Any, Final, NoReturn

from bson.errors import BSONError

from raftdoc.document import encode_json
from raftdoc.document.value import NULL_ID
from raftdoc.errors import InvalidDocument, InvalidId, RaftdocError
from raftdoc.gateway.codec.documents import stored_document
from raftdoc.gateway.codec.losses import POINTER, find_loss, size_at, value_size
from raftdoc.gateway.codec.references import decode_documents
from raftdoc.gateway.codec.values import json_of
from raftdoc.gateway.protocol.framing import AS_SENT
from raftdoc.limits import DOCUMENT_BYTES_MAX
from raftdoc.tools.backup.records import Record

LENGTH_BYTES: Final = 4
OBJECT_ID_BYTES: Final = 12
SHOWN_ID_LENGTH_MAX: Final = 80
UNREADABLE: Final = (BSONError, ValueError, IndexError, RecursionError)


def decoded(raw: bytes) -> dict[str, Any]:
    """Return a document with the types that the gateway expects."""
    return decode_documents(raw, AS_SENT)[0]


def record_of(collection: str, raw: bytes) -> Record:
    """Return the record that stores a document.

    Raises:
        RaftdocError: raftdoc cannot hold it as it is; `detail` says why.
    """
    try:
        document = decoded(raw)
        loss = find_loss(raw, [document])
    except UNREADABLE as error:
        raise InvalidDocument(f"its BSON is not valid: {error}") from None
    if loss is not None:
        raise InvalidDocument(loss)
    id, text = stored_document(document, _no_id, DOCUMENT_BYTES_MAX, sent_bytes=len(raw))
    return plain_record("replace", collection, None if id is NULL_ID else id, text)


def _no_id() -> NoReturn:
    raise InvalidId("it has no _id")


def plain_record(operation: str, collection: str, id: Any = None, document: bytes | None = None) -> Record:
    """Return a record that has no place in a feed."""
    return Record(
        operation, collection, id, time_ms=0, shard="", position=0, revision=0, document=document, line=document or b""
    )


def key_of(raw: bytes) -> bytes:
    """Return the BSON of `{"_id": ...}` for a document, or of `{}`. Its other members may be unreadable."""
    at = LENGTH_BYTES
    while kind := raw[at]:
        start = raw.index(0, at + 1) + 1
        size = LENGTH_BYTES + size_at(raw, start) + OBJECT_ID_BYTES if kind == POINTER else value_size(raw, start, kind)
        if raw[at + 1 : start] == b"_id\0":
            return _document_of(raw[at : start + size])
        at = start + size
    return _document_of(b"")


def _document_of(members: bytes) -> bytes:
    return (LENGTH_BYTES + len(members) + 1).to_bytes(LENGTH_BYTES, "little") + members + b"\0"


def shown_id(raw: bytes) -> str:
    """Return the `_id` of any document for a message."""
    try:
        text = encode_json(json_of(decoded(key_of(raw))["_id"])).decode()
    except (RaftdocError, KeyError, *UNREADABLE):
        return "unreadable"
    return text if len(text) <= SHOWN_ID_LENGTH_MAX else text[:SHOWN_ID_LENGTH_MAX] + "..."
