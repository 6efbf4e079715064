"""Limits how often a serializable transaction advances to a newer snapshot, which revalidates all its reads."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

FREE_REFRESH_CHECKS: Final = 512
"""Enough for a transaction of 30 reads to move its snapshot at each of them."""
REFRESH_CHECKS_PER_READ: Final = 4


@dataclass(slots=True)
class RefreshBudget:
    """Keeps the cost of moving a transaction's snapshot linear in its reads, although each move checks all of them."""

    check_count: int = 0

    def try_spend(self, read_count: int) -> bool:
        """Return whether a transaction with this many reads may move its snapshot once more."""
        self.check_count += read_count
        return self.check_count <= FREE_REFRESH_CHECKS + REFRESH_CHECKS_PER_READ * read_count
