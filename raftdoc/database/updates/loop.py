"""The loop of every update that reads its documents before it writes them.

Each attempt searches, computes its write, and commits on condition that nothing it depends on has changed. If a
concurrent write gets in first, the attempt has *lost the race*, and the next one starts. That attempt may first reserve
the contended documents, so that other writers wait. An `UpdateMethod` provides the search and the commit, which depend
on the statement and on where its documents are.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Final, Protocol, TypeVar

from raftdoc.database.waits.reservation import DocumentReservation
from raftdoc.database.waits.writers import Waits
from raftdoc.errors import DeadlineExceeded, RaftdocError
from raftdoc.routing.requests import Request

CONCURRENT_CHANGE_MESSAGE: Final = "other writes changed what this request had found, so it tried again: "

Step = TypeVar("Step")
Result_co = TypeVar("Result_co", covariant=True)


class LostRace(Exception):
    """Another write has changed, or is about to change, the data that an attempt has read."""


class UpdateMethod(Protocol[Step, Result_co]):
    """How one kind of update searches and commits. Each method may raise LostRace."""

    async def prepare(self) -> Step:
        """Find the documents, and compute what to write. This changes no document."""

    async def commit(self, step: Step, /) -> Result_co: ...

    async def reject(self, error: RaftdocError, /) -> Result_co:
        """Raise `error`, which `prepare` raised, unless the idempotency key has an earlier outcome to return."""


class UpdateLoop:
    """Repeats an update until no concurrent write interferes. Counts the failed attempts, and owns their locks."""

    def __init__(self, waits: Waits, request: Request, database: str, collection: str) -> None:
        self.waits = waits
        self.database = database
        self.collection = collection
        self.reservation = DocumentReservation(waits, request, database, collection)
        """The advisory locks that `UpdateMethod.prepare` takes on documents. They are released after each attempt."""
        self.lost_count = 0
        self.has_turn = False
        """True once the update is at the front of the queue of writers that compete for the same documents."""
        self.keeps_losing = False
        """True if a write that did not queue has beaten the update even while it was at the front of the queue."""

    @property
    def request(self) -> Request:
        """The request to send commands with. It identifies the update's locks, and has the latest deadline."""
        return self.reservation.request

    def extend_for_size(self, byte_count: int) -> None:
        """Extend the request's default timeout in proportion to the size of a large document."""
        self.reservation.request = self.reservation.request.extended_for_size(byte_count)

    async def run_in_turn(
        self, method: UpdateMethod[Step, Result_co], turn: AbstractAsyncContextManager[None]
    ) -> Result_co:
        """Like `run`, but first enter `turn`, which waits until the competing writers ahead of this one are done."""
        async with turn:
            self.has_turn = True
            return await self.run(method)

    async def run(self, method: UpdateMethod[Step, Result_co]) -> Result_co:
        """Repeat attempts until one has a result."""
        while (result := await self.attempt(method)) is None:
            self.keeps_losing |= self.has_turn
        return result

    async def attempt(self, method: UpdateMethod[Step, Result_co]) -> Result_co | None:
        """Make one attempt. Return its result, or None if a concurrent write has invalidated it."""
        try:
            while True:
                try:
                    return await self._prepare_and_commit(method)
                except LostRace:
                    self.lost_count += 1
                    self.request.slot.on_lost_race()
                    if not self.reservation.try_reuse():
                        return None
        except DeadlineExceeded as error:
            self.add_contention_cause(error)
            raise
        finally:
            self.reservation.release()

    async def _prepare_and_commit(self, method: UpdateMethod[Step, Result_co]) -> Result_co:
        try:
            step = await method.prepare()
        except RaftdocError as error:
            self.reservation.release()
            return await method.reject(error)
        return await method.commit(step)

    def add_contention_cause(self, error: RaftdocError) -> None:
        """If earlier attempts failed because of concurrent writes, say so in the message of a timeout error."""
        if self.lost_count and isinstance(error, DeadlineExceeded):
            # Avoid repeating the prefix, which the leader may have added already.
            error.detail = CONCURRENT_CHANGE_MESSAGE + error.detail.removeprefix(CONCURRENT_CHANGE_MESSAGE)
