"""Validates the search of a write by filter, at the moment that the write is applied.

A node searches a snapshot, and proposes the write afterwards. If the write depends on what the search did *not* find,
its command carries the search's condition and key ranges. For example, an upsert inserts because nothing matches, and a
sorted write takes a document because no other match precedes it. The search is still valid if:

- the collection's digest is unchanged, which costs nothing to check; or
- no document in the searched key ranges was written since and matches the search's condition. Deletions cannot add a
  match, and the write's own step checks the document that was found.

Both tests read only the current state, so they need no change log. The second test scans the key ranges, and has a
fixed work budget. If the ranges exceed that budget, only the digest test can pass, so the proposer has to block other
writes briefly (`database.waits.reservation`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftdoc.errors import InvalidRequest
from raftdoc.limits import MIB
from raftdoc.query.indexes.searches import KeyRange
from raftdoc.statemachine.capped.order import ORDER_INDEX_ID
from raftdoc.statemachine.changes.since import build_read_to_validate, may_match_any, parse_documents
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import DOCUMENT_EFFORT, PARSE_UPDATE_EFFORT, effort_of_change, effort_of_parsing
from raftdoc.statemachine.indexes.records import parse_entry
from raftdoc.statemachine.staging import DIGEST_BYTES, StagedWrites
from raftdoc.storage.keyspace import prefix_stop

VALIDATED_KEYS_MAX: Final = 1024
VALIDATED_BYTES_MAX: Final = MIB
"""The ranges and documents that one validation may read, which takes a few milliseconds."""
SEEK_EFFORT: Final = 30
"""The effort of opening one range. See `effort`."""


class SearchedRanges(NamedTuple):
    """Key ranges of one index, of the insertion order, or of the documents themselves."""

    index_id: int | None
    multikey_paths: tuple[bool, ...]
    """The planner narrows the ranges of a field without arrays, so the first array invalidates them."""
    ranges: Sequence[KeyRange]


class SearchReadSet(NamedTuple):
    """What a search has read in one group. The default stands for a collection that does not exist."""

    collection_id: int = 0
    digest: bytes = bytes(DIGEST_BYTES)
    document_count: int = 0
    time_ms: int = 0
    """The log time of the snapshot. No later write has an earlier time."""
    searched: Sequence[SearchedRanges] | None = None
    """Ranges that contain every document that would change the result, or None if they are too large to validate."""
    found: bytes = b""
    """The id key of the document that was found, if any."""
    sequence_number: int = 0
    """The position of that document in the insertion order, if the search takes the oldest match."""


class SearchCheck(NamedTuple):
    """The search that a MODIFY or WRITE_MANY depends on. A transaction has it as a SINCE check."""

    condition: bytes | None
    """A portable filter (JSON) that matches every document that would change the result. None matches all."""
    read_set: SearchReadSet


def is_search_valid(target: DatabaseSlice, name: str, condition: bytes | None, fields: Sequence[Any]) -> bool:
    """Return whether a search would still have the same result. `fields` is its encoded `SearchReadSet`."""
    read_set, collection, staged = SearchReadSet(*fields), target.peek_collection(name), target.staged
    if collection is None or not collection.document_count:
        return True
    if (collection.digest, collection.document_count) == (int.from_bytes(read_set.digest), read_set.document_count):
        return True
    if read_set.searched is None or collection.id != read_set.collection_id:
        return False
    written = _read_written_documents(staged, collection, read_set)
    if not written:
        return written is not None
    staged.charge_effort(PARSE_UPDATE_EFFORT + effort_of_parsing(condition))
    try:
        filter = build_read_to_validate(0, name, condition, None).filter
    except InvalidRequest:
        return False
    for document in written:
        staged.charge_effort(effort_of_change((0, b"", None, condition), document))
        if may_match_any(filter, parse_documents(document)):
            return False
    return True


def _read_written_documents(
    staged: StagedWrites, collection: Collection, read_set: SearchReadSet
) -> list[bytes] | None:
    """Return the documents in the searched ranges that were written since the search, or None if that is unknown.

    Safety: the result must not depend on which keys are still pending in the slice, so any excess gives None.
    """
    order = collection.order if read_set.sequence_number else None
    if order is not None and (
        staged.get(collection.prefix + read_set.found) is None
        or order.sequence_number_of(staged, read_set.found) != read_set.sequence_number
    ):
        return None
    written, key_count, byte_count = [], 0, 0
    for searched in map(SearchedRanges._make, read_set.searched or ()):
        if (entries := _open_entries(collection, searched)) is None:
            return None
        prefix, id_key_of = entries
        for key, value in _scan_ranges(staged, prefix, searched.ranges):
            id_key = id_key_of(key, value)
            if id_key == read_set.found:
                continue
            stored = value if searched.index_id is None else staged.get(collection.prefix + id_key)
            assert stored is not None, (collection.name, id_key)
            staged.charge_effort(DOCUMENT_EFFORT)
            key_count, byte_count = key_count + 1, byte_count + len(stored)
            if key_count > VALIDATED_KEYS_MAX or byte_count > VALIDATED_BYTES_MAX:
                return None
            # Compare times, not revisions: a two-phase commit stores a revision that it has allocated earlier.
            if DOCUMENT_HEADER.unpack_from(stored)[1] >= read_set.time_ms and (
                order is None or order.sequence_number_of(staged, id_key) < read_set.sequence_number
            ):
                written.append(stored[DOCUMENT_HEADER.size :])
    return written


def _open_entries(
    collection: Collection, searched: SearchedRanges
) -> tuple[bytes, Callable[[bytes, bytes], bytes]] | None:
    """Return the prefix of the searched keys and a parser of their ids, or None if the index has changed."""
    if searched.index_id is None:
        return collection.prefix, lambda key, _: key[len(collection.prefix) :]
    if searched.index_id == ORDER_INDEX_ID and (order := collection.order) is not None:
        return order.prefix, lambda key, _: order.parse_key(key)[1]
    index = collection.find_index_by_id(searched.index_id)
    if index is None or not index.definition.is_usable or index.definition.multikey_paths != searched.multikey_paths:
        return None
    return index.prefix, lambda key, value: parse_entry(index, key, value).id_key


def _scan_ranges(staged: StagedWrites, prefix: bytes, ranges: Sequence[KeyRange]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values in ranges below a prefix, including the pending writes, in any order."""
    pending = {key: value for key, value in staged.changes.items() if key.startswith(prefix)}
    for start, stop in ranges:
        staged.charge_effort(SEEK_EFFORT)
        first, end = prefix + start, prefix_stop(prefix) if stop is None else prefix + stop
        yield from [(key, value) for key, value in pending.items() if first <= key < end and value is not None]
        yield from (pair for pair in staged.engine.scan(first, end) if pair[0] not in pending)
