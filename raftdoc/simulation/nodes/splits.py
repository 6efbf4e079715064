"""A database that is split repeatedly, and its clients.

They reuse the requests and the checker of `swaps`, with one database holding the shared name for the whole run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import cycle
from random import Random
from typing import Any, Final

import orjson

from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.database import Database
from raftdoc.errors import Conflict
from raftdoc.ids import NodeId
from raftdoc.routing.requests import Request
from raftdoc.simulation.checkers.swaps import FINAL_READ, RELEASE_SHARED_NAME, TAKE_SHARED_NAME
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import COLLECTION, Client, ClientResult, WrongResponse
from raftdoc.simulation.nodes.gateway import DatabaseAction
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.swaps import INITIAL_IDS, RETRY_BACKOFF_S, SHARED_NAME, DatabaseSetupClient, SwapClient
from raftdoc.statemachine.outcome import Idempotency

FEED_SCOPE: Final = FeedScope(FeedScopeParameters(COLLECTION))
CANCEL_PROBABILITY: Final = 0.2
CANCEL_AFTER_S_MAX: Final = 0.3
RESPONSE_LOSS_PROBABILITY: Final = 0.5
RETRY_AFTER_S_MAX: Final = 0.8
DRAIN_MS: Final = 500
FIRST_SPLIT_DELAY_S: Final = 0.5
"""Puts cannot share commands for a while after a split. This delay lets some share commands before the first split."""


class ShardSplitOperator(DatabaseSetupClient):
    """Requests one split after another, and cancels some. Meanwhile it follows the database's feed."""

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._counts = cycle(world.plan.split_counts[1:])
        self._since: FeedStart = "now"
        self._heard: dict[int, list[int]] = {id: [] for id in INITIAL_IDS}
        """The marks of each document, according to the feed."""

    async def create_databases(self) -> None:
        await self._create_database(SHARED_NAME, self._plan.split_counts[0])
        await self._read_feed_once(0)
        self._record_completion(self._record_invocation(TAKE_SHARED_NAME, SHARED_NAME, SHARED_NAME), "ok", None)

    async def read_final_state(self) -> None:
        await self._wait_for_split_end()
        invoked = self._record_invocation(FINAL_READ, SHARED_NAME, SHARED_NAME)
        rows = await self._read_rows(SHARED_NAME)
        self._record_completion(invoked, "ok", rows)
        self._record_completion(self._record_invocation(RELEASE_SHARED_NAME, SHARED_NAME, SHARED_NAME), "ok", None)
        while await self._read_feed_once(DRAIN_MS):
            pass
        if missed := [id for id, _, marks in rows if self._heard.get(id) != marks]:
            raise WrongResponse(f"I13: the feed lacks the last changes of the documents {missed}")

    async def run(self) -> None:
        await asyncio.sleep(FIRST_SPLIT_DELAY_S)
        await super().run()

    async def _run_operation(self) -> None:
        await self._send_admin_request(partial(Database.set_shard_count, name=SHARED_NAME, parts=next(self._counts)))
        if self._random.random() < CANCEL_PROBABILITY:
            await asyncio.sleep(CANCEL_AFTER_S_MAX * self._random.random())
            await self._send_admin_request(partial(Database.cancel_split, name=SHARED_NAME))
        await self._wait_for_split_end()

    async def _send_admin_request(self, act: DatabaseAction) -> None:
        answer = await self._send(act)
        if answer.is_decided and not isinstance(answer.error, Conflict | None):
            raise WrongResponse(f"I13: a split is refused: {answer.error.detail}")

    async def _wait_for_split_end(self) -> None:
        while True:
            split = (await self._retry_until_decided(lambda on, request: on.database_info(request, SHARED_NAME))).split
            if split is None or split.state in ("done", "cancelled"):
                break
            if self._random.random() < 0.3:
                await self._read_feed_once(0)
            await asyncio.sleep(RETRY_BACKOFF_S)
        if split is not None:
            if "differs" in split.detail:
                raise WrongResponse(f"I13: {split.detail}")
            self._world.increment_counter(f"splits_{split.state}")

    async def _read_feed_once(self, wait_ms: int) -> bool:
        """Read the feed once, and return whether it had events. Each event must add one mark to its document."""
        found = await self._retry_until_decided(
            lambda on, request: on.follow_feed(request, SHARED_NAME, FEED_SCOPE, self._since, wait_ms=wait_ms)
        )
        self._since = encode_token(found.epoch, FEED_SCOPE.name, found.batch.reached)
        for event in found.batch.events:
            document = orjson.loads(event.document)
            if document["marks"][:-1] != self._heard.get(document["_id"], []) or not document["marks"]:
                raise WrongResponse(f"I13: the feed has a gap or a repeat before {document}")
            self._heard[document["_id"]] = document["marks"]
        return bool(found.batch.events)


class SplitClient(SwapClient):
    """Sends each write with an idempotency key. It ignores many responses and retries later, maybe after the switch."""

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._plan = world.plan

    def _choose_node(self) -> NodeId:
        return Client._choose_node(self)

    def _choose_idempotency(self, mark: int) -> Idempotency | None:
        return self._new_idempotency_key(str(mark))

    async def _write_once(self, write: Callable[[SimulatedProcess], Any]) -> ClientResult:
        first = await self._call_with_retries(write)
        if self._random.random() > RESPONSE_LOSS_PROBABILITY:
            return first
        await asyncio.sleep(RETRY_AFTER_S_MAX * self._random.random())
        second = await self._call_with_retries(write)
        return second._replace(may_have_happened=second.may_have_happened or first.may_have_happened)

    def _build_request(self, process: SimulatedProcess, idempotency: Idempotency | None) -> Request:
        return super()._build_request(process, idempotency)._replace(is_key_fresh=False)
