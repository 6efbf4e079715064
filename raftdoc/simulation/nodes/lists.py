"""Clients that append to lists and read them in transactions. Their history must be serializable."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import orjson

from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.store import get_document_or_none
from raftdoc.document import id_key
from raftdoc.limits import MIB
from raftdoc.simulation.nodes.clients import Client, build_update
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.statemachine.transactions import checks

LISTS_COLLECTION: Final = "lists"
"""The name of the collection of lists, and the history key of all these operations."""
KEYS: Final = ("x", "y", "z")
STEPS_MAX: Final = 3


class ListClient(Client):
    lists: tuple[str, ...] = KEYS

    def _collection_of(self, key: str) -> str:
        return LISTS_COLLECTION

    async def _run_operation(self) -> None:
        """Read some lists, one by one and from any node. Then append to some, if the lists read are unchanged."""
        steps = [self._random_step() for _ in range(self._random.randint(1, STEPS_MAX))]
        idempotency = self._new_idempotency_key(f"txn {steps}")
        invoked = self._record_invocation("txn", LISTS_COLLECTION, steps, id=idempotency.key)
        lists: dict[str, list[int]] = {}
        conditions = []
        for key in dict.fromkeys(key for f, key, _ in steps if f == "r"):
            # Stale reads are fine, because the transaction checks the lists, and an outdated list causes a conflict.
            read = await self._read_or_fail(invoked, partial(self._read_list, key, self._random.random() < 0.5))
            if read is None:
                return
            lists[key], revision = read
            condition = checks.revision_check(id_key(key), revision)
            conditions.append(TransactionCheck(self._collection_of(key), key, condition))
        writes = [build_append(self._collection_of(key), key, value) for f, key, value in steps if f == "append"]
        await self._send_and_record(
            invoked,
            idempotency,
            lambda on, request: on.commit_transaction(
                request, self.database, conditions, writes, bytes_max=MIB, turn=self._build_turn(self.database)
            ),
            result=fill_in_read_results(steps, lists),
        )

    def _random_step(self) -> list[Any]:
        key = self._random.choice(self.lists)
        if self._random.random() < 0.5:
            return ["r", key, None]
        return ["append", key, self._new_unique_number()]

    async def _read_list(self, key: str, is_stale: bool, process: SimulatedProcess) -> tuple[list[int], int]:
        """Return a list and its revision, which is 0 if the list does not exist."""
        request = self._build_request(process, None)
        if is_stale:
            request = request._replace(consistency="stale")
        document = await get_document_or_none(process.database, request, self.database, self._collection_of(key), key)
        return ([], 0) if document is None else (orjson.loads(document.body)["values"], document.revision)


def build_append(collection: str, key: str, value: int) -> TransactionWrite:
    return build_update(collection, key, {"$push": {"values": value}}, upsert=True)


def fill_in_read_results(steps: list[list[Any]], lists: dict[str, list[int]]) -> list[list[Any]]:
    """Return the steps with the result of each read: the stored list, plus the values appended by earlier steps."""
    answered = []
    for f, key, value in steps:
        if f == "append":
            lists[key] = [*lists.get(key, []), value]
        answered.append([f, key, value if f == "append" else lists[key]])
    return answered
