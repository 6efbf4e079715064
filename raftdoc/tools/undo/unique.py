"""Finds out, before anything is written, whether a restored document would break a unique index."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from raftdoc.client.blocking import Database
from raftdoc.client.values import Document
from raftdoc.document.path import is_object
from raftdoc.query.filters.filter import parse_filter
from raftdoc.tools.undo.selection import document_key


class UniqueValues:
    def __init__(self, database: Database) -> None:
        self._database = database
        self._list_indexes = cache(lambda name: database[name].indexes())

    def find_taken(
        self,
        collection: str,
        before: Document | None,
        after: Document,
        get_planned: Callable[[bytes, Document], Document | None],
    ) -> str | None:
        """Return the name of an index in which another document will hold a key that this step needs."""
        own = document_key(collection, after["_id"])
        for index in self._list_indexes(collection):
            if not index.get("unique") or index.get("state") == "failed":
                continue
            if (filter := _build_key_filter(index, after)) in (None, _build_key_filter(index, before)):
                continue
            for other in self._database[collection].find(
                filter, collation=index.get("collation", {"locale": "simple"})
            ):
                key = document_key(collection, other["_id"])
                # The server has matched the stored document under the collation. A planned one is compared exactly.
                planned = _build_key_filter(index, get_planned(key, other))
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
