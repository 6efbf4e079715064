"""Chooses one of several runners of migrations.

The holder rewrites a heartbeat. Another runner takes over when it has seen no change for the lease's duration, so no
clocks are compared. Safety does not depend on timing: every transaction of a runner checks that it is still the holder.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, TypeVar
from uuid import uuid4

from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import InvalidUse, PreconditionFailed, RaftdocError
from raftdoc.client.transaction import AsyncTransaction

log = logging.getLogger("raftdoc.migrations")
T = TypeVar("T")

RECORDS_COLLECTION: Final = "_migrations"
STEPS_COLLECTION: Final = "_migrations.steps"
"""Has the lease, and the steps of the migration that is running."""
BEATS_PER_LEASE: Final = 5
"""So that a leader election does not cost the lease."""


class LeaseLost(InvalidUse):
    """Another runner has taken over."""


class Lease:
    def __init__(self, database: AsyncDatabase, duration_s: float) -> None:
        self.database = database
        self._documents = database[STEPS_COLLECTION]
        self._duration_s = duration_s
        self._holder = uuid4().hex

    @asynccontextmanager
    async def hold(self, report: Callable[[str], None], patience_s: float) -> AsyncIterator[None]:
        """Wait until the lease is free or its holder is silent for `patience_s`. Renew it until the block ends."""
        revision = await self._acquire(report, patience_s)
        beating = asyncio.create_task(self._beat())
        try:
            yield
        finally:
            beating.cancel()
            # If this fails, the next runner only has to wait.
            with suppress(RaftdocError):
                await self._documents.with_options(timeout_s=self._duration_s).delete("holder", if_revision=revision)

    async def check(self, transaction: AsyncTransaction) -> None:
        """Let a transaction commit only while this runner has the lease."""
        if (await transaction[STEPS_COLLECTION].get("holder") or {}).get("holder") != self._holder:
            raise LeaseLost("another runner has taken over the migrations, because this one seemed to have stopped")

    async def commit(self, function: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        """Run a transaction under the lease."""

        async def run_checked(transaction: AsyncTransaction) -> T:
            await self.check(transaction)
            return await function(transaction)

        return await self.database.transaction(run_checked)

    async def _acquire(self, report: Callable[[str], None], patience_s: float) -> str:
        loop, seen, seen_s = asyncio.get_running_loop(), None, 0.0
        while True:
            holder, beat = [await self._documents.get_versioned(id) for id in ("holder", "heartbeat")]
            if (holder, beat) != seen:
                seen, seen_s = (holder, beat), loop.time()
            if holder is None or loop.time() - seen_s >= patience_s:
                with suppress(PreconditionFailed):
                    document, revision = {"holder": self._holder}, None if holder is None else holder.revision
                    taken = await self._documents.put("holder", document, if_revision=revision, create_only=not holder)
                    return taken.revision
            report("waiting for another runner")
            await asyncio.sleep(self._duration_s / BEATS_PER_LEASE / 4)

    async def _beat(self) -> None:
        while True:
            await asyncio.sleep(self._duration_s / BEATS_PER_LEASE)
            try:
                await self._documents.put("heartbeat", {"value": uuid4().hex})
            except RaftdocError as error:
                log.warning("the lease of the migrations was not renewed: %s", error)
