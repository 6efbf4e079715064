"""Finds out, before anything is written, whether a step would break a unique index or damage other data."""

from __future__ import annotations

from collections.abc import Container, Sequence
from functools import cache
from typing import Any

import orjson

from raftdoc.client.blocking import Database
from raftdoc.client.values import Document
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.document.path import is_object
from raftdoc.query.filters.filter import parse_filter
from raftdoc.tools.undo.selection import SelectedWrites, document_key


class Obstacles:
    def __init__(
        self, database: Database, writes: SelectedWrites, dropped_indexes: Container[tuple[str, str]] = ()
    ) -> None:
        self._database, self._writes, self._dropped_indexes = database, writes, dropped_indexes
        self._options = {info.name: info.options for info in database.collections()}
        self._list_indexes = cache(self._read_indexes)

    def _read_indexes(self, collection: str) -> list[dict[str, Any]]:
        listed = self._database[collection].indexes()
        indexes = [index for index in listed if (collection, index["name"]) not in self._dropped_indexes]
        if collation := self._options.get(collection, {}).get("collation"):
            # Ids are unique under the collation too, by an index that is not listed.
            indexes.append({"name": "_id_", "fields": {"_id": 1}, "unique": True, "collation": collation})
        return indexes

    def find(self, collection: str, before: Document | None, after: Document | None) -> str | None:
        """Return why a document cannot take this step, whichever side wins."""
        if collection in FILE_COLLECTIONS:
            # The chunks of a replaced file are deleted by later writes, which the selection does not include.
            return "it belongs to a file"
        if before is None and "cap_bytes" in self._options.get(collection, {}):
            return "its return would evict other documents from the capped collection"
        if after is not None and (index := self._find_taken(collection, before, after)):
            return f"another document has its value in the unique index {index}"
        return None

    def _find_taken(self, collection: str, before: Document | None, after: Document) -> str | None:
        """Return the name of an index in which another document will hold a key that this step needs."""
        own = document_key(collection, after["_id"])
        for index in self._list_indexes(collection):
            if not index.get("unique") or index.get("state") == "failed":
                continue
            if (filter := _build_key_filter(index, after)) in (None, _build_key_filter(index, before)):
                continue
            claimants = self._writes.claim_value(orjson.dumps([collection, filter]), own)
            if any(_build_key_filter(index, other) == filter for other in claimants):
                return str(index["name"])
            for other in self._database[collection].find(
                filter, collation=index.get("collation", {"locale": "simple"})
            ):
                key = document_key(collection, other["_id"])
                # The server has matched the stored document under the collation. A planned one is compared exactly.
                planned = _build_key_filter(index, self._writes.get_planned(key, other))
                if key != own and planned in (filter, _build_key_filter(index, other)):
                    return str(index["name"])
        return None


def _build_key_filter(index: dict[str, Any], document: Document | None) -> Document | None:
    """Return the filter for the documents that share a key with this one, or None if the index omits it."""
    partial = index.get("partial", {})
    if document is None or not parse_filter(partial).matches(document):
        return None
    values = {path: _list_values(document, path.split(".")) for path in index["fields"]}
    conditions = [partial, {path: {"$in": found or [None]} for path, found in values.items()}]
    if index.get("sparse"):
        conditions.append({"$or": [{path: {"$exists": True}} for path in values]})
    return {"$and": conditions} if any(values.values()) or not index.get("sparse") else None


def _list_values(value: Any, path: Sequence[str]) -> list[Any]:
    if isinstance(value, list):
        if path and path[0].isdecimal():
            return [found for element in value[int(path[0]) :][:1] for found in _list_values(element, path[1:])]
        return [found for element in value for found in _list_values(element, path)] if path else value
    if not path:
        return [value]
    return _list_values(value[path[0]], path[1:]) if is_object(value) and path[0] in value else []
