"""Restores chosen collections into a live database.

Each collection is filled and indexed under a temporary name, and then renamed, which is atomic. The temporary name is
unique to the attempt, so a delayed write of another attempt cannot reach the collection.

The documents are sorted in a temporary file first, and inserted in their original order. That preserves the insertion
order, also for the feeds and backups of the live database.
"""

from __future__ import annotations

import secrets
import sqlite3
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.access.staging import RESTORING_SUFFIX
from raftdoc.client.call import JSON, NDJSON, Response, encode_path_segment
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import NotFound, RaftdocError
from raftdoc.client.options import CallOptions
from raftdoc.document import id_key
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.primitives.batching import fit_batches
from raftdoc.query.collections.options import select_creation_time_options, select_mutable_options
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.chains import RestorePoint, describe_writer_conflicts
from raftdoc.tools.backup.contents import open_temporary_store, translate_sqlite_errors
from raftdoc.tools.backup.definitions import find_definitions
from raftdoc.tools.backup.expiry import ExpiryChoice, ExpiryGuard, suspend_expiry
from raftdoc.tools.backup.manifest import ArchiveError, StoredCollection, format_time
from raftdoc.tools.backup.migrations import MigrationGuard
from raftdoc.tools.backup.new_database import INSERT_BATCH_SIZE, WRITE_TIMEOUT_S, name_with, wait_for_indexes
from raftdoc.tools.backup.records import Record
from raftdoc.tools.backup.restore import (
    describe_unknown_collections,
    read_final_versions,
    reject_smaller_successor,
    warn_if_ambiguous,
)
from raftdoc.tools.console import format_count, print_best_effort, print_error
from raftdoc.tools.progress import Progress

INSERT_BYTES_MAX: Final = 1 << 20
"""An insert is one log entry. It stays small, because it delays the other writes of the live database."""
CLEANUP_TIMEOUT_S: Final = 5.0
DOCUMENTS_TABLE: Final = "documents (collection, number, id, body, PRIMARY KEY (collection, number, id))"


class CollectionChoice(NamedTuple):
    """Which collections a restore brings back, and how."""

    names: Sequence[str] = ()
    """Each is `NAME` or `NAME=NEW_NAME`. Empty for the whole database."""
    replaces: bool = False
    expiry: ExpiryChoice = "fail"
    filter: dict[str, Any] | None = None
    file_prefix: str | None = None
    """With either of these, only the documents and files that they select come back: see `restore_selection`."""
    checks_migrations: bool = True


async def restore_collections(
    client: AsyncClient,
    archive: BackupArchive,
    at_ms: int | None,
    database: str,
    choice: CollectionChoice,
    progress: Progress,
) -> list[str]:
    """Restore collections into `database` as of `at_ms`, or as of the latest point if that is None.

    Return the `Restored.differences`.

    Raises:
        ArchiveError: a file is corrupt, the backup lacks a collection, or a name is taken.
        RaftdocError: a request to the cluster failed.
    """
    listing = archive.read_listing()
    moment = archive.find_restore_point(at_ms, listing)
    if at_ms is None:
        reject_smaller_successor(listing, moment)
    warn_if_ambiguous(listing, moment, at_ms)
    collections, doubts = find_definitions(archive, moment)
    known = {each.name: each for each in collections}
    sources, live = parse_names(choice.names, known), _LiveDatabase(client, database, progress)
    existing = await live.list_collections()
    if (taken := sorted(sources.keys() & existing.keys())) and not choice.replaces:
        raise ArchiveError(
            f"{database} already has {', '.join(taken)}. Restore under another name with --collection NAME=NEW_NAME, "
            "or overwrite with --replace"
        )
    with translate_sqlite_errors(), closing(open_temporary_store(DOCUMENTS_TABLE)) as store:
        guard = ExpiryGuard(collections if choice.expiry == "fail" else ())
        migrations = MigrationGuard(is_enabled=choice.checks_migrations)
        counts, damage = await _read_documents(archive, moment, {*sources.values()}, store, progress, guard, migrations)
        if missing := sorted(name for name, count in counts.items() if not count and name not in known):
            raise ArchiveError(
                f"{archive.database} had no collection {', '.join(missing)} at {format_time(moment.time_ms)}"
            )
        await migrations.check(client.database(database), is_copy=is_copy(sources, existing))
        doubts |= describe_unknown_collections(counts.keys() - known.keys())
        differences = [*filter(None, [damage, *describe_writer_conflicts(listing.chains), *map(doubts.get, counts)])]
        wanted = []
        for name, source in sources.items():
            stored = (known.get(source) or StoredCollection(source, 0, {}, [], 0, 0, ""))._replace(name=name)
            wanted.append(suspend_expiry(database, stored) if choice.expiry == "suspend" else stored)
        for name in existing:
            if (suffix := RESTORING_SUFFIX.search(name)) and name in [name_with(each, suffix[0]) for each in sources]:
                await live.drop(name)
        try:
            # Stage all collections before the first rename, so that most failures leave the database as it was.
            for each in wanted:
                differences += await live.stage(each, iter_batches(store, sources[each.name]))
            progress.show_status("")
            if differences and taken:
                raise ArchiveError(
                    *differences, "Nothing was overwritten: restore under another name to get what is left"
                )
            if not is_copy(sources, existing):
                # Check again, because a migration may have started while the collections were being staged.
                await migrations.check(client.database(database))
            for each in wanted:
                await live.publish(each, existing.get(each.name), replaces=choice.replaces)
                print_best_effort(
                    f"{each.name} in {database}: {format_count(counts[sources[each.name]], 'document')}, "
                    f"as {sources[each.name]} was at {format_time(moment.time_ms)}"
                )
        finally:
            await live.discard_staged()
    return differences


def parse_names(texts: Sequence[str], known: Collection[str]) -> dict[str, str]:
    """Map the final name of each chosen collection to its name in the backup, which may itself contain `=`."""
    sources: dict[str, str] = {}
    for text in texts:
        source, name = (text, text) if text in known or "=" not in text else text.rsplit("=", 1)
        if not name or sources.setdefault(name, source) != source:
            raise ArchiveError(f"--collection {text}: each collection needs a name of its own")
        if name in FILE_COLLECTIONS:
            raise ArchiveError(f"{name} belongs to the files of the database: restore it under another name")
        chunks = source.removesuffix(".files") + ".chunks"
        if name == source and name.endswith(".files") and chunks in known and chunks not in texts:
            raise ArchiveError(f"the files in {name} would have no content: add --collection {chunks}")
    return sources


def is_copy(sources: Mapping[str, str], existing: Collection[str]) -> bool:
    """Return whether every collection is restored under a new name, so that no live collection is affected."""
    return all(name != source and name not in existing for name, source in sources.items())


async def _read_documents(
    archive: BackupArchive,
    moment: RestorePoint,
    names: Collection[str],
    store: sqlite3.Connection,
    progress: Progress,
    guard: ExpiryGuard,
    migrations: MigrationGuard,
) -> tuple[dict[str, int], str | None]:
    """Copy the named collections from the backup to `store`. Return their document counts, and any digest mismatch."""
    counts = dict.fromkeys(names, 0)

    def add(record: Record, body: bytes) -> None:
        migrations.add(record, body)
        if record.collection in counts:
            guard.check(record.collection, body)
            counts[record.collection] += 1
            row = record.collection, record.order, id_key(record.id), body
            store.execute("INSERT INTO documents VALUES (?, ?, ?, ?)", row)

    return counts, await read_final_versions(archive, moment, progress, add)


def iter_batches(store: sqlite3.Connection, name: str) -> Iterator[list[bytes]]:
    """Yield the documents of a collection in insertion order. A very large document is a batch of its own."""
    rows = store.execute("SELECT body FROM documents WHERE collection = ? ORDER BY number, id", (name,))
    return fit_batches((body for (body,) in rows), len, INSERT_BYTES_MAX, INSERT_BATCH_SIZE)


class _LiveDatabase:
    """Writes to a database that is in use. Every write has an idempotency key, so a retry is applied once."""

    def __init__(self, client: AsyncClient, name: str, progress: Progress) -> None:
        self._client = client
        self._name = name
        self._progress = progress
        self._suffix = f".restoring-{secrets.token_hex(4)}"
        self._staged: dict[str, int | None] = {}
        """The id of each temporary collection by its name. None while its creation is in flight."""

    async def _call(
        self,
        method: str,
        name: str,
        path: str = "",
        body: bytes = b"",
        media: str = JSON,
        timeout_s: float = WRITE_TIMEOUT_S,
    ) -> Response:
        path = f"/v1/dbs/{encode_path_segment(self._name)}/collections{name and '/'}{encode_path_segment(name)}{path}"
        options = CallOptions(timeout_s=timeout_s, exact=True)
        return await self._client.call(
            method, path, options, body=body, media=media, is_write=method != "GET", database=self._name
        )

    async def list_collections(self) -> dict[str, dict[str, Any]]:
        """Return the options of each collection, by name."""
        return {info["name"]: info["options"] for info in (await self._call("GET", "")).member("collections", list)}

    async def drop(self, name: str, timeout_s: float = WRITE_TIMEOUT_S) -> None:
        with suppress(NotFound):
            await self._call("DELETE", name, timeout_s=timeout_s)

    async def stage(self, collection: StoredCollection, batches: Iterator[list[bytes]]) -> list[str]:
        """Fill and index a collection under its temporary name, unless it is a view. Describe the failed indexes."""
        if "view_on" in collection.options:
            return []
        name, count = name_with(collection.name, self._suffix), 0
        self._staged[name] = None
        created = await self._call("PUT", name, body=orjson.dumps(select_creation_time_options(collection.options)))
        self._staged[name] = created.member("id", int)
        self._progress.begin(f"documents of {collection.name}")
        for batch in batches:
            # Only an atomic insert keeps the order of its lines, but it has a lower size limit than one document.
            path, media = ("/docs?atomic=true", NDJSON) if len(batch) > 1 else ("/docs", JSON)
            await self._call("POST", name, path, b"\n".join(batch), media)
            count += len(batch)
            self._progress.show(count)
        # A cap may have been lowered after the restore point, and then evicts documents.
        await self._check_staged(name, None if "cap_bytes" in collection.options else count)
        # The schema comes after the documents, which may be older than it.
        if options := select_mutable_options(collection.options):
            await self._call("PATCH", name, body=orjson.dumps(options))
        for index in collection.indexes:
            await self._call("POST", name, "/indexes", orjson.dumps(index))

        async def list_indexes(_: str) -> list[dict[str, Any]]:
            return (await self._call("GET", name, "/indexes")).member("indexes", list)

        return await wait_for_indexes(collection.name, list_indexes, self._progress)

    async def _check_staged(self, name: str, count: int | None = None) -> None:
        """Raise ArchiveError if another client has changed a temporary collection. Writes recreate a dropped one."""
        info = (await self._call("GET", name)).json_object()
        if info["id"] != self._staged[name] or count not in (None, info["document_count"]):
            raise ArchiveError(f"another restore or client has changed {name}: this command ends")

    async def publish(
        self, collection: StoredCollection, old_options: Mapping[str, Any] | None, *, replaces: bool
    ) -> None:
        """Give a collection its final name. `old_options` belong to the collection that had that name, if any."""
        name, is_view = name_with(collection.name, self._suffix), "view_on" in collection.options
        if not is_view:
            await self._check_staged(name)
        # A rename can neither move nor replace a view.
        if old_options is not None and (is_view or "view_on" in old_options):
            await self.drop(collection.name)
        if is_view:
            await self._call("PUT", collection.name, body=orjson.dumps(collection.options))
        else:
            await self._call("POST", name, "/rename", orjson.dumps({"to": collection.name, "drop_target": replaces}))
            del self._staged[name]

    async def discard_staged(self) -> None:
        for name in self._staged:
            try:
                await self.drop(name, CLEANUP_TIMEOUT_S)
            except RaftdocError as error:
                print_error(f"{name} may be left until the command runs again: {error.detail}")
