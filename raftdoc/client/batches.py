"""Automatic batching: calls that are made while others are in flight share the next request.

A lone call is sent immediately as its own request. Once a few requests to a database are in flight, further
single-document reads and writes wait for one of them to finish, and are then sent together as the lines of one `POST
/v1/dbs/{db}/batch`. This is much cheaper than separate requests, for both the client and the nodes. Each call keeps its
own deadline, idempotency key and outcome. If a response is lost, the unresolved calls are resent with the same keys.
Within a request, writes to the same collection share a key prefix (the "stem"), which lets the cluster apply them as
one command.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import orjson

from raftdoc.client.backoff import can_retry, final_error, is_throttled, retry_delay_s
from raftdoc.client.call import NDJSON, Response, build_path, make_call
from raftdoc.client.errors import Lost, RaftdocError, error_of_problem
from raftdoc.client.generated_ids import IdempotencyKeyGenerator
from raftdoc.client.options import CallOptions
from raftdoc.client.retry import RECORDED_ERROR_STATUSES, Retrier
from raftdoc.client.tracing import batch_traceparent

if TYPE_CHECKING:
    from raftdoc.client.otel import CallSpan

FRESH_KEYS_HEADER: Final = ("Idempotency-Scope", "request")
"""A header which declares that each idempotency key was generated for the one line that carries it."""
IN_FLIGHT_MAX: Final = 2
"""With this many requests in flight to a database, further calls share the next one."""
WAIT_S_MAX: Final = 0.02
"""After this delay, queued calls are sent regardless of what is in flight, so that a slow request cannot block them."""
LINES_MAX: Final = 256
BYTES_MAX: Final = 1024 * 1024
"""The maximum total size of the arguments in a request with more than one line."""
LINE_BYTES_MAX: Final = 64 * 1024
"""A larger document is sent in its own request, because batching would gain nothing."""

KEY_PREFIX_LINES_MAX: Final = 128
KEY_PREFIX_BYTES_MAX: Final = 64 * 1024
"""The maximum size of the writes that share a key stem. It matches what a node puts into one command."""

BATCH_REJECTED_STATUSES: Final = frozenset({400, 413, 422})
"""The statuses with which the cluster rejects a whole batch. A single invalid line is enough to cause that."""

BATCH_QUEUES_MAX: Final = 1000
"""The maximum number of (database, options) combinations in concurrent use. Calls beyond it are not batched."""


class BatchedCall(NamedTuple):
    """One call, represented as a line of a batch request."""

    collection: str
    kind: str
    """get, replace or delete."""
    arguments: bytes
    """The arguments, encoded as JSON."""
    traceparent: str = ""

    def encode(self, key: str | None) -> bytes:
        named = b'{"collection":%b,"%b":%b' % (orjson.dumps(self.collection), self.kind.encode(), self.arguments)
        if key is not None:
            named += b',"idempotency_key":"%b"' % key.encode()
        return named + (b',"traceparent":"%b"}' % self.traceparent.encode() if self.traceparent else b"}")

    def encode_noop(self) -> bytes:
        """Return a no-op line, whose response is ignored."""
        return b'{"collection":%b,"get":"-"}' % orjson.dumps(self.collection)


class _QueuedCall:
    """A call that is queued for a batch, or has been sent in one."""

    __slots__ = ("alone", "answered", "deadline_s", "is_asked_again", "key", "line", "span", "was_unknown")

    def __init__(
        self,
        line: BatchedCall,
        alone: Callable[[], Awaitable[Response]],
        deadline_s: float,
        answered: asyncio.Future[Response],
        span: CallSpan | None,
    ) -> None:
        self.line = line
        self.alone = alone
        self.span = span
        self.key: str | None = None
        """The idempotency key. It is assigned when a write is first sent, and reused for retries."""
        self.deadline_s = deadline_s
        self.answered = answered
        self.was_unknown = False
        """Whether any attempt so far ended with an unknown outcome."""
        self.is_asked_again = False
        """Whether the call has already been resent to fetch the outcome that the cluster recorded for its key."""

    def note_retry(self, error: RaftdocError) -> None:
        if self.span is not None:
            self.span.on_retry(error)

    def encode_line(self) -> bytes:
        """Encode the call's line, or a no-op if the call is already finished or abandoned.

        An abandoned call must not be applied, because its caller may have written something else since. The no-op
        preserves the positions of the other lines, which the response refers to.
        """
        return self.line.encode_noop() if self.answered.done() else self.line.encode(self.key)


class BatchQueue:
    """A batching queue for either the single-document reads or the writes to one database with identical options."""

    def __init__(
        self, retrier: Retrier, keys: IdempotencyKeyGenerator, database: str, options: CallOptions, *, is_write: bool
    ) -> None:
        self._retrier = retrier
        self._keys = keys
        self._database = database
        self._options = options
        self._is_write = is_write
        self._path = build_path("dbs", database, "batch")
        self._in_flight = 0
        self._calls_in_flight = 0
        self._queue: deque[_QueuedCall] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def is_busy(self) -> bool:
        """Whether any call is in flight or queued."""
        return self._in_flight > 0 or bool(self._queue)

    async def submit(
        self,
        line: BatchedCall,
        alone: Callable[[], Awaitable[Response]],
        deadline_s: float,
        span: CallSpan | None = None,
    ) -> Response:
        """Send a call and return its response. Use `alone` if the lane has spare capacity,
        else queue it for a batch.
        """
        if self._in_flight < IN_FLIGHT_MAX or len(line.arguments) > LINE_BYTES_MAX:
            self._on_request_started(1)
            try:
                return await alone()
            finally:
                self._on_request_finished(1)
        self._retrier.budget.on_call()
        waiting = _QueuedCall(line, alone, deadline_s, self._retrier.loop.create_future(), span)
        self._queue.append(waiting)
        if self._timer is None:
            self._timer = self._retrier.loop.call_later(WAIT_S_MAX, self._on_flush_timer)
        return await waiting.answered

    def _on_request_started(self, call_count: int) -> None:
        self._in_flight += 1
        self._calls_in_flight += call_count

    def _on_request_finished(self, call_count: int) -> None:
        """Record that a request has finished, and send the queued calls."""
        self._in_flight -= 1
        self._calls_in_flight -= call_count
        while self._queue and self._in_flight < IN_FLIGHT_MAX:
            # Split the calls evenly among the in-flight requests. Callers of one batch tend to return together, so an
            # imbalance would persist. With even batches, the node works on one while this process works on the other.
            share = math.ceil((self._calls_in_flight + len(self._queue)) / IN_FLIGHT_MAX)
            self._start_batch(min(share, LINES_MAX))

    def _on_flush_timer(self) -> None:
        self._timer = None
        if self._queue:
            self._start_batch(LINES_MAX)

    def _start_batch(self, count_max: int) -> None:
        """Send up to `count_max` queued calls as one batch, in a new task."""
        loop, waiting = self._retrier.loop, self._dequeue_batch(count_max)
        if self._queue:
            self._timer = self._timer or loop.call_later(WAIT_S_MAX, self._on_flush_timer)
        elif self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if waiting:
            if self._is_write:
                self._assign_idempotency_keys(waiting)
            self._on_request_started(len(waiting))
            task = loop.create_task(self._send_with_retries(waiting))
            self._tasks.add(task)
            task.add_done_callback(partial(self._on_batch_done, waiting))

    def _dequeue_batch(self, count_max: int) -> list[_QueuedCall]:
        """Dequeue the calls for one batch, dropping those that were abandoned while queued."""
        taken: list[_QueuedCall] = []
        byte_count = 0
        while self._queue and len(taken) < count_max:
            byte_count += len(self._queue[0].line.arguments)
            if taken and byte_count > BYTES_MAX:
                break
            waiting = self._queue.popleft()
            if not waiting.answered.done():
                taken.append(waiting)
        return taken

    def _assign_idempotency_keys(self, waiting: Sequence[_QueuedCall]) -> None:
        """Assign each write an idempotency key: a stem shared by writes that can go in one command, plus a number."""
        stems: dict[str, tuple[str, int]] = {}
        for number, each in enumerate(waiting):
            collection, _, arguments, _ = each.line
            if not number % KEY_PREFIX_LINES_MAX:
                stems.clear()
            stem, byte_count = stems.get(collection) or ("", KEY_PREFIX_BYTES_MAX)
            if byte_count + len(arguments) > KEY_PREFIX_BYTES_MAX:
                stem, byte_count = self._keys.next_key_prefix(), 0
            each.key = f"{stem}{number % KEY_PREFIX_LINES_MAX:02x}"
            stems[collection] = stem, byte_count + len(arguments)

    def _on_batch_done(self, waiting: Sequence[_QueuedCall], task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        for each in waiting:
            if each.answered.done():
                continue
            if error is None:
                each.answered.cancel()  # the event loop is shutting down
            else:
                each.answered.set_exception(error)
        self._on_request_finished(len(waiting))

    async def _send_with_retries(self, waiting: Sequence[_QueuedCall]) -> None:
        """Send calls as a batch, and retry the unresolved ones until every call has a result.

        An abandoned call is not resent, because its caller may have written something else since.
        """
        attempt = 0
        while waiting := [each for each in waiting if not each.answered.done()]:
            waiting, delay_s = await self._send_once(waiting, attempt)
            attempt += 1
            if waiting and delay_s:
                await asyncio.sleep(delay_s)

    async def _send_once(self, waiting: Sequence[_QueuedCall], attempt: int) -> tuple[list[_QueuedCall], float]:
        """Send the batch once. Return the calls that must be retried, and the delay before the retry."""
        retrier = self._retrier
        deadline_s = min(each.deadline_s for each in waiting)
        call = make_call(
            "POST",
            self._path,
            self._options,
            database=self._database,
            make_body=lambda: b"\n".join([each.encode_line() for each in waiting]),
            media=NDJSON,
            accept=NDJSON,
            is_read=not self._is_write,
            is_repeatable=True,
            conditions=[FRESH_KEYS_HEADER] if self._is_write else [],
        )
        if spans := [each.span for each in waiting if each.span is not None]:
            call = call.with_trace(batch_traceparent(spans), spans)
        open_: dict[int, _QueuedCall] = dict(enumerate(waiting))
        again: list[_QueuedCall] = []
        delay_s, rest = 0.0, b""
        sending, has_begun = retrier.start(call, deadline_s), False
        sending.is_new, sending.call_count = attempt == 0, len(waiting)
        try:
            head, lease = await sending.run_attempts()
            has_begun, node = True, head.get_header("Raftdoc-Node")
            async with aclosing(lease.iter_body(head)) as pieces:
                async for piece in pieces:
                    *lines, rest = (rest + piece).split(b"\n")
                    for line in lines:
                        result = orjson.loads(line)
                        each = open_.pop(result["n"])
                        each.was_unknown = each.was_unknown or sending.has_lost_attempt
                        pause_s = self._handle_result(each, result, node, attempt)
                        if pause_s is not None:
                            again.append(each)
                            delay_s = max(delay_s, pause_s)
            if open_:
                raise Lost(f"the node answered {len(waiting) - len(open_)} of {len(waiting)} lines")
        except (ValueError, KeyError, TypeError) as error:
            self._fail_all(open_.values(), Lost(f"the answer is not one to a batch: {error!r}"))
        except RaftdocError as error:
            if not has_begun and error.status in BATCH_REJECTED_STATUSES:
                for each in waiting:
                    each.was_unknown = each.was_unknown or sending.has_lost_attempt
                await self._bisect_and_resend(waiting, error)
                return [], 0.0
            is_broken_off = has_begun and isinstance(error, Lost)
            delay_s = max(delay_s, retry_delay_s(attempt, error, retrier.random))
            if is_broken_off and retrier.loop.time() + delay_s < deadline_s:
                for each in open_.values():
                    each.was_unknown = self._is_write
                    each.note_retry(error)
                again += open_.values()
            else:
                self._fail_all(open_.values(), error)
        return again, delay_s

    async def _bisect_and_resend(self, waiting: Sequence[_QueuedCall], refusal: RaftdocError) -> None:
        """Split a batch that was rejected as a whole and resend the halves, so that only the invalid call fails."""
        if len(waiting) > 1:
            middle = len(waiting) // 2
            await asyncio.gather(self._send_with_retries(waiting[:middle]), self._send_with_retries(waiting[middle:]))
            return
        (each,) = waiting
        if each.answered.done():
            return
        if each.was_unknown:
            # Sent as its own request, the write would get a new idempotency key and could be applied twice.
            self._fail_all(waiting, refusal)
            return
        try:
            response = await each.alone()
        except RaftdocError as error:
            if not each.answered.done():
                each.answered.set_exception(error)
        else:
            if not each.answered.done():
                each.answered.set_result(response)

    def _handle_result(
        self, waiting: _QueuedCall, result: dict[str, Any], node: str | None, attempt: int
    ) -> float | None:
        """Complete a call with its result and return None, or return the delay in seconds before it must be retried."""
        if waiting.answered.done():
            return None
        is_replayed = result.get("replayed") is True
        problem = result.get("error")
        if problem is None:
            fields = {"ETag": result.get("etag", ""), "Raftdoc-Node": node or ""}
            if is_replayed:
                fields["Idempotency-Replayed"] = "true"
            if "violation" in result:
                fields["Raftdoc-Violation"] = result["violation"]
            value = result.get("document", result)
            waiting.answered.set_result(Response(result["status"], fields, b"", waiting.key, value))
            return None
        error = error_of_problem(result["status"], problem, replayed=is_replayed, idempotency_key=waiting.key)
        error.node = node
        pause_s = max(retry_delay_s(attempt + 1, error, self._retrier.random), error.retry_after_s)
        has_time = self._retrier.loop.time() + pause_s < waiting.deadline_s
        is_retryable = can_retry(error, is_safe=True, is_alone=True) and has_time
        if is_retryable and (is_throttled(error) or self._retrier.budget.try_take()):
            self._retrier.throttled.on_retry_scheduled(self._database, error, self._retrier.loop.time() + pause_s)
            waiting.was_unknown = waiting.was_unknown or (self._is_write and error.outcome == "unknown")
            waiting.note_retry(error)
            return pause_s
        if waiting.was_unknown and not is_replayed and not waiting.is_asked_again:
            # This rejection does not resolve the earlier unknown outcome. Resend once to get the recorded outcome.
            waiting.is_asked_again = True
            if error.status in RECORDED_ERROR_STATUSES and has_time:
                return pause_s
        self._fail_call(waiting, error, was_unknown=waiting.was_unknown and not is_replayed)
        return None

    def _fail_all(self, waiting: Iterable[_QueuedCall], error: RaftdocError) -> None:
        for each in waiting:
            if not each.answered.done():
                own = copy(error)
                own.idempotency_key = each.key
                self._fail_call(each, own, was_unknown=each.was_unknown)

    def _fail_call(self, waiting: _QueuedCall, error: RaftdocError, *, was_unknown: bool) -> None:
        waiting.answered.set_exception(final_error(error, was_unknown=was_unknown, is_write=self._is_write))


class BatchQueues:
    """The lanes of one client, keyed by database, direction (read or write) and options."""

    def __init__(self, retrier: Retrier, keys: IdempotencyKeyGenerator) -> None:
        self._retrier = retrier
        self._keys = keys
        self._lanes: dict[tuple[str, bool, CallOptions], BatchQueue] = {}

    def get_queue(self, database: str, options: CallOptions, *, is_write: bool) -> BatchQueue | None:
        """Return the lane for a call, or None if the call cannot be batched."""
        lane = self._lanes.get((database, is_write, options))
        if lane is None:
            if (
                options.session is not None
                or options.consistency != "linearizable"
                or options.idempotency_key is not None
                or options.compress
            ):
                return None
            if len(self._lanes) >= BATCH_QUEUES_MAX:
                # Evict idle lanes. Many options are used only once, such as a transaction's remaining timeout.
                self._lanes = {key: lane for key, lane in self._lanes.items() if lane.is_busy}
            if len(self._lanes) >= BATCH_QUEUES_MAX:
                return None
            lane = BatchQueue(self._retrier, self._keys, database, options, is_write=is_write)
            self._lanes[database, is_write, options] = lane
        return lane
