"""Tails a group's change log for waiting feeds: reads new entries once, and wakes the feeds they are relevant to.

A waiter consists of a future and its feed's position. All waiters with the same scope share one batch. Nothing is
queued for a feed that is not waiting. The last few changes are kept in a shared buffer, so that a feed that returns
shortly after them does not have to read the log itself.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftdoc.database.changes.audience import ParsedDocumentCache, Subscription, SubscriptionIndex
from raftdoc.database.changes.batches import (
    EXAMINED_INLINE_MAX,
    UNBOUNDED,
    ChangeFeedEvent,
    ChangeLogSource,
    EventBatch,
    build_event,
)
from raftdoc.database.changes.scope import FeedScope
from raftdoc.database.changes.token import FeedPosition
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.errors import Compacted, DeadlineExceeded, NotHosted, QueryOverBudget
from raftdoc.ids import REVISION_ORDINAL_BITS, Index, NodeId
from raftdoc.limits import KIB, NS_PER_MS, NS_PER_S
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.query.context import QueryBudget
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.routing.directory import database_machine
from raftdoc.statemachine.changes.log import LoggedChange
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.wire.messages import CommitNotifyRequest

READ_DELAY_S: Final = 0.005
"""The delay after each read, so that in a busy group several entries are read together."""
IDLE_CHECK_INTERVAL_NS: Final = NS_PER_S
"""How long to wait for the next entry before checking whether any feed is still waiting."""
COMMIT_NOTIFY_DURATION_MS: Final = 3000
"""For how long the leader is asked to announce commits immediately. The request is renewed before it expires."""
FOREVER_NS: Final = 1 << 62
TIMER_GRANULARITY_S: Final = 0.05
"""The granularity of timeouts. Waits that end in the same interval share one timer."""
RECENT_CHANGES_MAX: Final = 64
RECENT_BYTES_MAX: Final = 64 * KIB


@dataclass(slots=True, eq=False)
class FeedWaiter:
    scope: FeedScope
    start: int
    future: asyncio.Future[EventBatch | None]
    alarm: int


class RecentChanges:
    """A buffer of the most recently read changes. It holds every change after the position `after`."""

    def __init__(self) -> None:
        self.after = 0
        self._changes: deque[tuple[LoggedChange, ParsedDocumentCache]] = deque()
        self._byte_count = 0

    def clear(self, after: int) -> None:
        self.after = after
        self._changes.clear()
        self._byte_count = 0

    def add(self, change: LoggedChange, parsed: ParsedDocumentCache) -> None:
        self._changes.append((change, parsed))
        self._byte_count += change.byte_count
        while len(self._changes) > RECENT_CHANGES_MAX or self._byte_count > RECENT_BYTES_MAX:
            oldest, _ = self._changes.popleft()
            self._byte_count -= oldest.byte_count
            self.after = oldest.position

    def events_since(self, scope: FeedScope, start: int) -> tuple[ChangeFeedEvent, ...]:
        """Return the events that a feed at position `start` has missed.

        Raises:
            QueryOverBudget: evaluating the feed's filter exceeds the work limit.
        """
        events = []
        for change, parsed in self._changes:
            if change.position > start and scope.covers_change(change):
                operation = scope.operation_of(change, parsed)
                if operation is not None:
                    events.append(build_event(change, operation, scope))
        return tuple(events)


class ChangeLogTail:
    """Follows the end of one replica's change log on behalf of the waiting feeds."""

    def __init__(self, node: Node, replica: Replica, queries: QueryRunner) -> None:
        self._node = node
        self._queries = queries
        self._loop = asyncio.get_running_loop()
        self.replica = replica
        self.position = 0
        """The position up to which changes were read, or are being read."""
        self._delivered = 0
        """The position up to which events have been delivered to all waiters."""
        self._recent = RecentChanges()
        self._audience: SubscriptionIndex[FeedWaiter] = SubscriptionIndex()
        self._is_reading = False
        """True while the audience is being searched, possibly in a thread. Additions and removals of waiters are
        queued.
        """
        self._coming: list[FeedWaiter] = []
        self._going: list[FeedWaiter] = []
        self._alarms: dict[int, dict[FeedWaiter, None]] = {}
        """The waiters that time out in each time slot, by slot number."""
        self._notified: tuple[NodeId | None, int] = None, 0
        """The leader that was asked to announce commits immediately, and when that request expires."""
        self._task: asyncio.Task[None] | None = None
        self._changed_ms: dict[int, int] = {}
        """Cache of `last_change_ms` for the most recently requested positions. Thousands of feeds can be at the same
        position.
        """

    def changed_ms(self, position: int) -> int | None:
        """Return the value of `FeedPosition.changed_ms` for a position, according to this replica."""
        known = self._changed_ms
        time_ms = known.get(position)
        if time_ms is None and (time_ms := database_machine(self.replica).changes.last_change_ms(position)) is not None:
            if len(known) >= RECENT_CHANGES_MAX:
                del known[next(iter(known))]
            known[position] = time_ms
        return time_ms

    def can_serve_from(self, position: int) -> bool:
        """Return whether every change after a position is either in the recent buffer or still to be read."""
        if self._task is None:
            return position >= entry_end_position(self.replica.machine.applied_index)
        return position >= (self.position if self._is_reading else self._recent.after)

    async def wait(self, scope: FeedScope, start: int, timeout_s: float) -> EventBatch | None:
        """Wait for the events after `start`, and return an empty batch on timeout. `can_serve_from(start)` must be
        true.

        Return None if the events do not fit in one batch. The feed then has to read the log itself.

        Raises:
            RaftdocError: this node no longer hosts the replica, or is stopping.
        """
        if self._task is None:
            self.position = self._delivered = start
            self._recent.clear(start)
            self._task = self._loop.create_task(self._follow_log())
            self._task.add_done_callback(self._on_task_done)
        elif start < self.position:
            try:
                missed = self._recent.events_since(scope, start)
            except QueryOverBudget:
                return None
            if missed:
                return EventBatch(missed, FeedPosition(self.position))
            start = self.position
        waiter = FeedWaiter(scope, start, self._loop.create_future(), self._schedule_timer(timeout_s))
        self._alarms[waiter.alarm][waiter] = None
        if self._is_reading:
            self._coming.append(waiter)
        else:
            self._audience.add(scope, waiter)
        try:
            return await waiter.future
        finally:
            self._remove_waiter(waiter)

    def release_waiters(self) -> None:
        """Wake all waiters with an empty batch."""
        for interest in self._audience.list_subscriptions():
            for waiter in interest.waiters:
                self._expire_waiter(waiter)
        for waiter in self._coming:
            self._expire_waiter(waiter)

    def _schedule_timer(self, timeout_s: float) -> int:
        """Make sure that a timer fires in the first time slot after the timeout, and return the slot's number."""
        number = int((self._loop.time() + timeout_s) / TIMER_GRANULARITY_S) + 1
        if number not in self._alarms:
            self._alarms[number] = {}
            self._loop.call_at(number * TIMER_GRANULARITY_S, self._on_timer, number)
        return number

    def _on_timer(self, number: int) -> None:
        for waiter in self._alarms.pop(number):
            self._expire_waiter(waiter)

    def _expire_waiter(self, waiter: FeedWaiter) -> None:
        if not waiter.future.done():
            waiter.future.set_result(EventBatch((), FeedPosition(max(waiter.start, self._delivered))))

    def _remove_waiter(self, waiter: FeedWaiter) -> None:
        waiters = self._alarms.get(waiter.alarm)
        if waiters is not None:
            waiters.pop(waiter, None)
        if self._is_reading:
            self._going.append(waiter)
        else:
            self._audience.discard(waiter.scope, waiter)

    async def _follow_log(self) -> None:
        """Read newly applied entries for as long as any feed is waiting."""
        layout = database_machine(self.replica).split_participation.layout
        while self._audience:
            if not self._node.is_hosting(self.replica):
                raise NotHosted(self.replica.group, ())
            self._request_commit_notices()
            following = Index((self.position >> REVISION_ORDINAL_BITS) + 1)
            try:
                await self._node.wait_applied(
                    self.replica, following, self._node.clock.now_ns() + IDLE_CHECK_INTERVAL_NS
                )
            except DeadlineExceeded:
                # Check whether any feed is still waiting.
                continue
            await self._read_new_entries()
            if layout != (layout := database_machine(self.replica).split_participation.layout):
                # A split has finished, so future changes will be in other groups.
                self.release_waiters()
            await asyncio.sleep(READ_DELAY_S)
        # Clear the task now, and not later in `_on_task_done`: a feed that arrived in between would wait on a finished
        # task.
        self._task = None

    def _request_commit_notices(self) -> None:
        """Ask the leader to announce commits to this node immediately, instead of with its next heartbeat."""
        leader, now_ns = self.replica.core.leader, self._node.clock.now_ns()
        notified, until_ns = self._notified
        if leader in (None, self._node.node) or (leader == notified and now_ns + IDLE_CHECK_INTERVAL_NS < until_ns):
            return
        self._notified = leader, now_ns + COMMIT_NOTIFY_DURATION_MS * NS_PER_MS
        self._node.send(leader, self.replica.group, CommitNotifyRequest(COMMIT_NOTIFY_DURATION_MS))

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if self._task is not task:
            # The task ended normally because no feed was waiting.
            return
        self._task = None
        self._apply_queued_waiter_changes()
        error = None if task.cancelled() else task.exception()
        for interest in self._audience.list_subscriptions():
            for waiter in interest.waiters:
                if waiter.future.done():
                    continue
                if error is None:
                    self._expire_waiter(waiter)
                else:
                    waiter.future.set_exception(error)

    async def _read_new_entries(self) -> None:
        """Read the newly applied entries, and wake the feeds that they are relevant to."""
        view = database_machine(self.replica).changes.change_view()
        if view is None:
            # The change log was disabled. Wake all feeds so that each one handles that itself.
            self._wake_waiters(self._audience.list_subscriptions(), None)
            return
        after, end = self.position, entry_end_position(view.applied_index)
        self.position = end
        self._is_reading = True
        budget = QueryBudget(on_loop=True)
        try:
            steps = _dispatch_changes(view, after, self._audience, self._recent, budget)
            found = await self._queries.run_steps(steps, budget, FOREVER_NS)
        except Compacted:
            found = None
        finally:
            self._is_reading = False
            view.close()
        if found is None:
            self._recent.clear(end)
            self._wake_waiters(self._audience.list_subscriptions(), None)
        else:
            self._wake_waiters(found, FeedPosition(end), after)
        self._delivered = end
        self._apply_queued_waiter_changes()

    def _wake_waiters(
        self, interests: list[Subscription[FeedWaiter]], reached: FeedPosition | None, after: int = 0
    ) -> None:
        """Deliver the collected events. If `reached` is None, tell the feeds to read the log themselves."""
        for interest in interests:
            is_full, events = interest.is_full, interest.take_events()
            batch = None if reached is None or is_full else EventBatch(events, reached)
            for waiter in interest.waiters:
                if waiter.future.done():
                    continue
                its_batch = batch
                if batch is not None and waiter.start > after:
                    # This feed has already read some of these events itself.
                    its_batch = batch.slice_after(waiter.start)
                    if not its_batch.events:
                        continue
                waiter.future.set_result(its_batch)

    def _apply_queued_waiter_changes(self) -> None:
        """Apply the additions and removals of waiters that were queued while the audience was being searched."""
        coming, self._coming = self._coming, []
        for waiter in coming:
            self._audience.add(waiter.scope, waiter)
        going, self._going = self._going, []
        for waiter in going:
            self._audience.discard(waiter.scope, waiter)


def _dispatch_changes(
    changes: ChangeLogSource,
    after: int,
    audience: SubscriptionIndex[FeedWaiter],
    recent: RecentChanges,
    budget: QueryBudget,
) -> Iterator[list[Subscription[FeedWaiter]] | None]:
    """Yield None at pause points, then the interests that the changes after a position are relevant to."""
    found: dict[bytes, Subscription[FeedWaiter]] = {}
    for count, change in enumerate(changes.read_in_steps(after, UNBOUNDED)):
        if change is None or change.byte_count > LARGE_DOCUMENT_BYTES or count > EXAMINED_INLINE_MAX:
            budget.on_loop = False
        if not budget.on_loop or count % 8 == 7:
            yield None
        if change is None:
            continue
        parsed = ParsedDocumentCache()
        for interest in audience.dispatch_change(change, parsed):
            found[interest.scope.name] = interest
        recent.add(change, parsed)
    yield list(found.values())
