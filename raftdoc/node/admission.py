"""Decides whether a node accepts work: a client's request before it begins, and a command before it is queued.

If an overloaded node started every request, all of them would be so slow that their callers give up. So each kind of
operation of a tenant has a concurrency limit, called a *lane* (`lanes`), and a running request occupies one of the
lane's *slots*. A request waits in a queue if no slot is free. It is dropped from the queue if its caller disconnects,
or if it has waited too long. HTTP, the gateway and the RPC server all make these calls:

    due = admission.admit(request, "update", cost_ns)    # None if the request may start now
    ...
    admission.finish(request.slot)                       # however the request ends, also while it waits

Rejecting a request costs a quarter as much as a small write, and accepting its connection as much again. So both are
rationed under overload. Further rejections are delayed, which slows down callers that retry immediately, and further
connections wait in the kernel.

Only requests for documents have a lane. Raft's messages, health checks, metrics, logins and administration never wait
here. Neither does the continuation of admitted work, such as a cursor's next batch, a driver's commit, or one shard's
part of a request.
A request that has to wait for a transaction gives up its slot with an early `finish`.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, Protocol

from raftdoc.errors import Draining, NotLeader, OverBudget, RaftdocError, Unavailable
from raftdoc.limits import (
    APPLY_LAG_ENTRIES_MAX,
    NS_PER_MS,
    NS_PER_S,
    PROPOSALS_WAITING_MAX,
    TICK_INTERVAL_MS,
    UNCOMMITTED_BYTES_MAX_NODE,
)
from raftdoc.node.lanes import BURST_NS_MAX, PATIENCE_NS_MIN, Lane
from raftdoc.node.metrics import NodeMetrics
from raftdoc.node.replica import Replica
from raftdoc.node.tenants import CURRENT_TENANT, RECENT_WINDOW_NS, CpuLedger, Tenant
from raftdoc.telemetry.tracing import Span, child_span
from raftdoc.transport.tasks import ensure_task

BUSY_LAG_NS_MIN: Final = 3 * NS_PER_MS
"""A tick that is this late shows a busy event loop. The timers of an idle one are late by up to a millisecond."""
SATURATED_TICKS: Final = 8
"""The node counts as saturated for this many ticks after one that found the event loop or a thread busy.

An event loop that is busy with short callbacks still runs about half of its ticks on time. A peer's report of its
saturation counts for as long, which is two Pings.
"""
ITERATION_NS_MAX: Final = (TICK_INTERVAL_MS + 50) * NS_PER_MS
STARTS_PER_ITERATION_MAX: Final = 64
"""If the last tick is older than ITERATION_NS_MAX, new requests are queued, and each iteration starts only this many.

Requests that finish without waiting occupy no slot, but thousands in one iteration would delay the heartbeats.
"""
PROBE_INTERVAL_NS: Final = 200 * NS_PER_MS
"""A full lane gets one more slot this often if nothing finishes and nobody gives up: the next request may be short."""
ALLOWANCE_MIN: Final = 8
ALLOWANCE_MAX: Final = 256
WORK_NS_PER_ALLOWANCE: Final = 200_000
"""Under overload, a tick allows ALLOWANCE_MIN rejections and connections, and one more of each for this much work.

The two together take about 0.15 ms, so they get less than half of the CPU time. Admitted work earns the allowance, and
so cannot be starved on a slow machine either. ALLOWANCE_MAX rejections block the event loop for about one tick.
"""
SWEEP_TICKS: Final = 200
REJECTIONS_KEPT_NS: Final = 60 * NS_PER_S
"""Every SWEEP_TICKS (5 s), the lanes that are unused are dropped, unless they have rejected a request this recently."""
REJECTING_LISTED_MAX: Final = 5
RETRY_AFTER_MS_MIN: Final = 100
RETRY_AFTER_MS_MAX: Final = 2000
CALLER_LEFT_DETAIL: Final = "the client has left while its request was waiting to start"


class Slot:
    """The admission state of one request: whether it is queued, or is running and counts against a concurrency limit.

    The server sets the first two fields before it calls `admit`.
    """

    departure: asyncio.Future[None] | None
    """A future that completes when the client disconnects, so that the request can be dropped from the queue.

    If the field is None, a disconnect never drops the request. If such a request is forwarded to a peer, it also skips
    the peer's admission queue.
    """
    continues_transaction: bool = False
    """True for a transaction's later statements, and for its reruns. Only the node that received them queues them."""
    queue: RequestQueue | None = None
    """The queue whose concurrency limit applies to the request. Set only while the request is queued or running."""
    queued_ns: int = 0
    started_ns: int = 0

    def __init__(self, departure: asyncio.Future[None] | None = None) -> None:
        self.departure = departure

    @property
    def has_only_queued(self) -> bool:
        """Whether the request has waited, but never started. The slow log omits these: they would evict all others."""
        return self.queued_ns > 0 and not self.started_ns

    def on_lost_race(self) -> None:
        """Record that a concurrent write has invalidated the request's work.

        The concurrency limit for this kind of request may then be lowered.
        """
        if self.queue is not None:
            self.queue.lane.on_competition()


NO_SLOT: Final = Slot()
"""The placeholder for all requests that are exempt from concurrency limits. It is shared, so never modify it."""


class AdmittedRequest(Protocol):
    """The fields of `routing.requests.Request` that admission uses."""

    @property
    def deadline_ns(self) -> int: ...
    @property
    def span(self) -> Span | None: ...
    @property
    def slot(self) -> Slot: ...


class _Waiter(NamedTuple):
    due: asyncio.Future[None]
    timer: asyncio.TimerHandle
    on_departure: Callable[[object], None]


@dataclass(slots=True, eq=False)
class RequestQueue:
    """A lane, and the requests that wait for its slots."""

    tenant: Tenant
    operation: str
    lane: Lane = field(default_factory=Lane)
    waiters: OrderedDict[Slot, _Waiter] = field(default_factory=OrderedDict)
    is_full: bool = False
    """True if the waiters lack slots, so that a new request must not overtake them. Otherwise they start shortly."""
    since_ns: int = 0
    """The time since which the queue has had waiters."""
    advanced_ns: int = 0
    """The last time that a waiter was started."""
    rejected_count: int = 0
    rejected_ns: int = -REJECTIONS_KEPT_NS

    def is_overloaded(self, now_ns: int) -> bool:
        """Return whether the queue rejects requests, or is so long that callers may leave."""
        is_long = self.lane.expected_wait_ns(len(self.waiters)) > PATIENCE_NS_MIN
        return is_long or now_ns - self.rejected_ns < BURST_NS_MAX


class RequestAdmission:
    def __init__(self, ledger: CpuLedger, now_ns: Callable[[], int], metrics: NodeMetrics) -> None:
        self._ledger = ledger
        self._now_ns = now_ns
        self._metrics = metrics
        self._loop = asyncio.get_running_loop()
        self._queues: dict[tuple[Tenant, str], RequestQueue] = {}
        self._waiting: dict[RequestQueue, None] = {}
        """The queues that have waiters, in the order in which they are served."""
        self._rejections_left = ALLOWANCE_MAX
        self._connections_left = math.inf
        self._held: deque[asyncio.Future[None]] = deque()
        """The rejections that wait for a later tick's allowance, oldest first."""
        self._is_scheduled = False
        self.saturated_ticks = 0
        """For how many more ticks this node counts as saturated."""
        self._limiting_ticks = 0
        """For how many more ticks slow requests narrow their lanes, because this node or a peer is saturated."""
        self._tick_count = 0
        self._lagging_after_ns = now_ns() + ITERATION_NS_MAX

    def admit(self, request: AdmittedRequest, operation: str, cost_ns: int) -> Awaitable[None] | None:
        """Admit a request of the current tenant. Return None if it may start now, or else what it has to await.

        A request without an `operation` needs no slot, and waits only for the fair share of a heavy tenant.

        Raises:
            OverBudget: the request would wait too long.
            Unavailable: the request would have to wait, and its caller has left. The awaitable raises both errors too.
        """
        tenant = CURRENT_TENANT.get()
        if tenant is None:
            return None
        if operation and (slot := request.slot).queue is None:
            assert slot is not NO_SLOT, operation
            queue = self._queues.get((tenant, operation))
            if queue is None:
                queue = self._queues[tenant, operation] = RequestQueue(tenant, operation)
            lane, now_ns = queue.lane, self._now_ns()
            if queue.is_full or lane.running_count >= lane.limit or now_ns > self._lagging_after_ns:
                return self._wait(request, tenant, self._enqueue(queue, request, now_ns), cost_ns)
            lane.running_count += 1
            slot.queue, slot.started_ns = queue, now_ns
        if tenant.backlog is None or tenant.backlog.try_spend(cost_ns):
            return None
        return self._wait(request, tenant, None, cost_ns)

    async def _wait(self, request: AdmittedRequest, tenant: Tenant, due: Awaitable[None] | None, cost_ns: int) -> None:
        if due is not None:
            try:
                with child_span(request.span, "queue"):
                    await due
            finally:
                # Break a reference cycle: the future has the error, whose traceback has this frame.
                del due
        if tenant.backlog is not None and not tenant.backlog.try_spend(cost_ns):
            with child_span(request.span, "fair_share"):
                await tenant.backlog.wait(cost_ns)

    def finish(self, slot: Slot, *, has_timed_out: bool = False) -> None:
        """Release a slot, or stop waiting for it. Idempotent."""
        if (queue := slot.queue) is None:
            return
        slot.queue, now_ns = None, self._now_ns()
        has_left = slot.departure is not None and slot.departure.done()
        is_wasted = has_left or has_timed_out
        if slot not in queue.waiters:
            took_ns = now_ns - slot.started_ns
            if self._ledger.thread_job_count:
                queue.lane.on_competition()
            queue.lane.on_finished(took_ns, is_wasted=is_wasted, is_saturated=self._limiting_ticks > 0)
        else:
            self._remove_waiter(queue, slot, now_ns).due.cancel()
            self._metrics.abandoned_requests.value += has_left
        if slot.queued_ns:
            queue.lane.on_queued_request_ended(now_ns - slot.queued_ns, is_wasted=is_wasted)
        if queue.waiters:
            self._schedule_starts()

    def tick(self, now_ns: int, lag_ns: int) -> None:
        """Sample the saturation, widen the lanes that wait for something else, and renew the allowance."""
        is_busy = lag_ns >= BUSY_LAG_NS_MIN or self._ledger.thread_job_count > 0
        self.saturated_ticks = SATURATED_TICKS if is_busy else max(0, self.saturated_ticks - 1)
        self._limiting_ticks = max(self.saturated_ticks, self._limiting_ticks - 1)
        self._lagging_after_ns = now_ns + ITERATION_NS_MAX
        for queue in self._waiting:
            lane = queue.lane
            if not self._limiting_ticks:
                lane.limit = max(lane.limit, 2 * lane.running_count)
            elif now_ns - max(queue.advanced_ns, queue.rejected_ns) > PROBE_INTERVAL_NS and lane.is_patient:
                lane.limit = max(lane.limit, lane.running_count + 1)
            self._schedule_starts()
        self._renew_allowance(now_ns)
        self._tick_count += 1
        if not self._tick_count % SWEEP_TICKS:
            self._queues = {
                key: queue
                for key, queue in self._queues.items()
                if queue.lane.running_count or queue.waiters or now_ns - queue.rejected_ns < REJECTIONS_KEPT_NS
            }

    def on_peer_saturated(self, rounds_per_ping: int = 1) -> None:
        """Record that a peer which runs work for this node has no CPU time to spare."""
        self._limiting_ticks = max(self._limiting_ticks, rounds_per_ping * SATURATED_TICKS)

    def count_connection(self) -> bool:
        """Count an accepted connection, and return whether another may be accepted in this loop iteration."""
        self._connections_left -= 1
        return self._connections_left > 0

    def count_requests(self) -> int:
        """Return how many requests have a slot or wait for one."""
        return sum([queue.lane.running_count + len(queue.waiters) for queue in self._queues.values()])

    def list_rejecting(self) -> list[RequestQueue]:
        """Return the queues that have rejected requests in the last minute, those with the most rejections first."""
        oldest_ns = self._now_ns() - REJECTIONS_KEPT_NS
        recent = [queue for queue in self._queues.values() if queue.rejected_count and queue.rejected_ns > oldest_ns]
        return sorted(recent, key=lambda queue: -queue.rejected_count)[:REJECTING_LISTED_MAX]

    def _enqueue(self, queue: RequestQueue, request: AdmittedRequest, now_ns: int) -> Awaitable[None]:
        slot, lane, left_ns = request.slot, queue.lane, request.deadline_ns - now_ns
        if slot.departure is not None and slot.departure.done():
            self._metrics.abandoned_requests.value += 1
            raise Unavailable(CALLER_LEFT_DETAIL)
        if not queue.waiters:
            queue.since_ns = queue.advanced_ns = now_ns
        if lane.should_reject(len(queue.waiters), now_ns - queue.since_ns, left_ns):
            if not self._rejections_left:
                slot.queued_ns = now_ns
                return self._reject_later(queue, left_ns * 3 // 4)
            self._rejections_left -= 1
            raise self._count_rejection(queue, now_ns)
        timer = self._loop.call_later(lane.wait_ns_max(left_ns) / NS_PER_S, self._reject_waiter, queue, slot)
        waiter = _Waiter(self._loop.create_future(), timer, partial(self._on_departure, slot))
        if slot.departure is not None:
            slot.departure.add_done_callback(waiter.on_departure)
        slot.queue, slot.queued_ns = queue, now_ns
        queue.waiters[slot] = waiter
        queue.is_full |= lane.running_count >= lane.limit
        self._waiting[queue] = None
        self._schedule_starts()
        return waiter.due

    async def _reject_later(self, queue: RequestQueue, wait_ns_max: int) -> None:
        self._held.append(due := self._loop.create_future())
        await ensure_task()
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_ns_max / NS_PER_S):
                await due
        raise self._count_rejection(queue, self._now_ns())

    def _renew_allowance(self, now_ns: int) -> None:
        """Set how many rejections and connections this tick allows, and release the oldest held rejections."""
        if self.saturated_ticks and (self._held or any(queue.is_overloaded(now_ns) for queue in self._waiting)):
            recent_ns = sum([tenant.recent_ns for tenant in self._ledger.active])
            work_ns = recent_ns * TICK_INTERVAL_MS * NS_PER_MS // RECENT_WINDOW_NS
            count = min(ALLOWANCE_MIN + work_ns // WORK_NS_PER_ALLOWANCE, ALLOWANCE_MAX)
            self._rejections_left = self._connections_left = count
        else:
            self._rejections_left, self._connections_left = ALLOWANCE_MAX, math.inf
        while self._held and self._rejections_left:
            if not (due := self._held.popleft()).done():
                due.set_result(None)
                self._rejections_left -= 1

    def _schedule_starts(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._start_waiters)

    def _start_waiters(self) -> None:
        """Give the free slots to the oldest waiters, one for each queue in turn."""
        self._is_scheduled, now_ns, count = False, self._now_ns(), 0
        while ready := [queue for queue in self._waiting if queue.lane.running_count < queue.lane.limit]:
            if count >= STARTS_PER_ITERATION_MAX:
                self._schedule_starts()
                break
            for queue in ready:
                slot = next(iter(queue.waiters))
                if now_ns - slot.queued_ns > queue.lane.patience_ns:
                    self._reject_waiter(queue, slot)
                    continue
                queue.lane.running_count += 1
                slot.started_ns = queue.advanced_ns = now_ns
                _wake(self._remove_waiter(queue, slot, now_ns), None)
                count += 1
        for queue in self._waiting:
            queue.is_full = queue.lane.running_count >= queue.lane.limit

    def _reject_waiter(self, queue: RequestQueue, slot: Slot) -> None:
        now_ns, slot.queue = self._now_ns(), None
        _wake(self._remove_waiter(queue, slot, now_ns), self._count_rejection(queue, now_ns))

    def _on_departure(self, slot: Slot, _: object) -> None:
        if slot.queue is not None and slot in slot.queue.waiters:
            _wake(slot.queue.waiters[slot], Unavailable(CALLER_LEFT_DETAIL))
            self.finish(slot)

    def _remove_waiter(self, queue: RequestQueue, slot: Slot, now_ns: int) -> _Waiter:
        waiter = queue.waiters.pop(slot)
        waiter.timer.cancel()
        if slot.departure is not None:
            slot.departure.remove_done_callback(waiter.on_departure)
        if not queue.waiters:
            queue.is_full = False
            del self._waiting[queue]
        self._metrics.queue_delay.observe((now_ns - slot.queued_ns) / NS_PER_S)
        return waiter

    def _count_rejection(self, queue: RequestQueue, now_ns: int) -> OverBudget:
        """Count a rejected request, and return its error."""
        self._metrics.rejected_requests.value += 1
        queue.rejected_count = queue.rejected_count + 1 if now_ns - queue.rejected_ns < REJECTIONS_KEPT_NS else 1
        queue.rejected_ns, count = now_ns, len(queue.waiters)
        wait_ms = queue.lane.expected_wait_ns(count) // NS_PER_MS
        return OverBudget(
            f"this node is overloaded: {count} requests for {queue.operation} in {queue.tenant.name} wait to start",
            retry_after_ms=min(max(wait_ms, RETRY_AFTER_MS_MIN), RETRY_AFTER_MS_MAX),
        )


def _wake(waiter: _Waiter, error: RaftdocError | None) -> None:
    # The future is done if its task was cancelled. The server then calls `finish`.
    if waiter.due.done():
        return
    if error is None:
        waiter.due.set_result(None)
    else:
        waiter.due.set_exception(error)


def check_admission(replica: Replica, *, is_draining: bool) -> None:
    """Check that a command can be queued on a replica.

    Raises:
        NotLeader: this node does not lead the group. The error names the leader if it is known.
        Draining: this node is handing its groups over.
        OverBudget: too much work is already queued.
    """
    if not replica.is_leader:
        raise NotLeader(replica.group, replica.core.leader)
    if is_draining:
        raise Draining("this node is handing over the leadership of its groups", retry_after_ms=100)
    proposals = replica.proposals
    if proposals.waiting_count >= PROPOSALS_WAITING_MAX:
        raise OverBudget(f"{proposals.waiting_count} writes wait in group {replica.group}")
    lag = replica.core.commit_index - replica.machine.applied_index
    if lag >= APPLY_LAG_ENTRIES_MAX or replica.is_busy:
        raise OverBudget(f"{lag} entries wait to be applied in group {replica.group}")
    if proposals.in_flight_bytes > UNCOMMITTED_BYTES_MAX_NODE:
        raise OverBudget("too many bytes wait to be committed")
