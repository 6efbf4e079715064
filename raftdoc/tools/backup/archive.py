"""The backups of a database in a target, and the points in time that they can restore.

What can be restored is derived from the files that exist: a full backup, followed by incremental backups. A backup with
missing files cannot be used, and is reported.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import repeat
from typing import Final, NamedTuple

import zstandard

from raftdoc.database.backups.options import SECOND_MS
from raftdoc.tools.backup.chains import (
    BackupChain,
    RestorePoint,
    build_chains,
    describe_writer_conflicts,
    find_chain_to,
    find_closest_restore_point,
    find_manual_restore_point,
    newest_chain,
    restore_point_in_chain,
    restore_point_of_backup,
)
from raftdoc.tools.backup.layouts import PRIMARY_SHARD, qualify_shard_name, spans_layouts
from raftdoc.tools.backup.manifest import (
    BACKUP_NAME_PATTERN,
    MANIFEST_FILE,
    ArchiveError,
    CollectionInterner,
    CorruptFile,
    DecryptionFailed,
    EncryptionKeyError,
    EncryptionKeyMissing,
    FileUnavailable,
    Manifest,
    StoredFile,
    format_time,
    parse_manifest,
)
from raftdoc.tools.backup.records import Record, parse_record
from raftdoc.tools.backup.target import Target
from raftdoc.tools.backup.writer import time_prefix

CLOCK_SKEW_TOLERANCE_MS: Final = 3600 * SECOND_MS
"""The tolerance for clock skew. A backup is named by its writer's clock, which may be ahead or behind."""
PARENT_FOLDER_HINT: Final = "If this is the folder of one database, name the folder above it"
UNPACKED_BYTES_MAX: Final = 128 << 20
"""The limit on a file's uncompressed size. Release 0.5.0 filled a file to 64 MiB, and its last record exceeds that."""
READER_THREADS: Final = 16
PREFETCH_FILES_MAX: Final = 8
PREFETCH_BYTES_MAX: Final = 1 << 20
"""Prefetching stops once this many compressed bytes are pending, so the last file may exceed the limit.

A file may be ten times as large in memory.
"""


class BackupContentMismatch(ArchiveError):
    """The files of a backup do not contain what its manifest says. A listing cannot detect this."""

    def __init__(self, message: str, backup: Manifest) -> None:
        super().__init__(message)
        self.backup = backup


class BackupListing(NamedTuple):
    """The backups of one database in a target, and the problems found with them."""

    chains: list[BackupChain]
    """The chains that can be restored, oldest first."""
    faults: list[str]
    """Messages that say what cannot be restored, and why."""
    backups: list[Manifest]
    """All complete backups, sorted by name."""
    loose: list[Manifest]
    """The complete backups that no chain leads to."""
    broken: list[str]
    """The names of the backups that are corrupt, or lack a file."""
    unusable: dict[str, str]
    """Maps the name of each backup that cannot be used for a restore to the reason."""
    files: dict[str, int]
    """The size of each file, keyed by name."""
    locked: str | None
    """The error message if a backup is encrypted and no key was given, otherwise None."""
    withheld: list[str]
    """The names of the backups whose manifest the destination failed to return. A retry may succeed."""

    @property
    def unreadable_names(self) -> set[str]:
        """The names of the backups whose manifest could not be read. These backups may still be intact."""
        return self.unusable.keys() - {backup.name for backup in self.loose} - set(self.broken)

    @property
    def unfinished_warning(self) -> str | None:
        """A warning if the newest backup has no manifest, otherwise None.

        The files do not show whether the manifest was lost or never written.
        """
        folders = {name.rpartition("/")[0] for name in self.files}
        last = max(
            [folder for folder in folders if BACKUP_NAME_PATTERN.fullmatch(folder.partition("/")[2])], default=None
        )
        if last is None or f"{last}/{MANIFEST_FILE}" in self.files:
            return None
        return (
            f"the newest backup, {last}, has no {MANIFEST_FILE} and does not count. It is still being written, or was "
            "interrupted. If this destination is a copy, check that the copy is complete"
        )

    def backups_by_end_time(self, chain: BackupChain) -> list[Manifest]:
        """Return a chain's backups and the manual backups that it bypasses, in the order in which they ended."""
        base = chain.last_backup.base_name
        manual = [each for each in self.backups if each.is_manual and each.base == base]
        found = {each.name: each for each in (*chain.backups, *manual) if each.name not in self.unusable}
        return sorted(found.values(), key=lambda each: (each.progress, each.until_ms))

    def rebuild_restore_point(
        self, base: str, positions: dict[str, int], time_ms: int, at_ms: int | None
    ) -> RestorePoint | None:
        """Rebuild a restore point that `BackupArchive.find_restore_point(at_ms)` returned earlier.

        Return None if the listed backups no longer lead to it.
        """
        for each in reversed(self.backups):
            if (each.base_name, each.positions, each.until_ms) == (base, positions, time_ms):
                return restore_point_of_backup(self.backups, each)
        chain = find_chain_to(self.backups, base, positions)
        return (
            None
            if chain is None
            else RestorePoint(chain, time_ms, positions, None if PRIMARY_SHARD in positions else at_ms)
        )

    def describe_closer_unusable(self, moment: RestorePoint, time_ms: int) -> str | None:
        """Return why a backup is unusable, if it may be closer to `time_ms` than the restore point `moment`."""
        first, last = (
            min(moment.chain.backups[0].name, time_prefix(time_ms - CLOCK_SKEW_TOLERANCE_MS)),
            time_prefix(time_ms + CLOCK_SKEW_TOLERANCE_MS),
        )
        reasons = (reason for name, reason in reversed(self.unusable.items()) if first < name < last)
        is_exact = moment.end_of is not None and moment.time_ms == time_ms
        return None if is_exact else next(reasons, None)

    def describe_later_unusable(self, chain: BackupChain) -> str | None:
        """Return why a backup that is later than `chain` is unusable, or None if there is no such backup."""
        end = chain.backups[-1]
        # A backup without changes is left out of the chain if it ends in the same second, but it still confirms the
        # chain's end.
        alike = [each for each in self.backups if (each.base_name, each.positions) == (end.base_name, end.positions)]
        last = max([each.name for each in (end, *alike)])
        # Names depend on the writers' clocks, so also compare the positions of the manifests that can be read.
        further = {each.name for each in self.loose if each.is_further_than(end)}
        return next((reason for name, reason in self.unusable.items() if name > last or name in further), None)

    def find_larger_earlier_chain(self, chain: BackupChain) -> BackupChain | None:
        """Return the newest chain that ended before `chain` began, if it had more documents; otherwise None.

        That chain may belong to an earlier database with the same name.

        Chains that lead up to `chain` count as part of it, because a schedule starts a new chain each week.
        """
        first = chain
        for each in reversed(self.chains):
            if each.is_continued_by(first):
                first = each
        # Use the rank, because an earlier history may have end times from clocks that were ahead.
        ended = [
            each
            for each in self.chains
            if each.last_backup.ranked_until_ms < max(first.from_ms, chain.last_backup.rank_ms)
        ]
        if not ended:
            return None
        before = newest_chain(ended)
        return before if before.document_count > chain.document_count else None


class BackupArchive:
    """The backups of one database."""

    def __init__(self, target: Target, database: str) -> None:
        self.target = target
        self.database = database

    @property
    def no_backup_message(self) -> str:
        """The error message for a destination that has no backup of the database."""
        text = f"there is no backup of {self.database} in {self.target}"
        is_named_alike = str(self.target).rstrip("/").rpartition("/")[2] == self.database
        return f"{text}. {PARENT_FOLDER_HINT}" if is_named_alike else text

    def read_listing(self) -> BackupListing:
        """List the backups in the target, and work out which of them can be used.

        Raises:
            OSError: the destination cannot be listed.
        """
        files = self.target.files(f"{self.database}/")
        names = [name for name in files if _is_manifest(name.removeprefix(f"{self.database}/"))]
        with ThreadPoolExecutor(READER_THREADS) as readers:
            # Read concurrently: an object store takes about 30 ms per request, and there may be hundreds of manifests.
            read = list(readers.map(self._read_manifest, names, repeat(CollectionInterner())))
        by_name = {name.split("/")[-2]: found for name, found in zip(names, read, strict=True)}
        unusable = {name: str(found) for name, found in by_name.items() if isinstance(found, ArchiveError)}
        broken = [name for name, found in by_name.items() if isinstance(found, CorruptFile)]
        backups = []
        for folder, backup in by_name.items():
            if not isinstance(backup, Manifest):
                continue
            if folder != backup.name:
                # The folder was copied or renamed. A backup's files are read and deleted only under its original name.
                if backup.name not in by_name:
                    unusable[backup.name] = (
                        f"{self.database}/{folder} has the backup {backup.name}: give the folder that name, or move it "
                        "out of here"
                    )
                    broken.append(backup.name)
                continue
            missing = self._find_missing_file(backup, files)
            if missing is not None:
                # List the backup again, because it may have been written while the destination was being listed.
                missing = self._find_missing_file(backup, self.target.files(f"{self.database}/{backup.name}/"))
            if missing is None:
                backups.append(backup)
            else:
                unusable[backup.name] = f"{self._path(backup, missing)} is missing, or has another size"
                broken.append(backup.name)
        chains, loose = build_chains(backups)
        if unusable or loose:
            # These backups may have been merged or pruned while the destination was being listed, so list it again.
            now = self.target.files(f"{self.database}/")
            gone = {name for name in by_name if f"{self.database}/{name}/{MANIFEST_FILE}" not in now}
            unusable = {name: reason for name, reason in unusable.items() if name not in gone}
            broken = [name for name in broken if name not in gone]
            # Safety: a network share that is briefly unavailable looks the same as a deletion. What was read until then
            # is incomplete, so drop those backups too.
            backups = [backup for backup in backups if backup.name not in gone]
            chains, loose = build_chains(backups)
        if loose:
            more = f", nor can {len(loose) - 1} others" if len(loose) > 1 else ""
            has_base = any(backup.name == loose[0].base for backup in backups)
            before = "what comes before it" if has_base else f"its base {loose[0].base}"
            state = "may be a backup that cannot be read" if unusable.keys() - set(broken) else "is missing"
            reason = f"{self.database}/{loose[0].name} cannot be used{more}: {before} {state}"
            unusable |= {backup.name: reason for backup in loose}
        shared = _merge_error_messages(dict(zip(names, read, strict=True)))
        faults = [*dict.fromkeys(shared.get(reason, reason) for reason in unusable.values())]
        faults += [f"{self.database}: {fault}" for fault in describe_writer_conflicts(chains)]
        locked = next((str(found) for found in read if isinstance(found, EncryptionKeyMissing)), None)
        withheld = [name for name in unusable if type(by_name.get(name)) is FileUnavailable]
        return BackupListing(chains, faults, backups, loose, broken, unusable, files, locked, withheld)

    def find_chain_to_continue(self) -> tuple[BackupChain | None, BackupListing]:
        """Return the chain that the next backup should continue, or None, together with the listing.

        Raises:
            Locked: the existing backups are encrypted, and the next backup would not be.
        """
        found = self.read_listing()
        if found.locked is not None:
            raise EncryptionKeyMissing(f"{found.locked}, or write backups without a key elsewhere")
        chain = newest_chain(found.chains) if found.chains else None
        if (
            chain is not None
            and chain.last_backup.cuts
            and found.unreadable_names
            and found.describe_later_unusable(chain) is not None
        ):
            # Safety: start a new chain. Continuing this one would supersede the unreadable backups after it, and lose
            # their consistent snapshots.
            return None, found
        return chain, found

    def has_chain(self, chain: BackupChain) -> bool:
        """Return whether the backups at both ends of a chain are still there.

        Raises:
            OSError: the destination cannot be read.
        """
        try:
            for backup in {chain.backups[0].name, chain.backups[-1].name}:
                self.target.read(f"{self.database}/{backup}/{MANIFEST_FILE}")
        except FileNotFoundError:
            return False
        return True

    def extend_chain(self, chain: BackupChain) -> BackupChain:
        """Return `chain`, extended with the complete backups that other writers have appended to it.

        Raises:
            OSError: the destination cannot be listed.
        """
        folder = f"{self.database}/"
        files, last = self.target.files(folder), f"{folder}{chain.last_backup.name}/{MANIFEST_FILE}"
        later = [name for name in files if name > last and _is_manifest(name.removeprefix(folder))]
        for backup in map(self._read_manifest, later, repeat(CollectionInterner())):
            if isinstance(backup, Manifest) and self._find_missing_file(backup, files) is None:
                follows = (backup.base, backup.start_positions) == (
                    chain.last_backup.base_name,
                    chain.last_backup.positions,
                )
                if follows and backup.until_ms > chain.until_ms:
                    chain = BackupChain((*chain.backups, backup))
        return chain

    def _find_missing_file(self, backup: Manifest, files: dict[str, int]) -> StoredFile | None:
        """Return a file of a backup that is missing from `files` or has the wrong size, or None."""
        return next((file for file in backup.files if files.get(self._path(backup, file)) != file.byte_count), None)

    def _read_manifest(self, name: str, shared: CollectionInterner) -> Manifest | ArchiveError:
        """Read a manifest. Return the error instead of raising it."""
        try:
            backup = parse_manifest(name, self.target.read(name))
        except ArchiveError as fault:
            return fault
        except DecryptionFailed as error:
            # The backup may be encrypted with another key.
            if BACKUP_NAME_PATTERN.fullmatch(name.split("/")[-2]):
                return EncryptionKeyError(str(error))
            return EncryptionKeyError(
                f"{error}. If its folder was renamed or copied, give it its first name, or move it out of here"
            )
        except OSError as error:
            return FileUnavailable(f"{name} cannot be read: {error.strerror or error}")
        return backup._replace(collections=shared.intern(backup.collections))

    def delete(self, backup: Manifest) -> None:
        """Delete a backup, starting with its manifest, so that a partly deleted backup is ignored."""
        self.target.delete(f"{self.database}/{backup.name}/{MANIFEST_FILE}")
        for file in backup.files:
            self.target.delete(self._path(backup, file))

    def find_restore_point(self, time_ms: int | None, listing: BackupListing | None = None) -> RestorePoint:
        """Return the restore point for a time, or the latest one if `time_ms` is None.

        A caller that warns about unusable backups should pass its `listing`, because a new listing may read different
        manifests.

        Raises:
            ArchiveError: no backup covers the time, or the last backup is unusable. The message names the nearest
                time that can be restored.
        """
        listing = listing or self.read_listing()
        chains = listing.chains
        if not chains and listing.faults:
            raise ArchiveError(f"none of the backups of {self.database} can be used: {listing.faults[0]}")
        if not chains:
            raise ArchiveError(self.no_backup_message)
        last = newest_chain(chains)
        # Safety: an encrypted backup cannot be read after its folder was renamed, and the new name does not show its
        # age. So it may be the newest.
        renamed = (
            listing.unusable[name]
            for name in sorted(listing.unreadable_names)
            if not BACKUP_NAME_PATTERN.fullmatch(name)
        )
        lost = listing.describe_later_unusable(last) or next(renamed, None)
        if time_ms is None:
            if lost is None:
                return restore_point_in_chain(last, None)
            moment = format_time(last.until_ms)
            raise ArchiveError(f"{lost}. It may have later changes than all others: without them, use --at {moment}")
        covering = [chain for chain in chains if chain.from_ms <= time_ms <= chain.until_ms]
        # Prefer chains whose base is at least a second older. A base's time is only as exact as its writer's clock,
        # whereas changes have their own timestamps.
        exact = [chain for chain in covering if time_ms - chain.from_ms >= SECOND_MS]
        nearest = find_closest_restore_point(chains, newest_chain(exact or covering), time_ms) if covering else None
        if found := find_manual_restore_point(listing.backups, time_ms, nearest) or nearest:
            return found
        moments = [moment for chain in chains for moment in (chain.from_ms, chain.until_ms)]
        near = min(moments, key=lambda moment: abs(moment - time_ms))
        if listing.unreadable_names:
            raise ArchiveError(
                f"{listing.unusable[min(listing.unreadable_names)]}. "
                f"The moment {format_time(time_ms)} may need such a backup; "
                f"the nearest without it is {format_time(near)}"
            )
        end = ""
        if time_ms > max(moments):
            end = f": {lost}" if lost else ", where the last one ends: later changes, if there were any, are in none"
        elif near > time_ms > min(moments):
            # Also name the earlier time, which is the one that an operator needs after an accident.
            end = f", and the last earlier one is {format_time(max(each for each in moments if each < time_ms))}"
        raise ArchiveError(
            f"no backup of {self.database} has the moment {format_time(time_ms)}; "
            f"the nearest is {format_time(near)}{end}"
        )

    def last_time_restorable_without(self, backup: Manifest, listing: BackupListing) -> int | None:
        """Return the last time before `backup` that can be restored without it, or None if there is none."""
        times = {each.until_ms for chain in listing.chains for each in listing.backups_by_end_time(chain)}
        # In an unsharded database, restoring to the end of one backup can need the next backup, which may have changes
        # from the same millisecond.
        if any(chain.from_ms < backup.from_ms <= chain.until_ms for chain in listing.chains):
            times.add(backup.from_ms - 1)
        for time_ms in sorted((each_ms for each_ms in times if each_ms <= backup.from_ms), reverse=True):
            # With wrong clocks, no chain may cover the end of a backup.
            with suppress(ArchiveError):
                if backup not in self.find_restore_point(time_ms, listing).chain.backups:
                    return time_ms
        return None

    def read_newest_first(self, moment: RestorePoint) -> Iterator[tuple[Manifest, StoredFile, Iterator[Record]]]:
        """Yield each file with its records, all in reverse order, starting at a restore point.

        Raises:
            ArchiveError: a file is corrupt.
        """
        files = [(backup, file) for backup in reversed(moment.chain.backups) for file in reversed(backup.files)]
        for (backup, file), lines in zip(files, self._read_ahead(files), strict=True):
            yield (
                backup,
                file,
                _records_in_restore_point(self._parse_records(backup, file, reversed(lines)), backup, moment),
            )

    def read_records(
        self, chain: BackupChain, until: RestorePoint | None = None
    ) -> Iterator[tuple[Manifest, Iterator[Record]]]:
        """Yield each backup of a chain with its records, optionally only up to the restore point `until`.

        Raises:
            ArchiveError: a file is damaged.
        """
        for backup in chain.backups:
            records = self._read_backup_records(backup)
            yield backup, records if until is None else _records_in_restore_point(records, backup, until)

    def _read_backup_records(self, backup: Manifest) -> Iterator[Record]:
        files = [(backup, file) for file in backup.files]
        for (_, file), lines in zip(files, self._read_ahead(files), strict=True):
            yield from self._parse_records(backup, file, lines)

    def _parse_records(self, backup: Manifest, file: StoredFile, lines: Iterable[bytes]) -> Iterator[Record]:
        shards, layout, is_after_split = backup.layout_positions, backup.layout, spans_layouts(backup.positions)
        try:
            for record in map(parse_record, lines):
                if record.shard not in shards:
                    raise ValueError(f"the backup has no shard {record.shard[:30]!r}")
                yield record._replace(shard=qualify_shard_name(layout, record.shard)) if is_after_split else record
        except (ValueError, KeyError) as error:
            raise BackupContentMismatch(f"{self._path(backup, file)} holds no record: {error}", backup) from None

    def _read_ahead(self, files: Sequence[tuple[Manifest, StoredFile]]) -> Iterator[Sequence[bytes]]:
        """Yield the lines of each file, while threads prefetch the next files, which stay compressed until needed."""
        begun = deque[Future[bytes]]()
        with ThreadPoolExecutor(PREFETCH_FILES_MAX) as readers:
            for number, file in enumerate(files, 1):
                data = begun.popleft().result() if begun else self._read_file(*file)
                while (next_number := number + len(begun)) < len(files) and len(begun) < PREFETCH_FILES_MAX:
                    if sum([each.byte_count for _, each in files[number:next_number]]) >= PREFETCH_BYTES_MAX:
                        break
                    begun.append(readers.submit(self._read_file, *files[next_number]))
                yield self._unpack(*file, data)

    def _read_file(self, backup: Manifest, file: StoredFile) -> bytes:
        name = self._path(backup, file)
        try:
            data = self.target.read(name)
        except DecryptionFailed:
            raise BackupContentMismatch(
                f"{name} is damaged: the key of its manifest does not open it", backup
            ) from None
        except OSError as error:
            fault = ArchiveError if isinstance(error, FileNotFoundError) else FileUnavailable
            raise fault(f"{name} cannot be read: {error.strerror or error}") from None
        if hashlib.sha256(data).hexdigest() != file.sha256:
            raise BackupContentMismatch(f"{name} is damaged: its checksum does not fit", backup)
        return data

    def _unpack(self, backup: Manifest, file: StoredFile, data: bytes) -> Sequence[bytes]:
        name = self._path(backup, file)
        try:
            # If the file declares a size, zstandard allocates that much and ignores `max_output_size`.
            if zstandard.frame_content_size(data) > UNPACKED_BYTES_MAX:
                raise BackupContentMismatch(
                    f"{name} is damaged: it names a size of more than {UNPACKED_BYTES_MAX} bytes", backup
                )
            return zstandard.ZstdDecompressor().decompress(data, max_output_size=UNPACKED_BYTES_MAX).splitlines()
        except zstandard.ZstdError as error:
            raise BackupContentMismatch(f"{name} is damaged: {error}", backup) from None

    def _path(self, backup: Manifest, file: StoredFile) -> str:
        return f"{self.database}/{backup.name}/{file.name}"


def _merge_error_messages(manifests: dict[str, Manifest | ArchiveError]) -> dict[str, str]:
    """Map each fault message to one combined message for all faults with its cause, such as a missing key."""
    # If the key decrypts another manifest, an unreadable one may be corrupt, and must be reported individually.
    kinds = (
        (EncryptionKeyMissing,)
        if any(isinstance(each, Manifest) for each in manifests.values())
        else (EncryptionKeyMissing, FileUnavailable)
    )
    by_cause: dict[str, list[str]] = {}
    for name, found in manifests.items():
        if isinstance(found, kinds):
            by_cause.setdefault(str(found).removeprefix(name), []).append(str(found))
    groups = [group for group in by_cause.values() if len(group) > 1]
    return {fault: f"{group[0]} ({len(group)} backups are like this)" for group in groups for fault in group}


def _records_in_restore_point(records: Iterable[Record], backup: Manifest, until: RestorePoint) -> Iterator[Record]:
    """Yield the records of a backup that are included in the restore point `until`."""
    return (record for record in records if until.includes(record, backup))


def _is_manifest(name: str) -> bool:
    """Return whether a path within a database's folder is a manifest.

    Manifests at a deeper level belong to another destination that is nested in this one.
    """
    return name.partition("/")[2] == MANIFEST_FILE


def list_backed_up_databases(target: Target) -> list[str]:
    """Return the names of the databases that have backups in a target."""
    names = [name.partition("/") for name in target.files("")]
    return sorted({database for database, _, rest in names if _is_manifest(rest)})
