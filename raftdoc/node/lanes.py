"""Decides how many requests of one kind may be in progress, and how long the others may wait. Pure.

A *lane* has the requests of one operation in one database. They cost about the same, so their latency shows whether
they wait for each other, and a flood of scans does not hold up the writes beside it.

The limit of a lane follows that latency, as a TCP window does. It grows while requests are about as fast as the fastest
one, and shrinks while they are slower and the node has no CPU time to spare. Requests that wait for a disk, a lock or a
distant node leave the CPU idle, and so never lower it.

A long queue is harmless if its callers wait, and useless if they leave. Most callers do not state their timeout, so a
lane learns from the departures how long a request may wait: its *patience*.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftdoc.limits import NS_PER_MS, NS_PER_S

USUAL_LIMIT: Final = 32
"""The initial concurrency limit of a lane. The limit normally goes lower only if callers abandon their requests.

Concurrent requests share log entries, frames and fsyncs. With a lower limit, each request would need more CPU time.
"""
COMPETING_LIMIT: Final = 8
"""The lowest concurrency limit for a lane whose short requests compete for the same documents or threads.

Such requests gain nothing from concurrency, so their limit may fall below USUAL_LIMIT.
"""
COMPETING_REQUESTS: Final = 4 * USUAL_LIMIT
"""After `Lane.on_competition`, the lane's limit may fall to COMPETING_LIMIT until this many more requests finish."""
LIMIT_MIN: Final = 2
SLOWDOWN_NS_MAX: Final = 50 * NS_PER_MS
"""A request is slow if it takes this much longer than the fastest one. It spans dozens of cycles and query slices."""
LATENCY_WEIGHT: Final = 16
"""The number of requests over which the latency is averaged."""
UNUSED_LIMIT_DECAY: Final = 0.125
"""The slots that each finished request takes from a limit above twice the number of running requests.

The writes of one log entry finish together, so the later ones always find the lane almost empty. They must take away
less than the earlier ones add, or a full lane would shrink.
"""

BURST_NS_MAX: Final = NS_PER_S
STANDING_DELAY_NS_MAX: Final = 2 * NS_PER_S
"""Once a queue has existed for longer than a burst, its delay is kept below this. So is the time to recover."""
PATIENCE_NS_MIN: Final = 200 * NS_PER_MS
PATIENCE_NS_MAX: Final = 60 * NS_PER_S
PATIENCE_LOSS: Final = 0.8
PATIENCE_GAIN: Final = 1.0005
"""The factors for a queued request whose caller left or stayed. They balance if one caller in 450 leaves."""


@dataclass(slots=True, eq=False)
class Lane:
    running_count: int = 0
    limit: float = USUAL_LIMIT
    fastest_ns: int = PATIENCE_NS_MAX
    latency_ns: int = 0
    """The mean time that recent requests were in progress."""
    patience_ns: float = PATIENCE_NS_MAX
    competing_count: int = 0
    """The concurrency limit may fall as low as COMPETING_LIMIT until this many more requests have finished."""

    @property
    def is_patient(self) -> bool:
        """Whether callers have rarely left."""
        return self.patience_ns > PATIENCE_NS_MAX / 2

    def on_competition(self) -> None:
        """Record that a request has competed with others for a document or a thread, so the limit may go lower."""
        self.competing_count = COMPETING_REQUESTS

    def on_finished(self, took_ns: int, *, is_wasted: bool, is_saturated: bool) -> None:
        """Free the slot of a request, and adapt the limit. `is_wasted` means that nobody waited for its response."""
        self.running_count -= 1
        if self.competing_count:
            self.competing_count -= 1
        self.latency_ns += (took_ns - self.latency_ns) // LATENCY_WEIGHT
        if took_ns < self.fastest_ns and not is_wasted:
            self.fastest_ns = took_ns
        if took_ns <= SLOWDOWN_NS_MAX and self.limit == USUAL_LIMIT >= 2 * self.running_count:
            # Fast path: the request was fast, and at most half of the default limit is in use. The rules below would
            # leave the limit unchanged.
            return
        floor = COMPETING_LIMIT if self.competing_count and self.fastest_ns < SLOWDOWN_NS_MAX else USUAL_LIMIT
        if is_wasted:
            if is_saturated and took_ns > SLOWDOWN_NS_MAX:
                self.limit = max(LIMIT_MIN, min(self.limit, self.running_count + 1) - 1)
        elif self.limit < floor:
            # Add a slot only if the requests would still be fast enough with it.
            if not is_saturated or took_ns * (1 + 1 / self.limit) < self.patience_ns:
                self.limit += 1 / self.limit if is_saturated else 1
        elif is_saturated and took_ns > self.fastest_ns + SLOWDOWN_NS_MAX:
            self.limit = max(floor, self.limit - 1)
        elif self.limit < USUAL_LIMIT or self.limit < 2 * self.running_count:
            self.limit += 0.5 if is_saturated else 1
        elif self.limit > USUAL_LIMIT:
            # Keep the limit near twice the use, so that an old peak does not admit a whole flood.
            self.limit = max(USUAL_LIMIT, self.limit - UNUSED_LIMIT_DECAY)

    def on_queued_request_ended(self, total_ns: int, *, is_wasted: bool) -> None:
        """Adapt the patience to a request that had to wait. `total_ns` is the time since it arrived."""
        if not is_wasted:
            self.patience_ns = min(PATIENCE_NS_MAX, self.patience_ns * PATIENCE_GAIN)
        elif self.patience_ns > total_ns / 2:
            # Leave half of the caller's time for the request itself.
            self.patience_ns = max(PATIENCE_NS_MIN, total_ns / 2, self.patience_ns * PATIENCE_LOSS)

    def expected_wait_ns(self, waiting_count: int) -> int:
        return int(waiting_count * self.latency_ns / self.limit)

    def wait_ns_max(self, left_ns: int) -> int:
        """Return how long a request may wait, if `left_ns` remain until its deadline."""
        return int(min(self.patience_ns, left_ns - max(left_ns // 4, min(left_ns // 2, 2 * self.latency_ns))))

    def should_reject(self, waiting_count: int, queue_age_ns: int, left_ns: int) -> bool:
        """Return whether to reject a new request instead of adding it to the queue."""
        wait_ns = self.expected_wait_ns(waiting_count)
        # A few long requests may wait for as long as one of them takes.
        is_standing = queue_age_ns > BURST_NS_MAX and waiting_count >= self.limit
        return wait_ns > self.wait_ns_max(left_ns) or (is_standing and wait_ns > STANDING_DELAY_NS_MAX)
