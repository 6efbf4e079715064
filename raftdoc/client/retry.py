"""The client's only retry loop. A call gets as many attempts as its deadline and the retry budget allow.

Each attempt sends the request on its own connection and reads the whole response. If an attempt ends early, its
connection is closed: see `connection`. A slow attempt is hedged: see `hedging`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from http import HTTPStatus
from random import Random
from typing import Final, Generic, Protocol, TypeVar

from raftdoc.client.backoff import (
    TOO_STALE_CODE,
    RetryBudget,
    ThrottledDatabases,
    backoff_s,
    can_retry,
    final_error,
    is_failover,
    is_throttled,
    retry_delay_s,
)
from raftdoc.client.bulk_attempts import BulkAttempts
from raftdoc.client.call import Call, Response
from raftdoc.client.checkout import IN_UPLOAD, BorrowedConnection, HedgeWon
from raftdoc.client.connection import ResponseHead
from raftdoc.client.errors import DeadlineExceeded, InvalidAnswer, Lost, RaftdocError, TimedOut, Unreachable, Untrusted
from raftdoc.client.hedging import HedgedRequest, hedge_delay_s
from raftdoc.client.nodes import Balancer, NodeState
from raftdoc.client.pool import ConnectionPool
from raftdoc.client.responses import error_from_response
from raftdoc.errors import OverBudget


class ClusterNodes(Protocol):
    """The retry loop's view of the cluster's nodes. `topology` implements it."""

    def nodes(self) -> Sequence[NodeState]: ...

    def pool(self, node: NodeState) -> ConnectionPool: ...

    def leader(self, database: str | None, path: str = "", body: bytes = b"") -> str | None: ...

    def nearest(self, call: Call, tried: Sequence[NodeState]) -> NodeState | None:
        """Return the untried node that should get a stale read, or None to choose as for any other call."""

    def record_lag(self, database: str | None) -> None:
        """Record that a node has rejected a read because its replica is too stale."""

    def note(
        self, node: NodeState, database: str | None, head: ResponseHead, path: str = "", body: bytes = b""
    ) -> None:
        """Record what a response says about the cluster."""

    def request_early_refresh(self) -> None:
        """Schedule an early topology refresh, because a node did not respond."""

    async def verify_membership(self, node: NodeState, deadline_s: float) -> None:
        """Verify that a node belongs to this cluster."""

    async def is_healthy(self, node: NodeState, database: str | None, timeout_s: float) -> bool:
        """Return whether a node confirms within the timeout that it can serve a database."""
        ...

    def has_reported_not_ready(self, node: NodeState) -> bool:
        """Return whether a node recently reported that it is not ready."""
        ...


ATTEMPT_S_MIN: Final = 0.05
"""An attempt with less time than this cannot get a response."""

NODE_SELECTION_TIME_FRACTION: Final = 1 / 3
"""The fraction of a call's remaining time that may be spent on finding a healthy node."""

RECORDED_ERROR_STATUSES: Final = frozenset({404, 409, 412, 422})
"""The error statuses that the cluster records under a write's idempotency key."""

T = TypeVar("T")
OpenResponse = tuple[ResponseHead, BorrowedConnection]
"""A response whose body has not been read yet."""


class Retrier:
    def __init__(self, cluster: ClusterNodes, balancer: Balancer, budget: RetryBudget, random: Random) -> None:
        self.cluster = cluster
        self.budget = budget
        self.throttled = ThrottledDatabases()
        self.random = random
        self.loop = asyncio.get_running_loop()
        self._balancer = balancer

    async def run(self, call: Call, deadline_s: float) -> Response:
        """Send a call, with retries, and return its successful response. `deadline_s` is in event loop time.

        Raises:
            RaftdocError: see the exception hierarchy in `errors`.
        """
        self.budget.on_call()
        in_flight = InFlightCall(self, call, deadline_s, _read_full_response, _discard_full_response)
        response = await in_flight.run_attempts()
        if call.is_bulk and call.is_safe and response.status == HTTPStatus.MULTI_STATUS:
            response = await self._finish_bulk(in_flight, response, call.body.count(b"\n") + 1, deadline_s)
        if in_flight.has_lost_attempt:
            return response._replace(has_lost_attempt=True)
        return response

    async def _finish_bulk(
        self, in_flight: InFlightCall[Response], first: Response, line_count: int, deadline_s: float
    ) -> Response:
        """Resend a bulk while some of its lines fail transiently. Return one merged response for all attempts."""
        attempts, retry_count = BulkAttempts(first, line_count), 0
        while attempts.should_retry():
            delay_s = backoff_s(retry_count, self.random)
            if self.loop.time() + delay_s + ATTEMPT_S_MIN >= deadline_s or not self.budget.try_take():
                break
            await asyncio.sleep(delay_s)
            retry_count += 1
            try:
                attempts.merge_response(await in_flight.run_attempts())
            except RaftdocError as error:
                attempts.end(error)
        return attempts.combined_response() if retry_count else first

    async def stream(
        self,
        call: Call,
        deadline_s: float,
        *,
        silence_s: float | None = None,
        is_endless: bool = False,
        on_head: Callable[[ResponseHead], None] | None = None,
    ) -> AsyncIterator[bytes]:
        """Yield the body of a response as it arrives. The call is retried only until the body begins.

        With `silence_s`, the deadline applies only until the body begins; after that, each chunk must arrive within
        `silence_s` of the previous one. `on_head` is called with the response head. With `is_endless`, the connection
        does not count against `connections_max`.

        Raises:
            InvalidAnswer: the body ended early.
        """
        self.budget.on_call()
        head, lease = await self.start(call, deadline_s).run_attempts()
        if is_endless:
            lease.reserve_for_stream()
        if on_head is not None:
            on_head(head)
        try:
            async for piece in lease.iter_body(head, silence_s=silence_s):
                yield piece
        except Lost:
            # A caller that resumes the stream should not wait for the same node again.
            self.record_hang(lease.node)
            self.cluster.pool(lease.node).avoid(lease.connection)
            raise

    def start(self, call: Call, deadline_s: float) -> InFlightCall[OpenResponse]:
        """Prepare a call whose response body the caller will read itself."""
        return InFlightCall(self, call, deadline_s, _keep_response_open, _discard_open_response)

    def choose_node(self, call: Call, tried: Sequence[NodeState]) -> NodeState:
        """Return the node to try next."""
        cluster = self.cluster
        is_stale_read = call.options.consistency == "stale" and not call.is_write
        if is_stale_read and call.node is None and (nearest := cluster.nearest(call, tried)) is not None:
            return nearest
        leader = call.node or cluster.leader(call.database, call.path, call.body)
        return self._balancer.choose(cluster.nodes(), leader=leader, tried=tried, now_s=self.loop.time())

    async def choose_healthy_node(self, call: Call, tried: Sequence[NodeState], deadline_s: float) -> NodeState:
        """Return the node to try next, preferring one that confirms that it can serve the call."""
        cluster = self.cluster
        # Don't probe unchecked nodes, which may belong to another cluster.
        unchecked = [node for node in cluster.nodes() if not node.is_checked]
        share_s = (deadline_s - self.loop.time()) * NODE_SELECTION_TIME_FRACTION / len(cluster.nodes())
        timeout_s = min(share_s, hedge_delay_s(call.options.timeout_s))
        passed = list(tried)
        is_slow = False
        while (node := self.choose_node(call, passed + unchecked)) not in passed + unchecked:
            if await self.is_healthy(node, call, timeout_s):
                return node
            is_slow = is_slow or not cluster.has_reported_not_ready(node)
            passed.append(node)
        others = [node for node in unchecked if node not in tried]
        # A slow node may still be healthy, so prefer it to unchecked nodes. Through a tunnel those never respond, and
        # would use up the call's timeout.
        if is_slow and (len(others) < len(unchecked) or all(node.is_absent for node in others)):
            return self.choose_node(call, tried)
        return self.choose_node(call, passed if others else tried)

    async def is_healthy(self, node: NodeState, call: Call, timeout_s: float) -> bool:
        """Return whether a node confirms in time that it can reach all the leaders that a call needs."""
        for database in call.required_databases:
            if not await self.cluster.is_healthy(node, database, timeout_s):
                return False
        return True

    async def can_hedge(self, call: Call, silent: NodeState, others: Sequence[NodeState], timeout_s: float) -> bool:
        """Return whether a call that is waiting on an unresponsive node may also be sent to one of the others."""
        if others and self.budget.try_take():
            return True
        if not self.cluster.has_reported_not_ready(silent):
            # The node may be an overloaded leader, and the other nodes would just forward the duplicate to it.
            return False
        # Hedge even without budget if another node is healthy: one partitioned node would otherwise exhaust the budget.
        for node in others:
            if node.is_checked and await self.is_healthy(node, call, timeout_s):
                return True
        return False

    def record_failure(self, node: NodeState) -> None:
        """Record that a node is unreachable. Failures during the node's cooldown are not counted again."""
        node.is_checked = False
        now_s = self.loop.time()
        if now_s >= node.resting_until_s:
            node.record_failure(now_s)
        self.cluster.request_early_refresh()

    def record_hang(self, node: NodeState) -> None:
        """Record that a node is not responding to calls and is not ready."""
        now_s = self.loop.time()
        if now_s >= node.resting_until_s:
            node.record_hang(now_s)
            self.cluster.request_early_refresh()
            self.cluster.pool(node).redirect_waiters()


async def _read_full_response(begun: OpenResponse, call: Call) -> Response:
    head, lease = begun
    return Response(head.status, head.fields, await lease.read(head), call.idempotency_key, node=lease.node)


def _discard_full_response(response: Response) -> None:
    """Do nothing: a fully read response holds no connection."""


async def _keep_response_open(begun: OpenResponse, call: Call) -> OpenResponse:
    return begun


def _discard_open_response(begun: OpenResponse) -> None:
    begun[1].drop()


def _is_less_informative(error: RaftdocError, before: RaftdocError, had_s: float) -> bool:
    """Return whether `error` is less informative than the earlier error `before`. `had_s` is the time its attempt had.

    That is the case if the attempt merely timed out, or if it hit an untrusted node after another node had responded.
    """
    if had_s < ATTEMPT_S_MIN:
        return True
    if type(before) is type(error) is Unreachable and isinstance(error.__cause__, TimedOut):
        # Each check of an unresponsive node gets half of the remaining time, so the last check has almost none. Callers
        # catch errors by class, so this rule only chooses between errors of the same class.
        return True
    if isinstance(error, Untrusted):
        return not isinstance(before, Unreachable)
    return type(before) is InvalidAnswer and isinstance(error, Unreachable | TimedOut)


class InFlightCall(Generic[T]):
    """One call in flight. Its attempts are sequential, but overlap when a node seems dead and the call is hedged."""

    __slots__ = (
        "_applied",
        "_call",
        "_deadline_s",
        "_finish",
        "_is_awaited",
        "_refuser",
        "_retrier",
        "_tried",
        "_was_doubled",
        "call_count",
        "discard",
        "is_new",
        "was_unknown",
    )

    def __init__(
        self,
        retrier: Retrier,
        call: Call,
        deadline_s: float,
        finish: Callable[[OpenResponse, Call], Awaitable[T]],
        discard: Callable[[T], None],
    ) -> None:
        """`finish` turns a begun response into the result. `discard` releases a result that is not needed."""
        self._retrier = retrier
        self._call = call
        self._deadline_s = deadline_s
        self._finish = finish
        self.discard = discard
        self.call_count = 1
        """The number of the program's calls that this request carries."""
        self.is_new = True
        """Whether nothing of this call has been sent yet."""
        self._tried: list[NodeState] = []
        self._is_awaited = False
        """Whether any node has responded with a retryable error, and so may be able to serve the call later."""
        self._applied: RaftdocError | None = None
        """The error from an attempt that applied the write and then failed."""
        self._refuser: NodeState | None = None
        """The last node that responded with an error."""
        self._was_doubled = False
        """Whether two attempts have run concurrently."""
        self.was_unknown = False
        """Whether any attempt of a write ended with an unknown outcome."""

    @property
    def has_lost_attempt(self) -> bool:
        """Whether an attempt other than the one that got the response may have applied the write, or still may."""
        return self.was_unknown or (self._was_doubled and self._call.is_write)

    async def run_attempts(self) -> T:
        """Run attempts until one succeeds, and return its result.

        Raises:
            RaftdocError: the error of the last attempt, or one that summarizes all attempts.
        """
        call, retrier = self._call, self._retrier
        loop, deadline_s = retrier.loop, self._deadline_s
        attempt = 0
        told: RaftdocError | None = None
        if retrier.throttled.held_until_s and self.is_new:
            await self._wait_for_throttled_calls()
        self.is_new = False
        while True:
            hedged = HedgedRequest(self)
            started_s = loop.time()
            try:
                return await self._finish(await self._attempt(hedged.begin), call)
            except RaftdocError as error:
                error.idempotency_key = call.idempotency_key
                self.was_unknown = self.was_unknown or (call.is_write and error.outcome == "unknown")
                if call.is_write and error.outcome == "applied":
                    self._applied = error
                is_alone = len(set(self._tried)) >= len(retrier.cluster.nodes())
                self._is_awaited = self._is_awaited or (error.retryable and not isinstance(error, Unreachable))
                repeats = can_retry(error, is_safe=call.is_safe, is_alone=is_alone and not self._is_awaited)
                if hedged.has_relief:
                    if repeats or isinstance(error, DeadlineExceeded):
                        return await self._await_hedge_result(hedged, was_unknown=self.was_unknown)
                    # The hedged request to the other node may still be applied.
                    self.was_unknown = self.was_unknown or call.is_write
                delay_s = max(retry_delay_s(attempt, error, retrier.random), error.retry_after_s)
                is_late = loop.time() + delay_s >= deadline_s
                is_free = is_failover(error, is_alone=is_alone) or is_throttled(error)
                # An overloaded node would get the work of every call in a batch again.
                cost = self.call_count if error.code == OverBudget.code else 1
                goes_on = repeats and not is_late and (is_free or retrier.budget.try_take(cost))
                if told is None or not _is_less_informative(error, told, deadline_s - started_s):
                    told = error
                if not goes_on:
                    return await self._resolve_final_outcome(told, was_unknown=self.was_unknown)
                for span in call.spans:
                    span.on_retry(error)
                retrier.throttled.on_retry_scheduled(call.database, error, loop.time() + delay_s)
                if error.code == "rate_limited":
                    # The rate is the same on all nodes, so stay with the best one.
                    self._tried.clear()
            finally:
                hedged.end()
            if delay_s:
                await asyncio.sleep(delay_s)
            attempt += 1

    async def _wait_for_throttled_calls(self) -> None:
        """Let earlier calls that are over the rate quota go first, for at most half of this call's time."""
        retrier = self._retrier
        until_s = (retrier.loop.time() + self._deadline_s) / 2
        while (now_s := retrier.loop.time()) < until_s:
            if not (delay_s := retrier.throttled.delay_s(self._call.database, now_s)):
                return
            await asyncio.sleep(max(0.001, min(delay_s, until_s - now_s)))

    async def _attempt(
        self, on_wait: Callable[[BorrowedConnection], None] | None, node: NodeState | None = None
    ) -> OpenResponse:
        """Send the request to one node, and return the begun response. `on_wait` is called if the node is slow."""
        call, retrier, deadline_s = self._call, self._retrier, self._deadline_s
        cluster = retrier.cluster
        if node is None and call.needs_health_check and len(cluster.nodes()) > 1:
            # A partitioned node would hold the call until its deadline.
            node = await retrier.choose_healthy_node(call, self._tried, deadline_s)
        node = node or retrier.choose_node(call, self._tried)
        self._tried.append(node)
        for span in call.spans:
            span.on_attempt(node)
        pool = cluster.pool(node)
        try:
            connection = pool.take_idle() if node.is_checked else None
            if not node.is_checked:
                await cluster.verify_membership(node, deadline_s)
            # A hedge at the same URL cannot wait for a free connection: all may be waiting on the silent address.
            is_bounded = not (call.has_turn or IN_UPLOAD.get() or (self._was_doubled and self._tried.count(node) > 1))
            connection = connection or await pool.acquire(
                max(0.001, deadline_s - retrier.loop.time()), is_bounded=is_bounded
            )
        except Unreachable:
            retrier.record_failure(node)
            raise
        lease = BorrowedConnection(pool, connection, call)
        try:
            # Don't hedge a streamed body: its source cannot be read by two attempts concurrently.
            on_wait = on_wait if call.source is None else None
            head = await lease.send_request(
                deadline_s, patience_s=hedge_delay_s(call.options.timeout_s), on_wait=on_wait
            )
        except HedgeWon:
            raise
        except TimedOut:
            if node.heard_s < lease.sent_s:
                retrier.record_hang(node)
            raise
        except InvalidAnswer:
            retrier.record_failure(node)
            raise
        cluster.note(node, call.database, head, call.path, call.body)
        if head.status >= 300:
            response = Response(head.status, head.fields, await lease.read(head))
            problem = error_from_response(response, node, is_bare=call.method == "HEAD")
            if isinstance(problem, Untrusted):
                retrier.record_failure(node)
            elif problem.code == TOO_STALE_CODE:
                cluster.record_lag(call.database)
            self._refuser = node
            raise problem
        return head, lease

    async def _await_hedge_result(self, hedged: HedgedRequest[T], *, was_unknown: bool) -> T:
        """Return the result of the hedged request that was sent while the first node was unresponsive."""
        try:
            return await hedged.wait_for_hedge_response()
        except RaftdocError as error:
            return await self._resolve_final_outcome(error, was_unknown=was_unknown)

    async def _resolve_final_outcome(self, error: RaftdocError, *, was_unknown: bool) -> T:
        """After the last attempt has failed, determine the final outcome. This usually raises.

        A rejection does not resolve an earlier attempt's unknown outcome, but the cluster records its decision under
        the idempotency key. So the request is sent once more: a replayed response is valid for all attempts. It goes to
        the node that just responded, because after a failover the untried node is the dead one.
        """
        if self._applied is not None:
            raise self._applied
        call = self._call
        # Safety: the cluster does not record that a write was cancelled, so resending would apply the rest of it.
        is_remembered = error.status in RECORDED_ERROR_STATUSES and error.code != "cancelled"
        # Safety: the key's record was deleted with the database. A new database with the same name would apply the
        # whole write again.
        is_key_gone = error.code == "database_not_found" and error.outcome == "unknown"
        if was_unknown and call.idempotency_key is not None and is_remembered and not is_key_gone:
            try:
                return await self._finish(await self._attempt(None, self._refuser), call)
            except RaftdocError as again:
                if again.replayed:
                    again.idempotency_key = call.idempotency_key
                    error, was_unknown = again, False
        has_own_key = call.options.idempotency_key is not None
        raise final_error(
            error, was_unknown=was_unknown, is_write=call.is_write, has_own_key=has_own_key
        ) from error.__cause__

    # For hedged requests ----------------------------------------------------------------------------

    async def wait_until_unresponsive(self, lease: BorrowedConnection) -> None:
        """Return once the attempt's node seems dead, and another node or a new connection may be tried."""
        call, retrier = self._call, self._retrier
        cluster, node = retrier.cluster, lease.node
        pool, pause_s = cluster.pool(node), hedge_delay_s(call.options.timeout_s)
        progress = lease.send_progress()
        while True:
            is_stranded = pool.is_stranded(lease.connection)
            is_well = lease.has_head or (not is_stranded and await retrier.is_healthy(node, call, pause_s))
            before, progress = progress, lease.send_progress()
            # A large request can saturate a slow network and delay the probe. Don't hedge while it is making progress:
            # a second request would share that network.
            if not is_well and progress <= before:
                retrier.record_hang(node)
                others = [other for other in cluster.nodes() if other not in self._tried]
                if pool.avoid(lease.connection):
                    others = others or [node]
                # Leaving a dead connection adds no load, so it does not use the retry budget.
                if call.is_safe and (is_stranded or await retrier.can_hedge(call, node, others, pause_s)):
                    return
            await asyncio.sleep(pause_s)

    async def send_to_another_node(self) -> T:
        """Send the same call to another node."""
        self._was_doubled = True
        return await self.run_attempts()
