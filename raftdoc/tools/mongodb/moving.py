"""A copy of a running MongoDB: report, copy, compare, follow until the user switches, and give the copy its name."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from raftdoc.tools.backup.manifest import ArchiveFault
from raftdoc.tools.console import CannotRun, complain, counted, tell
from raftdoc.tools.mongodb.address import Address
from raftdoc.tools.mongodb.comparison import compare_documents, miscounted, order_capped, refresh_time_series, refuse
from raftdoc.tools.mongodb.follower import Follower, State, fitting, is_time_series, is_view, pages_of
from raftdoc.tools.mongodb.misfits import Misfits
from raftdoc.tools.mongodb.source import Changes, HistoryLost, NoChangeStreams, Source, open_source
from raftdoc.tools.mongodb.target import Target
from raftdoc.tools.progress import Progress, clear_line

ROUND_S: Final = 1.0
"""The pause between two looks for changes. The source must also be quiet for this long before the copy ends."""
LISTING_S: Final = 10.0
"""The pause between two looks for new collections, options and indexes."""
STANDALONE: Final = (
    "has no change streams, so the copy cannot follow its writes. Make the server a replica set (one member is "
    "enough: start it with --replSet, and run rs.initiate()). Or stop all writes to it, and add --once"
)


class Move(NamedTuple):
    address: Address
    parts: int
    skips_misfits: bool
    follow_until: Callable[[], asyncio.Event] | None
    """Called when the user may switch; the copy follows until that event is set. None: the writers have stopped."""


async def check(address: Address, progress: Progress) -> bool:
    """Report what would not fit, and return whether everything does."""
    misfits = Misfits(are_skipped=True)
    async with open_source(address) as source:
        await _survey(source, address, misfits, progress)
        try:
            await source.changes(None)
        except NoChangeStreams:
            complain(f"{address} {STANDALONE}")
    return not misfits.are_any


async def move(job: Move, target: Target, progress: Progress) -> int:
    """Copy a database and give the copy its name; return the number of its documents.

    Raises:
        CannotRun: the source cannot be used like this.
        ArchiveFault: something does not fit, the source has failed, or the copy differs.
        RaftdocError: of the cluster.
    """
    async with open_source(job.address) as source, target.new:
        follower = await _begin(job, source, target, progress)
        await _make_equal(follower)
        if job.follow_until is not None:
            await _build_indexes(follower)
            ended = job.follow_until()
            _say(
                f"{target.new.stored_name} is equal to its source, and follows it. You can switch now: stop all writes "
                f"to MongoDB, press Ctrl-C, and wait for {target.new.name}"
            )
            await _follow(follower, ended)
            _say("applying the last changes, and counting the documents. Another Ctrl-C interrupts that")
        await _finish(follower)
        count = sum((await target.counts()).values())
        await target.new.publish()
        return count


def _say(text: str) -> None:
    clear_line()
    tell(text)


async def _survey(source: Source, address: Address, misfits: Misfits, progress: Progress) -> None:
    """Read everything once, and report what does not fit."""
    listed = await source.listed()
    if not listed:
        raise CannotRun(f"there is no collection in {address}: name the database in the URI, as in mongodb://HOST/shop")
    collections, total = fitting(listed, misfits).values(), 0
    for collection in [each for each in collections if not is_view(each)]:
        name, count, fit_count = collection.name, 0, 0
        estimate = await source.estimate(name)
        progress.begin(f"documents of {name} checked")
        async with aclosing(pages_of(source, collection)) as pages:
            async for page in pages:
                count, fit_count = count + len(page), fit_count + len(misfits.records(name, page))
                progress.show(count, count / max(1, estimate))
        misfits.add_count(name, count - fit_count)
        total += fit_count
        if is_time_series(collection):
            await _check_time_series(source, name)
    view_count, index_count = sum(map(is_view, collections)), sum(len(each.indexes) for each in collections)
    _say(
        f"{address}: {'these fit' if misfits.are_any else 'everything fits'}: {counted(total, 'document')}, "
        f"{counted(len(collections) - view_count, 'collection')}, {counted(view_count, 'view')}, "
        f"{index_count} {'index' if index_count == 1 else 'indexes'}. Users and roles are not copied"
    )


async def _check_time_series(source: Source, name: str) -> None:
    if count := await source.repeated_ids(name):
        raise ArchiveFault(f"in the time series {name}, {counted(count, 'document')} must get an _id of its own first")
    _say(f"{name} is a time series, whose changes MongoDB does not report: it is read again while you switch")


async def _begin(job: Move, source: Source, target: Target, progress: Progress) -> Follower:
    """Return the follower of an interrupted copy, or of a new one."""
    misfits = Misfits(are_skipped=job.skips_misfits)
    state = State(f"mongodb {await source.replica_set() or job.address.hosts} {job.address.database}", job.parts)
    note, changes = await target.left(state.source), await _changes(job, source, None)
    if note is not None:
        left = State(**note)
        if left.parts != job.parts:
            raise CannotRun(f"{target.new.stored_name} was begun with --parts {left.parts}: give that, or delete it")
        # Without a token, the changes since then are not known.
        if (left.token is None) == (changes is None):
            with suppress(HistoryLost):
                follower = Follower(source, await _changes(job, source, left.token), target, left, misfits, progress)
                # Safety: this ends an earlier attempt that still runs.
                await target.new.note(note)
                await follower.resume()
                _say(f"{target.new.stored_name} continues where it was interrupted")
                return follower
        complain("MongoDB does not have the changes since the interruption: the copy starts again")
    await _survey(source, job.address, misfits, progress)
    misfits.check()
    await target.new.create(0, state._asdict(), [], job.parts)
    # The oplog need not reach back to the start of the report.
    follower = Follower(source, await _changes(job, source, None), target, state, misfits, progress)
    await follower.resume()
    return follower


async def _changes(job: Move, source: Source, token: str | None) -> Changes | None:
    try:
        return await source.changes(token)
    except NoChangeStreams:
        if job.follow_until is not None:
            raise CannotRun(f"{job.address} {STANDALONE}") from None
        return None


async def _make_equal(follower: Follower) -> None:
    """Copy and compare until no collection is left. The source may replace some meanwhile."""
    while True:
        await follower.copy_all()
        await compare_documents(follower)
        await follower.catch_up()
        if follower.has_all:
            return


async def _build_indexes(follower: Follower) -> None:
    """Follow until the indexes are built, so that the application need not wait for them."""
    for is_last in (False, True):
        while (faults := await follower.target.index_faults(follower.aligned)) is None:
            follower.progress.say("building the indexes")
            await asyncio.sleep(ROUND_S)
            await follower.catch_up()
        if not faults:
            return
        if is_last:
            complain(*faults, "the copy tries once more when the writes have stopped, and cannot end without them")
        else:
            await follower.retry_indexes()


async def _follow(follower: Follower, ended: asyncio.Event) -> None:
    listed_s, first_count = time.monotonic(), follower.change_count
    while not ended.is_set():
        started_s = time.monotonic()
        await follower.catch_up()
        if started_s - listed_s >= LISTING_S or not follower.has_all:
            await _make_equal(follower)
            listed_s = time.monotonic()
        count, behind_s = follower.change_count - first_count, time.monotonic() - started_s
        follower.progress.say(f"following: {counted(count, 'change')}, {behind_s:.1f} s behind")
        with suppress(TimeoutError):
            async with asyncio.timeout(ROUND_S):
                await ended.wait()


async def _finish(follower: Follower) -> None:
    """Return when the copy has passed all checks, and the source has not changed from before them until after them."""
    await follower.catch_up()
    await follower.retry_indexes()
    recopied: set[str] = set()
    has_told = False
    while True:
        await _make_equal(follower)
        change_count, started_s = follower.change_count, time.monotonic()
        await refresh_time_series(follower)
        await order_capped(follower)
        await follower.target.new.shut_out_late_writes()
        names = await miscounted(follower)
        await asyncio.sleep(started_s + ROUND_S - time.monotonic())
        await follower.catch_up()
        await follower.copy_all()
        if follower.change_count != change_count:
            if not has_told:
                _say("MongoDB is still written to: the copy ends when that stops")
            has_told = True
        elif not names:
            break
        else:
            # Only the number shows what a time series has lost.
            for name in names:
                if name in recopied:
                    await refuse(follower, name, "it has another number of documents")
                recopied.add(name)
                await follower.forget(name)
    await follower.target.await_indexes(follower.aligned, follower.progress)
