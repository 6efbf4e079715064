"""Lists, shows, verifies and prunes backups by hand. None of this needs a cluster.

The public functions print what they have found, and return the exit code.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress

from raftdoc.tools.backup.archive import BackupArchive, BackupContentMismatch, BackupListing
from raftdoc.tools.backup.chains import BackupChain, newest_chain
from raftdoc.tools.backup.compaction import estimate_now_ms, prune
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.manifest import ArchiveError, FileUnavailable, Manifest, format_time
from raftdoc.tools.console import EXIT_FAILURE, CommandFailed, format_count, format_table, print_error, show


def suggest_restore_workarounds(archive: BackupArchive, listing: BackupListing, damaged: Manifest) -> list[str]:
    """Return hints on how to restore a state from before a damaged backup, if there is one."""
    ways, name = [], f"{archive.database}/{damaged.name}"
    time_ms = archive.last_time_restorable_without(damaged, listing)
    if time_ms is not None:
        ways.append(f"to restore an earlier moment that does not need {name}, use --at {format_time(time_ms)}")
    base = next((each for each in listing.backups if each.name == damaged.base), None)
    if base is not None and (time_ms is None or time_ms < base.until_ms):
        ways.append(f"to restore the moment {format_time(base.until_ms)}, first move {name} out of {archive.target}")
    return ways


def list_backups(archives: Iterable[BackupArchive]) -> int:
    """Print the range of time that each chain can restore."""
    rows, faults = [], []
    for archive in archives:
        listing = _require_listing(archive)
        faults += listing.faults
        for chain in listing.chains:
            byte_count = sum(backup.byte_count for backup in chain.backups)
            moments = format_time(chain.from_ms), format_time(chain.until_ms)
            rows.append((archive.database, *moments, len(chain.backups), byte_count))
    show(format_table(("database", "from", "until", "backups", "bytes"), rows))
    print_error(*faults)
    return EXIT_FAILURE if faults else 0


def show_backups(archive: BackupArchive) -> int:
    """Print each backup of a database, and the collections at the end of the last one."""
    listing = _require_listing(archive)
    chains, faults = listing.chains, listing.faults
    if not chains:
        print_error(*faults)
        return EXIT_FAILURE
    rows = [
        (
            backup.name,
            "all documents" if backup.base is None else "what has changed",
            format_time(backup.until_ms),
            backup.byte_count,
            "yes" if backup.is_manual else "",
        )
        for chain in chains
        for backup in listing.backups_by_end_time(chain)
    ]
    show(format_table(("backup", "has", "until", "bytes", "manual"), rows))
    collections = [
        (one.name, one.document_count, one.document_bytes, ", ".join(index["name"] for index in one.indexes))
        for one in newest_chain(chains).backups[-1].collections
    ]
    show("\nat the end of the last one:\n" + format_table(("collection", "documents", "bytes", "indexes"), collections))
    print_error(*faults)
    return EXIT_FAILURE if faults else 0


def verify_backups(archives: Iterable[BackupArchive]) -> int:
    """Verify every chain. A failure in one chain does not stop the others from being verified."""
    faults = []
    for archive in archives:
        listing = _require_listing(archive)
        faults += listing.faults
        for chain in listing.chains:
            moments = f"from {format_time(chain.from_ms)} to {format_time(chain.until_ms)}"
            try:
                verify_chain(archive, chain)
            except FileUnavailable as error:
                faults.append(f"{error}: the backups {moments} are not verified; try again when the file can be read")
                continue
            except BackupContentMismatch as error:
                verdict = "bring nothing back as it was" if error.backup.base is None else "are whole only before it"
                faults += [
                    f"{error}: the backups {moments} {verdict}",
                    *suggest_restore_workarounds(archive, listing, error.backup),
                ]
                continue
            except ArchiveError as error:
                # Verify the other chains too: they may be all that is left.
                faults.append(f"{error}: the backups {moments} {_describe_failed_chain(archive, chain)}")
                continue
            show(f"{archive.database}: {format_count(len(chain.backups), 'backup')} verified, {moments}", flush=True)
    print_error(*faults)
    return EXIT_FAILURE if faults else 0


def _describe_failed_chain(archive: BackupArchive, chain: BackupChain) -> str:
    """Return the end of the error message for a chain that has failed verification."""
    with suppress(OSError):
        if not archive.has_chain(chain):
            # A network share that has gone away looks the same, so this does not count as a success.
            return "disappeared while they were read: if a prune or a schedule has deleted them, verify again"
    return "bring nothing back as it was"


def prune_backups(archive: BackupArchive, keep_ms: int) -> int:
    """Delete the backups that are not needed for the last `keep_ms`, if the newest chain passes verification."""
    listing = archive.read_listing()
    try:
        # Safety: a listing does not reveal corruption within a file, and the backups to be deleted may be the only good
        # ones.
        if listing.chains:
            verify_chain(archive, newest_chain(listing.chains))
    except ArchiveError as error:
        helps = (
            "try again when the file can be read" if isinstance(error, FileUnavailable) else "run `create --full` first"
        )
        raise CommandFailed(
            *listing.faults, f"{error}. The newest backups are not verified, so nothing was deleted: {helps}"
        ) from None
    count = prune(archive, listing, estimate_now_ms(listing.backups, time.time_ns() // 1_000_000, keep_ms), keep_ms)
    print_error(*listing.faults)
    show(f"{archive.database}: {format_count(count, 'backup')} deleted")
    if not listing.chains:
        unusable = f"there is no backup of {archive.database} in {archive.target} that can be used"
        raise CommandFailed(unusable if listing.faults else archive.no_backup_message)
    return 0


def _require_listing(archive: BackupArchive) -> BackupListing:
    """Return the listing of an archive. Having no backup at all counts as a fault."""
    listing = archive.read_listing()
    if unfinished := listing.unfinished_warning:
        print_error(unfinished)
    if not listing.chains and not listing.faults:
        return listing._replace(faults=[archive.no_backup_message])
    return listing
