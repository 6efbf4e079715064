"""Follows a database, or one of its shards, for the streams on this node, and decides which queries run again."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import chain, repeat
from typing import Final

from raftdoc.database.changes.audience import ParsedDocumentCache, list_versions
from raftdoc.database.changes.batches import ChangeFeedEvent, FeedBatch
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.rpcs import FOLLOW
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.live.runs import STEP_TIMEOUT_NS, LiveResources, RunTable, Subscriber
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.errors import (
    Compacted,
    DatabaseReplaced,
    Draining,
    Fatal,
    InvalidRequest,
    QueryOverBudget,
    RaftdocError,
    Resharded,
    Unavailable,
)
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.pacing import Throttle
from raftdoc.routing.requests import Request

ROUND_INTERVAL_MS: Final = 1000
"""The longest time between two rounds. A round proves that this node is not cut off, and advances the heartbeats."""
POLL_INTERVAL_MS: Final = 25
"""While changes keep coming that affect no query, the hub polls the feed instead of waiting on it. A batch costs as
much as dozens of its changes, and a follower that waits makes the leader announce every commit separately.
"""
CATCH_UP_NS_MAX: Final = NS_PER_S
"""If the feed needs longer to reach a snapshot, the hub skips its backlog, and runs all queries again."""
RESTARTS_MAX: Final = 3
SHARD_SNAPSHOT_ATTEMPTS_MAX: Final = 3
"""A shard has no snapshot of its own while it lacks a committed cross-shard transaction. If that goes on, the hub takes
one of the whole database, which holds back writes.
"""
MATCHING_NS_MAX: Final = 100 * NS_PER_MS
"""After a batch has taken this long, every candidate counts as a match, and so leaves the index. Otherwise the
unindexed filters of one client, times the documents of a bulk, would stall all streams.
"""
ROUND_NS_PER_STREAM: Final = 200_000
"""A round lasts at least this long for each stream that it serves. Sending a state takes about half as long."""
RUNS_IN_FLIGHT_MAX: Final = 16
RUN_PATIENCE_S: Final = 0.05
SNAPSHOT_AGE_NS_MAX: Final = 100 * NS_PER_MS
"""Backpressure: a round starts only a few runs at a time, and leaves the remaining streams to the next round once its
snapshot is this old. Otherwise a burst would queue its runs behind each other, until even cheap ones timed out, and
each would have more changes to undo. A run that outlasts RUN_PATIENCE_S no longer counts, so it blocks no others.
"""

STOPPING_MESSAGE: Final = "this node is stopping: open the stream on another one"
_FEED: Final = FeedScopeParameters(with_old=True, with_schema=True)


class LiveHub:
    def __init__(self, resources: LiveResources, database: str, shard: GroupId | None) -> None:
        self._store = resources.store
        self._now_ns = resources.store.now_ns
        self._database = database
        self._throttle = Throttle(self._now_ns)
        self._scope = FeedScope(_FEED)
        self._since: FeedStart = "now"
        self._waiting: dict[Subscriber, None] = {}
        self._feed_wait: asyncio.Timeout | None = None
        self._is_polling = False
        self.shard = shard
        """The only group in the hub's snapshots, or None if they have all groups."""
        self.runs = RunTable(resources, database)
        self.subscribers: dict[Subscriber, None] = {}
        self.snapshot: Snapshot = ()
        """The snapshot of the last round. Every valid run has its result there."""
        self.error: RaftdocError | None = None
        """Why the hub has ended. It then accepts no more streams."""

    # For streams ----------------------------------------------------------------------------------

    def request_round(self, subscriber: Subscriber) -> None:
        subscriber.snapshot = ()
        self._waiting[subscriber] = None
        self._interrupt_feed_wait()

    def remove(self, subscriber: Subscriber) -> None:
        self.runs.hold(subscriber, ())
        del self.subscribers[subscriber]
        self._waiting.pop(subscriber, None)
        if not self.subscribers:
            self.end(Unavailable("the last stream has ended"))

    def end(self, error: RaftdocError) -> None:
        """End the hub, and its streams with an error."""
        self.error = self.error or error
        self._interrupt_feed_wait()
        for subscriber in self.subscribers:
            subscriber.woken.set()

    # Rounds ---------------------------------------------------------------------------------------

    async def follow(self) -> None:
        """Serve rounds until the hub ends."""
        restart_count = 0
        try:
            while self.error is None:
                try:
                    await self._serve_round()
                    restart_count = 0
                    await self._follow_until_round_is_due()
                except (Compacted, DatabaseReplaced, InvalidRequest) as error:
                    # The feed has lost its position, or a split has replaced the groups of its snapshot.
                    if (restart_count := restart_count + 1) > RESTARTS_MAX:
                        raise Unavailable(f"this node cannot follow the database: {error.detail}") from None
                    self._restart_feed()
        except Fatal:
            raise
        except RaftdocError as error:
            self.end(error.copy())
        finally:
            self.end(Draining(STOPPING_MESSAGE))

    async def _serve_round(self) -> None:
        # Safety: serve only the streams that were waiting before the snapshot was taken (invariant 5).
        served = [*self._waiting]
        while not await self._advance_to_new_snapshot():
            self._restart_feed()
        started_ns, served_count = self._now_ns(), 0
        for subscriber in served:
            if len(self.runs.unfinished) >= RUNS_IN_FLIGHT_MAX:
                await asyncio.wait(self.runs.unfinished, timeout=RUN_PATIENCE_S)
                self.runs.unfinished.clear()
            await self._throttle.wait()
            if served_count and self._now_ns() - started_ns > SNAPSHOT_AGE_NS_MAX:
                break
            if subscriber in self._waiting:
                self._serve(subscriber)
                served_count += 1
        await asyncio.sleep((started_ns + served_count * ROUND_NS_PER_STREAM - self._now_ns()) / NS_PER_S)

    def _serve(self, subscriber: Subscriber) -> None:
        del self._waiting[subscriber]
        subscriber.snapshot = self.snapshot
        subscriber.runs = {
            name: self.runs.get_or_start(each, subscriber, self.snapshot) for name, each in subscriber.wanted.items()
        }
        self.runs.hold(subscriber, [*subscriber.held, *subscriber.runs.values()])
        if all(run.task.done() for run in subscriber.runs.values()):
            subscriber.woken.set()

    async def _advance_to_new_snapshot(self) -> bool:
        """Take a snapshot, and read the feed up to it. Return False if the feed is too far behind."""
        if self._since == "now":
            await self._dispatch(await self._read_feed(self._scope, 0))
        snapshot = await self._take_snapshot()
        scope, until_ns = FeedScope(_FEED._replace(until=snapshot)), self._now_ns() + CATCH_UP_NS_MAX
        # Do not wait at first: the last entries before the snapshot may have no changes that would end the wait.
        for wait_ms in chain([0], repeat(POLL_INTERVAL_MS)):
            feed_batch = await self._read_feed(scope, wait_ms)
            await self._dispatch(feed_batch)
            events = feed_batch.batch.events
            if events and events[-1].operation == "end":
                self.snapshot = snapshot
                return True
            if self._now_ns() > until_ns:
                break
        return False

    async def _take_snapshot(self) -> Snapshot:
        history, request = self._store.history, self._build_request()
        if self.shard is None:
            return (await history.take_snapshot(request, self._database)).indexes
        for _ in range(SHARD_SNAPSHOT_ATTEMPTS_MAX):
            if snapshot := await history.take_shard_snapshot(request, self._database, self.shard):
                return snapshot
        indexes = dict((await history.take_snapshot(request, self._database)).indexes)
        if self.shard not in indexes:
            raise Resharded
        return ((self.shard, indexes[self.shard]),)

    async def _follow_until_round_is_due(self) -> None:
        due_ns = self._now_ns() + ROUND_INTERVAL_MS * NS_PER_MS
        while not self._waiting and self.error is None and (wait_ms := (due_ns - self._now_ns()) // NS_PER_MS) > 0:
            try:
                async with asyncio.timeout(None) as self._feed_wait:
                    if self._is_polling:
                        await asyncio.sleep(POLL_INTERVAL_MS / 1000)
                    feed_batch = await self._read_feed(self._scope, 0 if self._is_polling else wait_ms)
            except TimeoutError:
                return
            finally:
                self._feed_wait = None
            await self._dispatch(feed_batch)
            # Let the woken streams request their round, which is cheaper than interrupting the next wait.
            await asyncio.sleep(0)
            self._is_polling = bool(feed_batch.batch.events) and not self._waiting

    def _interrupt_feed_wait(self) -> None:
        if self._feed_wait is not None and not self._feed_wait.expired():
            self._feed_wait.reschedule(0)

    def _build_request(self, wait_ms: int = 0) -> Request:
        return self._store.components.dispatcher.internal_request(
            self._now_ns() + wait_ms * NS_PER_MS + STEP_TIMEOUT_NS
        )

    async def _read_feed(self, scope: FeedScope, wait_ms: int) -> FeedBatch:
        request = self._build_request(wait_ms)
        if self.shard is None:
            return await self._store.follow_feed(request, self._database, scope, self._since, wait_ms=wait_ms)
        follow = self._store.components.dispatcher.dispatch_to_group
        return await follow(self.shard, FOLLOW, request, self._database, scope, self._since, wait_ms)

    def _restart_feed(self) -> None:
        self._since = "now"
        self.runs.invalidate_all()

    # Changes --------------------------------------------------------------------------------------

    async def _dispatch(self, feed_batch: FeedBatch) -> None:
        """Invalidate the runs that a batch affects, and move the feed past it."""
        until_ns = self._now_ns() + MATCHING_NS_MAX
        for event in feed_batch.batch.events:
            if event.operation != "end" and self.runs.index.covers(event.collection, event.to):
                await self._dispatch_event(event, until_ns)
        self._since = encode_token(feed_batch.epoch, self._scope.name, feed_batch.batch.reached)

    async def _dispatch_event(self, event: ChangeFeedEvent, until_ns: int) -> None:
        bodies, parse = list_versions(event), ParsedDocumentCache()
        await self._throttle.wait()
        for body in bodies:
            await self._store.aside_if_large(len(body), parse, body)
        # Safety: copy the runs, because a run that finishes during a wait moves to other subscriptions.
        candidates = self.runs.index.find_candidates(event.collection, event.to, bodies, parse)
        for scope, runs in [(each.scope, [*each.waiters]) for each in candidates]:
            await self._throttle.wait()
            is_match = True
            if bodies and self._now_ns() < until_ns:
                with suppress(QueryOverBudget):
                    is_match = any(scope.matches_filter(body, parse) for body in bodies)
            for run in runs if is_match else ():
                self.runs.invalidate(run)
