"""Backs up one database continuously: writes its changes, verifies the backups, and prunes old ones."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import RaftdocError
from raftdoc.database.backups.options import BackupStatus, ScheduleSettings
from raftdoc.telemetry.reasons import describe_failure
from raftdoc.tools.backup.access import store_access
from raftdoc.tools.backup.archive import BackupArchive, BackupListing
from raftdoc.tools.backup.chains import BackupChain, newest_chain
from raftdoc.tools.backup.compaction import estimate_now_ms, find_mergeable_runs, merge_backups, prune
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.manifest import MANIFEST_FILE, ArchiveError, FileUnavailable, Manifest
from raftdoc.tools.backup.new_database import DocumentFault, NewDatabase, name_with
from raftdoc.tools.backup.restore import restore
from raftdoc.tools.backup.take import CHANGES_LOST_CODES, QUIET_MS, REPLACED, BackupReader
from raftdoc.tools.backup.writer import time_in
from raftdoc.tools.progress import Progress

INCREMENTAL_TASK: Final = "backup"
FULL_BACKUP_TASK: Final = "full backup"
MERGE_TASK: Final = "merging of short backups"
VERIFY_TASK: Final = "verification"
DRILL_TASK: Final = "restore drill"
POLL_S: Final = 1.0
BACKUP_RETRY_S: Final = 60.0
"""A failed backup is retried after this time, even if the next one is due much later."""
TASK_RETRY_MS: Final = 10 * 60 * 1000
FREQUENT_SCHEDULE_MS: Final = 60 * 1000
"""A schedule that writes at least this often has too many files to list before each backup."""
DRILL_SUFFIX: Final = ".drill"
EMPTY_STATUS: Final = BackupStatus()


class ContinuousBackup:
    """Keeps writing incremental backups, even while a full backup or a verification is running."""

    def __init__(
        self,
        client: AsyncClient,
        archive: BackupArchive,
        schedule: ScheduleSettings,
        status: BackupStatus = EMPTY_STATUS,
        tell: Callable[[BackupStatus], None] = lambda _: None,
        access: Callable[[], dict[str, Any] | None] = lambda: None,
        *,
        since_ms: int = 0,
    ) -> None:
        """Set up the backups. `status` is the last known status, and `tell` is called with each new one.

        `access` returns the cluster's users, roles, tokens and schedules, which are stored beside the backups.
        `since_ms` is when the schedule started writing to this destination.
        """
        self._client = client
        self._archive = archive
        self._schedule = schedule
        self._spared_ms = since_ms if schedule.spares_earlier else 0
        self._status = status._replace(fault=None)
        self._owes_proof = f"{VERIFY_TASK}: " in (status.fault or "")
        """True if the previous writer or a drill found a problem, so the next verification must run without delay."""
        self._tell = tell
        self._access = access
        self._stored_access: dict[str, Any] | None = None
        """The access state known to be stored in the destination.

        None forces a check of the destination, because a file can be lost even though the users have not changed.
        """
        self._faults: dict[str, str] = {}
        """The last error message of each kind of task."""
        self._tried_ms: dict[str, int] = {}
        """When each kind of long-running task was last started."""
        self._chain: BackupChain | None = None
        """The chain that the next backup continues, or None if the archive must be listed first."""
        self._is_in_doubt = False
        """True if the destination has lost files, so the next backup must look for a usable one to follow."""
        self._is_overtaken = False
        """True if an unusable backup may be later than the end of the chain.

        A restore then refuses to treat the end of the chain as the latest state. The next backup resolves this, so it
        is written even if nothing has changed.
        """
        self._withheld_ms: int | None = None
        """Since when every attempt has failed to read a manifest that the next backup may have to follow."""
        self._damaged: str | None = None
        """The name of the base whose chain failed verification."""
        self._first_damaged: str | None = None
        """The first base that failed verification since the last successful verification."""
        self._next: asyncio.Task[Manifest] | None = None
        """The task that writes the next full backup."""
        self._read_s = 0.0
        """When a manifest or a record was last read, by the monotonic clock."""
        self._has_begun = asyncio.Event()
        """Set once there is a backup to verify."""

    async def run(self) -> None:
        """Run until cancelled. A failure is reported, and the work is retried."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._run_verification_loop())
                while True:
                    started_s = time.monotonic()
                    with self._report_errors(INCREMENTAL_TASK):
                        await self._write_next_backup()
                        self._has_begun.set()
                    # Time spent waiting for an unresponsive cluster or destination does not count as work.
                    worked_s = max(0.0, self._read_s - started_s)
                    with self._report_errors("backup of users"):
                        await self._store_access()
                    least_s, every_s = 0.0, self._schedule.every_ms / 1000
                    if INCREMENTAL_TASK in self._faults:
                        # The failed attempt may have read all documents. Sleep at least as long, so that such attempts
                        # use at most half of the time.
                        least_s, every_s = worked_s, min(every_s, BACKUP_RETRY_S)
                    await asyncio.sleep(max(least_s, every_s - (time.monotonic() - started_s)))
        finally:
            await self._cancel_next_full_backup()

    # Writing ----------------------------------------------------------------------------------------

    async def _write_next_backup(self) -> None:
        """Write the next backup: an incremental one if possible, otherwise a full one."""
        listing, withheld_ms, self._withheld_ms = None, self._withheld_ms, None
        try:
            chain, self._chain = self._chain, None
            if chain is None or self._is_in_doubt or not await asyncio.to_thread(self._archive.has_chain, chain):
                # List the destination again. If it is gone or empty, it must not count as a backup, even while the
                # database is not changing.
                self._is_in_doubt = False
                chain, listing = await asyncio.to_thread(self._archive.find_chain_to_continue)
                self._on_read_progress()
                # A crash report may have overwritten the error that the previous writer had found.
                self._owes_proof |= bool(listing.faults) and not self._has_begun.is_set()
                if chain is None:
                    await self._check_destination(was_empty=not listing.files)
                    self._check_unreadable_manifests(listing, withheld_ms)
                self._is_overtaken = chain is not None and listing.describe_later_unusable(chain) is not None
                verified = self._status.verified_name
                # Reset the verification status if the verified backup is not here: the previous writer may have used
                # its own local folder. Without a chain, there is nothing to verify yet.
                if chain and verified and f"{self._archive.database}/{verified}/{MANIFEST_FILE}" not in listing.files:
                    self._update_status(verified_until_ms=None, verified_ms=None, verified_name=None)
            elif self._schedule.every_ms > FREQUENT_SCHEDULE_MS:
                # Continue from any manual backups. Otherwise the next backup would store their changes again, which can
                # be large.
                chain = await asyncio.to_thread(self._archive.extend_chain, chain)
            self._chain = await self._continue_chain(chain)
        except RaftdocError as error:
            if error.code not in CHANGES_LOST_CODES:
                raise
            if listing is not None:
                self._check_unreadable_manifests(listing, withheld_ms)
            # A full backup that is already running belongs to the history that has ended.
            await self._cancel_next_full_backup()
            self._chain = BackupChain((await self._take_full_backup(),))
            self._update_status(until_ms=self._chain.until_ms)

    async def _cancel_next_full_backup(self) -> None:
        if self._next is not None:
            task, self._next = self._next, None
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _check_unreadable_manifests(self, listing: BackupListing, since_ms: int | None) -> None:
        """Raise FileUnavailable if the destination fails to return a manifest that may be the newest one.

        After TASK_RETRY_MS of such failures, stop raising, so that backups can continue.

        Safety: a store that is recovering may list its files before it can read them. If a full backup were started
        then, no backup would cover the time of the outage.
        """
        last = newest_chain(listing.chains).last_backup.name if listing.chains else ""
        # A chain continues while the next base is being written, so that base can have an earlier name than the chain's
        # end.
        bases = {backup.base for backup in listing.loose if backup.name > last}
        if name := max((name for name in listing.withheld if name > last or name in bases), default=""):
            now_ms = _now_ms()
            self._withheld_ms = now_ms if since_ms is None else since_ms
            if abs(now_ms - self._withheld_ms) < TASK_RETRY_MS:
                raise FileUnavailable(listing.unusable[name])

    async def _check_destination(self, *, was_empty: bool = False) -> None:
        """Raise ArchiveError if backups were written before, but the destination is empty or just was.

        Safety: this is what an unmounted network share looks like. New backups would go to this machine's local disk.
        And if the share came back during the full backup, no backup would cover the time since the last one.
        """
        target, database = self._archive.target, self._archive.database
        if self._status.until_ms is None:
            return
        if was_empty or not await asyncio.to_thread(target.files, f"{database}/"):
            raise ArchiveError(
                f"the backups of {database} are gone from {target}, so no new ones are written. If that is a share, "
                f"mount it again. To start over, run `raftdoc backup schedule {database} --off` and set the schedule "
                "again, or restart `raftdoc backup keep`"
            )

    async def _store_access(self) -> None:
        # Capture the state and the time together, because the users may change while a slow destination is being
        # checked.
        access, now_ms = self._access(), _now_ms()
        if access is not None and access is not self._stored_access:
            await self._check_destination()
            await asyncio.to_thread(store_access, self._archive.target, access, now_ms)
            self._stored_access = access

    async def _continue_chain(self, chain: BackupChain | None) -> BackupChain:
        if chain is None:
            chain = BackupChain((await self._take_full_backup(),))
            # The backups that were verified earlier are gone.
            self._update_status(until_ms=chain.until_ms, verified_until_ms=None, verified_ms=None, verified_name=None)
            return chain
        is_written = self._next is not None and self._next.done()
        if is_written and chain.backups[0].name == self._damaged:
            chain, is_written, self._is_overtaken = self._switch_to_new_base(chain), False, True
        now_ms = _now_ms()
        base_ms = self._schedule.base_ms
        if chain.backups[0].name == self._damaged:
            # Backups added to a damaged chain are useless, so start a new base soon. Only the first one starts
            # immediately, so that a destination that damages every base does not fill up with them.
            base_ms = 0 if self._damaged == self._first_damaged else min(base_ms, self._schedule.verify_ms)
        # A database's time stays ahead after its clocks were ahead. In that case use the base's name, which has its
        # writer's time.
        written_ms = chain.from_ms if chain.from_ms <= now_ms else time_in(chain.backups[0].name)
        if self._next is None and self._is_due(FULL_BACKUP_TASK, written_ms, base_ms):
            self._next = asyncio.create_task(self._take_full_backup())
        backup, until_ms = await self._take_incremental_backup(chain)
        if backup is not None:
            chain = BackupChain((*chain.backups, backup))
        if is_written:
            # Switch only after extending the old chain, which alone can restore the changes made before the new chain
            # begins.
            chain = self._switch_to_new_base(chain)
        self._update_status(until_ms=until_ms)
        return await self._merge_small_backups(chain, now_ms)

    def _switch_to_new_base(self, chain: BackupChain) -> BackupChain:
        """Return the chain that begins with the new full backup; the previous chain, if that backup failed."""
        task, self._next, backups = self._next, None, chain.backups
        assert task is not None
        with self._report_errors(FULL_BACKUP_TASK):
            backups = (task.result(),)
        return BackupChain(backups)

    async def _take_incremental_backup(self, chain: BackupChain) -> tuple[Manifest | None, int]:
        """Write a chain's next backup if one is needed. Return it or None, and the last time that is backed up."""
        reader = BackupReader(self._client, self._archive.database, self._on_read_progress)
        if not self._is_overtaken:
            return await reader.take_if_changed(self._archive.target, chain.backups[-1])
        backup = await reader.take(self._archive.target, chain.backups[-1])
        self._is_overtaken = False
        return backup, backup.until_ms

    async def _take_full_backup(self) -> Manifest:
        reader = partial(BackupReader, self._client, self._archive.database, self._on_read_progress)
        try:
            return await reader().take(self._archive.target, None)
        except RaftdocError as error:
            if error.code != REPLACED:
                raise
        # A shard split interrupted the scan. That is not a failure of the schedule, so try once more.
        return await reader().take(self._archive.target, None)

    def _on_read_progress(self, _count: int = 0) -> None:
        self._read_s = time.monotonic()

    async def _merge_small_backups(self, chain: BackupChain, now_ms: int) -> BackupChain:
        """Merge the small backups of each hour, as far as they can be read. Return the resulting chain."""
        backups = list(chain.backups)
        if self._is_due(MERGE_TASK, None, 0):
            with self._report_errors(MERGE_TASK):
                for run in find_mergeable_runs(chain, now_ms):
                    start = backups.index(run[0])
                    backups[start : start + len(run)] = [await asyncio.to_thread(merge_backups, self._archive, run)]
        return BackupChain(tuple(backups))

    # Verification -----------------------------------------------------------------------------------

    async def _run_verification_loop(self) -> None:
        await self._has_begun.wait()
        while True:
            if self._is_due(
                VERIFY_TASK, None if self._owes_proof else self._status.verified_ms, self._schedule.verify_ms
            ):
                self._owes_proof = False
                with self._report_errors(VERIFY_TASK):
                    await self._verify()
            if self._schedule.drill_ms and self._is_due(DRILL_TASK, self._status.drilled_ms, self._schedule.drill_ms):
                with self._report_errors(DRILL_TASK):
                    await self._run_restore_drill()
            await asyncio.sleep(POLL_S)

    def _is_due(self, what: str, last_ms: int | None, every_ms: int) -> bool:
        """Return whether a long-running task should start now. After a failure, it waits for TASK_RETRY_MS."""
        now_ms = _now_ms()
        pause_ms = TASK_RETRY_MS if what in self._faults else 0
        # Use the absolute difference: if the clock was ahead last time, the task must not wait for the clock to catch
        # up.
        is_time = last_ms is None or abs(now_ms - last_ms) >= every_ms
        if is_time and abs(now_ms - self._tried_ms.get(what, 0)) >= pause_ms:
            self._tried_ms[what] = now_ms
            return True
        return False

    async def _verify(self) -> None:
        """Verify the newest chain, and then prune old backups."""
        started_ms = _now_ms()
        self._stored_access = None
        listing = await asyncio.to_thread(self._archive.read_listing)
        self._is_in_doubt |= bool(listing.faults)
        # A store may fail briefly, so a file that it does not return counts as lost only on the second attempt.
        is_first_attempt = VERIFY_TASK not in self._faults
        if is_first_attempt and listing.unreadable_names:
            raise FileUnavailable(listing.unusable[min(listing.unreadable_names)])
        if not listing.chains:
            raise ArchiveError(next(iter(listing.faults), f"there is no backup left in {self._archive.target}"))
        chain = newest_chain(listing.chains)
        try:
            await asyncio.to_thread(verify_chain, self._archive, chain)
        except ArchiveError as fault:
            if not (is_first_attempt and isinstance(fault, FileUnavailable)):
                self._damaged = chain.backups[0].name
                self._first_damaged = self._first_damaged or self._damaged
            raise
        self._first_damaged = None
        # Safety: clear the mark only if this very chain passed. The writer may still be on another, damaged chain,
        # which one more backup would make the newest.
        if chain.backups[0].name == self._damaged:
            self._damaged = None
        self._update_status(
            verified_until_ms=chain.until_ms, verified_ms=started_ms, verified_name=chain.backups[-1].name
        )
        keep_ms = self._schedule.keep_ms
        # Even an idle database gets a backup every QUIET_MS. A longer gap is an outage, or a jump of the clocks.
        now_ms = estimate_now_ms(listing.backups, started_ms, keep_ms, self._schedule.every_ms + 2 * QUIET_MS)
        await asyncio.to_thread(prune, self._archive, listing, now_ms, keep_ms, spared_ms=self._spared_ms)
        if listing.faults:
            raise ArchiveError(listing.faults[0])

    async def _run_restore_drill(self) -> None:
        """Run a restore drill: restore the newest backup into a temporary database, and then delete it."""
        started_ms = _now_ms()
        new = NewDatabase(self._client, name_with(self._archive.database, DRILL_SUFFIX))
        try:
            await restore(self._archive, None, new, Progress("records"), is_drill=True)
        except ArchiveError as fault:
            # Request a verification, because only a verification makes the writer abandon a damaged chain.
            self._owes_proof |= not isinstance(fault, FileUnavailable)
            raise
        self._update_status(drilled_ms=started_ms)

    # Status reporting -------------------------------------------------------------------------------

    @contextmanager
    def _report_errors(self, what: str) -> Iterator[None]:
        """Catch an error in the block and report it in the status. The task is retried later."""
        try:
            yield
        except DocumentFault as fault:
            self._faults[what] = f"{what}: {fault.redacted}"
        except (RaftdocError, ArchiveError, OSError) as error:
            detail = f"{error.code}: {error.detail}" if isinstance(error, RaftdocError) else describe_failure(error)
            self._faults[what] = f"{what}: {detail}"
        else:
            if what not in self._faults:
                return
            del self._faults[what]
        # Report all errors together. A verification may report a lost file for weeks, which must not hide that backups
        # have stopped.
        self._update_status(fault="; ".join(self._faults.values()) or None)

    def _update_status(self, **changes: Any) -> None:
        self._status = self._status._replace(**changes)
        self._tell(self._status)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
