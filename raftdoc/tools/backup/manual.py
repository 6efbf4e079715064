"""The manual commands: take one backup, or restore a database, collections or individual documents.

The public functions print what they have done, and return the exit code. `connect` returns a new client.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import RaftdocError
from raftdoc.tools.backup.archive import BackupArchive, BackupContentMismatch
from raftdoc.tools.backup.chains import RestorePoint, describe_writer_conflicts
from raftdoc.tools.backup.copy_database import fetch_backup_destination
from raftdoc.tools.backup.maintenance import suggest_restore_workarounds
from raftdoc.tools.backup.manifest import Manifest, format_time
from raftdoc.tools.backup.migrations import MigrationGuard
from raftdoc.tools.backup.new_database import NewDatabase, fail_if_different
from raftdoc.tools.backup.restore import (
    Restored,
    check_restorable,
    find_named_documents,
    reject_smaller_successor,
    restore,
    restore_document,
    warn_if_ambiguous,
)
from raftdoc.tools.backup.restore_collections import CollectionChoice, restore_collections
from raftdoc.tools.backup.restore_selection import OUTCOMES, SelectionRestore
from raftdoc.tools.backup.take import CHANGES_LOST_CODES, COMPACTED, REPLACED, BackupReader
from raftdoc.tools.console import EXIT_FAILURE, CommandFailed, format_count, format_table, print_error, show
from raftdoc.tools.progress import Progress

ClientFactory: TypeAlias = Callable[[], AsyncClient]


def create_backup(connect: ClientFactory, archive: BackupArchive, *, is_full: bool) -> int:
    """Write an incremental backup, or a full one if `is_full` or if there is none to continue."""
    chain, listing = archive.find_chain_to_continue()
    print_error(*listing.faults)
    follows = None if is_full or chain is None else chain.backups[-1]
    with Progress("records") as progress:
        # If a shard has no leader, this waits until it has one.
        progress.show_status("waiting for the state of all shards")
        backup = asyncio.run(_take_backup(connect, archive, listing.backups, follows, progress.show))
        if chain is not None and backup.base is not None and not archive.has_chain(chain):
            print_error("the backups that this one follows were deleted meanwhile: all documents are read again")
            orphan, backup = backup, asyncio.run(_take_backup(connect, archive, listing.backups, None, progress.show))
            archive.delete(orphan)
    what = "all documents" if backup.base is None else "what has changed"
    show(f"{archive.database}: {what}, {backup.byte_count} bytes, up to {format_time(backup.until_ms)}")
    return 0


async def _take_backup(
    connect: ClientFactory,
    archive: BackupArchive,
    others: list[Manifest],
    follows: Manifest | None,
    on_progress: Callable[[int], None],
) -> Manifest:
    """Write the next backup of a database. `others` are the backups that already exist."""
    async with connect() as client:
        reader = partial(BackupReader, client, archive.database, on_progress, manual_beside=others)
        try:
            return await reader().take(archive.target, follows)
        except RaftdocError as error:
            # A split aborts a full backup with `database_replaced`, and a gap in the change log with `compacted`.
            if error.code not in ({COMPACTED, REPLACED} if follows is None else CHANGES_LOST_CODES):
                raise
            print_error(f"{error.detail}: all documents are read again")
            return await reader().take(archive.target, None)


def restore_backup(
    connect: ClientFactory,
    archive: BackupArchive,
    name: str,
    at_ms: int | None,
    only: Sequence[str],
    shard_count: int | None,
    placement: Mapping[str, Any] | None = None,
    choice: CollectionChoice = CollectionChoice(),  # noqa: B008
    *,
    is_dry: bool = False,
) -> int:
    """Restore a database as of `at_ms` under `name`, or restore collections or `only` documents into a live one."""

    async def restore_database(progress: Progress) -> tuple[Restored, str | None]:
        async with connect() as client:
            new = NewDatabase(client, name, placement)
            with new.add_resume_hint():
                restored = await restore(archive, at_ms, new, progress, parts=shard_count, expiry=choice.expiry)
            return restored, await fetch_backup_destination(client, name)

    async def restore_chosen(progress: Progress) -> list[str]:
        async with connect() as client:
            return await restore_collections(client, archive, at_ms, name, choice, progress)

    try:
        if only:
            return _restore_documents(
                connect, archive, at_ms, only, MigrationGuard(is_enabled=choice.checks_migrations)
            )
        if choice.filter is not None or choice.file_prefix is not None:
            return asyncio.run(_restore_selection(connect, archive, name, at_ms, choice, is_dry=is_dry))
        with Progress("records") as progress:
            if choice.names:
                fail_if_different("what was restored", asyncio.run(restore_chosen(progress)))
                return 0
            restored, destination = asyncio.run(restore_database(progress))
    except BackupContentMismatch as error:
        print_error(str(error))
        print_error(*suggest_restore_workarounds(archive, archive.read_listing(), error.backup))
        return EXIT_FAILURE
    moment = format_time(restored.time_ms)
    show(f"{name}: {format_count(restored.document_count, 'document')}, as {archive.database} was at {moment}")
    show("the outcomes of idempotency keys are not restored, and feeds have to start again")
    if destination is None:
        show(f"no backups of {name} are scheduled yet: raftdoc backup schedule {name} PLACE --keep TIME")
    fail_if_different(name, restored.differences)
    return 0


def _find_point_to_overwrite_from(archive: BackupArchive, at_ms: int | None) -> RestorePoint:
    """Return the restore point for documents that will overwrite live ones, and report if it is not at `at_ms`."""
    listing = archive.read_listing()
    moment = archive.find_restore_point(at_ms, listing)
    if at_ms is None:
        reject_smaller_successor(listing, moment)
    warn_if_ambiguous(listing, moment, at_ms)
    if describe_writer_conflicts(listing.chains):
        raise CommandFailed("the documents may be another cluster's, so nothing was written: use --collection NAME=NEW")
    if moment.time_ms != at_ms:
        # For a sharded database, the restore point can precede the requested time by up to one backup interval.
        before = "" if at_ms is None else " before that time"
        print_error(f"the last moment that the backups have{before} is {format_time(moment.time_ms)}: this one is used")
    return moment


async def _restore_selection(
    connect: ClientFactory,
    archive: BackupArchive,
    name: str,
    at_ms: int | None,
    choice: CollectionChoice,
    *,
    is_dry: bool,
) -> int:
    """Restore the documents and files that `choice` selects into the live database `name`."""
    moment = _find_point_to_overwrite_from(archive, at_ms)
    async with connect() as client:
        restorer = SelectionRestore(client, name, choice, progress := Progress("records"), is_dry=is_dry)
        try:
            with progress:
                await restorer.run(archive, moment)
        finally:
            # What was written remains after an error.
            if rows := [(each, *(counts[key] for key in OUTCOMES)) for each, counts in restorer.counts.items()]:
                show(format_table(("COLLECTION", *map(str.upper, OUTCOMES)), rows))
    total, time = sum(restorer.counts.values(), Counter[str]()), format_time(moment.time_ms)
    if total.total() == total["others"]:
        raise CommandFailed(f"nothing in the backup matches at {time}: check the selection, or try an earlier --at")
    show("dry run: nothing was written" if is_dry else f"{name}: restored as {archive.database} was at {time}")
    if total["failed"]:
        raise CommandFailed(f"{total['failed']} failed: remove the causes above, and run the command again")
    return 0


def _restore_documents(
    connect: ClientFactory, archive: BackupArchive, at_ms: int | None, only: Sequence[str], migrations: MigrationGuard
) -> int:
    """Restore individual documents into the live database."""
    moment = _find_point_to_overwrite_from(archive, at_ms)
    with Progress("records") as progress:
        found = asyncio.run(find_named_documents(archive, moment, progress, only, migrations))
    missing = [name for name, record in found.items() if record is None]
    if missing:
        raise CommandFailed(
            f"the backup does not have {', '.join(missing)} at this moment: nothing was written",
            """an id that is not text, such as an ObjectId, must be JSON: --only 'orders/{"$oid": "65f0..."}'""",
        )
    written: list[str] = []

    async def write() -> None:
        async with connect() as client:
            await migrations.check(client.database(archive.database))
            await check_restorable(client, archive, moment, [*filter(None, found.values())])
            for name, record in found.items():
                assert record is not None, name
                try:
                    await restore_document(client, archive.database, record)
                except (RaftdocError, asyncio.CancelledError, KeyboardInterrupt) as error:
                    if not isinstance(error, RaftdocError) or error.outcome != "not_applied":
                        print_error(f"{name} may have been written: its request was in flight")
                    raise
                written.append(name)

    try:
        asyncio.run(write())
    finally:
        # Report the documents that were written. They remain even if a later one is rejected.
        if written:
            show(f"{archive.database}: {', '.join(written)} as in the backup", flush=True)
    return 0
