"""The runs of one database's live queries: starts them, shares them between streams, and indexes their read sets."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftdoc.access.caller import Caller
from raftdoc.access.lookups import Lookup
from raftdoc.database.changes.audience import SubscriptionIndex
from raftdoc.database.changes.scope import FeedScope
from raftdoc.database.live.evaluation import Evaluation, ReadSet, build_scopes, evaluate
from raftdoc.database.live.memory import KEY_BYTES, PARSED_SIZE_FACTOR, RUN_OVERHEAD_BYTES, LiveMemory
from raftdoc.database.live.queries import LiveQuery
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.database.store import DocumentStore
from raftdoc.document import encode_json
from raftdoc.errors import (
    Compacted,
    OverBudget,
    RaftdocError,
    Unavailable,
)
from raftdoc.limits import LIVE_RUN_MS_MAX, NS_PER_MS, NS_PER_S
from raftdoc.routing.pacing import Throttle
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.telemetry.metrics import Counter

STEP_TIMEOUT_NS: Final = 3 * NS_PER_S
"""A snapshot or a batch that takes longer ends all streams, so that their clients try another node. Elections fit."""
REST_FACTOR: Final = 3
"""After a run, its query rests this many times as long. So it takes at most a quarter of a core, under any writes."""
CLOCK_RESULT_NS: Final = NS_PER_S
"""The lifetime of a result that depends on `$$NOW`."""
ERROR_NS_MIN: Final = 2 * NS_PER_S
ERROR_NS_MAX: Final = 60 * NS_PER_S
"""The lifetime of an error doubles between these bounds. Its cause, such as an index build, can end without a write."""
LOST_SNAPSHOTS_MAX: Final = 2
"""A run can lose its snapshot to a split or a drop, and is then repeated. If that happens more often in a row, as
under a huge bulk, the query fails by its name, so that the others of its stream go on.
"""


class LiveResources(NamedTuple):
    """The objects that all hubs and streams of a node share."""

    store: DocumentStore
    memory: LiveMemory
    throttle: Throttle
    """Spreads the runs and the states of a round over iterations of the event loop."""
    run_count: Counter
    run_numbers: Iterator[int]
    """The numbers are unique across hubs, because a stream can move between them."""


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
    wanted: dict[str | Lookup, WantedQuery] = field(default_factory=dict)
    """The client's queries by name, and a hidden query for each lookup in its grants."""
    snapshot: Snapshot = ()
    """The snapshot of the stream's last round. Empty while it waits for a round."""
    runs: dict[str | Lookup, Run] = field(default_factory=dict)
    """The runs of that round, by the names of their queries."""
    held: list[Run] = field(default_factory=list)
    """The runs that the stream still needs: see `RunTable.hold`."""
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
    """The scopes under which the run is in `RunTable.index`."""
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


class RunTable:
    def __init__(self, resources: LiveResources, database: str) -> None:
        self._resources = resources
        self._store = resources.store
        self._now_ns = resources.store.now_ns
        self._database = database
        self._runs: dict[Hashable, Run] = {}
        """The latest run of each key, for as long as a stream holds it."""
        self.index: SubscriptionIndex[Run] = SubscriptionIndex()
        """The valid runs, by the scopes of the changes that invalidate them."""
        self.unfinished: set[asyncio.Task[Evaluation]] = set()
        """The tasks that count towards the hub's limit on runs in flight."""

    def get_or_start(self, wanted: WantedQuery, subscriber: Subscriber, snapshot: Snapshot) -> Run:
        """Return a run that has the query's result in `snapshot`, the hub's current one, or will have it."""
        last = self._runs.get(wanted.key)
        if last is None:
            start = wanted.cover, wanted.scopes, 0, 0
        elif last.is_valid and not last.has_expired(self._now_ns()):
            return last
        else:
            self.invalidate(last)
            start = last.cover, last.cover_scopes, last.error_ns, last.lost_snapshot_count
        run = self._runs[wanted.key] = Run(
            wanted.key, subscriber.caller, *start, number=next(self._resources.run_numbers)
        )
        self._watch(run, run.cover_scopes)
        execution = self._execute(run, wanted, subscriber, snapshot)
        run.task = asyncio.get_running_loop().create_task(execution, context=subscriber.context.copy())
        run.task.add_done_callback(self.unfinished.discard)
        self.unfinished.add(run.task)
        return run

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

    def invalidate(self, run: Run) -> None:
        run.is_valid = False
        self._watch(run, ())
        for subscriber in run.subscribers:
            subscriber.woken.set()

    def invalidate_all(self) -> None:
        for run in self._runs.values():
            self.invalidate(run)

    def _watch(self, run: Run, scopes: Sequence[FeedScope]) -> None:
        for scope in run.scopes:
            self.index.discard(scope, run)
        for scope in scopes:
            self.index.add(scope, run)
        run.scopes = scopes

    async def _execute(self, run: Run, wanted: WantedQuery, starter: Subscriber, snapshot: Snapshot) -> Evaluation:
        try:
            async with self._resources.memory.admit_run(run.caller, starter):
                await self._resources.throttle.wait()
                self._resources.run_count.value += 1
                started_ns = self._now_ns()
                caller = self._store.components.callers.node_caller() if wanted.query.is_lookup else run.caller
                deadline_ns = started_ns + LIVE_RUN_MS_MAX * NS_PER_MS + STEP_TIMEOUT_NS
                request = Request(deadline_ns, RequestReport(), caller=caller, at=snapshot)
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
