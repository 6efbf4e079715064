"""List clients that send a MongoDB driver's commands to the gateway.

The commands of a transaction go to one process, and a commit without a result is retried on any node.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final

import bson

from raftdoc.errors import Fatal, RaftdocError, suppress_missing
from raftdoc.gateway.dispatcher import CommandDispatcher
from raftdoc.gateway.protocol.failures import TRANSIENT_TRANSACTION_LABEL, build_error_response
from raftdoc.gateway.protocol.framing import HEADER, Body, WireMessage, encode_response
from raftdoc.gateway.request.command import UUID_BYTES, ConnectionSession
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.ids import NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.node.parser import InputParser
from raftdoc.routing.fast_path import maybe_await
from raftdoc.simulation.checkers.list_append import QUERY
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import aggregate
from raftdoc.simulation.nodes.gateway import CALL_ERRORS
from raftdoc.simulation.nodes.lists import LISTS_COLLECTION, STEPS_MAX, ListClient
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.shards import ShardedClientBase
from raftdoc.simulation.nodes.swaps import SHARED_NAME

THINK_NS: Final = 20 * NS_PER_MS
QUERY_PROBABILITY: Final = 0.15
"""The fraction of operations that read all lists outside a transaction."""


class DriverListClient(ListClient):
    lists = tuple("uvwxyz")

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._session = {"id": bson.Binary(random.randbytes(UUID_BYTES), bson.binary.UUID_SUBTYPE)}
        self._transaction_number = 0
        # The other clients of a split are slow, and transactions at their pace would seldom overlap.
        self._plan = replace(world.plan, think_ns=THINK_NS)
        if world.plan.split_counts:
            self.database = SHARED_NAME

    async def _run_operation(self) -> None:
        # Don't query all lists if the cluster has nodes of an older release. Until the cluster is upgraded, a query
        # with the default consistency does not read all shards from one snapshot.
        if not self._plan.old_count and self._random.random() < QUERY_PROBABILITY:
            await self._query_all_lists()
            return
        self._transaction_number += 1
        steps = [self._random_step() for _ in range(self._random.randint(2, STEPS_MAX + 1))]
        invoked, node = self._record_invocation("txn", LISTS_COLLECTION, steps), self._choose_node()
        level = self._plan.driver_read_concern
        fields: Body = {"startTransaction": True, **({"readConcern": {"level": level}} if level else {})}
        results, token, response = [], {}, {}
        for f, key, value in steps:
            await asyncio.sleep(self._random.random() * THINK_NS / NS_PER_S / STEPS_MAX)
            response = await self._try_command(node, {**self._build_command(key, value), **fields})
            if not response.get("ok") or "writeErrors" in response:
                await self._try_command(node, {"abortTransaction": 1, "$db": "admin"})
                self._record_completion(invoked, "fail", None, error=response.get("codeName", "unavailable"))
                return
            found = [
                each for document in response.get("cursor", {}).get("firstBatch", ()) for each in document["values"]
            ]
            results.append([f, key, found if f == "r" else value])
            fields, token = {}, {"recoveryToken": response["recoveryToken"]}
        for _ in range(self._plan.attempts_max):
            response = await self._try_command(node, {"commitTransaction": 1, "$db": "admin", **token})
            if response.get("ok") or TRANSIENT_TRANSACTION_LABEL in response.get("errorLabels", ()):
                break
            node = self._choose_node()
        else:
            self._record_completion(invoked, "info", None, error=response.get("codeName", "unavailable"))
            return
        # After an error with this label, a driver reruns the transaction. So it must certainly have had no effect.
        self._record_completion(invoked, *(("ok", results) if response["ok"] else ("fail", None)))

    async def _query_all_lists(self) -> None:
        async def query(process: SimulatedProcess) -> list[list[Any]]:
            request, documents = self._build_request(process, None), []
            with suppress_missing("collection"):
                documents = await aggregate(self.database, LISTS_COLLECTION, [], process.database, request)
            lists = {document["_id"]: document["values"] for document in documents}
            return [["r", key, lists.get(key, [])] for key in self.lists]

        invoked = self._record_invocation(QUERY, LISTS_COLLECTION, [["r", key, None] for key in self.lists])
        if (results := await self._read_or_fail(invoked, query)) is not None:
            self._world.increment_counter("default_queries")
            self._record_completion(invoked, "ok", results)

    def _build_command(self, key: str, value: int | None) -> Body:
        if value is None:
            filter = self._random.choice((key, {"$gte": key, "$lte": key}))
            return {"find": LISTS_COLLECTION, "filter": {"_id": filter}, "$db": self.database}
        update = {"q": {"_id": key}, "u": {"$push": {"values": value}}, "upsert": True}
        return {"update": LISTS_COLLECTION, "updates": [update], "$db": self.database}

    async def _try_command(self, node: NodeId, command: Body) -> Body:
        """Send a command of the current transaction. Return its response, or {} if none arrives."""
        number = bson.Int64(self._transaction_number)
        body = {**command, "lsid": self._session, "txnNumber": number, "autocommit": False}
        with suppress(*CALL_ERRORS):
            async with asyncio.timeout(self._plan.timeout_ns / NS_PER_S):
                response: Body = await self._world.gateway.call(node, partial(self._serve, WireMessage(0, body)))
                return response
        return {}

    async def _serve(self, message: WireMessage, process: SimulatedProcess) -> Body:
        if process.mongo is None:
            settings = GatewaySettings(mongo_isolation=self._plan.mongo_isolation)
            parser, random = InputParser(process.database.now_ns), Random(self._random.getrandbits(62))
            process.mongo = CommandDispatcher(process.database, settings, parser, random, None)
        try:
            body = await maybe_await(process.mongo.dispatch(message, ConnectionSession(self._number), 0))
        except Fatal:
            raise
        except RaftdocError as error:
            body = build_error_response(error, message.body)
        # The document follows the header, the flags and the kind of its section.
        return bson.decode(encode_response(message, body)[HEADER.size + 5 :])


class ShardedDriverListClient(ShardedClientBase, DriverListClient):
    async def _run_operation(self) -> None:
        if await self._ensure_created():
            await super()._run_operation()
