"""Backup records: the changes of a feed, in order, as one JSON object per line.

Each line is stored byte for byte, except for its token, so that a document is restored exactly as it was stored.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.ids import REVISION_ORDINAL_BITS
from raftdoc.primitives.batching import fill_batches

DOCUMENT: Final = b',"document":'
TOKEN: Final = b',"token":"'
BATCH_BYTES: Final = 4 << 20
BATCH_RECORDS: Final = 8000
ORDINAL_MAX: Final = (1 << REVISION_ORDINAL_BITS) - 1
"""The ordinal of the position at the end of a log entry. No change has this ordinal."""
NUMBER_BITS: Final = 64
"""The width of a time and of a revision, both of which are unsigned."""
REMOVING: Final = frozenset({"delete", "leave", "drop"})


class Record(NamedTuple):
    operation: str
    """One of `insert`, `update`, `replace`, `delete`, `drop` (of the collection) or `rename` (of the collection).

    During the feed's initial scan, it can also be `leave`: the document has moved to another shard. Remove the document
    for now, because that shard's records will add it again.
    """
    collection: str
    id: Any
    time_ms: int
    shard: str
    """The shard that sent the record: `home` for the primary shard, otherwise the shard's first hash.

    In an unsharded database it is "0".
    """
    position: int
    """The position in the history of that shard."""
    revision: int
    document: bytes | None
    """The document's JSON as it was stored, or None if the document was removed."""
    line: bytes
    to: str = ""
    order: int = 0
    """The document's insertion sequence number, if its collection keeps that order."""

    @property
    def is_of_snapshot(self) -> bool:
        """Whether this is a document of the feed's initial snapshot.

        Only removals of the document can precede such a record, whereas any record can precede a change.
        """
        return self.position & ORDINAL_MAX == ORDINAL_MAX


def without_token(line: bytes) -> tuple[bytes, str]:
    """Split a feed line into the line without its token, and the token."""
    text, _, token = line.rpartition(TOKEN)
    return text + b"}", token.removesuffix(b'"}').decode()


def in_batches(records: Iterator[Record]) -> Iterator[list[Record]]:
    """Yield records in batches that are limited by count and by size."""
    return fill_batches(records, lambda record: len(record.line), BATCH_BYTES, BATCH_RECORDS)


def parse_record(line: bytes) -> Record:
    """Return the record in a line.

    Raises:
        ValueError, KeyError: the line is not a record.
    """
    try:
        record = _record_of(line)
    except (TypeError, AttributeError) as error:
        raise ValueError(f"a member has the wrong type: {error}") from None
    if not (type(record.operation) is type(record.collection) is type(record.to) is str):
        raise ValueError("op, collection and to must be text")
    if type(record.order) is not int:
        raise ValueError("order must be a number")
    if type(record.time_ms) is not int or (record.time_ms | record.revision) >> NUMBER_BITS:
        raise ValueError(f"time_ms and etag must be numbers of {NUMBER_BITS} bits")
    return record


def _record_of(line: bytes) -> Record:
    members, document = split_document(line)
    shard, _, position = members["at"].partition(":")
    return Record(
        members["op"],
        members.get("collection", ""),
        members.get("_id"),
        members.get("time_ms", 0),
        shard,
        int(position),
        int(members.get("etag", '"0"').strip('"'), 16),
        document,
        line,
        members.get("to", ""),
        members.get("order", 0),
    )


def split_document(line: bytes) -> tuple[dict[str, Any], bytes | None]:
    """Return the fields that precede the document, and the document's raw JSON or None if there is none."""
    at = line.find(DOCUMENT)
    while at >= 0:
        # These bytes cannot occur in a string, where the quotes would be escaped. An `_id` can have a field named
        # `document`, but then the text before it is not valid JSON.
        with suppress(orjson.JSONDecodeError):
            return orjson.loads(line[:at] + b"}"), line[at + len(DOCUMENT) : -1]
        at = line.find(DOCUMENT, at + 1)
    return orjson.loads(line), None
