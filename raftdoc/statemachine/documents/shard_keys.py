"""Enforces the rules of a shard key on each written document: its value is valid, and never changes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from raftdoc.document.shard_keys import read_shard_value
from raftdoc.errors import InvalidDocument, UpdateRefused
from raftdoc.limits import DOCUMENT_ID_BYTES_MAX
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import PARSED_BYTES_PER_US
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import CommandRejected

IMMUTABLE_FIELD: Final = 66
"""MongoDB's error code."""


def check_shard_key(
    target: DatabaseSlice, collection: Collection, id_key: bytes, old: bytes | None, document: bytes
) -> None:
    """Check a document that is about to replace the stored value `old`, in a collection with a shard key.

    Raises:
        CommandRejected: the value is invalid, or would change.
    """
    field = collection.shard_key
    assert field is not None, collection.name
    target.staged.charge_effort((len(document) + len(old or b"")) // PARSED_BYTES_PER_US)
    value = read_shard_value(document, field)
    # A document from before the collection had its key may have an invalid value, which has to be replaced.
    before = None if old is None else read_shard_value(old[DOCUMENT_HEADER.size :], field)
    if value is not None and before not in (None, value):
        detail = f"the shard key {field} cannot be changed: insert the document under a new _id"
        raise _build_rejection(target, UpdateRefused.code, detail, mongo_code=IMMUTABLE_FIELD)
    if value is None:
        detail = (
            f"the shard key {field} must be valid as an _id: no array or regular expression, and at most "
            f"{DOCUMENT_ID_BYTES_MAX} bytes"
        )
        raise _build_rejection(target, InvalidDocument.code, detail)


def has_valid_shard_keys(
    target: DatabaseSlice, collection: Collection, writes: Iterable[tuple[bytes, bytes | None, bytes]]
) -> bool:
    """Return whether `check_shard_key` accepts each (id key, stored value, new document)."""
    try:
        for write in writes:
            check_shard_key(target, collection, *write)
    except CommandRejected:
        return False
    return True


def _build_rejection(target: DatabaseSlice, code: str, detail: str, **more: Any) -> CommandRejected:
    return CommandRejected(Outcome(code, data={"detail": detail, **more}, time_ms=target.staged.time_ms))
