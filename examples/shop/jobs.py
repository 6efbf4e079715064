"""A job queue with leases, in one collection with an index on `due`.

A job is added in the transaction that needs it, so it exists exactly if that transaction has committed. A worker
leases a job by moving its `due` time ahead. If the worker fails or dies, the job becomes due again.

A lease can expire while its worker is only slow. So each lease has a number, and only the latest one can finish the
job. The workers' clocks decide when a job is tried again, but never whether its writes are applied twice.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from raftdoc import AsyncDatabase, AsyncTransaction

log = logging.getLogger(__name__)
POLL_S = 0.5


@dataclass(frozen=True)
class Job:
    payload: dict[str, Any]
    due: datetime
    attempt: int = 0
    """The number of the latest lease. A job that keeps failing is never dropped, so alert on high values."""
    id: str | None = None


class Queue:
    def __init__(self, database: AsyncDatabase, name: str) -> None:
        self._database = database
        self.jobs = database.collection(name, Job)

    def add(self, txn: AsyncTransaction, payload: dict[str, Any]) -> None:
        txn.collection(self.jobs.name, Job).insert_one(Job(payload, due=datetime.now(UTC)))

    async def lease(self, duration: timedelta) -> Job | None:
        """Lease the job that has been due the longest, or return None if no job is due."""
        now = datetime.now(UTC)
        update = {"$set": {"due": now + duration}, "$inc": {"attempt": 1}}
        return await self.jobs.find_one_and_update({"due": {"$lte": now}}, update, sort={"due": 1}, return_after=True)

    async def finish(self, job: Job, write: Callable[[AsyncTransaction], None] = lambda txn: None) -> bool:
        """Delete a job and commit its writes together. Return False if a later lease has taken the job over."""

        async def commit(txn: AsyncTransaction) -> bool:
            jobs = txn.collection(self.jobs.name, Job)
            if await jobs.get(job.id) != job:
                return False
            jobs.delete_one({"id": job.id})
            write(txn)
            return True

        return await self._database.transaction(commit)

    async def work(self, handle: Callable[[Job], Awaitable[None]], lease: timedelta) -> None:
        """Pass jobs to `handle`, which must `finish` them, until the task is cancelled."""
        while True:
            try:
                while job := await self.lease(lease):
                    await handle(job)
            except Exception:
                # Whatever has failed, and whether or not it was committed: an unfinished job becomes due again.
                log.exception("a job of %s has failed", self.jobs.name)
            await asyncio.sleep(POLL_S)
