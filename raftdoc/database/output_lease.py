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
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.requests import PART_MARK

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
        self._random = random
        self._request = request
        self._database = database
        attempt = random.getrandbits(63)
        # The attempts of one request share the lease: the keys of their steps keep them apart.
        self._holder = collection, str(attempt) if request.idempotency is None else request.idempotency.key, attempt
        self._home: GroupId | None = None
        """The group that has granted the lease."""
        self.epoch = 0
        """0: this attempt has not taken it."""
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

    async def release(self, epoch: int) -> None:
        """Let the next request in. The last step was sent in `epoch`, perhaps by another attempt.

        Raises:
            LeaseLost: it was in already. All attempts get the same answer.
        """
        is_in_time = epoch == self.epoch and self._now_ns() - self._renewed_ns < LEASE_MS * NS_PER_MS
        try:
            home = await self._find_home() if self._home is None else self._home
            command = commands.renew_lease(*self._holder, 0, epoch, self._key_of_release(home, epoch))
            outcome = await self._send(home, command, self._request.deadline_ns)
        except RaftdocError as error:
            error.outcome = "applied" if is_in_time else "unknown"
            raise
        if outcome.replayed or epoch != self.epoch:
            # That has not ended what this attempt has taken.
            await self.give_up()
        if outcome.data["epoch"] is None:
            raise LeaseLost

    async def give_up(self) -> None:
        """Release the lease after an error, if that is quick. Else it ends by itself, and the first error counts."""
        if self._home is not None:
            with suppress(RaftdocError, LeaseLost):
                await self._renew(0, min(self._request.deadline_ns, self._now_ns() + GIVE_UP_NS))

    def _key_of_release(self, home: GroupId, epoch: int) -> Idempotency:
        """Without a key, a release that is sent again could find the next owner, and report a conflict."""
        key = self._request.idempotency
        return self._router.own_key(home) if key is None else key._replace(key=f"{key.key}{PART_MARK}lease-{epoch}")

    async def _find_home(self) -> GroupId:
        return (await self._places.record(self._database, deadline_ns=self._request.deadline_ns)).group

    async def _take(self) -> None:
        deadline_ns = self._request.deadline_ns
        home = await self._find_home()
        seen, seen_ns, wait_count = None, 0, 0
        while True:
            self._renewed_ns = self._now_ns()
            # After a clock was ahead, the time of the log stands still, and would never end a lease.
            stale = seen if self._renewed_ns - seen_ns >= LEASE_MS * NS_PER_MS else None
            outcome = await self._send(home, commands.take_lease(*self._holder, LEASE_MS, stale), deadline_ns)
            epoch, version = outcome.data["epoch"], outcome.data["version"]
            if epoch is not None:
                self._home, self.epoch = home, epoch
                return
            if version != seen:
                seen, seen_ns = version, self._now_ns()
            # If all that wait asked at the same moment, only one would get in after each pause.
            wait_s = doubled(WAIT_S_MIN, wait_count, bound=WAIT_S_MAX) * self._random.uniform(0.5, 1)
            if self._now_ns() + wait_s * NS_PER_S >= deadline_ns:
                raise DeadlineExceeded("the deadline came while this request waited for another $out")
            await asyncio.sleep(wait_s)
            self._request.check_wanted()
            wait_count += 1

    async def _renew(self, lease_ms: int, deadline_ns: int) -> None:
        assert self._home is not None
        outcome = await self._send(self._home, commands.renew_lease(*self._holder, lease_ms, self.epoch), deadline_ns)
        if outcome.data["epoch"] is None:
            raise LeaseLost

    async def _send(self, home: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        # Each of these commands may be done twice.
        outcome = await self._router.write(home, command, deadline_ns, has_key=True)
        return result_of(outcome, {"database": self._database})
