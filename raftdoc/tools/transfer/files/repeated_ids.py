"""Finds an `_id` that two documents of a file have."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

from raftdoc.document import id_key, id_text
from raftdoc.tools.transfer.files.bad_file import BadFile, Record


def with_unique_ids(records: Iterator[Record], *, start: int) -> Iterator[Record]:
    """Yield all documents, and compare the ids of those from the offset `start` on, as the nodes do.

    Raises:
        BadFile: two have the same `_id`, or the temporary folder does not take the ids.
    """
    yield from islice(records, start)
    try:
        # A file may have more ids than fit into memory. An empty name is a temporary file, which SQLite deletes.
        with closing(sqlite3.connect("")) as store:
            store.execute("CREATE TABLE ids (key BLOB PRIMARY KEY, place BLOB) WITHOUT ROWID")
            for record in records:
                _note(store, record)
                yield record
    except sqlite3.OperationalError as error:
        raise BadFile(
            f"the ids cannot be kept in a temporary file ({error}): set TMPDIR to a folder with more room"
        ) from error


def _note(store: sqlite3.Connection, record: Record) -> None:
    if record.id is None:
        return
    key = id_key(record.id)
    try:
        # The name of a file need not be UTF-8.
        store.execute("INSERT INTO ids VALUES (?, ?)", (key, record.place.encode(errors="backslashreplace")))
    except sqlite3.IntegrityError:
        (earlier,) = store.execute("SELECT place FROM ids WHERE key = ?", (key,)).fetchone()
        raise BadFile(
            f"{record.place} has the same _id as {earlier.decode()} ({id_text(record.id)}), so nothing was dropped. "
            "Correct the file, or use --upsert to keep the last document with each _id"
        ) from None
