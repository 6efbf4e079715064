"""Clients that draw numbers from one counter in transactions, while its database is split. None may starve."""

from __future__ import annotations

from functools import partial
from typing import Final

import orjson

from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.database.store import get_document_or_none
from raftdoc.database.waits.turns import Turn
from raftdoc.document import id_key
from raftdoc.errors import TransactionConflict
from raftdoc.limits import MIB
from raftdoc.simulation.nodes.clients import Client, WrongResponse, build_increment
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.swaps import SHARED_NAME
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.transactions import checks

COLLECTION: Final = "turns"
COUNTER_ID: Final = "counter"
RUNS_MAX: Final = 8
"""Without faults, a transaction needs two runs. Each fault can cost it a turn."""


class TurnClient(Client):
    drawn: set[int]
    """The numbers that all clients of this kind have drawn."""

    async def _run_operation(self) -> None:
        ticket = ""
        for _ in range(RUNS_MAX):
            read = await self._send(
                lambda on, request: get_document_or_none(on, request, SHARED_NAME, COLLECTION, COUNTER_ID)
            )
            if not read.is_ok:
                return
            revision, number = (
                (0, 0) if read.value is None else (read.value.revision, orjson.loads(read.value.body)["v"])
            )
            key = self._new_idempotency_key(f"draw {revision}")
            answer = await self._call_with_retries(partial(self._commit, revision, ticket, key))
            if not isinstance(answer.error, TransactionConflict):
                if answer.is_ok and number in self.drawn:
                    raise WrongResponse(f"I13: two transactions have drawn the number {number}")
                self.drawn |= {number} if answer.is_ok else set()
                return
            ticket = answer.error.turn or ticket
            self._world.increment_counter("turns_taken")
        raise WrongResponse(f"I17: a transaction has lost {RUNS_MAX} runs in a row")

    async def _commit(self, revision: int, ticket: str, key: Idempotency, process: SimulatedProcess) -> None:
        check = TransactionCheck(COLLECTION, COUNTER_ID, checks.revision_check(id_key(COUNTER_ID), revision))
        write = build_increment(COLLECTION, COUNTER_ID, 1, upsert=True)
        turn = Turn(SHARED_NAME, "", ticket, will_rerun=True)
        await process.database.commit_transaction(
            self._build_request(process, key), SHARED_NAME, [check], [write], bytes_max=MIB, turn=turn
        )
