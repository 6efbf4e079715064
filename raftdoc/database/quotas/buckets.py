"""The token bucket of one request rate. It gets the time as an argument."""

from __future__ import annotations

from typing import Final

from raftdoc.limits import NS_PER_MS, NS_PER_S

CONTENTION_NS: Final = 2 * NS_PER_S
"""How long a bucket counts as contended after it has rejected a request. A client retries after one second."""
REFILL_INTERVAL_NS: Final = 20 * NS_PER_MS
"""`try_spend` refills at most this often. A burst can exceed the bucket by the tokens of this time, which is 2%."""


class TokenBucket:
    """Refills at `rate` tokens per second, and holds one second's worth.

    The balance is negative after other nodes have reported that they spent the same tokens. It is counted in
    billionths of a token, so that the arithmetic is exact.
    """

    __slots__ = ("_balance", "_rate", "_rejected_ns", "_updated_ns", "unreported")

    def __init__(self, rate: int, now_ns: int) -> None:
        self._rate = rate
        self._balance = rate * NS_PER_S
        self._updated_ns = now_ns
        self._rejected_ns: int | None = None
        self.unreported = 0
        """The tokens that this process has spent since its last report."""

    @property
    def rate(self) -> int:
        return self._rate

    @property
    def tokens(self) -> int:
        """The number of whole tokens as of the last `refill`."""
        return self._balance // NS_PER_S

    @property
    def wait_ns(self) -> int:
        """The time from the last `refill` until there is a token."""
        return max(0, -((self._balance - NS_PER_S) // self._rate))

    def refill(self, rate: int, now_ns: int) -> None:
        """Add the tokens since the last call. If the rate has changed, a debt keeps its duration, not its size."""
        balance = self._balance + max(0, now_ns - self._updated_ns) * self._rate
        if rate != self._rate:
            balance = balance * rate // self._rate
        self._balance, self._rate, self._updated_ns = min(balance, rate * NS_PER_S), rate, now_ns

    def spend(self, count: int) -> None:
        self._balance -= count * NS_PER_S

    def spend_here(self, count: int) -> None:
        """Spend tokens for the requests of this process, which it must report."""
        self.spend(count)
        self.unreported += count

    def try_spend(self, now_ns: int) -> bool:
        """Fast path: `spend_here` one token, if there is one. It skips a refill if the last one was recent."""
        if now_ns - self._updated_ns > REFILL_INTERVAL_NS:
            self.refill(self._rate, now_ns)
        if self._balance < NS_PER_S:
            return False
        self._balance -= NS_PER_S
        self.unreported += 1
        return True

    def take_unreported(self) -> int:
        count, self.unreported = self.unreported, 0
        return count

    def cap_debt(self, seconds: int) -> None:
        """Forgive the debt beyond this many seconds of the rate."""
        self._balance = max(self._balance, -seconds * self._rate * NS_PER_S)

    def record_rejection(self) -> None:
        self._rejected_ns = self._updated_ns

    @property
    def is_contended(self) -> bool:
        """Whether the bucket has recently rejected a request."""
        return self._rejected_ns is not None and self._updated_ns - self._rejected_ns < CONTENTION_NS
