"""Follows one database for all streams on this node, and decides which queries run again."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Final, NamedTuple

from raftdoc.access.caller import Caller
from raftdoc.database.changes.audience import ParsedDocumentCache, SubscriptionIndex, list_versions
from raftdoc.database.changes.batches import ChangeFeedEvent, FeedBatch
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.live.evaluation import Evaluation, ReadSet, build_scopes, evaluate
from raftdoc.database.live.memory import KEY_BYTES, PARSED_SIZE_FACTOR, RUN_OVERHEAD_BYTES, LiveMemory
from raftdoc.database.live.queries import LiveQuery
from raftdoc.database.store import DocumentStore
from raftdoc.database.transaction_snapshots import Snapshot
from raftdoc.document import encode_json
from raftdoc.errors import (
    Compacted,
    DatabaseReplaced,
    Draining,
    Fatal,
    InvalidRequest,
    OverBudget,
    QueryOverBudget,
    RaftdocError,
    Unavailable,
)
from raftdoc.limits import LIVE_RUN_MS_MAX, NS_PER_MS, NS_PER_S
from raftdoc.routing.pacing import Throttle
from raftdoc.routing.requests import Request
from raftdoc.telemetry.metrics import Counter

ROUND_INTERVAL_MS: Final = 1000
"""The longest time between two rounds. A round proves that this node is not cut off, and advances the heartbeats."""
POLL_INTERVAL_MS: Final = 25
"""While changes keep coming that affect no query, the hub polls the feed instead of waiting on it. A batch costs as
much as dozens of its changes, and a follower that waits makes the leader announce every commit separately.
"""
STEP_TIMEOUT_NS: Final = 3 * NS_PER_S
"""A snapshot or a batch that takes longer ends all streams, so that their clients try another node. Elections fit."""
CATCH_UP_NS_MAX: Final = NS_PER_S
"""If the feed needs longer to reach a snapshot, the hub skips its backlog, and runs all queries again."""
RESTARTS_MAX: Final = 3
MATCHING_NS_MAX: Final = 100 * NS_PER_MS
"""After a batch has taken this long, every candidate counts as a match, and so leaves the index. Otherwise the
unindexed filters of one client, times the documents of a bulk, would stall all streams.
"""
REST_FACTOR: Final = 3
"""After a run, its query rests this many times as long. So it takes at most a quarter of a core, under any writes."""
ROUND_NS_PER_STREAM: Final = 200_000
"""A round lasts at least this long for each stream that it serves. Sending a state takes about half as long."""
RUNS_IN_FLIGHT_MAX: Final = 16
RUN_PATIENCE_S: Final = 0.05
SNAPSHOT_AGE_NS_MAX: Final = 100 * NS_PER_MS
"""Backpressure: a round starts only a few runs at a time, and leaves the remaining streams to the next round once its
snapshot is this old. Otherwise a burst would queue its runs behind each other, until even cheap ones timed out, and
each would have more changes to undo. A run that outlasts RUN_PATIENCE_S no longer counts, so it blocks no others.
"""
CLOCK_RESULT_NS: Final = NS_PER_S
"""The lifetime of a result that depends on `$$NOW`."""
ERROR_NS_MIN: Final = 2 * NS_PER_S
ERROR_NS_MAX: Final = 60 * NS_PER_S
"""The lifetime of an error doubles between these bounds. Its cause, such as an index build, can end without a write."""
LOST_SNAPSHOTS_MAX: Final = 2
"""A run can lose its snapshot to a split or a drop, and is then repeated. If that happens more often in a row, as
under a huge bulk, the query fails by its name, so that the others of its stream go on.
"""

STOPPING_MESSAGE: Final = "this node is stopping: open the stream on another one"
_FEED: Final = FeedScopeParameters(with_old=True, with_schema=True)


class LiveResources(NamedTuple):
    """The objects that all hubs and streams of a node share."""

    store: DocumentStore
    memory: LiveMemory
    throttle: Throttle
    """Spreads the runs and the states of a round over iterations of the event loop."""
    run_count: Counter


class WantedQuery(NamedTuple):
    key: Hashable
    """Streams with the same key share their runs."""
    query: LiveQuery
    cover: ReadSet
    """See `derive_cover`."""
    scopes: list[FeedScope]
    """The scopes of the cover."""


@dataclass(slots=True, eq=False)
class Subscriber:
    """A stream, as its hub sees it."""

    caller: Caller | None
    wanted: dict[str, WantedQuery] = field(default_factory=dict)
    snapshot: Snapshot = ()
    """The snapshot of the stream's last round. Empty while it waits for a round."""
    runs: dict[str, Run] = field(default_factory=dict)
    """The runs of that round, by the names of their queries."""
    held: list[Run] = field(default_factory=list)
    """The runs that the stream still needs: see `LiveHub.hold`."""
    woken: asyncio.Event = field(default_factory=asyncio.Event)
    context: Context = field(default_factory=copy_context)
    """The context of the stream's request, whose account pays for the runs that the stream starts."""


@dataclass(slots=True, eq=False)
class Run:
    """One execution of a query. It stays valid until a change matches its read set."""

    key: Hashable
    caller: Caller | None
    cover: ReadSet
    cover_scopes: list[FeedScope]
    error_ns: int
    """The lifetime of the previous run's error, or 0. It becomes the lifetime of this run's error."""
    lost_snapshot_count: int
    """How many consecutive runs of the query have failed with `Compacted`."""
    task: asyncio.Task[Evaluation] = field(init=False)
    scopes: Sequence[FeedScope] = ()
    """The scopes under which the run is in the hub's index."""
    subscribers: dict[Subscriber, None] = field(default_factory=dict)
    is_valid: bool = True
    failure: RaftdocError | None = None
    """Set if the outcome must not be shown. The stream then needs another round."""
    rest_until_ns: int = 0
    expires_ns: int | None = None
    byte_count: int = 0
    edits: tuple[int, list[bytes] | None] = -1, None
    """A cache for the streams: the number of an earlier run, and the edits after it."""
    number: int = 0

    def has_expired(self, now_ns: int) -> bool:
        return self.expires_ns is not None and self.expires_ns <= now_ns


class LiveHub:
    def __init__(self, resources: LiveResources, database: str) -> None:
        self._resources = resources
        self._store = resources.store
        self._now_ns = resources.store.now_ns
        self._database = database
        self._throttle = Throttle(self._now_ns)
        self._scope = FeedScope(_FEED)
        self._since: FeedStart = "now"
        self._index: SubscriptionIndex[Run] = SubscriptionIndex()
        self._runs: dict[Hashable, Run] = {}
        """The latest run of each key, for as long as a stream holds it."""
        self._run_count = 0
        self._unfinished: set[asyncio.Task[Evaluation]] = set()
        self._waiting: dict[Subscriber, None] = {}
        self._feed_wait: asyncio.Timeout | None = None
        self._is_polling = False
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

    def hold(self, subscriber: Subscriber, runs: Iterable[Run]) -> None:
        """Set the runs that a stream needs. A run that no stream needs is cancelled and forgotten."""
        earlier, held = subscriber.held, dict.fromkeys(runs)
        subscriber.held = [*held]
        for run in held:
            run.subscribers[subscriber] = None
        for run in earlier:
            if run not in held:
                del run.subscribers[subscriber]
                if not run.subscribers:
                    self._forget(run)

    def remove(self, subscriber: Subscriber) -> None:
        self.hold(subscriber, ())
        del self.subscribers[subscriber]
        self._waiting.pop(subscriber, None)
        if not self.subscribers:
            self.end(Unavailable("the last stream has ended"))

    def invalidate(self, run: Run) -> None:
        run.is_valid = False
        self._watch(run, ())
        for subscriber in run.subscribers:
            subscriber.woken.set()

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
            if len(self._unfinished) >= RUNS_IN_FLIGHT_MAX:
                await asyncio.wait(self._unfinished, timeout=RUN_PATIENCE_S)
                self._unfinished.clear()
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
        subscriber.runs = {name: self._get_run(each, subscriber) for name, each in subscriber.wanted.items()}
        self.hold(subscriber, [*subscriber.held, *subscriber.runs.values()])
        if all(run.task.done() for run in subscriber.runs.values()):
            subscriber.woken.set()

    async def _advance_to_new_snapshot(self) -> bool:
        """Take a snapshot, and read the feed up to it. Return False if the feed is too far behind."""
        if self._since == "now":
            await self._dispatch(await self._read_feed(self._scope, 0))
        snapshot = (await self._store.history.take_snapshot(self._build_request(), self._database)).indexes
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
        return await self._store.follow_feed(request, self._database, scope, self._since, wait_ms=wait_ms)

    def _restart_feed(self) -> None:
        self._since = "now"
        for run in self._runs.values():
            self.invalidate(run)

    # Changes --------------------------------------------------------------------------------------

    async def _dispatch(self, feed_batch: FeedBatch) -> None:
        """Invalidate the runs that a batch affects, and move the feed past it."""
        until_ns = self._now_ns() + MATCHING_NS_MAX
        for event in feed_batch.batch.events:
            if event.operation != "end" and self._index.covers(event.collection, event.to):
                await self._dispatch_event(event, until_ns)
        self._since = encode_token(feed_batch.epoch, self._scope.name, feed_batch.batch.reached)

    async def _dispatch_event(self, event: ChangeFeedEvent, until_ns: int) -> None:
        bodies, parse = list_versions(event), ParsedDocumentCache()
        await self._throttle.wait()
        for body in bodies:
            await self._store.aside_if_large(len(body), parse, body)
        # Safety: copy the runs, because a run that finishes during a wait moves to other subscriptions.
        candidates = self._index.find_candidates(event.collection, event.to, bodies, parse)
        for scope, runs in [(each.scope, [*each.waiters]) for each in candidates]:
            await self._throttle.wait()
            is_match = True
            if bodies and self._now_ns() < until_ns:
                with suppress(QueryOverBudget):
                    is_match = any(scope.matches_filter(body, parse) for body in bodies)
            for run in runs if is_match else ():
                self.invalidate(run)

    def _watch(self, run: Run, scopes: Sequence[FeedScope]) -> None:
        for scope in run.scopes:
            self._index.discard(scope, run)
        for scope in scopes:
            self._index.add(scope, run)
        run.scopes = scopes

    # Runs -----------------------------------------------------------------------------------------

    def _get_run(self, wanted: WantedQuery, subscriber: Subscriber) -> Run:
        """Return a run that has the query's result in the current snapshot, or will have it."""
        last = self._runs.get(wanted.key)
        if last is None:
            start = wanted.cover, wanted.scopes, 0, 0
        elif last.is_valid and not last.has_expired(self._now_ns()):
            return last
        else:
            self.invalidate(last)
            start = last.cover, last.cover_scopes, last.error_ns, last.lost_snapshot_count
        self._run_count += 1
        run = self._runs[wanted.key] = Run(wanted.key, subscriber.caller, *start, number=self._run_count)
        self._watch(run, run.cover_scopes)
        execution = self._execute(run, wanted, self.snapshot)
        run.task = asyncio.get_running_loop().create_task(execution, context=subscriber.context.copy())
        run.task.add_done_callback(self._unfinished.discard)
        self._unfinished.add(run.task)
        return run

    async def _execute(self, run: Run, wanted: WantedQuery, snapshot: Snapshot) -> Evaluation:
        try:
            await self._resources.throttle.wait()
            self._resources.run_count.value += 1
            started_ns = self._now_ns()
            request = Request(
                started_ns + LIVE_RUN_MS_MAX * NS_PER_MS + STEP_TIMEOUT_NS, caller=run.caller, at=snapshot
            )
            evaluation = await evaluate(self._store, request, self._database, wanted.query, wanted.cover)
            await self._watch_read_set(run, evaluation, is_brief=wanted.query.work.can_run_inline)
            self._charge_memory(run, evaluation)
            self._schedule_next_run(run, evaluation, started_ns)
            return evaluation
        finally:
            for subscriber in run.subscribers:
                subscriber.woken.set()

    async def _watch_read_set(self, run: Run, evaluation: Evaluation, *, is_brief: bool) -> None:
        """Narrow the scopes of a finished run from its cover to its read set, or discard its outcome."""
        error, aside = evaluation.error, self._store.aside_if_large
        run.lost_snapshot_count = run.lost_snapshot_count + 1 if isinstance(error, Compacted) else 0
        if error is not None and (error.retryable or 0 < run.lost_snapshot_count <= LOST_SNAPSHOTS_MAX):
            run.failure = error
        elif evaluation.cover != run.cover:
            # Safety: the hub may have missed changes, and still have given this run to later rounds (invariant 2).
            run.failure = Unavailable("the views that a live query reads keep changing")
            scopes = await aside(0, build_scopes, evaluation.cover, is_brief=False)
            run.cover, run.cover_scopes = evaluation.cover, scopes
        elif run.is_valid and evaluation.read_set != run.cover:
            is_brief = is_brief and len(evaluation.read_set) == 1
            scopes = await aside(0, build_scopes, evaluation.read_set, is_brief=is_brief)
            self._watch(run, scopes if run.is_valid else ())
        if run.failure is not None:
            self.invalidate(run)

    def _charge_memory(self, run: Run, evaluation: Evaluation) -> None:
        byte_count = RUN_OVERHEAD_BYTES + sum(map(len, evaluation.documents)) + sum(map(_estimate_bytes, run.scopes))
        try:
            self._resources.memory.take(run.caller, byte_count)
            run.byte_count = byte_count
        except OverBudget as error:
            evaluation.documents, evaluation.error, evaluation.is_personal = [], error.copy(), True
            evaluation.read_set = []
            self._watch(run, ())

    def _schedule_next_run(self, run: Run, evaluation: Evaluation, started_ns: int) -> None:
        now_ns = self._now_ns()
        run.rest_until_ns = now_ns + REST_FACTOR * (now_ns - started_ns) * (run.failure is None)
        is_error = evaluation.error is not None and run.failure is None
        run.error_ns = min(max(2 * run.error_ns, ERROR_NS_MIN), ERROR_NS_MAX) if is_error else 0
        if is_error:
            run.expires_ns = run.rest_until_ns + run.error_ns
        elif evaluation.uses_clock:
            run.expires_ns = now_ns + CLOCK_RESULT_NS

    def _forget(self, run: Run) -> None:
        run.task.cancel()
        self.invalidate(run)
        self._resources.memory.release(run.caller, run.byte_count)
        if self._runs.get(run.key) is run:
            del self._runs[run.key]


def _estimate_bytes(scope: FeedScope) -> int:
    """Return the memory of a watched scope. The read set of a join can be far larger than the query and its result."""
    return PARSED_SIZE_FACTOR * len(encode_json(scope.subject.filter)) + KEY_BYTES * sum(map(len, scope.key_choices))
