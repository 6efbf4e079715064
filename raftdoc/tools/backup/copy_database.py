"""Copies a live database: the records that a backup would store go straight into a `NewDatabase`."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftdoc.client.call import encode_path_segment
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import RaftdocError
from raftdoc.client.options import CallOptions
from raftdoc.ids import REVISION_ORDINAL_BITS
from raftdoc.statemachine.checksum import SEPARATOR
from raftdoc.tools.backup.manifest import StoredCollection, format_time, have_same_definitions
from raftdoc.tools.backup.new_database import INSERT_BATCH_SIZE, NewDatabase
from raftdoc.tools.backup.records import Record
from raftdoc.tools.backup.take import CHANGES_LOST_CODES, COMPACTED, BackupReader, EndState, read_checksums
from raftdoc.tools.console import format_count, print_best_effort, print_error
from raftdoc.tools.progress import Progress

BATCH_RECORDS: Final = 4000
BATCH_BYTES: Final = 4 << 20
POLL_S: Final = 1.0
"""In follow mode, how long the copy waits before it polls for more changes.

The source must also be quiet for this long before the copy ends.
"""
CHECKPOINT_S: Final = 5.0
"""The minimum time between two checkpoints of a copy's progress."""
SCHEDULE_CHECK_TIMEOUT_S: Final = 2.0
"""The timeout of the request that checks whether the source database has a backup schedule."""
RENAME: Final = "rename"
DROP_OR_RENAME: Final = frozenset({"drop", RENAME})
"""After these operations, the name belongs to another collection, whose options and indexes the copy lacks."""


class CopyCheckpoint(NamedTuple):
    """The progress of a copy, as stored in its checkpoint. The field names are part of the stored format."""

    cluster: str
    database: str
    """The source database. `cluster` is the id of its cluster."""
    parts: int | None
    """The requested number of shards."""
    token: str = ""
    """The feed resumes after this token."""
    last: Sequence[Any] | None = None
    """Unused, but part of the stored format."""
    has_all: bool = False
    """Whether the feed has sent all documents, so that only changes follow."""


class RecordBatch(list["Record"]):
    """A batch of records that are sent together, limited by count and by total size."""

    byte_count = 0

    def append(self, record: Record) -> None:
        super().append(record)
        self.byte_count += len(record.line)

    @property
    def is_full(self) -> bool:
        return len(self) >= BATCH_RECORDS or self.byte_count >= BATCH_BYTES

    @property
    def ends_with_rename(self) -> bool:
        return bool(self) and self[-1].operation == RENAME


async def fetch_backup_destination(client: AsyncClient, database: str) -> str | None:
    """Return the destination of a database's scheduled backups, or None if it has none or the request fails."""
    options = CallOptions(timeout_s=SCHEDULE_CHECK_TIMEOUT_S)
    try:
        return (await client.call("GET", f"/v1/dbs/{encode_path_segment(database)}/backup", options)).member("to", str)
    except RaftdocError:
        # Ignore the error: the copy is done, and this is needed only for a hint.
        return None


async def copy_and_publish(
    client: AsyncClient,
    database: str,
    new: NewDatabase,
    progress: Progress,
    parts: int | None = None,
    *,
    follow_until: Callable[[], asyncio.Event] | None = None,
) -> int:
    """Copy a database as of one point in time, publish the copy, and return its number of documents.

    If `follow_until` is given, it is called once the copy has all documents. The copy then follows the source's changes
    until the returned event is set.

    Raises:
        ArchiveError: the new database does not contain what was sent, or the source was still written to after the
            event was set.
        RaftdocError: a request to either cluster failed.
    """
    copy = await _make_initial_copy(client, database, new, progress, parts)
    if follow_until is not None:
        ended = follow_until()
        progress.show_status("")
        print_best_effort(
            f"{new.stored_name}: {format_count(copy.document_count, 'document')}. Ctrl-C makes it {new.name}"
        )
        try:
            await follow_changes(copy, ended)
            progress.show_status("")
            print_best_effort("the copy gets the last changes and is compared. Another Ctrl-C interrupts that")
            quiet_s = time.monotonic() + POLL_S
            await copy.catch_up_and_compare()
            await asyncio.sleep(quiet_s - time.monotonic())
            new.reject_later_writes(await copy.find_later_writes())
        except BaseException:
            progress.show_status("")
            print_error(
                f"the copy is still {new.stored_name}: run the command again. But if {database} is lost, rename the "
                "copy, as docs/operate/copy.md says"
            )
            raise
    await new.set_change_log(copy.changes)
    await new.set_quota(copy.reader.quota)
    # Safety: publishing enables TTL deletes, so it comes last. Any earlier, they would use dates and indexes that the
    # source has since changed, and the feed would not resend the deleted documents.
    await new.publish()
    if follow_until is not None:
        progress.show_status("")
        new.reject_later_writes(await copy.find_later_writes())
    return copy.document_count


async def _make_initial_copy(
    client: AsyncClient, database: str, new: NewDatabase, progress: Progress, parts: int | None
) -> DatabaseCopy:
    """Make and return the initial copy, which is a consistent snapshot of the source database.

    Resume an interrupted attempt if the source's change log still has all changes since that attempt. If an earlier
    attempt has already copied all documents of a different source database, fail instead of overwriting that copy.
    """
    note, reader = await new.left(), BackupReader(client, database, crosses_splits=True)
    state = CopyCheckpoint(await reader.cluster_id(), database, parts)
    left = None
    if note is not None and note.keys() == set(CopyCheckpoint._fields) and note["token"]:
        found = CopyCheckpoint(**note)
        if found[:3] == state[:3]:
            left = found
        elif found.has_all and found[:2] == state[:2]:
            new.refuse_to_replace("it was begun with " + (f"--parts {found.parts}" if found.parts else "no --parts"))
        elif found.has_all:
            new.refuse_to_replace(f"it is of the database {found.database} in the cluster {found.cluster}")
    while True:
        if left is None:
            end = await reader.end()
            count = max(1, len(end.positions) - 1) if parts is None else parts
            highest = max(end.positions.values())
            await new.create(
                highest >> REVISION_ORDINAL_BITS, state._asdict(), end.collections, count, reader.placement
            )
        copy = DatabaseCopy(client, left or state, new, progress)
        try:
            # A resumed copy may be ahead of its checkpoint. It converges, because the feed resends the later documents
            # and reports all removals. Entering this block fences off an earlier attempt that is still running.
            async with new:
                await copy.catch_up_and_compare()
            return copy
        except RaftdocError as error:
            if left is None or error.code not in CHANGES_LOST_CODES:
                raise
            if copy.has_all_documents and error.code != COMPACTED:
                new.refuse_to_replace(f"{database} was created again or restored, or has lost changes")
            print_error(f"{error.detail}: the copy starts again")
        left = None


class DatabaseCopy:
    """Applies the records of a feed to a new database, and checkpoints the progress."""

    def __init__(self, client: AsyncClient, state: CopyCheckpoint, new: NewDatabase, progress: Progress) -> None:
        self._client = client
        self._state = state
        self.new = new
        self.progress = progress
        self._noted = state
        self._noted_s = time.monotonic()
        self.reader = self._restart_reader()
        self.record_count = 0
        self.document_count = 0
        """The number of documents at the last comparison with the source."""
        self.changes: dict[str, Any] | None = None
        """The source's change log settings at the last comparison."""
        self._collections: tuple[StoredCollection, ...] = ()
        """The source's collections at the last comparison."""

    @property
    def has_all_documents(self) -> bool:
        return self._state.has_all

    def _restart_reader(self) -> BackupReader:
        reader = BackupReader(self._client, self._state.database, token=self._state.token, crosses_splits=True)
        self.new.options_of = reader.options_of
        return reader

    async def catch_up_and_compare(self) -> None:
        """Bring the copy up to the source's current state, and compare the documents of both.

        Raises:
            ArchiveError: the documents differ.
        """
        checksums: dict[str, str] = {}
        # Use a new reader, because each reader fetches the change log settings only once.
        self.reader = self._restart_reader()

        async def find_end() -> EndState:
            nonlocal checksums
            end = await self.reader.end()
            response = await read_checksums(self._client, self._state.database, is_live=True)
            checksums = response.member("checksums", dict)
            return end._replace(state=response.fields["Raftdoc-Index"])

        end = await self.apply_until(await find_end() if self._state.has_all else None, find_end)
        self.progress.show_status("comparing")
        await self.new.check(checksums)
        # The feed does not report a collection that was dropped between the first listing and the start of the feed.
        await self.new.drop_others(checksums.keys())
        # Checkpoint first, so that a retry does not resend old documents, which the schemas and indexes created next
        # might reject.
        await self._save_checkpoint()
        self._collections = end.collections
        if unlisted := checksums.keys() - {each.name for each in end.collections}:
            # These were created between the listing and the checksums.
            self._collections += tuple(
                [each for each in (await self.reader.end()).collections if each.name in unlisted]
            )
        await self.new.complete(self._collections, self.progress)
        self.document_count = sum(int(checksum.split(SEPARATOR)[1]) for checksum in checksums.values())
        self.changes = end.changes

    async def find_later_writes(self) -> set[str]:
        """Return the collections that have changed in the source since the last comparison, other than by expiry."""
        reader = BackupReader(self._client, self._state.database, token=self._state.token, crosses_splits=True)
        end = await reader.end()
        before, now = ({each.name: each for each in some} for some in (self._collections, end.collections))
        kept = before.keys() & now.keys()
        written = before.keys() ^ now.keys() | {
            name for name in kept if not have_same_definitions([before[name]], [now[name]])
        }
        deletes: dict[str, list[Record]] = defaultdict(list)
        async for record in reader.records_until(end):
            assert isinstance(record, Record), record
            if record.operation == "delete" and record.collection in kept:
                deletes[record.collection].append(record)
            else:
                written.add(record.collection)
        for name in deletes.keys() - written:
            for start in range(0, len(deletes[name]), INSERT_BATCH_SIZE):
                batch = deletes[name][start : start + INSERT_BATCH_SIZE]
                if await self.new.has_unexpired(before[name], batch, max(record.time_ms for record in batch)):
                    written.add(name)
        return written

    async def apply_until(
        self, end: EndState | None, find_end: Callable[[], Awaitable[EndState]] | None = None
    ) -> EndState:
        """Apply the feed's records up to an end position, and return it. See `BackupReader.records_until`."""
        batch = RecordBatch()
        async for record in self.reader.records_until(end, find_end):
            # A rename is the only operation that is not idempotent. So checkpoint both before and after a rename.
            is_rename = not isinstance(record, EndState) and record.operation == RENAME
            if isinstance(record, EndState) or batch.is_full or is_rename or batch.ends_with_rename:
                # The reader's token still belongs to the previous record. Before an `EndState`, that is the feed's
                # `ready` marker.
                has_all = end is not None or isinstance(record, EndState)
                await self._apply_batch(batch, has_all=has_all, is_before_rename=is_rename)
                batch = RecordBatch()
            if isinstance(record, EndState):
                end = record
            else:
                batch.append(record)
                if end is not None and record.operation in DROP_OR_RENAME:
                    end = _apply_drop_or_rename(end, record)
        assert end is not None, "a feed ended"
        await self._apply_batch(batch, has_all=True)
        return end

    async def _apply_batch(self, batch: RecordBatch, *, has_all: bool, is_before_rename: bool = False) -> None:
        await self.new.take(batch)
        if batch:
            self.record_count += len(batch)
            self.progress.show(self.record_count)
        self._state = self._state._replace(token=self.reader.token, last=None, has_all=has_all)
        if is_before_rename or batch.ends_with_rename or time.monotonic() - self._noted_s >= CHECKPOINT_S:
            await self._save_checkpoint()

    async def _save_checkpoint(self) -> None:
        # Skip an unchanged checkpoint: each one is a write to the catalog, and a database may be idle for days.
        if self._state != self._noted:
            await self.new.note(self._state._asdict())
            self._noted, self._noted_s = self._state, time.monotonic()


def _apply_drop_or_rename(end: EndState, record: Record) -> EndState:
    """Return `end` with a drop or rename applied to its collections, unless their listing already shows it.

    The collections are listed shortly before the checksums are read, and the checksums determine where the copy ends.
    """
    # The positions are comparable: both belong to the primary shard, which stays the same across a split.
    if record.position <= end.position:
        return end
    named = {each.name: each for each in end.collections}
    collection = named.pop(record.collection, None)
    if collection is not None and record.operation == RENAME:
        named[record.to] = collection._replace(name=record.to)
    return end._replace(collections=tuple(named.values()))


async def follow_changes(copy: DatabaseCopy, ended: asyncio.Event) -> None:
    """Keep applying the source's changes to a copy, until `ended` is set.

    The feed does not report indexes and schemas. They are fetched in each round, and applied after that round's
    documents.
    """
    known: EndState | None = None
    is_built, is_told = True, False
    while not ended.is_set():
        count = copy.record_count
        end = await copy.apply_until(await copy.reader.end(known))
        if known is None or not have_same_definitions(known.collections, end.collections) or copy.new.has_lifted:
            await copy.new.sync_definitions(end.collections)
            is_built = False
        # Times are shown in whole seconds, so report "up to date" only one round after the last change.
        if copy.record_count > count:
            copy.progress.show_status(f"following, as of {format_time(end.time_ms)}")
            is_told = False
        else:
            # Wait for index builds only in an idle round, so that they do not delay changes.
            if not is_built:
                await copy.new.complete(end.collections, copy.progress)
                print_error(*copy.new.differences)
                is_built = True
            news = f"up to date as of {format_time(end.time_ms)}"
            copy.progress.show_status(news if is_told else "")
            if not is_told:
                print_best_effort(news)
                is_told = True
        known = end
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_S):
                await ended.wait()
