"""Clients that replace the documents of one collection by `$out`, all at once. See `checkers.outputs`."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

import orjson

from raftdoc.database.outputs.asked import split_output
from raftdoc.errors import NotFound
from raftdoc.limits import MIB
from raftdoc.query.reads.answers import aggregate_work
from raftdoc.query.reads.asked import Asked
from raftdoc.query.reads.requests import parse_aggregate
from raftdoc.simulation.checkers.outputs import OUT, SURVEY, SURVEY_STAGE, Result, shares_of
from raftdoc.simulation.nodes.clients import DATABASE, PROCESS_STEP, Answer, Service, WrongAnswer, code_of
from raftdoc.simulation.nodes.parts import WIDE, InParts
from raftdoc.simulation.nodes.plan import MS
from raftdoc.simulation.nodes.process import Process
from raftdoc.statemachine.outcome import Idempotency

REPORT: Final = "report"
"""A collection, and the key of all its operations."""
ID_COUNT: Final = 12
DEADLINE_MS: Final = 15_000
"""Longer than a lease: a request outlasts a dead one, and goes on after a long pause."""
PATIENCES_S: Final = (0.05, 1.0, 10.0)
"""How long a client waits for an attempt before it sends the next one."""
ATTEMPTS_MAX: Final = 4
KEYED_SHARE: Final = 0.8


class OutClient(InParts):
    def __init__(self, world: Service, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self.database = WIDE if world.plan.has_outs_in_parts else DATABASE
        self._has_database = self.database == DATABASE
        self._plan = replace(world.plan, attempts_max=1, deadline_ms=DEADLINE_MS, timeout_ns=DEADLINE_MS * MS)
        self._attempts: list[asyncio.Task[Answer]] = []

    async def run(self) -> None:
        await super().run()
        await asyncio.gather(*self._attempts)
        if self._has_database:
            await self._survey()

    async def _act(self) -> None:
        if await self._is_created():
            await self._out()
            await self._survey()

    async def _out(self) -> None:
        """Send a request. As over HTTP, an attempt goes on when its client no longer waits for it."""
        random = self._random
        self._made += 1
        result = Result(self._made * PROCESS_STEP + self._number, *sorted(random.sample(range(ID_COUNT), 2)))
        key = self._idempotency(str(result)) if random.random() < KEYED_SHARE else None
        invoked = self._invoke(OUT, REPORT, list(result))
        may_have_happened, error = False, "no_answer"
        for _ in range(ATTEMPTS_MAX if key else 1):
            attempt = asyncio.create_task(self._attempt(partial(self._replace, result, key)))
            self._attempts.append(attempt)
            await asyncio.wait([attempt], timeout=random.choice(PATIENCES_S) if key else None)
            if not attempt.done():
                may_have_happened = True
                continue
            answer = attempt.result()
            if answer.is_decided:
                assert answer.error is None, ("I13: $out was refused", result, answer)
                self._complete(invoked, "ok", None)
                return
            may_have_happened, error = may_have_happened or answer.may_have_happened, code_of(answer)
        self._complete(invoked, "info" if may_have_happened else "fail", None, error=error)

    async def _replace(self, result: Result, key: Idempotency | None, process: Process) -> None:
        """The server's side of an attempt."""
        outputs, request = process.database.outputs, self._request(process, key)
        _, output = split_output([{"$out": REPORT}], self.database)
        assert output is not None
        ids = range(result.first, result.last + 1)
        documents = [orjson.dumps({"_id": id, "generation": result.generation}) for id in ids]
        if await outputs.earlier(request, output, bytes_max=MIB) is None:
            await outputs.write(request, output, documents, new_id=str, bytes_max=MIB)

    async def _survey(self) -> None:
        invoked = self._invoke(SURVEY, REPORT, None)
        answer = await self._attempt(self._shares)
        if answer.is_decided and answer.error is None:
            self._complete(invoked, "ok", answer.value)
        else:
            self._complete(invoked, "fail", None, error=code_of(answer))

    async def _shares(self, process: Process) -> list[list[int]]:
        request = self._request(process, None)
        request.consistency = "snapshot"
        asked = Asked.of(parse_aggregate({"pipeline": [SURVEY_STAGE]}), aggregate_work)
        try:
            found = await process.database.run_query(request, self.database, REPORT, asked, max_time_ms=None)
        except NotFound as error:
            if error.what != "collection":
                raise WrongAnswer(f"I13: {process.id} says: {error.detail}") from error
            return []
        return shares_of([orjson.loads(one) for one in found.documents])
