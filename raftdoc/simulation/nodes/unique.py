"""Clients that compete for a few values of a unique index across shards. See `checkers.unique`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import orjson

from raftdoc.database.database import Database
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import find_first_page
from raftdoc.document import id_key
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.simulation.checkers.unique import FINAL_READ, HOLDERS_READ
from raftdoc.simulation.nodes.clients import WrongResponse, error_code_of, put_document
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.shards import ShardedClientBase
from raftdoc.statemachine.documents import update_steps

UNIQUE_COLLECTION: Final = "unique"
"""The name of the collection, and the history key of all operations on it."""
UNIQUE_INDEX: Final[dict[str, object]] = {"name": "v", "fields": {"v": 1}, "unique": True}
DOCUMENT_IDS: Final = tuple(f"u{number}" for number in range(6))
CONTESTED_VALUES: Final = (0, 1, 2)
RETRY_BACKOFF_S: Final = 0.1


class UniqueClient(ShardedClientBase):
    index = UNIQUE_INDEX
    _has_index = False

    async def _run_operation(self) -> None:
        if not await self._ensure_index():
            return
        random, chance = self._random, self._random.random()
        (id, other), value = random.sample(DOCUMENT_IDS, 2), random.choice(CONTESTED_VALUES)
        if chance < 0.2:
            await self._read(HOLDERS_READ, None)
        elif chance < 0.45:
            await self._write_atomically([self._build_put_item(id, value)])
        elif chance < 0.7:
            # No other write uses this value, so the document releases its previous value.
            await self._write_atomically([self._build_put_item(id, self._new_value())])
        elif chance < 0.75:
            await self._write_atomically([BulkItem.for_delete(id)])
        else:
            # Possibly move the value from one document to the other. A third write may then make the whole transaction
            # fail.
            last = [BulkItem.for_delete("never")] if chance < 0.85 else []
            await self._write_atomically(
                [self._build_put_item(other, self._new_value()), self._build_put_item(id, value), *last]
            )

    def _new_value(self) -> str:
        self._made += 1
        return f"{self._number}-{self._made}"

    async def _ensure_index(self) -> bool:
        if not self._has_index and await self._ensure_created():
            answer = await self._send(
                lambda on, request: on.create_index(request, self.database, UNIQUE_COLLECTION, self.index)
            )
            self._has_index = answer.is_ok
        return self._has_index

    async def _write_atomically(self, items: Sequence[BulkItem]) -> bool:
        """Apply some writes atomically. Return whether the outcome is known."""
        key = self._new_idempotency_key(repr(items))
        invoked = self._record_invocation("take", UNIQUE_COLLECTION, [item.id for item in items])
        answer = await self._send(partial(self._write_items, items), key)
        kind = "info" if not answer.is_decided else "ok" if answer.error is None else "fail"
        self._record_completion(invoked, kind, None, error=None if kind == "ok" else error_code_of(answer))
        return answer.is_decided

    async def _write_items(self, items: Sequence[BulkItem], on: Database, request: Request) -> None:
        (id, step, _, _), *others = items
        if not others and step[0] == update_steps.StepKind.REPLACE:
            await put_document(self.database, UNIQUE_COLLECTION, id, step[3], on, request)
        else:
            writes = [TransactionWrite(UNIQUE_COLLECTION, item) for item in items]
            await on.commit_transaction(request, self.database, [], writes, bytes_max=MIB)

    async def _read(self, f: str, value: Any) -> bool:
        invoked = self._record_invocation(f, UNIQUE_COLLECTION, value)
        answer = await self._call_with_retries(self._find_value_holders)
        self._record_completion(invoked, "ok" if answer.is_ok else "fail", answer.value)
        return answer.is_ok

    async def _find_value_holders(self, process: SimulatedProcess) -> list[list[Any]]:
        request = self._build_request(process, None)._replace(consistency="snapshot")
        documents, _ = await find_first_page(process.database, request, self.database, UNIQUE_COLLECTION, {})
        return [[document["_id"], document["v"]] for document in documents]

    async def take_census(self) -> None:
        """Try to give each value to a new document, and then read all documents.

        Raises:
            WrongResponse: the index has failed, which happens when a decided write hits a duplicate in its own shard.
        """
        steps: list[Callable[[], Awaitable[bool]]] = [self._ensure_index]
        steps += [
            partial(self._write_atomically, [self._build_put_item(f"last{value}", value)]) for value in CONTESTED_VALUES
        ]
        steps.append(partial(self._read, FINAL_READ, [*CONTESTED_VALUES]))
        for step in steps:
            while True:
                if await step():
                    break
                await asyncio.sleep(RETRY_BACKOFF_S)
        answer = await self._send(lambda on, request: on.get_index(request, self.database, UNIQUE_COLLECTION, "v"))
        if answer.value is not None and answer.value.info.failure:
            raise WrongResponse(f"I13: unique: the index has failed: {answer.value.info.failure}")

    def _choose_tenant(self, id: str, value: int | str) -> object:
        return id[-1]

    def _build_put_item(self, id: str, value: int | str) -> BulkItem:
        body = orjson.dumps({"_id": id, "tenant": self._choose_tenant(id, value), "v": value})
        return BulkItem(id, update_steps.replace_step(id_key(id), body, upsert=True), None, len(body))
