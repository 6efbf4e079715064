"""Records: changes as a feed tells them, in their order, one JSON object a line.

A line is kept to the byte but for its token, so that a document comes back as it was stored.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.ids import REVISION_ORDINAL_BITS

DOCUMENT: Final = b',"document":'
TOKEN: Final = b',"token":"'
BATCH_BYTES: Final = 4 << 20
BATCH_RECORDS: Final = 8000
ORDINAL_MAX: Final = (1 << REVISION_ORDINAL_BITS) - 1
"""The ordinal of the position at the end of an entry. No change has it."""
NUMBER_BITS: Final = 64
"""The width of a time and of a revision, without a sign."""
REMOVING: Final = frozenset({"delete", "drop"})


class Record(NamedTuple):
    operation: str
    """`insert`, `update`, `replace`, `delete`; `drop`: the collection is gone; `rename`: it is called `to` from now on.
    """
    collection: str
    id: Any
    time_ms: int
    shard: str
    """The shard that sent it: `home` for the primary shard, or the first hash of the shard. Without shards it is 0."""
    position: int
    """The position in the history of that shard."""
    revision: int
    document: bytes | None
    """Its JSON as it was stored; None: it is gone."""
    line: bytes
    to: str = ""
    order: int = 0
    """The number of the document's insert, if its collection is capped."""

    @property
    def is_of_snapshot(self) -> bool:
        """Whether this is a document of the feed's initial snapshot. Only removals of it can come before that; a change
        may have any others before it.
        """
        return self.position & ORDINAL_MAX == ORDINAL_MAX


def without_token(line: bytes) -> tuple[bytes, str]:
    """Return a line of a feed without its token, and the token."""
    text, _, token = line.rpartition(TOKEN)
    return text + b"}", token.removesuffix(b'"}').decode()


def in_batches(records: Iterator[Record]) -> Iterator[list[Record]]:
    """Yield records in lists that are not large."""
    batch: list[Record] = []
    byte_count = 0
    for record in records:
        batch.append(record)
        byte_count += len(record.line)
        if len(batch) >= BATCH_RECORDS or byte_count >= BATCH_BYTES:
            yield batch
            batch, byte_count = [], 0
    if batch:
        yield batch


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
    members, document = _cut(line)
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


def _cut(line: bytes) -> tuple[dict[str, Any], bytes | None]:
    """Return the members in front of the document, and the document's JSON; None: the record has none."""
    at = line.find(DOCUMENT)
    while at >= 0:
        # No text can hold these bytes: its quotes would be escaped. An `_id` can have a member of this name, and then
        # what stands in front of it is not JSON.
        with suppress(orjson.JSONDecodeError):
            return orjson.loads(line[:at] + b"}"), line[at + len(DOCUMENT) : -1]
        at = line.find(DOCUMENT, at + 1)
    return orjson.loads(line), None
