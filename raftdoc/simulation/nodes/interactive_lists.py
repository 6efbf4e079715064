"""List clients that read as the gateway does: by id or by a projected query, in one snapshot.

A transaction without an append succeeds without a commit.
"""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random
from typing import Any

import orjson

from raftdoc.database.database import Database
from raftdoc.database.read_set import find_read_projection
from raftdoc.database.statements.commits import TransactionCheck, TransactionRead
from raftdoc.database.store import get_document_or_none
from raftdoc.database.transaction_snapshots import ReadPhase
from raftdoc.document import id_key
from raftdoc.errors import Conflict, suppress_missing
from raftdoc.limits import MIB, NS_PER_S
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.routing.requests import Request
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import build_increment
from raftdoc.simulation.nodes.lists import LISTS_COLLECTION, STEPS_MAX, ListClient, build_append, fill_in_read_results
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.shards import ShardedListClient
from raftdoc.simulation.nodes.swaps import SHARED_NAME
from raftdoc.statemachine.transactions import checks


class InteractiveListClient(ListClient):
    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        if world.plan.split_counts:
            self.database = SHARED_NAME

    async def _run_operation(self) -> None:
        keys = self._random.sample(self.lists, self._random.randint(1, STEPS_MAX))
        appended = self._random.sample(self.lists, self._random.choice((0, 0, 1, 2)))
        appends: list[list[Any]] = [["append", key, self._new_unique_number()] for key in appended]
        steps = [["r", key, None] for key in keys] + appends
        idempotency = self._new_idempotency_key(f"txn {steps}") if appends else None
        invoked = self._record_invocation("txn", LISTS_COLLECTION, steps, id=idempotency and idempotency.key)
        if (found := await self._read_or_fail(invoked, partial(self._read_lists, keys))) is None:
            return
        phase, lists, reads = found
        if idempotency is not None and not phase.is_outdated:
            writes = [build_append(self._collection_of(key), key, value) for _, key, value in appends]
            # Also change a field that no query reads.
            touched = self._random.choice(self.lists)
            writes.append(build_increment(self._collection_of(touched), touched, 1, upsert=True))
            checked = [read.check for read in reads]
            await self._send_and_record(
                invoked,
                idempotency,
                lambda on, request: on.commit_transaction(request, self.database, checked, writes, bytes_max=MIB),
                result=fill_in_read_results(steps, lists),
            )
        elif idempotency is None and phase.snapshot:
            self._world.increment_counter("read_only_frozen" if phase.is_frozen else "read_only_present")
            self._record_completion(invoked, "ok", fill_in_read_results(steps, lists))
        else:
            self._record_completion(invoked, "fail", None, error=Conflict.code)

    async def _read_lists(
        self, keys: list[str], process: SimulatedProcess
    ) -> tuple[ReadPhase, dict[str, list[int]], list[TransactionRead]]:
        phase, lists, reads = ReadPhase(), dict[str, list[int]](), list[TransactionRead]()
        snapshots = process.database.transaction_snapshots
        while len(lists) < len(keys):
            await asyncio.sleep(self._random.random() * self._plan.think_ns / NS_PER_S)
            key, request, is_by_id = keys[len(lists)], self._build_request(process, None), self._random.random() < 0.5
            request = await snapshots.begin_read(phase, request, self.database)
            read = self._get if is_by_id and not phase.is_frozen else self._query
            bodies, check = await read(process.database, request, key)
            reads.append(TransactionRead(check, request.report.indexes))
            if await snapshots.finish_read(phase, request, self.database, reads[-1:], reads):
                lists[key] = [value for body in bodies for value in orjson.loads(body).get("values", ())]
        return phase, lists, reads

    async def _get(self, on: Database, request: Request, key: str) -> tuple[list[bytes], TransactionCheck]:
        found = await get_document_or_none(on, request, self.database, self._collection_of(key), key)
        check = checks.revision_check(id_key(key), found.revision if found else 0)
        return [found.body] if found else [], TransactionCheck(self._collection_of(key), key, check)

    async def _query(self, on: Database, request: Request, key: str) -> tuple[list[bytes], TransactionCheck]:
        await on.transaction_snapshots.enable_change_log(request, self.database)
        read, bodies = parse_find({"filter": {"_id": {"$gte": key, "$lte": key}}, "projection": {"values": 1}}), []
        with suppress_missing("collection"):
            work = PreparedRead.from_request(read, make_find_work)
            bodies = (
                await on.run_as_given(request, self.database, self._collection_of(key), work, max_time_ms=None)
            ).documents
        projection = find_read_projection(read)
        check = checks.unchanged_check(read.body["filter"], request.report.oldest or request.report.indexes, projection)
        return bodies, TransactionCheck(self._collection_of(key), None, check)


class ShardedInteractiveListClient(InteractiveListClient, ShardedListClient):
    async def _run_operation(self) -> None:
        if await self._ensure_created():
            await super()._run_operation()
