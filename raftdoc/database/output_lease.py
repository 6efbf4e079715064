"""The lease that one attempt at `$out` has on its collection: see `statemachine.output_leases`.

Without it, two requests would delete each other's documents, or keep those of both. It is no fence: a step that is
under way for longer than the lease can still arrive. Its request then learns that, and reports it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Final

from raftdoc.database.outcomes import not_applied, result_of
from raftdoc.database.places import Places
from raftdoc.database.requests import Request
from raftdoc.database.router import Router
from raftdoc.errors import DeadlineExceeded, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.pauses import doubled
from raftdoc.statemachine import commands

LEASE_MS: Final = 8000
"""Longer than a failover, and shorter than the usual deadline of a request that waits for a dead one."""
RENEWALS_PER_LEASE: Final = 8
WAIT_S_MIN: Final = 0.02
WAIT_S_MAX: Final = 0.25
GIVE_UP_NS: Final = NS_PER_S
"""How long an error waits for the end of the lease."""


class LeaseLost(Exception):
    """Another request has had the lease since this one took it."""


class OutputLease:
    def __init__(
        self,
        router: Router,
        places: Places,
        now_ns: Callable[[], int],
        random: Random,
        request: Request,
        database: str,
        collection: str,
    ) -> None:
        self._router = router
        self._places = places
        self._now_ns = now_ns
        self._request = request
        self._database = database
        attempt = random.getrandbits(63)
        # The attempts of one request share the lease: the keys of their steps keep them apart.
        self._holder = collection, str(attempt) if request.idempotency is None else request.idempotency.key, attempt
        self._held: tuple[GroupId, int] | None = None
        """The group that has granted the lease, and its epoch."""
        self._renewed_ns = 0

    async def take(self) -> None:
        """Wait until no other request has the lease, and take it.

        Raises:
            DeadlineExceeded, Cancelled: the request has ended before that.
        """
        with not_applied():
            await self._places.in_newest(self._request, self._database, self._take)

    async def keep(self) -> None:
        """Make sure that most of the lease is left for the next step.

        Raises:
            LeaseLost: it is too late for that.
        """
        now_ns = self._now_ns()
        if now_ns - self._renewed_ns >= LEASE_MS * NS_PER_MS // RENEWALS_PER_LEASE:
            with not_applied():
                await self._renew(LEASE_MS, self._request.deadline_ns)
            self._renewed_ns = now_ns

    async def release(self) -> None:
        """Let the next request in.

        Raises:
            LeaseLost: it was in already.
        """
        await self._renew(0, self._request.deadline_ns)

    async def give_up(self) -> None:
        """Release the lease after an error, if that is quick. Else it ends by itself, and the first error counts."""
        with suppress(RaftdocError, LeaseLost):
            await self._renew(0, min(self._request.deadline_ns, self._now_ns() + GIVE_UP_NS))

    async def _take(self) -> None:
        deadline_ns = self._request.deadline_ns
        home = (await self._places.record(self._database, deadline_ns=deadline_ns)).group
        seen, seen_ns, wait_count = None, 0, 0
        while True:
            self._renewed_ns = self._now_ns()
            # After a clock was ahead, the time of the log stands still, and would never end a lease.
            stale = seen if self._renewed_ns - seen_ns >= LEASE_MS * NS_PER_MS else None
            epoch, version = await self._send(home, commands.take_lease(*self._holder, LEASE_MS, stale), deadline_ns)
            if epoch is not None:
                self._held = home, epoch
                return
            if version != seen:
                seen, seen_ns = version, self._now_ns()
            wait_s = doubled(WAIT_S_MIN, wait_count, bound=WAIT_S_MAX)
            if self._now_ns() + wait_s * NS_PER_S >= deadline_ns:
                raise DeadlineExceeded("the deadline came while this request waited for another $out")
            await asyncio.sleep(wait_s)
            self._request.check_wanted()
            wait_count += 1

    async def _renew(self, lease_ms: int, deadline_ns: int) -> None:
        assert self._held is not None
        home, epoch = self._held
        # Without a key, a release that is sent again could find the next owner, and report a conflict.
        key = None if lease_ms else self._router.own_key(home)
        granted, _ = await self._send(home, commands.renew_lease(*self._holder, lease_ms, epoch, key), deadline_ns)
        if granted is None:
            raise LeaseLost

    async def _send(self, home: GroupId, command: bytes, deadline_ns: int) -> tuple[int | None, int]:
        # Each of these commands may be done twice.
        outcome = await self._router.write(home, command, deadline_ns, has_key=True)
        data = result_of(outcome, {"database": self._database}).data
        return data["epoch"], data["version"]
