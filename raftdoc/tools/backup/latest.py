"""Finds the last version of each document in records that are read backwards.

This lets a restore write each document once, in its final form, into a database that does not have it yet. Only changed
documents need to be tracked, because the only records that can precede a document of the feed's initial snapshot are
removals.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from raftdoc.document import check_id, id_key
from raftdoc.tools.backup.contents import open_temporary_store, translate_sqlite_errors
from raftdoc.tools.backup.records import REMOVING, Record

RECORD_GROUP_KEY: Final = attrgetter("collection", "is_of_snapshot")


class LatestVersionFilter:
    def __init__(self) -> None:
        self._store = open_temporary_store("changed (collection TEXT, id BLOB, PRIMARY KEY (collection, id))")
        self._changed: set[str] = set()
        """The final names of the collections that have rows in the table."""
        self._names: dict[str, str | None] = {}
        """Maps a collection's name at the current record to its final name, if the two differ.

        None means that the collection was dropped, so its earlier records are ignored.
        """

    def close(self) -> None:
        self._store.close()

    def select_final_versions(self, records: Sequence[Record]) -> list[Record]:
        """Return the records that hold the final version of a document. `records` must be in reverse order.

        Raises:
            InvalidId: a record has an invalid document id.
            OSError: there is no disk space for the temporary file.
        """
        found: list[Record] = []
        with translate_sqlite_errors():
            for (name, is_of_snapshot), run in groupby(records, key=RECORD_GROUP_KEY):
                if not is_of_snapshot:
                    found += [named for record in run if (named := self._resolve_final_change(record)) is not None]
                elif (last_name := self._names.get(name, name)) is not None:
                    found += self._select_unchanged(
                        last_name, [record._replace(collection=last_name) for record in run]
                    )
        return found

    def _select_unchanged(self, name: str, records: list[Record]) -> list[Record]:
        if name not in self._changed:
            return records
        keys = [id_key(check_id(record.id)) for record in records]
        rows = self._store.execute(
            "SELECT id FROM changed WHERE collection = ? AND id BETWEEN ? AND ?", (name, min(keys), max(keys))
        )
        later = {id for (id,) in rows}
        return [record for key, record in zip(keys, records, strict=True) if key not in later]

    def _resolve_final_change(self, record: Record) -> Record | None:
        """Return a change under its collection's final name if it is its document's final version, else None."""
        name = self._names.get(record.collection, record.collection)
        if record.operation == "rename":
            # The collection that previously had the new name was dropped by the rename.
            self._names[record.collection], self._names[record.to] = self._names.get(record.to, record.to), None
            return None
        if record.operation == "drop":
            self._names[record.collection] = None
            return None
        if name is None:
            return None
        self._changed.add(name)
        row = name, id_key(check_id(record.id))
        is_first = self._store.execute("INSERT OR IGNORE INTO changed VALUES (?, ?)", row).rowcount > 0
        is_there = is_first and record.operation not in REMOVING and record.document is not None
        return record._replace(collection=name) if is_there else None
