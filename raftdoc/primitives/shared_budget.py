"""A node-wide limit on waiting work, which one tenant cannot exhaust for the others."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

RESERVE_DIVISOR: Final = 4
"""The reserve is a quarter of the limit."""


class SharedBudget:
    """Counts the requests or bytes that each holder has waiting.

    Up to the limit, anyone is admitted, so a lone holder can use all of it. Above the limit there is a reserve for the
    holders that have less than half of the mean.
    """

    def __init__(self) -> None:
        self.used = 0
        self._held: dict[Hashable, int] = {}

    def admits(self, holder: Hashable, amount: int, limit: int) -> bool:
        """Return whether a holder may take an amount. An unused budget admits any amount."""
        after = self.used + amount
        if after <= limit or not self.used:
            return True
        is_modest = 2 * self._held.get(holder, 0) * len(self._held) < self.used
        return is_modest and after <= limit + limit // RESERVE_DIVISOR

    def take(self, holder: Hashable, amount: int) -> None:
        self.used += amount
        self._held[holder] = self._held.get(holder, 0) + amount

    def release(self, holder: Hashable, amount: int) -> None:
        self.used -= amount
        if left := self._held.pop(holder, 0) - amount:
            self._held[holder] = left
