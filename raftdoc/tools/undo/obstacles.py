"""Checks, before anything is written, whether reverting a change would violate a unique index or damage other data."""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from functools import cache
from typing import Any

from raftdoc.client.blocking import Database
from raftdoc.client.index_build import definition_of
from raftdoc.client.values import Document
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.document.path import MISSING
from raftdoc.errors import NotIndexable
from raftdoc.locales.collators import collation_tables_version
from raftdoc.query.indexes.collated import original_entry_values
from raftdoc.query.indexes.keys import decode_values
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.tools.undo.selection import SelectedWrites, document_key


class _UniqueIndex:
    def __init__(self, description: dict[str, Any]) -> None:
        self.name: str = description["name"]
        self.collation = description.get("collation", {"locale": "simple"})
        specification = definition_of(description) | {"positional": description.get("positional", False)}
        # Build the index keys with this machine's ICU collation tables, even if the cluster has another version. The
        # keys are compared only with each other, never with the cluster's keys.
        self._definition = parse_index_definition(specification)._replace(tables=collation_tables_version())
        self._maker = self._definition.create_key_maker()

    def build_entries(self, document: Document | None) -> dict[bytes, bytes]:
        """See `KeyMaker.build_entries`."""
        return {} if document is None else self._maker.build_entries(document).entries

    def build_filter(self, entries: dict[bytes, bytes], document: Document) -> Document:
        """Return a filter that can use the index, and that matches every document with one of these entries."""
        definition, choices = self._definition, []
        paths = [path for path, _ in definition.fields]
        for entry in entries.items():
            values = original_entry_values(self._maker, decode_values(*entry), document)
            pairs = zip(paths, values, strict=True)
            choices.append({path: {"$eq": None if value is MISSING else value} for path, value in pairs})
        present = {"$or": [{path: {"$exists": True}} for path in paths]} if definition.sparse else {}
        return {"$and": [{"$or": choices}, definition.partial or present]}


class Obstacles:
    def __init__(
        self, database: Database, writes: SelectedWrites, dropped_indexes: Container[tuple[str, str]] = ()
    ) -> None:
        self._database, self._writes, self._dropped_indexes = database, writes, dropped_indexes
        self._options = {info.name: info.options for info in database.collections()}
        self._list_indexes = cache(self._read_unique_indexes)

    def _read_unique_indexes(self, collection: str) -> list[_UniqueIndex]:
        listed = [each for each in self._database[collection].indexes() if each["state"] != "failed"]
        indexes = [each for each in listed if (collection, each["name"]) not in self._dropped_indexes]
        if collation := self._options.get(collection, {}).get("collation"):
            # Add the hidden index that makes ids unique under the collection's collation.
            indexes.append({"name": "_id_", "fields": {"_id": 1}, "unique": True, "collation": collation})
        return [_UniqueIndex(each) for each in indexes if each.get("unique") or each.get("prepare_unique")]

    def list_unique_values(self, collection: str, document: Document | None) -> set[bytes]:
        """Return a document's keys in all unique indexes, each prefixed with the name of its index."""
        values = set[bytes]()
        for index in self._list_indexes(collection):
            # If the document cannot be indexed, skip the index. `find` reports that as an obstacle.
            with suppress(NotIndexable):
                values |= {index.name.encode() + b"\0" + key for key in index.build_entries(document)}
        return values

    def find(self, collection: str, before: Document | None, after: Document | None) -> str | None:
        """Return the reason why a document cannot be changed from `before` to `after`, or None if it can.

        Unlike a conflict with a later write, such an obstacle cannot be overridden by the user.
        """
        if collection in FILE_COLLECTIONS:
            # A stored file cannot be reverted. When a file is replaced, its old chunks are deleted by separate, later
            # writes, so the undo would not restore the chunks.
            return "it belongs to a file"
        if before is None and "cap_bytes" in self._options.get(collection, {}):
            return "its return would evict other documents from the capped collection"
        if after is None:
            return None
        for index in self._list_indexes(collection):
            try:
                if self._is_taken(collection, index, before, after):
                    return f"another document has its value in the unique index {index.name}"
            except NotIndexable as error:
                return error.detail
        return None

    def _is_taken(self, collection: str, index: _UniqueIndex, before: Document | None, after: Document) -> bool:
        """Return whether `after` would collide with another document in this unique index."""
        own, held = document_key(collection, after["_id"]), index.build_entries(before)
        needed = {key: exact for key, exact in index.build_entries(after).items() if key not in held}
        if not needed:
            return False
        prefix = f"{collection}\0{index.name}\0".encode()
        others: list[Document | None] = [each for key in needed for each in self._writes.claim_value(prefix + key, own)]
        for stored in self._database[collection].find(index.build_filter(needed, after), collation=index.collation):
            if (key := document_key(collection, stored["_id"])) != own:
                others.append(self._writes.get_planned(key, stored))
        return any(not needed.keys().isdisjoint(index.build_entries(other)) for other in others)
