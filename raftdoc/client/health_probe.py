"""Finds out whether a node that keeps its callers waiting is alive, and able to serve them.

A long query, a loaded machine and a slow line look the same to a caller as a process that hangs. A node that says that
it is ready keeps its requests. One that is cut off from its peers answers too, but knows no leader; then it
matters whether that is so for the caller's database, or for another one.
"""

from __future__ import annotations

import asyncio
import http
from typing import Final, TypeAlias

from raftdoc.client.call import Call, Response, make_call
from raftdoc.client.checkout import Checkout
from raftdoc.client.cluster_view import FEW_GROUPS, ClusterView, view_of
from raftdoc.client.errors import RaftdocError
from raftdoc.client.options import CallOptions
from raftdoc.client.pool import Pool

PROBE_TIMEOUT_S: Final = 2.0
FRESH_S: Final = 0.2
"""How long the result of a probe is reused for other calls that wait."""

Health: TypeAlias = ClusterView | bool
"""The leaders that a node knows, if it is not ready. True: it is ready. False: it does not say."""


class HealthProbe:
    """Asks each node a few times a second at most, however many calls wait there."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._probes: dict[Pool, asyncio.Task[Health]] = {}
        self._told: dict[Pool, tuple[float, Health]] = {}
        """When each node was probed last, and the result."""

    async def is_ready(self, pool: Pool, database: str | None, patience_s: float) -> bool:
        """Return whether the node says within this time that it can answer for a database, or has just said so."""
        told_s, health = self._told.get(pool, (float("-inf"), False))
        if self._loop.time() - told_s < FRESH_S:
            return _can_answer(health, database)
        task = self._probes.get(pool)
        # An eager task may have ended before it was noted here.
        if task is None or task.done():
            task = self._probes[pool] = self._loop.create_task(self._ask(pool))
        done, _ = await asyncio.wait([task], timeout=patience_s)
        health = task.result() if done and not task.cancelled() else False
        return _can_answer(health, database)

    def has_declined(self, pool: Pool) -> bool:
        """Return whether the node has just said that it is not ready. One that is slow or hangs says nothing."""
        told_s, health = self._told.get(pool, (float("-inf"), False))
        return not isinstance(health, bool) and self._loop.time() - told_s < FRESH_S

    async def _ask(self, pool: Pool) -> Health:
        try:
            health = await _health_of(pool)
        except RaftdocError:
            health = False  # whatever the reason, it does not say that it can answer
        finally:
            self._probes.pop(pool, None)
        self._told[pool] = self._loop.time(), health
        return health

    async def close(self) -> None:
        questions = list(self._probes.values())
        for task in questions:
            task.cancel()
        if questions:
            await asyncio.wait(questions)


async def _health_of(pool: Pool) -> Health:
    options = CallOptions(timeout_s=PROBE_TIMEOUT_S)
    if (await probe(pool, make_call("GET", "/readyz", options))).status == http.HTTPStatus.OK:
        return True
    view = view_of((await probe(pool, make_call("GET", "/v1/cluster", options, conditions=FEW_GROUPS))).object())
    return False if view is None else view


def _can_answer(health: Health, database: str | None) -> bool:
    return health if isinstance(health, bool) else health.can_answer(database)


async def probe(pool: Pool, call: Call) -> Response:
    """Return what one node answers, without a second attempt.

    Raises:
        RaftdocError: the node did not answer, or its response cannot be read.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + call.options.timeout_s
    # The calls that caused the probe may hold all connections of the pool.
    lease = Checkout(pool, await pool.acquire(call.options.timeout_s, is_bounded=False), call)
    head = await lease.ask(deadline_s)
    return Response(head.status, head.fields, await lease.read(head))
