"""Puts the documents that match a filter, and the files with a prefix, back into a live database.

The backup is read completely before anything is written, and the selection waits in a temporary file. Each document is
then compared with the live one, and written only if it differs, on the condition that the live one has not changed
since. So the restore needs no checkpoint: a second run writes what the first did not.

A live document that does not match the filter may belong to someone else, and is never overwritten. Nothing is deleted.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import closing
from http import HTTPStatus
from typing import Any, Final

import orjson

from raftdoc.access.staging import is_temporary_staging
from raftdoc.client.call import NDJSON, build_path, encode_path_segment
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import DeadlineExceeded, InvalidRequest, InvalidUse
from raftdoc.client.migrations.lease import RECORDS_COLLECTION, STEPS_COLLECTION
from raftdoc.client.options import CallOptions
from raftdoc.database.files.layout import CHUNKS, FILES, parse_file_document, read_chunk
from raftdoc.document import id_key
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.errors import InvalidDocument
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.values.collation import parse_collation
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.chains import RestorePoint
from raftdoc.tools.backup.contents import open_temporary_store, translate_sqlite_errors
from raftdoc.tools.backup.definitions import find_definitions
from raftdoc.tools.backup.expiry import ExpiryGuard
from raftdoc.tools.backup.manifest import ArchiveError, StoredCollection
from raftdoc.tools.backup.migrations import MigrationGuard
from raftdoc.tools.backup.new_database import WRITE_TIMEOUT_S
from raftdoc.tools.backup.records import Record, split_document
from raftdoc.tools.backup.restore import is_file_document, read_undamaged, reject_bare_collection
from raftdoc.tools.backup.restore_collections import (
    DOCUMENTS_TABLE,
    CollectionChoice,
    is_copy,
    iter_batches,
    parse_names,
)
from raftdoc.tools.backup.take import BackupReader
from raftdoc.tools.console import CommandFailed, print_error
from raftdoc.tools.progress import Progress

OUTCOMES: Final = ("inserted", "replaced", "unchanged", "failed", "others")
"""What is counted for each collection. `others` are live documents that match, but that the backup does not select."""
OPTIONS: Final = CallOptions(timeout_s=WRITE_TIMEOUT_S, exact=True)
INTERNAL_COLLECTIONS: Final = frozenset({*FILE_COLLECTIONS, RECORDS_COLLECTION, STEPS_COLLECTION})
"""A restore of the documents that match a filter skips these collections, unless the user names them."""


class SelectionRestore:
    def __init__(
        self, client: AsyncClient, database: str, choice: CollectionChoice, progress: Progress, *, is_dry: bool
    ) -> None:
        self._client = client
        self._database = client.database(database).with_options(timeout_s=WRITE_TIMEOUT_S, exact=True)
        self._choice = choice
        self._progress = progress
        self._is_dry = is_dry
        self._migrations = MigrationGuard(is_enabled=choice.checks_migrations and choice.filter is not None)
        self.counts = defaultdict[str, Counter[str]](Counter)
        """The `OUTCOMES` so far, by live collection."""
        self._matched = Counter[str]()
        """How many of the selected ids had a live document that matches."""

    async def run(self, archive: BackupArchive, moment: RestorePoint) -> None:
        """Restore the selection. Report each document that cannot be restored, and continue.

        Raises:
            ArchiveError: nothing was written.
            RaftdocError: a request to the cluster failed.
        """
        choice, reader = self._choice, BackupReader(self._client, self._database.name)
        known = {each.name: each for each in find_definitions(archive, moment).collections}
        sources = parse_names(choice.names, known)
        if wrong := [name for name in sources.values() if name not in known or "view_on" in known[name].options]:
            raise ArchiveError(f"the backup has no collection {', '.join(wrong)}, or only a view of that name")
        live = {name: await reader.fetch_collection(name) for name in await self._database.list_collection_names()}
        with translate_sqlite_errors(), closing(open_temporary_store(DOCUMENTS_TABLE)) as store:
            filters = await self._read(archive, moment, known, {*sources.values()}, store)
            selected = [name for (name,) in store.execute("SELECT DISTINCT collection FROM documents")]
            sources = sources or {name: name for name in selected}
            await self._migrations.check(self._database, is_copy=is_copy(sources, live))
            remedy = "Nothing was written. Choose other collections with --collection, or add --allow-expiry"
            guard = ExpiryGuard(filter(None, live.values()) if choice.expiry == "fail" else (), remedy)
            for name, source in sources.items():
                if name == source and name in selected and name not in live:
                    reject_bare_collection(known.get(name))
                for batch in iter_batches(store, source):
                    for document in batch:
                        guard.check(name, document)
            for name, source in sources.items():
                self._progress.begin(f"documents of {name}")
                stored = live.get(name)
                for batch in iter_batches(store, source):
                    await self._restore_batch(name, {} if stored is None else stored.options, filters[source], batch)
                    self._progress.show(self.counts[name].total())
                if stored is not None:
                    await self._count_others(name)
            for (body,) in store.execute("SELECT body FROM files ORDER BY name"):
                await self._restore_file(body, store)
        if not is_copy(sources, live) and (started := await self._migrations.find_differences(self._database)):
            raise CommandFailed(*started, "That changed during the restore: check whether its documents were converted")

    async def _read(
        self,
        archive: BackupArchive,
        moment: RestorePoint,
        known: Mapping[str, StoredCollection],
        names: set[str],
        store: sqlite3.Connection,
    ) -> dict[str, Filter]:
        """Copy the selection to `store`. Return the filter of each collection, which has its default collation."""
        spec, prefix, filters = self._choice.filter, self._choice.file_prefix, dict[str, Filter]()
        store.execute("CREATE TABLE files (name PRIMARY KEY, time_ms, id UNIQUE, body)")
        store.execute("CREATE TABLE chunks (file, n, body, PRIMARY KEY (file, n))")

        def add(record: Record, body: bytes) -> None:
            self._migrations.add(record, body)
            name = record.collection
            if name == FILES and prefix is not None:
                _add_file(store, prefix, body)
            is_chosen = name in names if names else name not in INTERNAL_COLLECTIONS and not is_temporary_staging(name)
            if spec is None or not is_chosen:
                return
            if name not in filters:
                collation = known[name].options.get("collation") if name in known else None
                filters[name] = parse_filter(spec, reading=SpecParseState(collation and parse_collation(collation, "")))
            if filters[name].matches_json(body):
                row = name, record.order, id_key(record.id), body
                store.execute("INSERT INTO documents VALUES (?, ?, ?, ?)", row)

        def add_chunk(record: Record, body: bytes) -> None:
            if record.collection == CHUNKS and type(n := (chunk := orjson.loads(body)).get("n")) is int:
                row = n, body, id_key(chunk.get("files_id"))
                store.execute("INSERT OR REPLACE INTO chunks SELECT id, ?, ? FROM files WHERE id = ?", row)

        await read_undamaged(archive, moment, self._progress, add)
        # A chunk can come before or after its file.
        if store.execute("SELECT 1 FROM files").fetchone():
            await read_undamaged(archive, moment, self._progress, add_chunk)
        return filters

    async def _restore_batch(self, name: str, options: Mapping[str, Any], own: Filter, bodies: Sequence[bytes]) -> None:
        ids = [orjson.dumps(orjson.loads(body)["_id"]) for body in bodies]
        gets = [b'{"collection":%b,"get":%b}' % (orjson.dumps(name), id) for id in ids]
        found = sorted(map(split_document, await self._post("batch", gets)), key=lambda each: each[0]["n"])
        writes: list[tuple[bytes, str, bytes]] = []
        for id, body, (result, current) in zip(ids, bodies, found, strict=True):
            is_own = current is not None and own.matches_json(current)
            self._matched[name] += is_own
            if current == body:
                self.counts[name]["unchanged"] += 1
            elif current is None and result["status"] != HTTPStatus.NOT_FOUND:
                self._fail(name, id.decode(), result["error"]["detail"])
            elif current is not None and not is_own:
                self._fail(name, id.decode(), "the live document does not match the filter, so it may be another's")
            elif "cap_bytes" in options:
                self._fail(name, id.decode(), "a write to a capped collection can delete other documents")
            elif is_file_document(name, body):
                self._fail(name, id.decode(), "it is a file, and would come back without its content")
            elif current is None:
                writes.append((id, "inserted", b'{"insert":%b}' % body))
            else:
                line = b'{"replace":{"_id":%b,"document":%b,"if_match":%b}}' % (id, body, orjson.dumps(result["etag"]))
                writes.append((id, "replaced", line))
        await self._write(name, writes, is_ordered=bool(options.get("insertion_order")))

    async def _write(self, name: str, writes: Sequence[tuple[bytes, str, bytes]], *, is_ordered: bool) -> None:
        """Send (id, outcome, line of a bulk) triples, and count their outcomes."""
        if self._is_dry:
            self.counts[name].update(outcome for _, outcome, _ in writes)
            return
        while writes:
            path = f"collections/{encode_path_segment(name)}/bulk?ordered={str(is_ordered).lower()}"
            results = await self._post(path, [line for _, _, line in writes], is_write=True)
            for (id, outcome, _), result in zip(writes, map(orjson.loads, results), strict=False):
                if "error" in result:
                    self._fail(name, id.decode(), result["error"]["detail"])
                else:
                    self.counts[name][outcome] += 1
            # An ordered bulk stops at its first failure.
            writes = writes[len(results) :]

    async def _post(self, path: str, lines: Sequence[bytes], *, is_write: bool = False) -> list[bytes]:
        name = self._database.name
        path, body = f"{build_path('dbs', name)}/{path}", b"\n".join(lines)
        sent = self._client.call("POST", path, OPTIONS, is_write=is_write, body=body, media=NDJSON, database=name)
        return (await sent).body.splitlines()

    async def _count_others(self, name: str) -> None:
        try:
            matched = await self._database[name].count_documents(self._choice.filter or {})
        except DeadlineExceeded:
            print_error(f"the other matching documents of {name} could not be counted in time")
            return
        inserted = 0 if self._is_dry else self.counts[name]["inserted"]
        self.counts[name]["others"] = max(0, matched - self._matched[name] - inserted)

    async def _restore_file(self, body: bytes, store: sqlite3.Connection) -> None:
        """Upload a file, unless it is unchanged. Its old id cannot be reused: its chunks may be due for deletion."""
        file, checksum = parse_file_document(orjson.loads(body)), hashlib.sha256()

        def read() -> Iterator[bytes]:
            for n in range(file.chunk_count):
                row = store.execute("SELECT body FROM chunks WHERE file = ? AND n = ?", (id_key(file.id), n)).fetchone()
                yield read_chunk(file, n, row and row[0])

        async def stream() -> AsyncIterator[bytes]:
            for data in read():
                yield data

        try:
            for data in read():
                checksum.update(data)
            live = await self._database.file_info(file.name)
            if live is not None and (live.sha256 == checksum.hexdigest() or live.revision == f'"{file.etag}"'):
                self.counts[FILES]["unchanged"] += 1
                return
            if not self._is_dry:
                await self._database.upload(file.name, stream(), content_type=file.media_type)
        except (InvalidDocument, InvalidRequest, InvalidUse) as error:
            self._fail(FILES, file.name, error.detail)
            return
        if not file.has_derived_chunk_ids or orjson.loads(body)["metadata"].keys() - {
            "contentType",
            "sha256",
            "folder",
        }:
            self._fail(FILES, file.name, "only its content comes back, not the id and metadata from its driver")
        else:
            self.counts[FILES]["inserted" if live is None else "replaced"] += 1

    def _fail(self, collection: str, id: str, reason: str) -> None:
        self.counts[collection]["failed"] += 1
        print_error(f"{collection}/{id}: {reason}")


def _add_file(store: sqlite3.Connection, prefix: str, body: bytes) -> None:
    """Store a document of `fs.files`, if its name has the prefix, and it is the newest version so far."""
    document = orjson.loads(body)
    if isinstance(name := document.get("filename"), str) and name.startswith(prefix):
        file = parse_file_document(document)
        newest = store.execute("SELECT time_ms, id FROM files WHERE name = ?", (name,)).fetchone()
        if newest is None or newest < (file.uploaded_ms, id_key(file.id)):
            store.execute("REPLACE INTO files VALUES (?, ?, ?, ?)", (name, file.uploaded_ms, id_key(file.id), body))
