"""Tracks the values that the documents of a multi-step `$out` have in the target's unique indexes.

The steps of `legacy` cannot be undone, so the node first checks that the indexes would accept the whole result.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import orjson

from raftdoc.database.outputs.merging import OutputDocument
from raftdoc.document import encode_json, id_key
from raftdoc.document.path import MISSING
from raftdoc.errors import DuplicateKey, NotIndexable
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.query.indexes.collated import original_entry_values
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.keys import decode_values
from raftdoc.query.indexes.work import IndexingBudget


class UniqueValueTracker:
    def __init__(self, indexes: Iterable[IndexDefinition], level: int = CLUSTER_VERSION_MAX) -> None:
        self._level = level
        # Safety: include indexes that are being built. A build can finish between two steps, and the state machine
        # counts its entries even before that.
        self._indexes = [
            (index, index.create_key_maker(), dict[bytes, bytes]()) for index in indexes if index.state != "failed"
        ]
        """For each index: its definition, its key maker, and a map from each unique value's key to the new document's
        id key.
        """
        self.has_index = bool(self._indexes)

    def add(self, made: OutputDocument) -> None:
        """Record the unique values of a new document.

        Raises:
            DuplicateKey: another new document has one of the values.
            NotIndexable: the document cannot be indexed.
        """
        document, work, owner = orjson.loads(made.text), IndexingBudget(len(made.text), self._level), id_key(made.id)
        for index, maker, owners in self._indexes:
            entries = maker.build_entries(document, work).entries
            for key, exact in entries.items():
                if index.rejects_duplicates and owners.setdefault(key, owner) != owner:
                    raise _duplicate_key_error(index, original_entry_values(maker, decode_values(key, exact), document))

    def check_kept(self, text: bytes) -> None:
        """Raise DuplicateKey if a new document has a unique value of this document, which the `$out` keeps."""
        kept = orjson.loads(text)
        for index, maker, owners in self._indexes:
            if index.rejects_duplicates and not owners.keys().isdisjoint(_index_entries_or_empty(maker, kept)):
                raise DuplicateKey(f"another document has this key of the unique index {index.name}", index=index.name)


def _index_entries_or_empty(maker: KeyMaker, document: dict[str, Any]) -> dict[bytes, bytes]:
    try:
        return maker.build_entries(document).entries
    except NotIndexable:
        # The index build has not reached this document yet, or has failed on it.
        return {}


def _duplicate_key_error(index: IndexDefinition, values: list[Any]) -> DuplicateKey:
    fields = {path: None if value is MISSING else value for (path, _), value in zip(index.fields, values, strict=True)}
    key = encode_json(fields).decode()
    detail = f"the pipeline has returned two documents with the key {key} of the unique index {index.name}"
    return DuplicateKey(detail, index=index.name, key=key)
