"""Clients that compete with upserts and sorted updates, with or without shards and indexes."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any, Final

import orjson

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.simulation.checkers.filtered_writes import INDEXES, FilteredWrite, draw_write
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import DATABASE, error_code_of
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.shards import ShardedClientBase
from raftdoc.statemachine.documents.update_steps import ReturnDocument
from raftdoc.statemachine.outcome import Idempotency

COLLECTION: Final = "filtered"
INDEX_CHANCE: Final = 0.005
"""The chance that an operation creates an index, so that a run has searches before, during and after the builds."""


class FilteredWriteClient(ShardedClientBase):
    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        if not world.plan.has_filtered_writes_in_shards:
            self.database, self._has_database = DATABASE, True

    async def _run_operation(self) -> None:
        if not await self._ensure_created():
            return
        if self._random.random() < INDEX_CHANCE:
            index = self._random.choice(INDEXES)
            await self._send(lambda on, request: on.create_index(request, self.database, COLLECTION, index))
        write = draw_write(self._random)
        key = self._new_idempotency_key(repr(write))
        invoked = self._record_invocation(write.f, write.key, write.value)
        answer = await self._call_with_retries(partial(self._change, write, key))
        if answer.is_ok:
            self._record_completion(invoked, "ok", answer.value)
        else:
            is_unknown = answer.may_have_happened and not answer.is_decided
            self._record_completion(invoked, "info" if is_unknown else "fail", None, error=error_code_of(answer))

    async def _change(self, write: FilteredWrite, key: Idempotency, process: SimulatedProcess) -> Any:
        body = write.body
        spec = UpdateSpec(
            filter=body["filter"],
            update=body.get("update"),
            sort=body.get("sort"),
            is_delete="delete" in body,
            upsert="upsert" in body,
            answer=ReturnDocument.AFTER if "return" in body else ReturnDocument.BEFORE,
            new_id=key.key,
        )
        request = self._build_request(process, key)
        changed = await process.database.change_documents(request, self.database, COLLECTION, spec)
        return write.result_of(orjson.loads(changed.document or b"null"))
