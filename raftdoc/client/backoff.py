"""The client's whole retry policy: whether to resend a request, and how long to wait first. Does no I/O.

A request that definitely had no effect may always be retried. Any other request may be retried only if it is
idempotent: a read, or a write with an idempotency key. Backoff uses full jitter, so that clients that failed together
do not retry together. Retries are limited to a small share of all calls, so that they never double the load on a
struggling cluster. A call that is over a quota is exempt: it waits as long as the node says, until its deadline.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from raftdoc.client.errors import (
    DeadlineExceeded,
    InvalidAnswer,
    Lost,
    OutcomeUnknown,
    RaftdocError,
    TimedOut,
    Unavailable,
    Unreachable,
    Untrusted,
)
from raftdoc.primitives.backoff import exponential_backoff

BACKOFF_S_MIN: Final = 0.02
BACKOFF_S_MAX: Final = 1.0
RETRY_BUDGET_MAX: Final = 32.0
"""The capacity of the retry budget: enough for a failover of a few seconds, but not for an outage of minutes."""
BATCHED_RETRIES_MAX: Final = 1024.0
"""Enough to retry four full batches."""
TOO_STALE_CODE: Final = "staleness_not_met"
THROTTLING_CODES: Final = frozenset({"rate_limited", "too_many_connections"})
HOLD_MARGIN_S: Final = 0.05
"""How long new calls stay held back after a throttled call is due for its retry, so that the retry arrives first."""


class RetryBudget:
    """A token bucket that limits retries: every call adds `rate` tokens, and every retry costs one.

    A second, larger bucket counts the retried calls, because one rejected batch can carry hundreds.
    """

    __slots__ = ("_batched_left", "_left", "_rate")

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._left = RETRY_BUDGET_MAX
        self._batched_left = BATCHED_RETRIES_MAX

    def on_call(self) -> None:
        self._left = min(RETRY_BUDGET_MAX, self._left + self._rate)
        self._batched_left = min(BATCHED_RETRIES_MAX, self._batched_left + self._rate)

    def try_take(self, count: int = 1) -> bool:
        """Take the retry of a request with `count` calls from the budget; return False if too little is left."""
        if self._left < 1 or self._batched_left < count:
            return False
        self._left -= 1
        self._batched_left -= count
        return True


class ThrottledDatabases:
    """Holds back the new calls to a database while earlier ones wait for its rate quota.

    Otherwise new calls would take the tokens during the backoff of the older ones, which would starve.
    """

    __slots__ = ("held_until_s",)

    def __init__(self) -> None:
        self.held_until_s: dict[str | None, float] = {}

    def on_retry_scheduled(self, database: str | None, error: RaftdocError, retry_at_s: float) -> None:
        if error.code == "rate_limited":
            self.held_until_s[database] = max(self.held_until_s.get(database, 0.0), retry_at_s + HOLD_MARGIN_S)

    def delay_s(self, database: str | None, now_s: float) -> float:
        """Return how long a new call should still wait."""
        delay_s = self.held_until_s.get(database, now_s) - now_s
        if delay_s <= 0:
            self.held_until_s.pop(database, None)
        return max(0.0, delay_s)


def is_throttled(error: RaftdocError) -> bool:
    """Return whether a quota has rejected the request. Its retry does not use the retry budget."""
    return error.code in THROTTLING_CODES


def can_retry(error: RaftdocError, *, is_safe: bool, is_alone: bool) -> bool:
    """Return whether the same request may be sent again.

    `is_safe` means that the request is idempotent. `is_alone` means that there is no other node to try: none that this
    call has not used yet, and none that may be able to serve it later.
    """
    if isinstance(error, Untrusted):
        return not is_alone
    if isinstance(error, OutcomeUnknown | InvalidAnswer):
        return is_safe
    if isinstance(error, DeadlineExceeded):
        # The server enforced the call's own deadline, so there is no time left for a retry.
        return False
    return error.retryable and (is_safe or error.outcome == "not_applied")


def is_failover(error: RaftdocError, *, is_alone: bool) -> bool:
    """Return whether the next attempt merely moves the request from a dead or lagging node to an untried one.

    That adds no load, so it does not use the retry budget. Otherwise, when a node dies with many calls in flight, only
    the first few would be retried.
    """
    is_dead = isinstance(error, Unreachable | Lost) and not isinstance(error, TimedOut)
    return not is_alone and (is_dead or error.code == TOO_STALE_CODE)


def retry_delay_s(attempt: int, error: RaftdocError, random: Random) -> float:
    """Return the delay before the next attempt. `attempt` is the zero-based number of the attempt that failed."""
    if isinstance(error, Unreachable | Lost) and attempt == 0:
        # Fail over to another node immediately.
        return 0.0
    return backoff_s(attempt, random)


def backoff_s(attempt: int, random: Random) -> float:
    """Return an exponential backoff with full jitter. `attempt` is the zero-based number of the rejected attempt."""
    return random.uniform(0, exponential_backoff(BACKOFF_S_MIN, attempt, bound=BACKOFF_S_MAX))


def final_error(
    error: RaftdocError, *, was_unknown: bool, is_write: bool = False, has_own_key: bool = False
) -> RaftdocError:
    """Return the error to raise. An earlier attempt's unknown outcome takes precedence over a later rejection.

    `has_own_key` means that the caller chose the write's idempotency key, so repeating the call is safe.
    """
    if was_unknown and error.outcome != "unknown":
        detail = f"the outcome of an earlier attempt is unknown; the last attempt failed with: {error.detail}"
        error = OutcomeUnknown(detail, **_origin_attributes(error))
    elif is_write and isinstance(error, Lost | Unavailable) and error.outcome == "unknown":
        error = OutcomeUnknown(error.detail, **_origin_attributes(error))
    elif isinstance(error, TimedOut):
        return DeadlineExceeded(
            f"the deadline passed; the last attempt failed with: {error.detail}", **_origin_attributes(error)
        )
    if is_write and error.outcome == "unknown":
        # A new call would generate a new idempotency key, so it could apply the write twice.
        error.retryable = has_own_key and (error.retryable or isinstance(error, OutcomeUnknown))
    return error


def _origin_attributes(error: RaftdocError) -> dict[str, Any]:
    """Return the attributes that identify the request and node that an error came from."""
    names = ("status", "problem", "node", "request_id", "idempotency_key")
    return {name: getattr(error, name) for name in names}
