"""Replays records to compute a digest for each collection, and compares it with the cluster's digest.

The replay state is kept in a temporary file, because a backup may be larger than memory. SQLite puts the file in
SQLITE_TMPDIR, or in the system's temporary directory.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import groupby, islice
from operator import attrgetter
from typing import Final

from raftdoc.document import check_id, id_key
from raftdoc.errors import InvalidId
from raftdoc.statemachine.collection import document_digest, format_documents_digest
from raftdoc.tools.backup.archive import BackupArchive, BackupContentMismatch
from raftdoc.tools.backup.chains import BackupChain
from raftdoc.tools.backup.manifest import Manifest
from raftdoc.tools.backup.records import REMOVING, Record, in_batches
from raftdoc.tools.backup.renames import Rename, undo_renames

DIGEST_BYTES: Final = 16
RUN_RECORDS_MAX: Final = 500
"""The limit on records per batch. Each id is a SQL parameter, and old SQLite versions allow only 999."""


class CollectionTotals:
    """The running digest, document count and byte count of one collection."""

    __slots__ = ("byte_count", "count", "digest")

    def __init__(self) -> None:
        self.digest = self.count = self.byte_count = 0

    def add_document(self, share: int, document: bytes) -> None:
        self.digest += share
        self.count += 1
        self.byte_count += len(document)

    def remove_document(self, share: int, byte_count: int) -> None:
        self.digest -= share
        self.count -= 1
        self.byte_count -= byte_count

    def __str__(self) -> str:
        return format_documents_digest(self.digest, self.count, self.byte_count)


def describe_digest_mismatch(backup: Manifest, totals: Mapping[str, CollectionTotals]) -> str | None:
    """Return a message naming the collections whose totals differ from a backup's digests, or None."""
    wanted = {collection.name: collection.digest for collection in backup.collections}
    found = {name: str(each) for name, each in totals.items()}
    empty = str(CollectionTotals())
    names = sorted(name for name in wanted.keys() | found.keys() if wanted.get(name, empty) != found.get(name, empty))
    return f"{backup.name} is not what the cluster had: {', '.join(names)} differ" if names else None


def open_temporary_store(table: str) -> sqlite3.Connection:
    """Return a temporary SQLite database with one table. It is not durable, because a failure discards it."""
    # An empty file name creates a temporary file, which SQLite deletes on close.
    store = sqlite3.connect("", isolation_level=None)
    store.execute("PRAGMA journal_mode = OFF")
    store.execute("PRAGMA synchronous = OFF")
    store.execute(f"CREATE TABLE {table} WITHOUT ROWID")
    store.execute("BEGIN")
    return store


@contextmanager
def translate_sqlite_errors() -> Iterator[None]:
    """Convert SQLite errors, such as a full disk under the temporary file, to OSError."""
    try:
        yield
    except sqlite3.OperationalError as error:
        raise OSError(f"the temporary file of a verification or a restore cannot be written: {error}") from None


class BackupReplayer:
    def __init__(self) -> None:
        self._store = open_temporary_store(
            "documents (collection INTEGER, id BLOB, share BLOB, size INTEGER, PRIMARY KEY (collection, id))"
        )
        self._numbers: dict[str, int] = {}
        """Each collection's number in the table. A renamed collection keeps its number."""
        self._next_number = 0
        self._ids_at_end: dict[str, int] = {}
        self._renames: Sequence[Rename] = ()
        """The current backup's renames that have not been replayed yet."""
        self._ids: dict[str, int] = {}
        """The id of each collection. It is needed because it is an input of the cluster's digests."""
        self.totals: dict[str, CollectionTotals] = {}

    def close(self) -> None:
        self._store.close()

    def begin_backup(self, backup: Manifest) -> None:
        """Prepare to replay the records of the next backup."""
        self._ids_at_end = {collection.name: collection.id for collection in backup.collections}
        self._renames = backup.renames
        self._ids = undo_renames(self._ids_at_end, self._renames)

    def apply_records(self, records: Iterable[Record]) -> None:
        """Apply records in their order.

        Raises:
            InvalidId: a record has an invalid document id.
            OSError: there is no disk space for the temporary file.
        """
        with translate_sqlite_errors():
            for name, run in groupby(records, key=attrgetter("collection")):
                while some := [*islice(run, RUN_RECORDS_MAX)]:
                    self._apply_run(name, some)

    def _apply_run(self, name: str, records: list[Record]) -> None:
        if all(record.document is not None for record in records):
            keys = [id_key(check_id(record.id)) for record in records]
            # Take a fast path if none of these documents has been seen before. That takes a query, because ascending
            # ids do not prove it: a document that has moved between shards may already have appeared in another shard's
            # records.
            query = f"SELECT 1 FROM documents WHERE collection = ? AND id IN ({','.join('?' * len(keys))})"
            is_known = self._store.execute(query, (self._collection_number(name), *keys)).fetchone() is not None
            if not is_known and len({*keys}) == len(keys):
                self._append(name, keys, records)
                return
        for record in records:
            self._apply_record(record)

    def _append(self, name: str, keys: list[bytes], records: list[Record]) -> None:
        totals = self.totals.setdefault(name, CollectionTotals())
        rows = []
        for key, record in zip(keys, records, strict=True):
            assert record.document is not None, record
            share = self._document_digest(key, record, record.document)
            totals.add_document(share, record.document)
            rows.append((self._numbers[name], key, share.to_bytes(DIGEST_BYTES, "big"), len(record.document)))
        self._store.executemany("INSERT INTO documents VALUES (?, ?, ?, ?)", rows)

    def _document_digest(self, key: bytes, record: Record, document: bytes) -> int:
        return document_digest(self._ids.get(record.collection, 0), key, record.revision, record.time_ms, document)

    def _collection_number(self, name: str) -> int:
        if name not in self._numbers:
            self._next_number += 1
            self._numbers[name] = self._next_number
        return self._numbers[name]

    def _rename(self, record: Record) -> None:
        self._numbers[record.to] = self._collection_number(record.collection)
        del self._numbers[record.collection]
        self.totals[record.to] = self.totals.pop(record.collection, CollectionTotals())
        self._renames = self._renames[1:]
        self._ids = undo_renames(self._ids_at_end, self._renames)

    def _apply_record(self, record: Record) -> None:
        name = record.collection
        if record.operation == "rename":
            self._rename(record)
            return
        number = self._collection_number(name)
        if record.operation == "drop":
            self._store.execute("DELETE FROM documents WHERE collection = ?", (number,))
            self.totals.pop(name, None)
            return
        key = id_key(check_id(record.id))
        totals = self.totals.setdefault(name, CollectionTotals())
        known = self._store.execute(
            "SELECT share, size FROM documents WHERE collection = ? AND id = ?", (number, key)
        ).fetchone()
        if known is not None:
            totals.remove_document(int.from_bytes(known[0], "big"), known[1])
        if record.operation in REMOVING or record.document is None:
            if known is not None:
                self._store.execute("DELETE FROM documents WHERE collection = ? AND id = ?", (number, key))
            return
        share = self._document_digest(key, record, record.document)
        self._store.execute(
            "INSERT OR REPLACE INTO documents VALUES (?, ?, ?, ?)",
            (number, key, share.to_bytes(DIGEST_BYTES, "big"), len(record.document)),
        )
        totals.add_document(share, record.document)


def verify_chain(archive: BackupArchive, chain: BackupChain) -> None:
    """Replay a chain, and compare the result with the cluster's digests at the end of each backup.

    Raises:
        ArchiveError: the message names the corrupt file, or the collections that differ.
    """
    with closing(BackupReplayer()) as contents:
        for backup, records in archive.read_records(chain):
            contents.begin_backup(backup)
            for batch in in_batches(records):
                try:
                    contents.apply_records(batch)
                except InvalidId as error:
                    fault = f"{backup.name} has a record with an id that is not valid: {error.detail}"
                    raise BackupContentMismatch(f"{archive.database}/{fault}", backup) from None
            if detail := describe_digest_mismatch(backup, contents.totals):
                raise BackupContentMismatch(f"{archive.database}/{detail}", backup)
