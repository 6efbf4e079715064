"""Restores from a backup: a whole database as a new one, or single documents into the live database."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.access.staging import is_temporary_staging
from raftdoc.client.call import NDJSON, encode_path_segment
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import CallOptions
from raftdoc.document import check_id, id_key
from raftdoc.errors import InvalidId
from raftdoc.ids import REVISION_ORDINAL_BITS
from raftdoc.statemachine.checksum import Checksum
from raftdoc.statemachine.collection import document_digest
from raftdoc.tools.backup.archive import BackupArchive, BackupListing
from raftdoc.tools.backup.chains import RestorePoint, describe_writer_conflicts
from raftdoc.tools.backup.contents import CollectionTotals, describe_digest_mismatch
from raftdoc.tools.backup.definitions import find_definitions
from raftdoc.tools.backup.expiry import DocumentsExpired, ExpiryChoice, ExpiryGuard, suspend_expiry
from raftdoc.tools.backup.latest import LatestVersionFilter
from raftdoc.tools.backup.manifest import ArchiveError, StoredCollection, format_time
from raftdoc.tools.backup.migrations import MigrationGuard
from raftdoc.tools.backup.new_database import WRITE_TIMEOUT_S, NewDatabase, encode_bulk_line, explain_too_large
from raftdoc.tools.backup.records import Record, in_batches
from raftdoc.tools.backup.take import BackupReader
from raftdoc.tools.console import format_count, print_error
from raftdoc.tools.progress import Progress

END: Final = (1 << 63) - 1
"""A position after all others."""
CHECKPOINT_INTERVAL_S: Final = 5.0
"""The minimum time between two checkpoints of a restore's progress."""


class RestoreState(NamedTuple):
    """The target and progress of a restore, as stored in its checkpoint.

    The field names are part of the stored format.
    """

    database: str
    parts: int | None
    """The requested number of shards."""
    base: str
    """The name of the full backup."""
    positions: dict[str, int]
    """The last position to restore in each shard."""
    at_ms: int | None
    """The requested point in time, or None for the latest one."""
    time_ms: int
    """The point in time that is actually restored."""
    changes: dict[str, int]
    """For each shard, the position from which all changes have been restored. Records are read backwards."""
    files: int = 0
    """The number of the base's files that have been restored, counted from the last one."""


class Restored(NamedTuple):
    document_count: int
    time_ms: int
    """The point in time that was restored."""
    differences: Sequence[str] = ()
    """A message for each way in which the database differs, or may differ, from its source at that time."""


class RestoredDigests:
    """Compares the restored documents with the cluster's state digests, if a backup ends at that point."""

    def __init__(self, moment: RestorePoint) -> None:
        self._end = end = moment.schema_backup
        self._is_end = moment.positions == end.positions and (
            moment.until_ms is None or moment.until_ms >= end.until_ms
        )
        self._ids = {collection.name: collection.id for collection in end.collections}
        self._totals = defaultdict[str, CollectionTotals](CollectionTotals)

    def add(self, record: Record, document: bytes) -> None:
        if self._is_end:
            key = id_key(check_id(record.id))
            share = document_digest(self._ids.get(record.collection, 0), key, record.revision, record.time_ms, document)
            self._totals[record.collection].add_document(share, document)

    def describe_mismatch(self) -> str | None:
        detail = describe_digest_mismatch(self._end, self._totals) if self._is_end else None
        return detail and (
            f"{self._end.database}/{detail}. "
            "Documents may be missing or outdated: `raftdoc backup verify` names the last moment that is whole"
        )


async def restore(
    archive: BackupArchive,
    at_ms: int | None,
    new: NewDatabase,
    progress: Progress,
    *,
    parts: int | None = None,
    is_drill: bool = False,
    expiry: ExpiryChoice = "fail",
) -> Restored:
    """Restore a backup into a new database, as of `at_ms`, or the latest point if that is None.

    An interrupted attempt is resumed with its original point in time. The new database gets `parts` shards or, if that
    is None, as many as the original database had.

    With `is_drill`, the database is deleted after it has been verified, and an interrupted attempt is resumed only if
    it used the newest chain.

    Raises:
        ArchiveError: a file is corrupt, or the new database does not match the backup. A drill also fails
            if the documents do not match the cluster's digests.
        RaftdocError: a request to the cluster failed. The code `conflict` means that the name is taken.
    """
    note = await new.left()
    # Only the checkpoint of a copy has this field.
    if note is not None and note.get("has_all"):
        new.refuse_to_replace("it may be newer than the backup")
    listing = archive.read_listing()
    goal, moment = _find_resumable_state(archive.database, listing, at_ms, parts, note)
    if is_drill and goal is not None and goal.base != archive.find_restore_point(None, listing).chain.backups[0].name:
        # Do not resume: that chain may be damaged, and every drill would fail on it until it is pruned.
        goal = moment = None
    moment = moment or archive.find_restore_point(at_ms, listing)
    collections, doubts = find_definitions(archive, moment)
    is_resumed = goal is not None
    if goal is None:
        base = moment.chain.backups[0]
        positions = dict(moment.positions)
        goal = RestoreState(
            archive.database, parts, base.name, positions, at_ms, moment.time_ms, dict.fromkeys(positions, END)
        )
        if at_ms is None and not is_drill:
            reject_smaller_successor(listing, moment)
        warn_if_ambiguous(listing, moment, at_ms)
        backups = (*listing.backups, *moment.chain.backups)
        highest = max(max(backup.revision, *backup.positions.values()) for backup in backups)
        count = max(1, len(moment.chain.last_backup.layout_positions) - 1) if parts is None else parts
        # Use the latest placement even for an earlier point in time, because its regions may have been narrowed since.
        same = [backup for backup in backups if backup.history_key[:2] == base.history_key[:2]]
        placement = max(same, key=lambda backup: backup.ranked_until_ms).placement
        await new.create(highest >> REVISION_ORDINAL_BITS, goal._asdict(), collections, count, placement)
    elif at_ms is not None:
        # The backup from which the first attempt took its options and indexes may have been lost since.
        warn_if_ambiguous(listing, moment, at_ms)
    elif not is_drill:
        # That attempt may have been long ago, and a user who requests the latest state does not expect an older one.
        print_error(
            f"the interrupted restore resumes, with {archive.database} as it was at "
            f"{format_time(goal.time_ms)}: to start over, delete {new.stored_name}"
        )
    wanted = [suspend_expiry(new.name, each) for each in collections] if expiry == "suspend" else collections
    guard = ExpiryGuard(collections if expiry == "fail" and not is_drill else ())
    try:
        async with new:
            totals, damage = await _fill(archive, moment, goal, new, progress, guard)
    except DocumentsExpired:
        # A later attempt would resume with this restore point, however old it is by then.
        if not is_resumed:
            await new.discard()
        raise
    # A real restore continues, because these documents may be all that is left.
    if damage and is_drill:
        raise ArchiveError(damage)
    progress.show_status("comparing")
    await new.check({name: str(total) for name, total in totals.items()})
    doubts |= describe_unknown_collections(totals.keys() - {each.name for each in collections})
    await new.complete(wanted, progress)
    await new.set_change_log(moment.schema_backup.changes)
    await new.set_quota(moment.schema_backup.quota)
    await (new.discard() if is_drill else new.publish())
    differences = [
        *filter(None, [damage]),
        *describe_writer_conflicts(listing.chains),
        *doubts.values(),
        *new.differences,
    ]
    return Restored(sum(total.count for total in totals.values()), goal.time_ms, differences)


def describe_unknown_collections(names: Iterable[str]) -> dict[str, str]:
    """Return the `Definitions.doubts` for collections of which a backup has only the documents."""
    return {
        name: f"{name} comes back without options, schema and indexes: it was created and dropped between two backups, "
        "so they have only its documents. If it had any, set them again"
        for name in sorted(names)
        if not is_temporary_staging(name)
    }


def reject_smaller_successor(listing: BackupListing, moment: RestorePoint) -> None:
    """Raise ArchiveError if the newest backup is of a smaller database that has taken the name of an earlier one.

    After an accidental drop or the loss of a cluster, a program may have created it again, and a schedule backed it up.
    """
    last, earlier = moment.chain.last_backup, listing.find_larger_earlier_chain(moment.chain)
    if earlier is not None and earlier.last_backup.database_key != last.database_key:
        raise ArchiveError(
            f"the newest backups have {format_count(moment.chain.document_count, 'document')}, but those of an earlier "
            f"{last.database} have {earlier.document_count}. Choose the earlier one with --at "
            f"{format_time(earlier.until_ms)}, or the newest with --at {format_time(moment.time_ms)}"
        )


def warn_if_ambiguous(listing: BackupListing, moment: RestorePoint, at_ms: int | None) -> None:
    """Warn if the restore point may not be the intended one, because of a lost backup or a rival cluster."""
    if at_ms is not None and (lost := listing.describe_closer_unusable(moment, at_ms)):
        print_error(f"{lost}. Other backups are used: if you meant this one, check the moment, options and indexes")
    if at_ms is None and (unfinished := listing.unfinished_warning):
        print_error(unfinished)
    whose = f"This is what {moment.chain.cluster} had, by the base {moment.chain.backups[0].name}"
    print_error(*[f"{fault}. {whose}" for fault in describe_writer_conflicts(listing.chains)])


def _find_resumable_state(
    database: str, listing: BackupListing, at_ms: int | None, parts: int | None, note: dict[str, Any] | None
) -> tuple[RestoreState | None, RestorePoint | None]:
    """Return the state and restore point of an attempt that can be resumed, or (None, None)."""
    if note is None or note.keys() != set(RestoreState._fields) or note["database"] != database:
        return None, None
    goal = RestoreState(**note)
    if (at_ms, parts) != (goal.at_ms, goal.parts):
        return None, None
    moment = listing.rebuild_restore_point(goal.base, goal.positions, goal.time_ms, at_ms)
    return None if moment is None else goal, moment


async def _fill(
    archive: BackupArchive,
    moment: RestorePoint,
    goal: RestoreState,
    new: NewDatabase,
    progress: Progress,
    guard: ExpiryGuard,
) -> tuple[dict[str, Checksum], str | None]:
    """Store the documents that no earlier attempt has stored. Return each collection's checksum, and any damage.

    The newest changes are read first. See `latest`.
    """
    totals: dict[str, Checksum] = {}
    byte_count, bytes_done, count = sum(backup.byte_count for backup in moment.chain.backups), 0, 0
    noted_s = time.monotonic()
    digests = RestoredDigests(moment)
    with closing(LatestVersionFilter()) as latest:
        for backup, file, records in archive.read_newest_first(moment):
            is_base, reached = backup.base is None, dict(goal.changes)
            files = len(backup.files) - backup.files.index(file) if is_base else 0
            for batch in in_batches(records):
                documents = latest.select_final_versions(batch)
                for record in documents:
                    assert record.document is not None, record
                    totals.setdefault(record.collection, Checksum()).add(record.document)
                    digests.add(record, record.document)
                    guard.check(record.collection, record.document)
                if not is_base:
                    documents = [record for record in documents if record.position < goal.changes[record.shard]]
                if not is_base or files > goal.files:
                    await new.add(documents)
                count += len(batch)
                if not is_base:
                    # An earlier attempt may have progressed further.
                    reached |= {each.shard: min(reached[each.shard], each.position) for each in batch}
                progress.show(count, bytes_done / byte_count)
            bytes_done += file.byte_count
            goal = goal._replace(files=max(goal.files, files), changes=reached)
            if time.monotonic() - noted_s >= CHECKPOINT_INTERVAL_S:
                await new.note(goal._asdict())
                noted_s = time.monotonic()
    # Checkpoint now, so that a retry does not resend documents, which the schemas and indexes created next might
    # reject.
    await new.note(goal._asdict())
    return totals, digests.describe_mismatch()


async def read_final_versions(
    archive: BackupArchive, moment: RestorePoint, progress: Progress, add: Callable[[Record, bytes], None]
) -> str | None:
    """Call `add` with each record and document that exists at a restore point. Return any digest mismatch."""
    digests, record_count = RestoredDigests(moment), 0
    with closing(LatestVersionFilter()) as latest:
        for _, _, records in archive.read_newest_first(moment):
            for batch in in_batches(records):
                for record in latest.select_final_versions(batch):
                    assert record.document is not None, record
                    digests.add(record, record.document)
                    add(record, record.document)
                record_count += len(batch)
                progress.show(record_count)
                # Let Ctrl-C cancel the task.
                await asyncio.sleep(0)
    return digests.describe_mismatch()


async def read_undamaged(
    archive: BackupArchive, moment: RestorePoint, progress: Progress, add: Callable[[Record, bytes], None]
) -> None:
    """Like `read_final_versions`, for documents that will overwrite live ones. Raise ArchiveError at a mismatch."""
    if damage := await read_final_versions(archive, moment, progress, add):
        raise ArchiveError(damage, "Nothing was written: restore under another name to get what is left")


async def find_named_documents(
    archive: BackupArchive, moment: RestorePoint, progress: Progress, names: Sequence[str], migrations: MigrationGuard
) -> dict[str, Record | None]:
    """Return the record of each document in `names` (`COLLECTION/ID`), or None if it does not exist.

    ID is taken as a string id. If no document has that id, it is parsed as the JSON of another type of id.
    """
    addresses: dict[str, list[tuple[str, bytes]]] = {}
    for name in names:
        addresses[name] = []
        # Both the collection and the id can have slashes.
        for slash in [position for position, character in enumerate(name) if character == "/"]:
            collection, id = name[:slash], name[slash + 1 :]
            addresses[name].append((collection, id_key(id)))
            with suppress(ValueError, InvalidId):
                addresses[name].append((collection, id_key(check_id(orjson.loads(id)))))
    found: dict[tuple[str, bytes], Record | None] = {each: None for listed in addresses.values() for each in listed}

    def add(record: Record, body: bytes) -> None:
        migrations.add(record, body)
        if (address := (record.collection, id_key(record.id))) in found:
            found[address] = record

    await read_undamaged(archive, moment, progress, add)
    return {name: next(filter(None, map(found.get, listed)), None) for name, listed in addresses.items()}


async def check_restorable(
    client: AsyncClient, archive: BackupArchive, moment: RestorePoint, records: Sequence[Record]
) -> None:
    """Raise ArchiveError if the live database would not have these documents as they were, once they are written."""
    reader, stored = BackupReader(client, archive.database), find_definitions(archive, moment).collections
    live = {name: await reader.fetch_collection(name) for name in {record.collection for record in records}}
    remedy = "Restore it with --collection NAME=NEW_NAME --suspend-expiry"
    guard = ExpiryGuard(filter(None, live.values()), f"Nothing was written. {remedy}")
    for record in records:
        name, document = record.collection, record.document
        assert document is not None, record
        guard.check(name, document)
        if is_file_document(name, document):
            raise ArchiveError(
                f"{name}/{record.id} is a file, and would come back without its content: nothing was written. Use "
                "--files, or for another bucket, restore its collections under other names"
            )
        if live[name] is None:
            reject_bare_collection(next((each for each in stored if each.name == name), None))


def is_file_document(collection: str, document: bytes) -> bool:
    return collection.endswith(".files") and "chunkSize" in orjson.loads(document)


def reject_bare_collection(stored: StoredCollection | None) -> None:
    """Raise ArchiveError if a write would recreate a dropped collection without the definitions that it had."""
    if stored is not None and (stored.options or stored.indexes):
        raise ArchiveError(
            f"{stored.name} no longer exists, and would come back without its options and indexes: nothing was "
            f"written. Create it, or restore it whole with --collection {stored.name}"
        )


async def restore_document(client: AsyncClient, database: str, record: Record) -> None:
    """Write a document from a backup into the live database, replacing the current version."""
    assert record.document is not None, record
    options = CallOptions(timeout_s=WRITE_TIMEOUT_S)
    path = f"/v1/dbs/{encode_path_segment(database)}/collections/{encode_path_segment(record.collection)}/bulk"
    with explain_too_large([record]):
        response = await client.call(
            "POST", path, options, body=encode_bulk_line(record), media=NDJSON, is_write=True, database=database
        )
    line = orjson.loads(response.body)
    if line["status"] >= HTTPStatus.BAD_REQUEST:
        raise ArchiveError(f"document {line['_id']} of {record.collection}: {line['error']['detail']}")
