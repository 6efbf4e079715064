"""The documents that an open transaction has written, each before and after its writes.

A read is sent with only the net difference between the two versions, and only for the documents that it can match. So a
read is no slower after many writes than after a few. The commit applies the original writes, and validates the stored
documents.

`client.held_writes` has the same purpose, but knows only the paths of an update, not its result. The code that both
share is in `read_sets.equalities`.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import filterfalse
from typing import Final

from raftdoc.database.interactive.unique_values import UniqueIndexSet, UniqueValueDelta
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import DecodedVersions
from raftdoc.document import DocumentId
from raftdoc.document.pieces import decode_json
from raftdoc.primitives.records import FrozenRecord, Record
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.read_sets.equalities import keys_at_path
from raftdoc.statemachine.documents import update_steps

INDEXED_PATHS_MAX: Final = 8
"""How many paths of one collection get a lookup index."""
TESTED_DOCUMENTS_MAX: Final = 2
"""Testing this many candidates against a filter costs less than updating another lookup index."""
BYTES_PER_KEY: Final = 64
"""Limits the size of a lookup index to about one value per this many bytes of a document.

A document with more values at the path is not indexed, and is a candidate for every lookup.
"""


class BufferedWrite(FrozenRecord, frozen=True):
    """A buffered write, with the JSON of its document before and after the write."""

    item: BulkItem
    key: bytes
    before: bytes | None
    after: bytes | None
    fields: Set[str] | None = None
    """The top-level fields in which the two may differ, or None if any may."""
    decoded: DecodedVersions | None = None

    @classmethod
    def for_insert(cls, item: BulkItem) -> BufferedWrite:
        return cls(item, item.step[1], None, item.step[2])

    @property
    def byte_count(self) -> int:
        return len(self.before or b"") + len(self.after or b"")


class BufferedDocument(Record):
    id: DocumentId
    stored: bytes | None
    """The document before its first write."""
    text: bytes | None
    """The document after its last write."""
    position: int
    """The position of its last insert, or else of its first write, among the writes to the collection, from 1."""
    is_inserted: bool = False
    """Whether the transaction has inserted the document, perhaps after deleting the stored one."""
    taken: tuple[bytes, ...] = ()
    """The unique values that the document gained through the transaction's writes and still has."""


@dataclass(slots=True)
class _PathIndex:
    """A hash index on one path, over all versions of the buffered documents, including overwritten ones."""

    documents: dict[bytes, set[bytes]] = field(default_factory=dict)
    """Maps the key of each value to the id keys of the documents that have it."""
    others: set[bytes] = field(default_factory=set)
    """The id keys of the documents that have too many values to be indexed."""
    version_count: int = 0


class WriteSet:
    """The written documents of one collection. A thread may use it while the command of its transaction waits."""

    def __init__(self, collection: str) -> None:
        self.collection = collection
        self.unique: UniqueIndexSet | None = None
        """The collection's unique indexes, or None if no write has needed them yet."""
        self.documents: dict[bytes, BufferedDocument] = {}
        """The written documents, keyed by id key."""
        self.has_moves = False
        """Whether a write has changed the value of a shard key. The document moves only at the commit."""
        self.bytes_max = 0
        """The size of the largest version of a document."""
        self.changed_fields: set[str] | None = set()
        """The top-level fields that the writes may have changed. None unless all are updates of small documents."""
        self._updated: dict[bytes, bytes] = {}
        """Maps the stored JSON of each document to its latest, as long as `changed_fields` is known."""
        self._write_count = 0
        self._versions: list[tuple[bytes, bytes, Set[str] | None]] = []
        """Each version's id key, its JSON, and the fields in which it may differ from the version before it."""
        self._indexes: dict[str, _PathIndex] = {}
        self._takers: dict[bytes, bytes] = {}
        """Maps each unique value to the last document that took it."""
        self._givers: dict[bytes, bytes] = {}
        """Maps each released unique value to the document that has it in storage."""

    def add(self, write: BufferedWrite, move: UniqueValueDelta) -> None:
        key, before, after, fields = write.key, write.before, write.after, write.fields
        self._write_count += 1
        if (document := self.documents.get(key)) is None:
            document = self.documents[key] = BufferedDocument(write.item.id, before, after, self._write_count)
            if before is not None:
                self._versions.append((key, before, None))
        if before is None:
            document.position, document.is_inserted = self._write_count, True
        document.text = after
        if after is not None:
            self._versions.append((key, after, fields))
        self.bytes_max = max(self.bytes_max, len(before or b""), len(after or b""))
        if self.changed_fields is None or fields is None or self.bytes_max > LARGE_DOCUMENT_BYTES:
            self.changed_fields = None
        else:
            assert document.stored is not None, key
            assert after is not None, key
            self.changed_fields.update(fields)
            self._updated[document.stored] = after
        self._apply_unique_delta(key, document, move)

    def get_updated_versions(self, stored: Sequence[bytes]) -> list[bytes]:
        """Return stored documents as the transaction sees them. Requires `changed_fields`."""
        return [*map(self._updated.get, stored, stored)]

    def set_unique_indexes(self, unique: UniqueIndexSet) -> None:
        """Switch to another set of unique indexes."""
        self.unique, self._takers, self._givers = unique, {}, {}
        for key, document in self.documents.items():
            document.taken = ()
            self._apply_unique_delta(key, document, unique.compute_delta(document.stored, document.text))

    def build_final_writes(self, keys: Collection[bytes], values: Iterable[bytes] = ()) -> list[TransactionWrite]:
        """Return writes that bring the documents `keys` to their final state, and free the unique `values`.

        A stored document that has released one of the needed unique values is deleted first. This lets two documents
        swap their values.
        """
        documents, gone = self.documents, self._find_givers(keys, values)
        items = [_build_bulk_item(documents[key].id, key, is_stored=True, text=None) for key in gone]
        for key in keys:
            document = documents[key]
            is_stored = document.stored is not None and key not in gone
            if is_stored or document.text is not None:
                items.append(_build_bulk_item(document.id, key, is_stored=is_stored, text=document.text))
        return [TransactionWrite(self.collection, item) for item in items]

    def has_used_any(self, keys: Iterable[bytes], values: Sequence[bytes]) -> bool:
        """Return whether any write has used one of these ids, or has taken or released one of these unique values."""
        is_new = self._takers.keys().isdisjoint(values) and self._givers.keys().isdisjoint(values)
        return not (is_new and self.documents.keys().isdisjoint(keys))

    def find_prerequisite_writes(
        self, writes: Sequence[BufferedWrite], moves: Sequence[UniqueValueDelta]
    ) -> list[TransactionWrite]:
        """Return the earlier writes that determine whether the new `writes` are valid."""
        values = [value for move in moves for value in move.taken]
        keys = [write.key for write in writes if write.key in self.documents]
        keys += [self._takers[value] for value in values if value in self._takers]
        if not keys and self._givers.keys().isdisjoint(values):
            return []
        if (unique := self.unique) is not None:
            # A document that is deleted to free one value has to come back if it has kept another that a write takes.
            wanted = set(values)
            for key in self._find_givers(keys, values):
                if not wanted.isdisjoint(unique.compute_delta(None, self.documents[key].text).taken):
                    keys.append(key)
        return self.build_final_writes(dict.fromkeys(keys), values)

    def _find_givers(self, keys: Collection[bytes], values: Iterable[bytes]) -> Collection[bytes]:
        """Return the stored documents that have released one of `values`, or a value of the documents `keys`."""
        needed = [*values, *[value for key in keys for value in self.documents[key].taken]] if self._givers else []
        return dict.fromkeys([self._givers[value] for value in needed if value in self._givers])

    def find_unique_value_owner(self, value: bytes, stored: bytes | None) -> bytes | None:
        """Return the id key of the document that holds a unique value after the buffered writes.

        `stored` is the id key of the document that holds it in storage.
        """
        taker = self._takers.get(value)
        if taker is not None and value in self.documents[taker].taken:
            return taker
        return None if self._givers.get(value) == stored else stored

    def find_candidate_keys(self, required: dict[str, set[bytes]]) -> Generator[None, None, Collection[bytes]]:
        """Return the keys of the documents of which any version may have the required values. Yields pauses."""
        if "_id" in required:
            return [key for key in required["_id"] if key in self.documents]
        candidates: Set[bytes] = self.documents.keys()
        indexes = self._indexes
        # Begin with the most selective path. The indexes of the others then rarely need an update.
        for path in sorted(required, key=lambda path: -len(indexes[path].documents) if path in indexes else 0):
            if path in indexes or len(indexes) < INDEXED_PATHS_MAX:
                index = indexes[path] = indexes.get(path) or _PathIndex()
                yield from self._update_path_index(path, index)
                found = [index.others, *[index.documents[value] for value in required[path] & index.documents.keys()]]
                candidates = set[bytes]().union(*[candidates & keys for keys in found])
                if len(candidates) <= TESTED_DOCUMENTS_MAX:
                    break
        return candidates

    def _update_path_index(self, path: str, index: _PathIndex) -> Iterator[None]:
        while index.version_count < len(self._versions):
            key, text, fields = self._versions[index.version_count]
            is_new = fields is None or path.partition(".")[0] in fields
            values = keys_at_path(decode_json(text), path) if is_new else set()
            if len(values) > 1 + len(text) // BYTES_PER_KEY:
                index.others.add(key)
            else:
                for value in values:
                    index.documents.setdefault(value, set()).add(key)
            index.version_count += 1
            yield None

    def _apply_unique_delta(self, key: bytes, document: BufferedDocument, move: UniqueValueDelta) -> None:
        for value in move.given_up:
            if value not in document.taken:
                self._givers[value] = key
        for value in move.taken:
            self._takers[value] = key
        if move.taken or move.given_up:
            document.taken = (*filterfalse(move.given_up.__contains__, document.taken), *move.taken)


def find_insert_positions(
    written: Mapping[str, WriteSet], writes: Iterable[TransactionWrite]
) -> Iterator[tuple[str, bytes, int]]:
    """Yield the `DraftOrder.positions` for a read with these writes."""
    for collection, item in writes:
        kind, key = item.step[:2]
        if (document := written[collection].documents[key]).is_inserted or kind == update_steps.StepKind.INSERT:
            yield collection, key, document.position if document.is_inserted else 0


def _build_bulk_item(id: DocumentId, key: bytes, *, is_stored: bool, text: bytes | None) -> BulkItem:
    if text is None:
        return BulkItem.for_delete(id)
    if is_stored:
        return BulkItem(id, update_steps.precomputed_update_step(key, text), None, len(text))
    return BulkItem.for_insert(id, text)
