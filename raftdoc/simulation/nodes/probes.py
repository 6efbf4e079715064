"""Probes: clients that stay on one node, and measure whether it keeps serving during lasting faults (I16)."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from inspect import isawaitable
from random import Random
from typing import Final

from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.errors import NotFound
from raftdoc.ids import NodeId
from raftdoc.limits import MIB, NS_PER_S
from raftdoc.routing.requests import Request
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import Client, build_increment, put_document
from raftdoc.simulation.nodes.gateway import CALL_ERRORS
from raftdoc.simulation.nodes.plan import NodeRunPlan
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.shards import KEYS, PRIVATE_HISTORY_KEY, SHARD_COUNT, SHARDED_DATABASE
from raftdoc.statemachine.outcome import Idempotency

PROBE_COLLECTION: Final = "probed"
"""The collection that all probes use. They share its documents, so they run into the locks that a broken node leaves
behind.
"""
FEED_SCOPE: Final = FeedScope(FeedScopeParameters(PROBE_COLLECTION))
WAIT_MS: Final = 500
ROUND_S_MAX: Final = 6.0
PAUSE_S_MAX: Final = 1.5
EXCLUSIVE_ROUND_TRIPS: Final = 2 * (SHARD_COUNT + 2) + 4
"""The round trips for which one round on the sharded database blocks the other probes.

A contended transaction prepares one shard after another, is decided, and is finished. Each of these commands takes a
round trip to a leader, and another from there to a quorum. A new feed needs a consistent snapshot, which keeps
transactions out for about four more.
"""


def estimate_queueing_ns(plan: NodeRunPlan, database: str) -> int:
    """Return how long a request may wait for one round of each node's probe, because of the distance between regions.

    This wait occurs without any fault. In an unsharded database, a transaction takes no locks and a feed needs no
    snapshot, so the probes do not wait for each other.
    """
    if not plan.localities or database != SHARDED_DATABASE:
        return 0
    return plan.node_count * EXCLUSIVE_ROUND_TRIPS * 2 * plan.far_delay_ns


class AvailabilityProbe(Client):
    """Runs rounds of linearizable reads, a transaction, and a write that a feed must deliver."""

    def __init__(self, world: ActorWorld, number: int, random: Random, node: NodeId, database: str) -> None:
        super().__init__(world, number, random)
        self.database = database
        self.node = node
        self.served_ns = 0
        """The start time of the last round in which every step succeeded."""
        self._queueing_ns = estimate_queueing_ns(world.plan, database)
        self.round_queueing_ns = 2 * self._queueing_ns
        """How long a round may wait for other probes: once for its transaction, and once for the start of its feed."""
        self._step = ""
        self._failure = ""

    def __str__(self) -> str:
        return f"{self.database} on {self.node}: {self._failure}"

    async def run(self) -> None:
        """Run one round after another until the probe is stopped."""
        while not self.is_stopped:
            await asyncio.sleep(self._random.random() * PAUSE_S_MAX)
            began_ns, idempotency = self._world.loop.now_ns, self._new_idempotency_key(PROBE_COLLECTION)
            invoked = self._record_invocation("probe", PRIVATE_HISTORY_KEY, None, id=idempotency.key)
            try:
                async with asyncio.timeout(ROUND_S_MAX + self.round_queueing_ns / NS_PER_S):
                    await self._world.gateway.call(self.node, partial(self._run_round, idempotency))
            except CALL_ERRORS as error:
                self._failure = f"{self._step}: {error!r}"
                self._record_completion(invoked, "info", None)
            else:
                self.served_ns = began_ns
                self._record_completion(invoked, "ok", None)

    async def _run_round(self, idempotency: Idempotency, process: SimulatedProcess) -> None:
        def start_step(step: str, key: Idempotency | None = None) -> Request:
            self._step = step
            return self._build_request(process, key)

        def start_queued_step(step: str, key: Idempotency | None = None) -> Request:
            request = start_step(step, key)
            return request.fork()._replace(deadline_ns=request.deadline_ns + self._queueing_ns)

        on, name = process.database, self.database
        # Read first: a write would reveal the leader to the node, and some real clients never write.
        for key in KEYS:
            with suppress(NotFound):
                if isawaitable(found := on.get_document(start_step("read"), name, PROBE_COLLECTION, key)):
                    await found
        writes = [build_increment(PROBE_COLLECTION, key, 1, upsert=True) for key in KEYS]
        await on.commit_transaction(start_queued_step("transaction", idempotency), name, [], writes, bytes_max=MIB)
        received = await on.follow_feed(start_queued_step("feed"), name, FEED_SCOPE, "now", wait_ms=0)
        body = b'{"_id":"%s","v":%d}' % (self.node.encode(), self._world.loop.now_ns)
        await put_document(name, PROBE_COLLECTION, self.node, body, on, start_step("write"))
        while all(event.document != body for event in received.batch.events):
            token = encode_token(received.epoch, FEED_SCOPE.name, received.batch.reached)
            received = await on.follow_feed(start_step("feed"), name, FEED_SCOPE, token, wait_ms=WAIT_MS)
