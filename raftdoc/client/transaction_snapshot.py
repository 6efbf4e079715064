"""Keeps the reads of a run in one snapshot until its first write, so that a read-only run cannot conflict.

A read sees the present, and the node reports whether its result also holds in the snapshot. If not, the snapshot moves
to the present, provided that all reads are still valid. Otherwise it is frozen, and serves the remaining reads. See
`database.transaction_snapshots`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftdoc.client.errors import Conflict, InvalidRequest, NotFound
from raftdoc.read_sets.refresh_budget import RefreshBudget

JsonObject = dict[str, Any]

SNAPSHOT_HEADER: Final = "Raftdoc-Snapshot"
NO_SNAPSHOT_VERDICTS: Final = ("none", "shards")
"""The values of SNAPSHOT_HEADER that mean "this read did not use a snapshot". Only release 0.6.0 sends `shards`."""


class RunSnapshot:
    def __init__(
        self,
        checks: dict[bytes, JsonObject],
        take: Callable[[list[JsonObject] | None], Awaitable[str]],
        previous: RunSnapshot | None,
    ) -> None:
        """`checks` are those of the run. `take` requests a snapshot in which some checks hold.

        If the `previous` run only read, it has failed for lack of a snapshot. If it wrote, this one needs none.
        """
        self._checks = checks
        self._take = take
        self._has_written = False
        self._is_supported: bool = previous is not None and previous._is_supported
        """Whether a read of this run or an earlier one has got a verdict. Until then, no snapshot is needed."""
        self._is_needed = self._is_supported
        self.is_wanted = previous is None or not previous._has_written
        """False once a snapshot request has failed, and in a run that needs none."""
        self._lock = asyncio.Lock()
        self._collection = ""
        """The collection of the first read."""
        self.read_count = 0
        """The number of reads whose results the function has got."""
        self._budget = RefreshBudget()
        self._refreshed_count = 0
        """The number of checks that the last refresh has validated."""
        self.at: str | None = None
        """A snapshot in which these reads have their results, or None if none is known."""
        self.is_frozen = False
        """Whether reads see `at` instead of the present."""
        self.is_outdated = False
        """Whether a read is known to be outdated, so that the run's writes must not be committed."""
        self.page_checks: list[JsonObject] = []
        """The checks for the unread pages of cursors. They are read from the snapshot, so a refresh must cover them."""

    @property
    def preference(self) -> str:
        return "snapshot" if self.at is None else f'snapshot="{self.at}"'

    async def begin_read(self, collection: str) -> None:
        """If the previous attempt failed for lack of a snapshot, take one now, and serve all reads from it."""
        self._collection = self._collection or collection
        async with self._lock:
            if self._is_needed and self.is_wanted and self.at is None:
                self.is_frozen = self.is_wanted = await self._try_refresh(None)

    async def finish_read(self, verdict: str | None) -> bool:
        """Return whether a read of the present may stand. If not, repeat it. Its checks must have been recorded.

        `verdict` is its SNAPSHOT_HEADER.
        """
        self._is_supported |= verdict is not None
        async with self._lock:
            if self.at is None:
                self.at = None if self.read_count or verdict in NO_SNAPSHOT_VERDICTS else verdict
            elif not self.is_frozen and verdict != self.at and self._refreshed_count != len(self._checks):
                checks = [*self._checks.values(), *self.page_checks]
                self.is_frozen = not (self._budget.try_spend(len(checks)) and await self._try_refresh(checks))
                self.is_outdated = self.is_frozen and not self.page_checks
            self.read_count += not self.is_frozen
            return not self.is_frozen

    def record_write(self) -> None:
        self._has_written = True

    def build_constant_check(self, unused_id: str, *, passes: bool) -> JsonObject:
        """Return a check that always passes or always fails, and needs no change log."""
        return {"collection": self._collection, "id": unused_id, **({"absent": True} if passes else {"filter": {}})}

    async def _try_refresh(self, checks: list[JsonObject] | None) -> bool:
        count = len(self._checks)
        try:
            self.at = await self._take(checks)
        except (Conflict, InvalidRequest, NotFound):
            return False
        self._refreshed_count = count
        return True
