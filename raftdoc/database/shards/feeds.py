"""Feeds over a sharded database: the node that has the reader follows the primary shard and every shard, and merges
their batches.

Nothing is kept between two batches: the token says how far the feed is in each group. So any node continues from there,
wherever the groups are by then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raftdoc.database import rpcs
from raftdoc.database.changes.batches import Batch, Event, FeedBatch
from raftdoc.database.changes.feeds import Since, has_ended
from raftdoc.database.changes.head_start import Marks
from raftdoc.database.changes.joining import join, put_off
from raftdoc.database.changes.rpcs import FOLLOW
from raftdoc.database.changes.scope import Scope
from raftdoc.database.changes.token import (
    BEGINNING,
    REPLACED,
    Joint,
    Reached,
    decode_joint,
    epoch_in,
    epoch_of,
    is_in_epoch,
    joint_epoch_of,
    layout_of,
    marks_in,
    shards_of,
)
from raftdoc.database.consistent_snapshots.coordinator import SnapshotCoordinator
from raftdoc.database.shards.earlier_feeds import EarlierFeeds, joint_of, start_of
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document.shard_hash import spans
from raftdoc.errors import DatabaseReplaced, InvalidRequest, OverBudget, RaftdocError, Resharded
from raftdoc.ids import GroupId, Index
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.placement import Placements
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.attempts import ELSEWHERE
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.changes.retention import end_of

PAUSE_S: Final = 0.02
"""The pause before all groups are asked again, if none of them will wake the feed: a shard has to follow the primary
shard first."""
MISSING_PAUSE_S: Final = 0.2
"""The same while a group has no leader."""
QUESTIONS_AT_ONCE_MAX: Final = 256
"""Feeds over the same number of groups begin this many RPCs in one turn of the loop."""


class ShardedFeeds:
    def __init__(
        self,
        placements: Placements,
        dispatcher: RpcDispatcher,
        primary: PrimaryShard,
        snapshots: SnapshotCoordinator,
        now_ns: Callable[[], int],
    ) -> None:
        self._placements = placements
        self._dispatcher = dispatcher
        self._primary = primary
        self._snapshots = snapshots
        self._now_ns = now_ns
        self._earlier = EarlierFeeds(dispatcher)
        self._turns: dict[int, asyncio.Semaphore] = {}
        """By the number of groups that a feed asks."""

    async def follow(self, request: Request, database: str, scope: Scope, since: Since, wait_ms: int) -> FeedBatch:
        """Return what comes next in a feed: nothing, if nothing does within the time. See `Feeds.follow`.

        A group without a leader holds up only what has to come after its changes. But a feed that begins, or that is to
        end with a certain state, needs all groups.
        """
        until_ns = min(self._now_ns() + wait_ms * NS_PER_MS, request.deadline_ns)
        record = await self._placements.record(database, deadline_ns=request.deadline_ns)
        if record.layout:
            earlier = await self._through_earlier(request, record, scope, since)
            if isinstance(earlier, FeedBatch):
                return earlier
            since = since if earlier is None else earlier
        return await self._follow(request, record, scope, since, until_ns)

    async def _follow(
        self, request: Request, record: DatabaseRecord, scope: Scope, since: Since, until_ns: int
    ) -> FeedBatch:
        """Return what comes next in the present shards."""
        database = record.name
        _check_end(scope, (record.group, *record.parts))
        groups, marks = (record.group, *record.parts), _marks_of(since)
        shard_scope = Scope(scope.subject._replace(shard_count=len(record.parts), marks=marks))
        first: Sequence[FeedBatch] | None = None
        epoch: bytes | None = None
        if isinstance(since, bytes):
            epoch, reached = _decoded(record, record.layout, scope, since)
        elif since == "start":
            first = await self._ask(request, database, shard_scope, groups, [since] * len(groups))
            reached = tuple(map(start_of, first))
        else:
            reached = await self._begin(request, database, shard_scope, groups, since)
        first_hashes = None, *[span.lo for span in spans(len(record.parts))]
        while True:
            needs_all = epoch is None or bool(scope.subject.until)
            feed_batches = first or await self._ask(
                request, database, shard_scope, groups, reached, needs_all=needs_all
            )
            missing = tuple([group for each in feed_batches for group in each.missing])
            if epoch is None:
                epoch = joint_epoch_of(
                    record.group, record.created_ms, [each.epoch for each in feed_batches], record.layout
                )
            elif others := [
                number for number, each in enumerate(feed_batches) if not is_in_epoch(epoch, number, each.epoch)
            ]:
                # A replica may be behind, and not know yet that the end of its log was lost.
                doubted = [groups[number] for number in others]
                now = await self._ask(request, database, shard_scope, doubted, ["now"] * len(doubted))
                if not all(is_in_epoch(epoch, number, each.epoch) for number, each in zip(others, now, strict=True)):
                    raise DatabaseReplaced(REPLACED)
            joined = join(first_hashes, reached, feed_batches, marks)
            if scope.subject.until and not joined.is_waiting and _has_ended(scope, groups, joined.reached):
                events, last = joined.batch
                return FeedBatch(epoch, Batch((*events, Event("end", last)), last))
            left_ns = until_ns - self._now_ns()
            if joined.batch.events or left_ns <= 0:
                return FeedBatch(
                    epoch, joined.batch, missing=missing, ends=tuple([each.ends[0] for each in feed_batches])
                )
            reached, first = joined.reached, None
            heard: dict[int, FeedBatch] = {}
            if not missing and not joined.is_waiting:
                heard = await self._wait(request, database, shard_scope, groups, reached, left_ns // NS_PER_MS)
                reached = _passed_over(reached, heard, epoch)
            if not any(each.batch.events for each in heard.values()):
                await asyncio.sleep(min(MISSING_PAUSE_S if missing else PAUSE_S, left_ns / NS_PER_S))
                if len(heard) == len(groups) and self._now_ns() >= until_ns:
                    # Every group has just said that it has nothing.
                    first = [heard[number] for number in range(len(groups))]

    # Where it begins --------------------------------------------------------------------------------

    async def _through_earlier(
        self, request: Request, record: DatabaseRecord, scope: Scope, since: Since
    ) -> FeedBatch | Joint | None:
        """Return what a feed has to report from before the last split, or else where it is in the present shards.

        None: the feed begins in the present shards.
        """
        epoch, number, reached = None, record.layout, None
        if isinstance(since, bytes):
            number = layout_of(record, epoch_in(since))
            epoch, reached = _decoded(record, number, scope, since) if number < record.layout else (None, None)
        elif since == "start":
            number, reached = await self._earlier.oldest(request, record, scope) or (number, None)
        if reached is None:
            return None
        joint = joint_of(reached, _marks_of(since))
        while number < record.layout:
            found = await self._earlier.follow(request, record, number, scope, epoch, joint)
            if isinstance(found, FeedBatch):
                return found
            epoch, number, joint = None, number + 1, found
        return joint

    async def _begin(
        self, request: Request, database: str, scope: Scope, groups: Sequence[GroupId], since: Since
    ) -> tuple[Reached, ...]:
        """Return a position from which on all changes are kept, and at which every shard has the collections of the
        primary shard; or else the position that the caller has found."""
        if isinstance(since, Joint):
            return since.groups
        await self._ask(request, database, scope, groups, ["now"] * len(groups))
        watermark = BEGINNING if since == "documents" else None

        async def settled(as_of: Request) -> tuple[Reached, ...] | None:
            assert as_of.snapshot is not None
            if [each.group for each in as_of.snapshot.pinned] != [*groups]:
                raise Resharded
            primary = as_of.snapshot.pinned[0]
            if not await self._dispatcher.do_at(primary.node, primary.group, rpcs.IS_SETTLED, as_of, database):
                return None
            return tuple([Reached(end_of(Index(each.index)), watermark) for each in as_of.snapshot.pinned])

        while (reached := await self._snapshots.read(request, database, settled)) is None:
            record = await self._placements.record(database, deadline_ns=request.deadline_ns)
            await self._primary.settle(record, request.deadline_ns)
            # That may have switched the log of a shard off.
            await self._ask(request, database, scope, groups, ["now"] * len(groups))
        return reached

    async def is_settled_here(self, request: Request, database: str) -> bool:
        """Return whether every shard has the collections of the primary shard, which is the request's group, as of a
        consistent snapshot."""
        assert request.shard is not None, database
        with self._snapshots.pins.reading(request, request.shard) as reader:
            return reader.is_settled

    # What comes next --------------------------------------------------------------------------------

    async def _ask(
        self,
        request: Request,
        database: str,
        scope: Scope,
        groups: Sequence[GroupId],
        since: Sequence[Since],
        *,
        needs_all: bool = True,
    ) -> list[FeedBatch]:
        """Return what each group has now. Without `needs_all`, those that have no leader report nothing."""
        await self._wait_for_turn(len(groups))
        waiting = put_off([each for each in since if isinstance(each, Reached)])
        scopes = [scope] * len(groups)
        if waiting:
            later = Scope(scope.subject._replace(is_put_off=True))
            scopes = [later if number in waiting else scope for number in range(len(groups))]
        request.asks_once = not needs_all
        refusals: list[RaftdocError] = []

        async def ask(group: GroupId, its_scope: Scope, each: Since) -> FeedBatch:
            try:
                return await self._dispatcher.do_in(group, FOLLOW, request, database, its_scope, each, 0)
            except ELSEWHERE as error:
                if needs_all:
                    raise
                assert isinstance(each, Reached), each
                refusals.append(error)
                return FeedBatch(b"", Batch((), each), missing=(group,))

        try:
            feed_batches = await fan_out(map(ask, groups, scopes, since))
        except OverBudget:
            # Batches that are too long together would be so each time. Nodes take any one alone.
            refusals.clear()
            feed_batches = [await work for work in map(ask, groups, scopes, since)]
        if len(refusals) == len(groups):
            # It is this node that reaches no group: another node may know more.
            raise refusals[0]
        return feed_batches

    async def _wait_for_turn(self, group_count: int) -> None:
        """Let only a few feeds continue in each turn of the loop.

        One change can wake thousands. Together they would make turns of seconds, and every other request needs several.
        A `Throttle` would not help: it measures the time in this turn, and the RPCs run in tasks of later turns.
        """
        if group_count not in self._turns:
            self._turns[group_count] = asyncio.Semaphore(max(1, QUESTIONS_AT_ONCE_MAX // group_count))
        async with self._turns[group_count]:
            await asyncio.sleep(0)

    async def _wait(
        self,
        request: Request,
        database: str,
        scope: Scope,
        groups: Sequence[GroupId],
        reached: Sequence[Reached],
        wait_ms: int,
    ) -> dict[int, FeedBatch]:
        """Wait until some group has something to report, or has no leader, or until the time is over.

        Return the answers that have come by then, by the number of the group.
        """
        left_out = put_off(reached)
        follow = self._dispatcher.do_in
        waiting: dict[asyncio.Future[FeedBatch], int] = {
            asyncio.ensure_future(follow(group, FOLLOW, request, database, scope, each, wait_ms)): number
            for number, (group, each) in enumerate(zip(groups, reached, strict=True))
            if number not in left_out
        }
        heard: dict[int, FeedBatch] = {}
        try:
            left = set(waiting)
            while left:
                done, left = await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
                if request.asks_once and any(isinstance(task.exception(), ELSEWHERE) for task in done):
                    break
                heard |= {waiting[task]: task.result() for task in done}
                if any(task.result().batch.events for task in done):
                    break
            return heard
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)


def _decoded(record: DatabaseRecord, layout: int, scope: Scope, token: bytes) -> tuple[bytes, tuple[Reached, ...]]:
    return decode_joint(
        token, epoch_of(record.group, record.created_ms, 0, layout), scope.name, len(shards_of(record, layout))
    )


def _marks_of(since: Since) -> Marks:
    if isinstance(since, bytes):
        return marks_in(since)
    return since.marks if isinstance(since, Joint) else ()


def _check_end(scope: Scope, groups: Sequence[GroupId]) -> None:
    """Check that the state with which a feed ends is one of all groups.

    Raises:
        InvalidRequest: it is not.
    """
    if scope.subject.until and any(scope.end(group) is None for group in groups):
        detail = (
            "until must be the Raftdoc-Index of a response from a consistent snapshot: Raftdoc-Consistency: snapshot"
        )
        raise InvalidRequest(detail, pointer="/until")


def _has_ended(scope: Scope, groups: Sequence[GroupId], reached: Sequence[Reached]) -> bool:
    ends = [scope.end(group) for group in groups]
    return all(end is not None and has_ended(each, end) for end, each in zip(ends, reached, strict=True))


def _passed_over(reached: Sequence[Reached], heard: Mapping[int, FeedBatch], epoch: bytes) -> tuple[Reached, ...]:
    """Return how far a feed is behind what the groups have looked at during a wait, and have nothing to report."""
    further = list(reached)
    for number, feed_batch in heard.items():
        if not is_in_epoch(epoch, number, feed_batch.epoch):
            continue
        if not feed_batch.batch.events:
            assert isinstance(feed_batch.batch.reached, Reached)
            further[number] = feed_batch.batch.reached
        elif reached[number].watermark is None:
            further[number] = start_of(feed_batch)
    return tuple(further)
