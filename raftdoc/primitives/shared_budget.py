"""Limits that one database or user cannot exhaust for the others.

Up to a limit, anyone is admitted, so a lone holder can use all of it. Above the limit there is a reserve for the
holders that have little. Nothing is ever taken away from a holder.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

RESERVE_DIVISOR: Final = 4
"""The reserve is a quarter of the limit."""


def add_reserve(limit: int) -> int:
    return limit + limit // RESERVE_DIVISOR


def remove_reserve(limit: int) -> int:
    """Return the lower limit that stays within `limit` together with its own reserve."""
    return limit * RESERVE_DIVISOR // (RESERVE_DIVISOR + 1)


def is_within_share(*, held: int, used: int, limit: int) -> bool:
    """Return whether a user may hold `held` of something, if all users together then hold `used`.

    Above the limit, a user must leave as much of the reserve free as it holds in total. So the first user gets at most
    half of the reserve, the next one half of the rest, and so on. A cluster without users has only one holder, which
    never gets any of the reserve.

    Safety: apply calls this function, so a change of the rule needs a cluster version.
    """
    return used <= limit or held <= add_reserve(limit) - used


class SharedBudget:
    """Counts the requests, objects or bytes that each holder has."""

    def __init__(self) -> None:
        self.used = 0
        self._held: dict[Hashable, int] = {}

    def held_by(self, holder: Hashable) -> int:
        return self._held.get(holder, 0)

    def admits(self, holder: Hashable, amount: int, limit: int) -> bool:
        """Return whether a database may queue more work. An unused budget admits any amount.

        Queues drain by themselves, so the whole reserve is open to the holders that have less than half of the mean.
        """
        after = self.used + amount
        if after <= limit or not self.used:
            return True
        is_modest = 2 * self.held_by(holder) * len(self._held) < self.used
        return is_modest and after <= add_reserve(limit)

    def admits_user(self, user: str, amount: int, limit: int) -> bool:
        """Return whether a user may take more of something that it can hold for long: see `is_within_share`."""
        if self.used + amount <= limit:
            return True
        # A cursor can grow after its admission. What one user holds beyond the limit must not use up the reserve.
        excess = max(0, max(self._held.values(), default=0) - limit)
        return is_within_share(held=self.held_by(user) + amount, used=self.used - excess + amount, limit=limit)

    def take(self, holder: Hashable, amount: int) -> None:
        self.used += amount
        self._held[holder] = self._held.get(holder, 0) + amount

    def release(self, holder: Hashable, amount: int) -> None:
        self.used -= amount
        if left := self._held.pop(holder, 0) - amount:
            self._held[holder] = left
