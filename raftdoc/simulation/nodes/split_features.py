"""Clients that use indexes, TTL, drops and shared puts in the database that `splits` reshards."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final

import orjson

from raftdoc.database import store
from raftdoc.database.database import Database
from raftdoc.database.writes.shared_puts import KeyedPut
from raftdoc.errors import MissingKind, RaftdocError, suppress_missing
from raftdoc.limits import IDEMPOTENCY_RETENTION_MS, NS_PER_MS
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.routing.requests import Request
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import COLLECTION, WrongResponse, put_document
from raftdoc.simulation.nodes.clock import WALL_START_MS
from raftdoc.simulation.nodes.gateway import DatabaseAction
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.splits import SplitClient
from raftdoc.simulation.nodes.swaps import (
    INITIAL_IDS,
    RETRY_BACKOFF_S,
    SHARED_NAME,
    DatabaseSetupClient,
    MarkWrite,
    ResultCodes,
    build_marked_document,
)
from raftdoc.simulation.nodes.unique import UniqueClient
from raftdoc.statemachine.idempotency.records import SHARED_PREFIX_LENGTH
from raftdoc.statemachine.outcome import Idempotency

PERMANENT_INDEX: Final[dict[str, object]] = {"name": "by_marks", "fields": {"marks": 1}}
SESSIONS_COLLECTION: Final = "sessions"
TTL_INDEX: Final[dict[str, object]] = {"name": "ttl", "fields": {"until": 1}, "expire_after_s": 0}
LONG_LIVED_ID: Final = "survivor"
"""A document in the TTL collection that expires long after the run."""
LONG_LIVED_TTL_MS: Final = 24 * 3600 * 1000
LIFETIME_MS_MAX: Final = 1000
"""About as long as a split takes here, so documents expire before, during and after the switch."""
SCHEMA_THINK_TIME_FACTOR: Final = 4
"""Schema changes are rarer than writes: a split waits for each of them."""


class SchemaClient(DatabaseSetupClient):
    """Builds indexes on the collection that the other clients write, and drops indexes and collections.

    One index exists from the start, so every split has to carry it over.
    """

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._plan = replace(world.plan, think_ns=SCHEMA_THINK_TIME_FACTOR * world.plan.think_ns)

    async def create_databases(self) -> None:
        await self._build_index(PERMANENT_INDEX)

    async def read_final_state(self) -> None:
        await self._compare_with_scan(str(PERMANENT_INDEX["name"]))

    async def _run_operation(self) -> None:
        self._made += 1
        name, chance = f"temporary{self._made}", self._random.random()
        if chance < 0.4:
            await self._build_index({"name": name, "fields": {"marks": -1, name: 1}})
            await self._compare_with_scan(name)
            await self._drop("index", lambda on, request: on.drop_index(request, SHARED_NAME, COLLECTION, name))
        elif chance < 0.7:
            items = [(id, build_marked_document(id, 0)) for id in range(4)]
            await self._retry_until_decided(
                lambda on, request: on.create_documents(request, SHARED_NAME, name, items, atomic=False)
            )
            await self._drop("collection", lambda on, request: on.drop_collection(request, SHARED_NAME, name))
        else:
            await self._compare_with_scan(str(PERMANENT_INDEX["name"]))

    async def _build_index(self, index: dict[str, object]) -> None:
        name = str(index["name"])
        await self._retry_until_decided(lambda on, request: on.create_index(request, SHARED_NAME, COLLECTION, index))
        while True:
            status = await self._retry_until_decided(
                lambda on, request: on.get_index(request, SHARED_NAME, COLLECTION, name)
            )
            if status.info.definition.state == "ready":
                return
            if status.info.failure:
                raise WrongResponse(f"I13: the build of the index {name} has failed: {status.info.failure}")
            await asyncio.sleep(RETRY_BACKOFF_S)

    async def _drop(self, what: MissingKind, drop: DatabaseAction) -> None:
        async def drop_if_exists(on: Database, request: Request) -> None:
            # An earlier attempt may have dropped it.
            with suppress_missing(what):
                await drop(on, request)

        await self._retry_until_decided(drop_if_exists)

    async def _compare_with_scan(self, index: str) -> None:
        """Check that an index finds the documents with marks. Marks are never removed, so that set only grows."""
        before = await self._find_marked({})
        indexed = await self._find_marked({"hint": index})
        after = await self._find_marked({})
        if len(indexed) != len(set(indexed)) or not set(before) <= set(indexed) <= set(after):
            raise WrongResponse(f"I5: the index {index} finds {indexed}, between scans that find {before} and {after}")
        self._world.increment_counter("split_index_compared")

    async def _find_marked(self, options: dict[str, Any]) -> list[int]:
        query = {"filter": {"marks": {"$gte": 0}}, "projection": {"_id": 1}, "limit": 10_000, **options}
        documents, has_more = await self._retry_until_decided(
            lambda on, request: store.find_first_page(on, request, SHARED_NAME, COLLECTION, query)
        )
        assert not has_more, len(documents)
        return [document["_id"] for document in documents]


class ExpiryClient(DatabaseSetupClient):
    """Writes short-lived documents into a collection with a TTL index, and polls until they are gone."""

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self.expiring_ids: list[str] = []
        """The documents that the last read returned, or that were written after it."""

    async def create_databases(self) -> None:
        await self._retry_until_decided(
            lambda on, request: on.create_index(request, SHARED_NAME, SESSIONS_COLLECTION, TTL_INDEX)
        )
        await self._write_session(LONG_LIVED_ID, LONG_LIVED_TTL_MS)

    async def read_final_state(self) -> None:
        await self._read_sessions()

    async def _run_operation(self) -> None:
        self._made += 1
        id = f"s{self._made}"
        await self._write_session(id, self._random.randrange(LIFETIME_MS_MAX))
        self.expiring_ids.append(id)
        await self._read_sessions()

    async def _write_session(self, id: str, lifetime_ms: int) -> None:
        until_ms = WALL_START_MS + self._world.loop.now_ns // NS_PER_MS + lifetime_ms
        body = orjson.dumps({"_id": id, "tenant": id[-1], "until": tagged_date(until_ms, "")})
        await self._retry_until_decided(
            partial(put_document, SHARED_NAME, SESSIONS_COLLECTION, id, body), self._new_idempotency_key(id)
        )

    async def _read_sessions(self) -> None:
        query = {"filter": {}, "limit": 10_000}
        documents, _ = await self._retry_until_decided(
            lambda on, request: store.find_first_page(on, request, SHARED_NAME, SESSIONS_COLLECTION, query)
        )
        found = [document["_id"] for document in documents]
        if LONG_LIVED_ID not in found:
            raise WrongResponse("I13: a TTL index has deleted a document that had not expired")
        found.remove(LONG_LIVED_ID)
        if revived := [id for id in found if id not in self.expiring_ids]:
            raise WrongResponse(f"I13: the expired documents {revived} are back")
        self.expiring_ids = found


class SplitUniqueClient(UniqueClient):
    """Competes for the values of a unique index whose claims move with each split."""

    database = SHARED_NAME
    _has_database = True


class BatchClient(SplitClient):
    """Sends batches of independent puts as the batch route does, so that they share PUT_MANY commands."""

    def _choose_write(self) -> tuple[str, tuple[MarkWrite, int, bool]]:
        return "batch", (self._put_batch, len(INITIAL_IDS), True)

    def _build_request(self, process: SimulatedProcess, idempotency: Idempotency | None) -> Request:
        # In a sharded database, puts share a command only if their keys were generated for this request.
        return super()._build_request(process, idempotency)._replace(is_key_fresh=True)

    async def _put_batch(self, on: Database, request: Request, mark: int, ids: list[int]) -> ResultCodes:
        """Write the documents. Raise the first error, so that the client retries the batch with the same keys."""
        assert request.idempotency is not None
        stem, fingerprint = request.idempotency.key[: SHARED_PREFIX_LENGTH - 2] + "00", request.idempotency.fingerprint
        puts = [
            KeyedPut(number, COLLECTION, id, build_marked_document(id, mark), f"{stem}{number:02}", fingerprint)
            for number, id in enumerate(ids)
        ]
        self.idempotency_keys.update(put.key for put in puts)
        left = dict(enumerate(puts))
        try:
            for share in on.shared_puts.group_puts(request, SHARED_NAME, puts):
                outcomes = await on.shared_puts.write(request, SHARED_NAME, share, IDEMPOTENCY_RETENTION_MS)
                for put, outcome in zip(share.puts, outcomes, strict=True):
                    if outcome is not None:
                        del left[put.number]
                        self._world.increment_counter("shared_puts_replayed" if outcome.replayed else "shared_puts")
            for put in list(left.values()):
                alone = request.fork()._replace(idempotency=Idempotency(put.key, put.fingerprint))
                await put_document(SHARED_NAME, COLLECTION, put.id, put.document, on, alone)
                del left[put.number]
        except RaftdocError as error:
            if len(left) < len(puts):
                error.outcome = "unknown"
            raise
        return None
