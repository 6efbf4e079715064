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
from raftdoc.read_sets.forecasts import FirstRead, WriteForecasts

JsonObject = dict[str, Any]

SNAPSHOT_HEADER: Final = "Raftdoc-Snapshot"
SHARDS_VERDICT: Final = "shards"
NO_SNAPSHOT_VERDICT: Final = "none"


class RunSnapshot:
    def __init__(
        self,
        forecasts: WriteForecasts,
        checks: dict[bytes, JsonObject],
        take: Callable[[list[JsonObject] | None], Awaitable[str]],
        previous: RunSnapshot | None,
    ) -> None:
        """`checks` are those of the run. `take` requests a snapshot in which some checks hold.

        If the `previous` run only read, it has failed for lack of a snapshot. If it wrote, this one needs none.
        """
        self._forecasts = forecasts
        self._checks = checks
        self._take = take
        self._has_written = False
        self._is_supported: bool = previous is not None and previous._is_supported
        """Whether a node has sent a verdict. Nodes of earlier releases do not."""
        self._is_needed = self._is_supported
        self.is_wanted = previous is None or not previous._has_written
        """False once a snapshot has been requested in vain, and in a run that needs none."""
        self._lock = asyncio.Lock()
        self._first: FirstRead | None = None
        self._read_count = 0
        """The number of reads whose results the function has got."""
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

    async def begin_read(self, read: FirstRead) -> None:
        """Take a frozen snapshot, if this is the time for it."""
        first = self._first = self._first or read
        async with self._lock:
            if self.at is not None or not self.is_wanted:
                return
            if self._is_needed:
                self._forecasts.record_mistake(first)
            is_due = first[0] in self._forecasts.sharded and not self._forecasts.expects_write(first, self._read_count)
            if is_due or self._is_needed:
                self.is_frozen = self.is_wanted = await self._try_refresh(self._all_checks() if is_due else None)

    async def finish_read(self, verdict: str | None) -> bool:
        """Return whether a read of the present may stand. If not, repeat it. Its checks must have been recorded.

        `verdict` is its SNAPSHOT_HEADER.
        """
        assert self._first is not None
        self._is_supported |= verdict is not None
        async with self._lock:
            if self.at is None:
                if not self._read_count:
                    await self._adopt(self._first, verdict)
            elif not self.is_frozen and verdict != self.at and self._refreshed_count != len(self._checks):
                self.is_frozen = not await self._try_refresh(self._all_checks())
                self.is_outdated = self.is_frozen and not self.page_checks
            self._read_count += not self.is_frozen
            return not self.is_frozen

    async def _adopt(self, first: FirstRead, verdict: str | None) -> None:
        """Use the snapshot that the first read has reported. If it has found shards instead, take one."""
        if verdict == SHARDS_VERDICT:
            self._forecasts.sharded.add(first[0])
            if not self._forecasts.expects_write(first, 0):
                self.is_frozen = self.is_wanted = await self._try_refresh([])
        elif verdict != NO_SNAPSHOT_VERDICT:
            self.at = verdict

    def count_frozen_read(self) -> None:
        self._read_count += 1

    def record_write(self) -> None:
        self._has_written = True
        if self._first is not None:
            self._forecasts.record_write(self._first, max(1, self._read_count))

    def build_constant_check(self, unused_id: str, *, passes: bool) -> JsonObject:
        """Return a check that always passes or always fails, and needs no change log."""
        assert self._first is not None
        return {"collection": self._first[1], "id": unused_id, **({"absent": True} if passes else {"filter": {}})}

    def _all_checks(self) -> list[JsonObject]:
        return [*self._checks.values(), *self.page_checks]

    async def _try_refresh(self, checks: list[JsonObject] | None) -> bool:
        count = len(self._checks)
        try:
            self.at = await self._take(checks)
        except (Conflict, InvalidRequest, NotFound):
            if not checks and self._first is not None:
                self._forecasts.record_outage(self._first)
            return False
        self._refreshed_count = count
        return True
