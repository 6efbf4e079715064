"""A fake database for feed tests: a list of writes that can be read as of any log index, like a lagging replica."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import orjson

from raftdoc.document import id_key
from raftdoc.errors import Compacted
from raftdoc.ids import REVISION_ORDINAL_BITS, Index
from raftdoc.statemachine.changes.log import LoggedChange
from raftdoc.statemachine.outcome import StoredDocument

Key = tuple[str, bytes]
Write = tuple[str, str, int | None]
"""A tuple (collection, id, value). A value of None deletes the document."""


class ChangeLog:
    def __init__(self, *, keeps_old: bool = True) -> None:
        self.index = 0
        self.first = 0
        self.changes: list[LoggedChange] = []
        self._keeps_old = keeps_old
        self._past: list[dict[Key, StoredDocument]] = [{}]
        self._past_ids: list[dict[str, int]] = [{}]
        self._new_ids = count(1)

    @property
    def documents(self) -> dict[Key, StoredDocument]:
        return self._past[-1]

    @property
    def ids(self) -> dict[str, int]:
        return self._past_ids[-1]

    def write(self, *writes: Write) -> None:
        """Apply the writes as one log entry."""
        documents = self._begin_entry()
        for collection, id, value in writes:
            key = collection, id_key(id)
            old = documents.pop(key, None)
            if value is None and old is None:
                continue
            operation = "delete" if value is None else "insert" if old is None else "update"
            body = None if value is None else orjson.dumps({"_id": id, "n": value})
            position = self._next_position()
            if collection not in self.ids:
                self.ids[collection] = next(self._new_ids)
            if body is not None:
                documents[key] = StoredDocument(position, self.index, body)
            self._add(position, operation, key, body, old and old.body, len(writes))

    def drop(self, collection: str) -> None:
        documents = self._begin_entry()
        for key in [key for key in documents if key[0] == collection]:
            del documents[key]
        self._add(self._next_position(), "drop_collection", (collection, b""), None, None, 1)
        self.ids.pop(collection, None)

    def rename(self, collection: str, to: str) -> None:
        """Rename a collection, dropping any collection with the new name first. Do nothing if it is empty."""
        if to == collection or not any(key[0] == collection for key in self.documents):
            return
        documents = self._begin_entry()
        if any(key[0] == to for key in documents):
            for key in [key for key in documents if key[0] == to]:
                del documents[key]
            self._add(self._next_position(), "drop_collection", (to, b""), None, None, 1)
        for key in [key for key in documents if key[0] == collection]:
            documents[to, key[1]] = documents.pop(key)
        self._add(self._next_position(), "rename_collection", (collection, b""), orjson.dumps({"to": to}), None, 1)
        self.ids[to] = self.ids.pop(collection)

    def align(self, index: int) -> None:
        """Record that this shard is aligned with the primary shard as of `index`."""
        self._begin_entry()
        self._add(self._next_position(), "align", ("", b""), None, None, 1)
        self.changes[-1] = self.changes[-1]._replace(revision=index)

    def trim(self, first: int) -> None:
        """Discard the changes up to position `first`."""
        self.first = max(self.first, first)

    def at(self, index: int) -> StateAtIndex:
        """Return the state of a replica that has applied the log up to `index`."""
        return StateAtIndex(self, index, self._past[index], self._past_ids[index])

    def now(self) -> StateAtIndex:
        return self.at(self.index)

    def _begin_entry(self) -> dict[Key, StoredDocument]:
        self.index += 1
        self._past.append(self.documents.copy())
        self._past_ids.append(self.ids.copy())
        return self.documents

    def _next_position(self) -> int:
        last = self.changes[-1].position if self.changes else 0
        return max(last, self.index << REVISION_ORDINAL_BITS) + 1

    def _add(self, position: int, operation: str, key: Key, body: bytes | None, old: bytes | None, count: int) -> None:
        old = old if self._keeps_old else None
        self.changes.append(
            LoggedChange(
                position, operation, key[0], self.ids.get(key[0], 0), key[1], position, self.index, body, old, count
            )
        )


class StateAtIndex:
    """Implements `Changes` and `Documents` as of one log index."""

    def __init__(self, log: ChangeLog, index: int, documents: dict[Key, StoredDocument], ids: dict[str, int]) -> None:
        self._ids = ids
        self._log = log
        self._documents = documents
        self.applied_index = Index(index)

    def read_in_steps(self, after: int, bytes_max: int) -> Iterator[LoggedChange]:
        if after < self._log.first:
            raise Compacted(after, self._log.first)
        for change in self._log.changes:
            if after < change.position and change.position >> REVISION_ORDINAL_BITS <= self.applied_index:
                yield change

    def collection_ids(self) -> dict[str, int]:
        return self._ids

    def iter_after(self, collection: str, id_key: bytes) -> Iterator[tuple[bytes, StoredDocument]]:
        for key in sorted(self._documents):
            if key[0] == collection and key[1] > id_key:
                yield key[1], self._documents[key]

    def insertion_order_of(self, collection: str, id_key: bytes) -> int:
        """Return 0, because no collection is capped."""
        return 0
