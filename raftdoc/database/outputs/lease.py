"""The lease that an `$out` attempt holds on its target collection: see `statemachine.fencing.output_leases`.

Without the lease, two concurrent requests would delete each other's documents, or leave a mix of both results.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final, TypeVar

from raftdoc.database.store import DocumentStore
from raftdoc.errors import DeadlineExceeded, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import check_outcome, error_from_code, mark_errors_not_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.fencing.output_leases import LEASE_LOST
from raftdoc.statemachine.outcome import Outcome

T = TypeVar("T")

LEASE_MS: Final = 8000
"""Longer than a failover, and shorter than the usual deadline of a request that waits for a dead holder's lease to
expire.
"""
RENEWALS_PER_LEASE: Final = 8
WAIT_S_MIN: Final = 0.02
WAIT_S_MAX: Final = 0.25
ABORT_TIMEOUT_NS: Final = NS_PER_S
"""The time allowed for releasing the lease after an error."""


class OutputLease:
    def __init__(self, store: DocumentStore, request: Request, database: str, collection: str) -> None:
        self._router = store.components.router
        self._placements = store.components.placements
        self._retries = store.components.retries
        self._now_ns = store.now_ns
        self._random = random = store.components.random
        self._request = request
        self._database = database
        self.attempt = attempt = random.getrandbits(63)
        """A random id that is unique among all attempts of all requests."""
        # The attempts of one request share the lease. The idempotency keys of their steps keep them from interfering.
        self._holder = collection, str(attempt) if request.idempotency is None else request.idempotency.key
        self._record: DatabaseRecord | None = None
        """The database whose primary shard granted the lease."""
        self.epoch = 0
        self._renewed_ns = 0
        self._is_shared = False
        """True if another attempt of this request has held the lease concurrently."""

    async def acquire(self) -> None:
        """Wait until no other request holds the lease, and acquire it.

        Raises:
            DeadlineExceeded, Cancelled: the request ended while waiting.
        """
        with mark_errors_not_applied():
            await self._retries.run(self._acquire, self._request, self._database)

    def fence_request(self, step: Request) -> Request:
        """Return a request that can write only under this lease.

        It is also bound to this database, because another database may have the same epoch.
        """
        return step._replace(bound_to=self._record, lease=(self._holder[0], self.epoch))

    async def renew_if_needed(self) -> None:
        """Renew the lease if needed, so that most of its duration is left for the next step.

        Raises:
            Conflict: another request has acquired the lease in the meantime.
        """
        now_ns = self._now_ns()
        if now_ns - self._renewed_ns >= LEASE_MS * NS_PER_MS // RENEWALS_PER_LEASE:
            with mark_errors_not_applied():
                await self._renew(self.attempt, LEASE_MS, self._request.deadline_ns)
            self._renewed_ns = now_ns

    async def renew_during(self, work: Awaitable[T]) -> T:
        """Await a read that may outlast the lease, renewing the lease meanwhile.

        Also raises the errors of `renew_if_needed`.
        """
        task, pause_s = asyncio.ensure_future(work), LEASE_MS * NS_PER_MS / NS_PER_S / RENEWALS_PER_LEASE
        try:
            while not task.done():
                await self.renew_if_needed()
                await asyncio.wait([task], timeout=pause_s)
            return task.result()
        finally:
            task.cancel()

    async def release(self) -> None:
        """Release the lease. Call this only when no attempt of this request has anything left to write."""
        await self._send_release(None, self._request.deadline_ns)

    async def release_after_error(self) -> None:
        """Try briefly to release the lease after an error."""
        # Safety: keep a shared lease. The other attempt may be between two steps, and the next request would interrupt
        # it.
        if not self._is_shared:
            await self._send_release(self.attempt, min(self._request.deadline_ns, self._now_ns() + ABORT_TIMEOUT_NS))

    async def _send_release(self, attempt: int | None, deadline_ns: int) -> None:
        if self._record is not None:
            # A failure does not affect the request's result, and the lease then expires on its own.
            with suppress(RaftdocError):
                await self._renew(attempt, 0, deadline_ns)

    async def _acquire(self, request: Request, database: str) -> None:
        deadline_ns, collection = request.deadline_ns, self._holder[0]
        record = await self._placements.fetch_record(database, deadline_ns=deadline_ns)
        request.check_bound_database(database, record.group)
        while True:
            await self._acquire_for_record(record)
            command = commands.raise_lease_epoch(collection, self.epoch)
            outcomes = await fan_out(self._write_command(shard, command, deadline_ns) for shard in record.parts)
            highest = max([outcome.data["epoch"] for outcome in outcomes], default=self.epoch)
            if highest == self.epoch:
                # Check again: this node may have learned of a rename while it was waiting.
                named = await self._placements.fetch_record(database, deadline_ns=deadline_ns)
                request.check_bound_database(database, named.group)
                return
            # A shard has a higher epoch: another request has superseded this one, or a recovery has rolled the primary
            # shard back.
            await self._write_command(record.group, commands.raise_lease_epoch(collection, highest), deadline_ns)

    async def _acquire_for_record(self, record: DatabaseRecord) -> None:
        deadline_ns = self._request.deadline_ns
        seen, seen_ns, wait_count = None, 0, 0
        while True:
            self._renewed_ns = self._now_ns()
            # If a clock was ahead, log time stands still and the lease would never expire. So treat a lease version
            # that has not changed for LEASE_MS as stale.
            stale = seen if self._renewed_ns - seen_ns >= LEASE_MS * NS_PER_MS else None
            command = commands.take_lease(*self._holder, self.attempt, LEASE_MS, stale)
            if not record.parts:
                # If a split happens first, the command has to fail, because the new shards must learn of the lease too.
                command = commands.wrap_unsharded_only(command)
            outcome = await self._write_command(record.group, command, deadline_ns)
            epoch, version = outcome.data["epoch"], outcome.data["version"]
            if epoch is not None:
                self._record, self.epoch = record, epoch
                return
            if version != seen:
                seen, seen_ns = version, self._now_ns()
            # Add jitter: if all waiting requests polled at the same time, only one would get the lease per interval.
            wait_s = exponential_backoff(WAIT_S_MIN, wait_count, bound=WAIT_S_MAX) * self._random.uniform(0.5, 1)
            if self._now_ns() + wait_s * NS_PER_S >= deadline_ns:
                raise DeadlineExceeded("the deadline came while this request waited for another $out")
            await asyncio.sleep(wait_s)
            self._request.check_not_cancelled()
            wait_count += 1

    async def _renew(self, attempt: int | None, lease_ms: int, deadline_ns: int) -> None:
        assert self._record is not None
        command = commands.renew_lease(*self._holder, attempt, lease_ms, self.epoch)
        outcome = await self._write_command(self._record.group, command, deadline_ns)
        if outcome.data["epoch"] is None:
            raise error_from_code(LEASE_LOST, {})

    async def _write_command(self, group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        # All lease commands are idempotent, so they can be retried.
        outcome = await self._router.write(group, command, deadline_ns, has_key=True)
        self._is_shared |= check_outcome(outcome, {"database": self._database}).data["is_shared"]
        return outcome
