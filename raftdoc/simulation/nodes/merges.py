"""Clients that append marks to the same documents, with `$merge` and with updates. See `checkers.merges`."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.simulation.checkers.merges import MARKS, MERGE, PUSH
from raftdoc.simulation.nodes.outputs import ID_COUNT, REPORT_COLLECTION, OutStageClient
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.statemachine.outcome import Idempotency

MERGE_APPEND_SPEC: Final = {
    "into": REPORT_COLLECTION,
    "whenMatched": [{"$set": {"marks": {"$concatArrays": ["$marks", "$$new.marks"]}}}],
}
MERGE_INSERT_SPEC: Final = {"into": REPORT_COLLECTION, "whenMatched": "fail"}
MARK_COUNT_MAX: Final = 6


class MergeClient(OutStageClient):
    patiences_s = (0.005, 0.02, 0.05, 1.0, 10.0)

    async def _write_once(self) -> None:
        random = self._random
        marks = [self._new_unique_number() for _ in range(random.randint(1, MARK_COUNT_MAX))]
        # One step changes a document only once, so more marks than documents force several steps.
        ids = random.sample(range(ID_COUNT), 3)
        pairs = [[random.choice(ids), mark] for mark in marks]
        chance = random.random()
        if chance < 0.3:
            id, mark = pairs[0]
            await self._send_with_retries(PUSH, [[id, mark]], partial(self._push, id, mark))
        elif chance < 0.45:
            # No other request has these ids, so the stage has no reason to fail.
            await self._merge(MERGE_INSERT_SPEC, [[mark, mark] for mark in marks])
        else:
            await self._merge(MERGE_APPEND_SPEC, pairs)

    async def _merge(self, spec: object, pairs: list[list[int]]) -> None:
        documents = [{"_id": id, "marks": [mark]} for id, mark in pairs]
        await self._send_with_retries(MERGE, pairs, partial(self._run_output_stage, {"$merge": spec}, documents))

    async def _push(self, id: int, mark: int, key: Idempotency | None, process: SimulatedProcess) -> None:
        wanted = UpdateSpec(filter={"_id": id}, update={"$push": {"marks": mark}}, upsert=True)
        await process.database.change_documents(
            self._build_request(process, key), self.database, REPORT_COLLECTION, wanted
        )

    async def _read_collection(self) -> bool:
        return await self._read_and_record(MARKS, [], _id_mark_pairs)


def _id_mark_pairs(documents: list[Any]) -> list[list[int]]:
    return [[document["_id"], mark] for document in documents for mark in document["marks"]]
