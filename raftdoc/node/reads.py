"""Tracks waiting reads. A read waits first for a read index from the leader, then for that index to be applied.

All reads that arrive in one cycle share one context, and therefore one ReadIndex round or one request to the leader. A
lease read that is served immediately bypasses this module.

Source: section 6.4 of the Raft dissertation.
"""

from __future__ import annotations

import asyncio
import heapq
from dataclasses import dataclass, field

from raftdoc.errors import DeadlineExceeded, RaftdocError
from raftdoc.ids import Index
from raftdoc.limits import HEARTBEAT_INTERVAL_MS, NS_PER_MS
from raftdoc.primitives.records import FrozenRecord

REISSUE_AFTER_NS = 3 * HEARTBEAT_INTERVAL_MS * NS_PER_MS
"""The initial timeout after which a ReadIndex request, which may have been lost, is repeated.

It doubles with each attempt, because the response may simply be slow, and a response to an earlier attempt is ignored.
"""
NOT_CONFIRMED_MESSAGE = "the read could not be confirmed by a quorum in time"
NOT_APPLIED_MESSAGE = "this node did not apply in time the writes that the read has to see"


class ReadWaiter(FrozenRecord, frozen=True):
    future: asyncio.Future[None]
    deadline_ns: int


class IssuedReadIndex(FrozenRecord, frozen=True):
    waiters: list[ReadWaiter]
    issued_ns: int
    patience_ns: int


@dataclass(slots=True)
class PendingReads:
    """The waiting reads of one group."""

    asking: list[ReadWaiter] = field(default_factory=list)
    issued: dict[int, IssuedReadIndex] = field(default_factory=dict)
    applying: list[tuple[Index, int, ReadWaiter]] = field(default_factory=list)
    """The confirmed reads that wait for an index to be applied, as a heap by index."""
    patience_ns: int = REISSUE_AFTER_NS
    """The timeout for the next ReadIndex request."""
    sequence: int = 0
    waiting_count: int = 0

    def enqueue(self, waiter: ReadWaiter) -> None:
        """Queue a read to be confirmed in the next cycle."""
        self.asking.append(waiter)
        self.waiting_count += 1

    def wait_applied(self, index: Index, waiter: ReadWaiter) -> None:
        """Wake the waiter once index is applied."""
        self.waiting_count += 1
        self._push_apply_waiter(index, waiter)

    def assign_context(self, context: int, now_ns: int) -> None:
        """Assign this context to all queued reads."""
        self.issued[context] = IssuedReadIndex(self.asking, now_ns, self.patience_ns)
        self.asking, self.patience_ns = [], REISSUE_AFTER_NS

    def on_confirmed(self, context: int, index: Index) -> None:
        """Let the reads of this context be served once `index` is applied."""
        issued = self.issued.pop(context, None)
        for waiter in issued.waiters if issued else ():
            self._push_apply_waiter(index, waiter)

    def on_failed(self, context: int, error: RaftdocError) -> None:
        issued = self.issued.pop(context, None)
        for waiter in issued.waiters if issued else ():
            self._fail(waiter, error)

    def on_applied(self, index: Index) -> None:
        """Wake the reads that wait for `index` or a lower index."""
        while self.applying and self.applying[0][0] <= index:
            waiter = heapq.heappop(self.applying)[2]
            self.waiting_count -= 1
            if not waiter.future.done():
                waiter.future.set_result(None)

    def process_timeouts(self, now_ns: int) -> None:
        """Fail the reads whose deadline has passed, and requeue those whose ReadIndex request has timed out."""
        for context, issued in list(self.issued.items()):
            if now_ns - issued.issued_ns >= issued.patience_ns:
                del self.issued[context]
                self.patience_ns = max(self.patience_ns, 2 * issued.patience_ns)
                self.asking.extend(issued.waiters)
            elif issued.patience_ns > REISSUE_AFTER_NS:
                # The next retry may be seconds away, and a deadline can pass before then.
                left = [waiter for waiter in issued.waiters if not self._fail_if_expired(waiter, now_ns)]
                self.issued[context] = issued._replace(waiters=left)
        self.asking = [waiter for waiter in self.asking if not self._fail_if_expired(waiter, now_ns)]
        if any(entry[2].deadline_ns <= now_ns or entry[2].future.cancelled() for entry in self.applying):
            self.applying = [
                entry for entry in self.applying if not self._fail_if_expired(entry[2], now_ns, NOT_APPLIED_MESSAGE)
            ]
            heapq.heapify(self.applying)

    def close(self, error: RaftdocError) -> None:
        waiters = [*self.asking, *(entry[2] for entry in self.applying)]
        waiters += [waiter for issued in self.issued.values() for waiter in issued.waiters]
        self.asking, self.issued, self.applying = [], {}, []
        for waiter in waiters:
            self._fail(waiter, error)

    def _push_apply_waiter(self, index: Index, waiter: ReadWaiter) -> None:
        self.sequence += 1
        heapq.heappush(self.applying, (index, self.sequence, waiter))

    def _fail_if_expired(self, waiter: ReadWaiter, now_ns: int, detail: str = NOT_CONFIRMED_MESSAGE) -> bool:
        if waiter.deadline_ns > now_ns and not waiter.future.cancelled():
            return False
        self._fail(waiter, DeadlineExceeded(detail))
        return True

    def _fail(self, waiter: ReadWaiter, error: RaftdocError) -> None:
        self.waiting_count -= 1
        if not waiter.future.done():
            waiter.future.set_exception(error.copy())
