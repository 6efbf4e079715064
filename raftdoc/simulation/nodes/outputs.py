"""Clients that concurrently replace the documents of one collection with `$out`. See `checkers.outputs`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final

import orjson

from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.errors import NotFound
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.simulation.checkers.outputs import (
    ATOMIC_WRITES_MAX,
    OUT,
    SUMMARY_READ,
    SUMMARY_STAGE,
    OutGeneration,
    to_generation_summaries,
)
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import (
    DATABASE,
    ClientResult,
    WrongResponse,
    aggregate,
    error_code_of,
)
from raftdoc.simulation.nodes.plan import MS
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.shards import SHARDED_DATABASE, ShardedClientBase
from raftdoc.statemachine.outcome import Idempotency

REPORT_COLLECTION: Final = "report"
"""The name of the collection, and the history key of all its operations."""
ID_COUNT: Final = 12
DEADLINE_MS: Final = 15_000
"""Longer than a lease, so that a request can outwait a dead request's lease, and can continue after a long pause."""
ATTEMPTS_MAX: Final = 4
IDEMPOTENCY_KEY_PROBABILITY: Final = 0.8


class OutStageClient(ShardedClientBase):
    patiences_s: tuple[float, ...] = (0.05, 1.0, 10.0)
    """The possible times that a client waits for an attempt before it sends the next one."""

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self.database = SHARDED_DATABASE if world.plan.has_outs_in_shards else DATABASE
        self._has_database = self.database == DATABASE
        self._plan = replace(world.plan, attempts_max=1, deadline_ms=DEADLINE_MS, timeout_ns=DEADLINE_MS * MS)
        self._write_count = 0
        self._attempts: list[asyncio.Task[ClientResult]] = []

    async def run(self) -> None:
        await super().run()
        await asyncio.gather(*self._attempts)
        while self._has_database and not await self._read_collection():
            self._world.increment_counter("retries")
            await asyncio.sleep(0.1)

    async def _run_operation(self) -> None:
        if await self._ensure_created():
            await self._write_once()
            await self._read_collection()

    async def _write_once(self) -> None:
        result = OutGeneration(self._new_unique_number(), *sorted(self._random.sample(range(ID_COUNT), 2)))
        self._write_count += 1
        if self._write_count == self._plan.large_out_position:
            result = result._replace(last=result.first + ATOMIC_WRITES_MAX)
        documents = [{"_id": id, "generation": result.generation} for id in range(result.first, result.last + 1)]
        await self._send_with_retries(
            OUT, list(result), partial(self._run_output_stage, {"$out": REPORT_COLLECTION}, documents)
        )

    async def _send_with_retries(
        self, f: str, value: Any, ask: Callable[[Idempotency | None, SimulatedProcess], Awaitable[None]]
    ) -> None:
        """Send a request with retries. As over HTTP, an attempt keeps running after its client stops waiting."""
        random = self._random
        key = self._new_idempotency_key(str(value)) if random.random() < IDEMPOTENCY_KEY_PROBABILITY else None
        invoked = self._record_invocation(f, REPORT_COLLECTION, value)
        may_have_happened, error = False, "no_answer"
        for _ in range(ATTEMPTS_MAX if key else 1):
            attempt = asyncio.create_task(self._call_with_retries(partial(ask, key)))
            self._attempts.append(attempt)
            await asyncio.wait([attempt], timeout=random.choice(self.patiences_s) if key else None)
            if not attempt.done():
                may_have_happened = True
                continue
            answer = attempt.result()
            if answer.is_decided:
                assert answer.error is None, (f"I13: {f} was refused", value, answer)
                self._record_completion(invoked, "ok", None)
                return
            may_have_happened, error = may_have_happened or answer.may_have_happened, error_code_of(answer)
        self._record_completion(invoked, "info" if may_have_happened else "fail", None, error=error)

    async def _run_output_stage(
        self, stage: Any, documents: list[Any], key: Idempotency | None, process: SimulatedProcess
    ) -> None:
        """Perform one attempt on the server's side."""
        outputs, request = process.database.outputs, self._build_request(process, key)
        _, output = split_output_stage([stage], self.database)
        assert output is not None

        async def pipeline(_: Request) -> list[bytes]:
            return list(map(orjson.dumps, documents))

        if await outputs.find_earlier_result(request, output, bytes_max=MIB) is None:
            await outputs.write(request, output, pipeline, new_id=str, bytes_max=MIB)

    async def _read_collection(self) -> bool:
        """Read the collection. Return whether the read succeeded."""
        return await self._read_and_record(SUMMARY_READ, [SUMMARY_STAGE], to_generation_summaries)

    async def _read_and_record(self, f: str, pipeline: list[Any], result_of: Callable[[list[Any]], Any]) -> bool:
        invoked = self._record_invocation(f, REPORT_COLLECTION, None)
        documents = await self._read_or_fail(invoked, partial(self._aggregate, pipeline))
        if documents is not None:
            self._record_completion(invoked, "ok", result_of(documents))
        return documents is not None

    async def _aggregate(self, pipeline: list[Any], process: SimulatedProcess) -> list[Any]:
        request = self._build_request(process, None)._replace(consistency="snapshot")
        try:
            return await aggregate(self.database, REPORT_COLLECTION, pipeline, process.database, request)
        except NotFound as error:
            if error.what != "collection":
                raise WrongResponse(f"I13: {process.id} says: {error.detail}") from error
            return []
