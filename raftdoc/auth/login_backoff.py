"""Exponential backoff for failed logins. It is checked before a password is compared with anything."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, NamedTuple

from raftdoc.errors import LoginSlowed
from raftdoc.limits import NS_PER_MS
from raftdoc.primitives.backoff import exponential_backoff

FAILURES_BEFORE_BACKOFF: Final = 5
"""The first few failures cause no delay, because people mistype."""
DELAY_MS_MIN: Final = 250
DELAY_MS_MAX: Final = 30_000
"""Each pause of this length also cancels one failure.

A successful login cancels none, or a busy program would lift the backoff for a guesser at the same address.
"""
FAILURES_MAX: Final = 30
"""Bounds the count, so that 15 minutes without a failure cancel all of them."""
ENTRIES_MAX: Final = 10_000


class LoginSource(NamedTuple):
    """What failures are counted by."""

    address: str
    user: str
    mark: bytes = b""
    """The HMAC of one password, to count its repetitions. If empty, the guesses of all passwords are counted."""


class _FailureRecord(NamedTuple):
    times: int
    next_ns: int
    """The earliest time at which the next attempt is accepted."""
    last_ns: int


class LoginBackoff:
    def __init__(self) -> None:
        self._failures: OrderedDict[LoginSource, _FailureRecord] = OrderedDict()

    def check(self, source: LoginSource, now_ns: int) -> None:
        """Reject a login attempt that arrives before the backoff has expired.

        Raises:
            LoginSlowed: the attempt is too early. The error says how long to wait.
        """
        known = self._failures.get(source)
        if known is not None and now_ns < known.next_ns:
            wait_ms = (known.next_ns - now_ns) // NS_PER_MS + 1
            raise LoginSlowed(
                f"{known.times} logins of {source.user} from {source.address} have failed; the next one is looked at "
                f"in {wait_ms} ms",
                retry_after_ms=wait_ms,
            )

    def admit_password(self, source: LoginSource, now_ns: int, *, is_cached: bool) -> None:
        """Check the backoff for a password. Unless it is cached, count it as a wrong guess until `record_success`.

        A repeated password is not another guess, and has a backoff of its own. So a program with an outdated password
        does not lock out the others at its address.

        Safety: the guess is counted before it is hashed. The lack of an immediate response already shows that it is
        not the cached password.

        Raises:
            LoginSlowed: the attempt is too early.
        """
        guesses, is_repeated = source._replace(mark=b""), source in self._failures
        self.check(source if is_repeated else guesses, now_ns)
        if not (is_repeated or is_cached):
            self.record_failure(guesses, now_ns)
            self._put(source, _FailureRecord(0, now_ns, now_ns))

    def record_failure(self, source: LoginSource, now_ns: int) -> None:
        known = self._failures.pop(source, None) or _FailureRecord(0, now_ns, now_ns)
        cancelled = (now_ns - known.last_ns) // (DELAY_MS_MAX * NS_PER_MS)
        count = min(max(0, known.times - cancelled) + 1, FAILURES_MAX)
        delay_ms = (
            0
            if count < FAILURES_BEFORE_BACKOFF
            else exponential_backoff(DELAY_MS_MIN, count - FAILURES_BEFORE_BACKOFF, bound=DELAY_MS_MAX)
        )
        self._put(source, _FailureRecord(count, now_ns + delay_ms * NS_PER_MS, now_ns))

    def record_success(self, source: LoginSource) -> None:
        """Take back the guess that `admit_password` has counted for this password, if any."""
        if not source.mark or source not in self._failures:
            return
        del self._failures[source]
        guesses = source._replace(mark=b"")
        if (known := self._failures.get(guesses)) is not None:
            self._failures[guesses] = known._replace(times=known.times - 1, next_ns=0)

    def _put(self, source: LoginSource, record: _FailureRecord) -> None:
        self._failures[source] = record
        if len(self._failures) > ENTRIES_MAX:
            self._failures.popitem(last=False)
