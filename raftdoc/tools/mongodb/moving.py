"""The phases of a copy from a running MongoDB: survey, copy, compare, follow until the user switches, and publish.

All work that grows with the data is done before the user is told to switch. After that, the copy only applies changes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from raftdoc.tools.backup.manifest import ArchiveError, StoredCollection
from raftdoc.tools.console import CannotRun, format_count, print_best_effort, print_error
from raftdoc.tools.mongodb.change_stream import ChangeStream, ChangeStreamsUnsupported, HistoryLost
from raftdoc.tools.mongodb.comparison import check_counts, compare_documents, restore_capped_order, trim_capped
from raftdoc.tools.mongodb.documents import extract_key
from raftdoc.tools.mongodb.follower import CATCH_UP_S, MongoCopyCheckpoint, MongoFollower, scan, select_compatible
from raftdoc.tools.mongodb.forms import is_time_series, is_view, with_time_index
from raftdoc.tools.mongodb.misfits import IncompatibilityReport
from raftdoc.tools.mongodb.shard_keys import apply_keys, read_sharding, select_keys
from raftdoc.tools.mongodb.source import MongoSource
from raftdoc.tools.mongodb.target import MigrationTarget, reject_failed_indexes
from raftdoc.tools.mongodb.time_series import has_bucket_events, reconcile_time_series, reject_duplicates
from raftdoc.tools.progress import Progress, clear_line

COPY_PASSES_MAX: Final = 10
"""How often a collection may be replaced during its copy. A job that wins so many races will win the next one too."""
INDEX_BUILDS_MAX: Final = 3
"""A build can see a unique value in both its old and its new document. A failure that recurs has another cause."""
STANDALONE_MESSAGE: Final = (
    "has no change streams, so the copy cannot follow its writes. Make the server a replica set (one member is "
    "enough: start it with --replSet, and run rs.initiate()). Or stop all writes to it, and add --once"
)


class MigrationTuning(NamedTuple):
    poll_s: float = 1.0
    """Between two polls for changes. The source must also be quiet for this long before the copy ends."""
    listing_s: float = 10.0
    """Between two checks for new collections, options, indexes and measurements."""
    catch_up_s: float = CATCH_UP_S
    quiet_timeout_s: float = 300.0
    """How long the switch waits for the writes to stop: long enough to find and stop a forgotten writer."""
    slice_documents: int = 50_000
    """How many measurements of a time series are compared at a time. Their ids take about 20 MB of memory."""


class MigrationJob(NamedTuple):
    parts: int | None
    """The number of shards, or None for as many as the source has."""
    skips_misfits: bool
    follow_until: Callable[[], asyncio.Event] | None
    """Called when the user may switch; the copy follows until the event is set. None if the writes have stopped."""
    tuning: MigrationTuning = MigrationTuning()


async def check_compatibility(source: MongoSource, progress: Progress) -> bool:
    """Report what would not fit, and return whether everything does."""
    misfits = IncompatibilityReport(are_skipped=True)
    await source.identify()
    select_keys(await read_sharding(source), await _survey_source(source, misfits, progress))
    try:
        await (await source.open_stream(None)).close()
    except ChangeStreamsUnsupported:
        print_error(f"{source.address} {STANDALONE_MESSAGE}")
    return not misfits.has_any


async def migrate_database(job: MigrationJob, source: MongoSource, target: MigrationTarget, progress: Progress) -> int:
    """Copy a database, give the copy its name, and return the number of its documents.

    Raises:
        CannotRun: the source cannot be copied with these arguments.
        ArchiveError: something does not fit, the source has failed, the copy differs, or the source was written to
            after the last round.
        RaftdocError: from the cluster.
    """
    async with target.new:
        origin, sharding = await source.identify(), await read_sharding(source)
        state = MongoCopyCheckpoint(f"mongodb {origin} {source.address.database}", job.parts or sharding.shard_count)
        follower = await _start_or_resume(job, state, source, target, progress)
        await _copy_and_compare(follower, job.tuning)
        if job.follow_until is not None:
            await _prepare_switch(follower, job.tuning)
            switched = job.follow_until()
            _print_message(
                f"{target.new.stored_name} is equal to its source, and follows it. You can switch now: stop all writes "
                f"to MongoDB, press Ctrl-C, and wait for {target.new.name}"
            )
            await _follow(follower, switched, job.tuning)
            _print_message("applying the last changes. Another Ctrl-C interrupts that")
        await _finish(follower, job.tuning)
        count = sum((await target.fetch_document_counts()).values())
        target.new.reject_later_writes(await follower.find_later_writes())
        await target.new.publish()
        target.new.reject_later_writes(await follower.find_later_writes())
        await apply_keys(target, select_keys(sharding, follower.collections), state.parts)
        return count


def _print_message(text: str) -> None:
    clear_line()
    print_best_effort(text)


async def _survey_source(
    source: MongoSource, misfits: IncompatibilityReport, progress: Progress
) -> dict[str, StoredCollection]:
    """Read everything once, report what does not fit, and return the collections that do."""
    address, listed = source.address, await source.list_collections()
    if not listed:
        raise CannotRun(f"there is no collection in {address}: name the database in the URI, as in mongodb://HOST/shop")
    collections = select_compatible(listed, misfits).values()
    total = sum([await _survey_documents(source, each, misfits, progress) for each in collections if not is_view(each)])
    view_count, index_count = sum(map(is_view, collections)), sum(len(each.indexes) for each in collections)
    _print_message(
        f"{address}: {'these fit' if misfits.has_any else 'everything fits'}: {format_count(total, 'document')}, "
        f"{format_count(len(collections) - view_count, 'collection')}, {format_count(view_count, 'view')}, "
        f"{index_count} {'index' if index_count == 1 else 'indexes'}. Users and roles are not copied"
    )
    return {each.name: each for each in collections}


async def _survey_documents(
    source: MongoSource, collection: StoredCollection, misfits: IncompatibilityReport, progress: Progress
) -> int:
    """Report the documents of a collection that do not fit, and return how many do."""
    name, count, fit_count = collection.name, 0, 0
    duplicates = await source.duplicate_keys(name) if source.is_sharded or is_time_series(collection) else set()
    if duplicates and is_time_series(collection):
        reject_duplicates(name, duplicates)
    misfits.add_duplicates(name, duplicates)
    estimate = await source.estimate_count(name)
    progress.begin(f"documents of {name} checked")
    async with aclosing(scan(source, collection)) as pages:
        async for page in pages:
            unique = [raw for raw in page if extract_key(raw) not in duplicates] if duplicates else page
            count, fit_count = count + len(page), fit_count + len(misfits.convert_documents(name, unique))
            progress.show(count, count / max(1, estimate))
    misfits.report_total(name, count - fit_count)
    return fit_count


async def _start_or_resume(
    job: MigrationJob, state: MongoCopyCheckpoint, source: MongoSource, target: MigrationTarget, progress: Progress
) -> MongoFollower:
    """Return the follower of an interrupted copy, or of a new one that starts from `state`."""
    misfits = IncompatibilityReport(are_skipped=job.skips_misfits)

    async def create_follower(state: MongoCopyCheckpoint) -> MongoFollower:
        stream = await _open_stream(job, source, state.token)
        return MongoFollower(source, stream, target, state, misfits, progress, job.tuning.catch_up_s)

    note = await target.load_checkpoint(state.source)
    if (probe := await _open_stream(job, source, None)) is not None:
        await probe.close()
    if note is not None:
        left = MongoCopyCheckpoint(**note)
        if left.parts != state.parts:
            raise CannotRun(f"{target.new.stored_name} was begun with --parts {left.parts}: give that, or delete it")
        # Without a token, the changes since the interruption are unknown.
        if (left.token is None) == (probe is None):
            with suppress(HistoryLost):
                follower = await create_follower(left)
                # Safety: this fences off an earlier attempt that is still running.
                await target.new.note(note)
                await follower.resume()
                _print_message(f"{target.new.stored_name} continues where it was interrupted")
                return follower
        print_error("MongoDB does not have the changes since the interruption: the copy starts again")
    await _survey_source(source, misfits, progress)
    misfits.check()
    await target.new.create(0, state._asdict(), [], state.parts)
    # The stream starts only now, so the oplog need not outlast the survey.
    follower = await create_follower(state)
    await follower.resume()
    return follower


async def _open_stream(job: MigrationJob, source: MongoSource, token: str | None) -> ChangeStream | None:
    try:
        return await source.open_stream(token)
    except ChangeStreamsUnsupported:
        if job.follow_until is not None:
            raise CannotRun(f"{source.address} {STANDALONE_MESSAGE}") from None
        return None


async def _synchronize(follower: MongoFollower, tuning: MigrationTuning, *, rereads_unreported: bool = False) -> None:
    """Do what change events alone do not: copy and compare new collections, set indexes, and update time series."""
    await follower.copy_all()
    await compare_documents(follower)
    await restore_capped_order(follower)
    series = [each for each in follower.synced_collections if is_time_series(each)]
    await _wait_for_indexes(follower, [*map(with_time_index, series)], tuning)
    await reconcile_time_series(follower, tuning.slice_documents, rereads_unreported=rereads_unreported)


async def _copy_and_compare(follower: MongoFollower, tuning: MigrationTuning) -> None:
    """Synchronize until the copy has every collection. The source may replace some meanwhile."""
    for _ in range(COPY_PASSES_MAX):
        await _synchronize(follower, tuning)
        await follower.catch_up_fully()
        if not follower.missing_collections:
            return
    raise ArchiveError(
        "MongoDB keeps dropping or replacing collections before they are copied: "
        f"{', '.join(follower.missing_collections)}. "
        "Pause the job that does this, and run the command again"
    )


async def _prepare_switch(follower: MongoFollower, tuning: MigrationTuning) -> None:
    """Build the indexes, so that the application neither waits for them nor learns of a failure during its pause."""
    reject_failed_indexes(await _build_indexes(follower, tuning))
    await follower.catch_up_fully()
    for collection in filter(is_time_series, follower.synced_collections):
        if not await has_bucket_events(follower, collection.name):
            _print_message(
                f"this MongoDB does not report writes to the time series {collection.name}: the switch reads it again"
            )


async def _wait_for_indexes(
    follower: MongoFollower, collections: list[StoredCollection], tuning: MigrationTuning
) -> list[str]:
    """Follow until no index of these collections is being built, and return the failures."""
    while True:
        present = [each for each in collections if each.name in follower.present]
        if (failures := await follower.target.index_failures(present)) is not None:
            return failures
        follower.progress.show_status("building the indexes")
        await asyncio.sleep(tuning.poll_s)
        await follower.catch_up()


async def _build_indexes(follower: MongoFollower, tuning: MigrationTuning) -> list[str]:
    """Follow until all indexes are built, and return the failures that recur."""
    for _ in range(INDEX_BUILDS_MAX - 1):
        if not await _wait_for_indexes(follower, follower.synced_collections, tuning):
            return []
        await follower.restore_indexes()
    return await _wait_for_indexes(follower, follower.synced_collections, tuning)


async def _follow(follower: MongoFollower, switched: asyncio.Event, tuning: MigrationTuning) -> None:
    listed_s, first_count = time.monotonic(), follower.change_count
    while not switched.is_set():
        started_s = time.monotonic()
        await follower.catch_up()
        if started_s - listed_s >= tuning.listing_s or follower.missing_collections or follower.target.new.has_lifted:
            await _synchronize(follower, tuning)
            listed_s = time.monotonic()
        count, behind_s = follower.change_count - first_count, time.monotonic() - started_s
        follower.progress.show_status(f"following: {format_count(count, 'change')}, {behind_s:.1f} s behind")
        with suppress(TimeoutError):
            async with asyncio.timeout(tuning.poll_s):
                await switched.wait()


async def _finish(follower: MongoFollower, tuning: MigrationTuning) -> None:
    """Return when the copy is complete, and the application has written nothing for a whole round."""
    await follower.catch_up_fully()
    await _synchronize(follower, tuning)
    deadline_s = None
    while written := await _find_written_collections(follower, tuning):
        if deadline_s is None:
            deadline_s = time.monotonic() + tuning.quiet_timeout_s
            _print_message(f"MongoDB is still written to ({', '.join(written)}): the copy ends when that stops")
        elif time.monotonic() >= deadline_s:
            raise ArchiveError(
                f"MongoDB is still written to after {tuning.quiet_timeout_s:g} s: {', '.join(written)}. Stop the "
                "programs that write there, and run the command again"
            )
    if follower.stream is None:
        await check_counts(follower)
    # The finished copy has no indexes of its own.
    await follower.target.new.sync_definitions([each for each in follower.synced_collections if is_time_series(each)])


async def _find_written_collections(follower: MongoFollower, tuning: MigrationTuning) -> list[str]:
    """Run one round of the switch, and return the collections that were written during it.

    If there are none, the copy has all its indexes, and equals the primary as of the round's barrier.
    """
    follower.written.clear()
    started_s = time.monotonic()
    await trim_capped(follower)
    failures = await _build_indexes(follower, tuning)
    await follower.target.new.fence_late_writes()
    await asyncio.sleep(started_s + tuning.poll_s - time.monotonic())
    await follower.catch_up_fully()
    # These are copied or indexed below, which needs another round.
    unfinished = {*follower.missing_collections, *(follower.collections if follower.target.new.has_lifted else ())}
    await _synchronize(follower, tuning, rereads_unreported=True)
    written = sorted(follower.written or unfinished.union(follower.missing_collections))
    if not written:
        reject_failed_indexes(failures)
    return written
