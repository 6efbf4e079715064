"""The recorded steps of one migration.

A read matters for a replay only if a write has followed it. So reads are stored with the next write, and a new run
discards those after the last write. It then sees the data that an operator may have corrected in the meantime.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import orjson

from raftdoc.client.errors import InvalidUse
from raftdoc.client.migrations.lease import STEPS_COLLECTION, Lease
from raftdoc.client.transaction import AsyncTransaction
from raftdoc.client.values import Document
from raftdoc.limits import MIB

StepState: TypeAlias = Literal["read", "begun", "done"]
"""`read` has changed nothing that a repeat would change again. The value of `begun` says how to continue."""

PIECE_CHARACTERS: Final = MIB
"""A longer record is stored as several documents. Even with escapes, a piece is below the limit of a document."""
PIECES_PER_TRANSACTION: Final = 100
"""Of the pieces that a new run discards."""


class Step(NamedTuple):
    number: int
    request: str
    """The method and the path."""
    digest: str
    """Of the arguments."""


class Record(NamedTuple):
    state: StepState
    value: Any


def select_steps(migration: str, start: int = 0, stop: int | None = None) -> Document:
    """Return the filter for the pieces of a migration's steps."""
    end = f"{migration}/{'~' if stop is None else f'{stop:012}'}"
    return {"_id": {"$gte": f"{migration}/{start:012}", "$lt": end}}


class Journal:
    def __init__(self, lease: Lease, migration: str) -> None:
        self.lease = lease
        self._migration = migration
        self._steps = lease.database[STEPS_COLLECTION]
        self._step_count = 0
        self._recorded_count = 0
        """The number of steps that earlier runs have made, up to their last write."""
        self._unstored: list[Document] = []
        self._unstored_characters = 0

    async def open(self) -> None:
        """Find the last write of the earlier runs, and discard the reads after it."""
        writes = select_steps(self._migration) | {"state": {"$ne": "read"}}
        last = await self._steps.find_one(writes, {"number": 1}, sort={"_id": -1})
        self._recorded_count = 0 if last is None else last["number"] + 1
        await self.discard_steps(self._recorded_count)

    async def discard_steps(self, start: int = 0) -> None:
        async def discard_some(transaction: AsyncTransaction) -> None:
            for piece in pieces:
                await transaction[STEPS_COLLECTION].delete(piece["_id"])

        later = select_steps(self._migration, start)
        while pieces := await self._steps.find(later, {"_id": 1}, limit=PIECES_PER_TRANSACTION).to_list():
            await self.lease.commit(discard_some)

    async def next_step(self, request: str, digest: str) -> tuple[Step, Record | None]:
        """Number a step, and return its record from an earlier run.

        Raises:
            InvalidUse: that run made another request at this point.
        """
        step = Step(self._step_count, request, digest)
        self._step_count += 1
        if step.number >= self._recorded_count:
            return step, None
        pieces = await self._steps.find(select_steps(self._migration, step.number, step.number + 1)).to_list()
        if not pieces:
            return step, None
        first = pieces[0]
        # The write that has failed halfway is the one that its author corrects.
        if first["request"] != request or (first["digest"] != digest and first["state"] != "begun"):
            difference = "had other arguments" if first["request"] == request else f"was {first['request']}"
            raise self._build_divergence_error(f"its call {step.number + 1} is {request}, and then {difference}")
        return step, Record(first["state"], orjson.loads("".join(piece["text"] for piece in pieces)))

    def check_may_commit(self, step: Step) -> None:
        """Reject the commit of a transaction whose function raised in an earlier run, which then wrote other things."""
        if step.number < self._recorded_count:
            raise self._build_divergence_error(f"its transaction in call {step.number + 1} succeeds, and then failed")

    def check_all_replayed(self) -> None:
        if self._step_count < self._recorded_count:
            raise self._build_divergence_error(f"it made {self._step_count} calls, and then {self._recorded_count}")

    def _build_divergence_error(self, difference: str) -> InvalidUse:
        return InvalidUse(
            f"this run differs from the one that it resumes: {difference}. Up to its last write, a migration must "
            "repeat its calls, without random values. To start from the top instead, delete the documents of "
            f"{STEPS_COLLECTION}, and remove from the file what is already done"
        )

    async def record_read(self, step: Step, value: object) -> None:
        for piece in self._split(step, Record("read", value)):
            self._unstored.append(piece)
            self._unstored_characters += len(piece["text"])
            if self._unstored_characters >= PIECE_CHARACTERS:
                await self.lease.commit(self._stage_reads)
                self.forget_stored_reads()

    async def commit(self, step: Step, function: Callable[[AsyncTransaction], Awaitable[Record]]) -> Record:
        """Commit the writes of a function together with the record that it returns."""

        async def run_and_record(transaction: AsyncTransaction) -> Record:
            await self.stage(transaction, step, record := await function(transaction))
            return record

        record = await self.lease.commit(run_and_record)
        self.forget_stored_reads()
        return record

    async def store(self, step: Step, record: Record) -> None:
        await self.lease.commit(partial(self.stage, step=step, record=record))
        self.forget_stored_reads()

    async def stage(self, transaction: AsyncTransaction, step: Step, record: Record) -> None:
        """Add a step's record and the earlier reads to a transaction. After its commit, call `forget_stored_reads`."""
        await self._stage_reads(transaction)
        for piece in self._split(step, record):
            transaction[STEPS_COLLECTION].put(piece)

    def forget_stored_reads(self) -> None:
        self._unstored, self._unstored_characters = [], 0

    async def _stage_reads(self, transaction: AsyncTransaction) -> None:
        for piece in self._unstored:
            transaction[STEPS_COLLECTION].put(piece)

    def _split(self, step: Step, record: Record) -> list[Document]:
        text, fields = orjson.dumps(record.value).decode(), step._asdict() | {"state": record.state}
        return [
            {"_id": f"{self._migration}/{step.number:012}/{at:012}", **fields, "text": text[at : at + PIECE_CHARACTERS]}
            for at in range(0, len(text), PIECE_CHARACTERS)
        ]
