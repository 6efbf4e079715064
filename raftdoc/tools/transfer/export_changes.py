"""Exports what has changed in a collection since an earlier export, to update a copy in another system.

Each row is `{"_id": ..., "document": ...}`. `document` is null if the document must be deleted from the copy. An id has
at most one row, so the rows can be applied in any order, and more than once.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final

import orjson

from raftdoc.client.blocking import Database
from raftdoc.client.watch import Change
from raftdoc.tools.console import CannotRun, CommandFailed
from raftdoc.tools.progress import Progress
from raftdoc.tools.transfer.files.outputs import open_output, write_documents

EMPTY_COPY: Final = "empty"
"""The value of `--since` for the first export, which has no resume token and contains all documents."""
RESTART_ADVICE: Final = f"empty the copy, and export with --since={EMPTY_COPY}"


class ChangeExport:
    def __init__(self, database: Database, collection: str, filter: dict[str, Any] | None, since: str) -> None:
        self._database = database
        self._collection = database.collection(collection)
        self._filter = filter
        self.token = None if since == EMPTY_COPY else since
        """The resume token. After `write`, it is the token for the next export."""

    def write(self, name: str, kind: str) -> int:
        """Write the last state of each changed document to a file, and return the number of rows.

        Raises:
            CommandFailed: the collection was dropped or renamed. The feed does not list the documents that are gone.
            CannotRun: the temporary folder is full.
            RaftdocError: a request failed. The code `compacted` means that the token is older than the change log.
        """
        # An unnamed SQLite database moves to a temporary file when it grows, so memory does not limit the export.
        with open_output(name) as file, closing(sqlite3.connect("")) as rows, Progress("changes") as progress:
            try:
                rows.execute("create table latest (id blob primary key, row blob)")
                for count, change in enumerate(self._read_changes(), 1):
                    if change.operation in ("drop", "rename"):
                        raise CommandFailed(f"the collection was dropped or renamed: {RESTART_ADVICE}")
                    row = orjson.dumps({"_id": change.id, "document": change.document})
                    rows.execute("replace into latest values (?, ?)", (orjson.dumps(change.id), row))
                    progress.show(count, None)
                found = rows.execute("select row from latest order by rowid")
                return write_documents(file, kind, (orjson.loads(row) for (row,) in found), None)
            except sqlite3.OperationalError as error:
                raise CannotRun(f"the changes cannot be stored in the temporary folder: {error}") from None

    def _read_changes(self) -> Iterator[Change[Any]]:
        if self.token is None:
            # Fail now if the collection does not exist. The feed would wait for it forever, for example after a typo.
            self._collection.find_one({})
            for change in self._collection.watch(self._filter, snapshot=True):
                if change.operation == "ready":
                    self.token = change.token
                    break
                yield change
        # End the feed at a snapshot, so that the export never contains part of a transaction, even across shards.
        changes = self._collection.watch(self._filter, resume_after=self.token, until=self._database.snapshot())
        yield from changes
        self.token = changes.token
