"""Lets a change that is worked out on this node get through on a busy document.

Such a change, a pipeline for one, is stored only if the document still has its revision. Operators run at apply and
never lose, so where they keep coming, the revision is always gone. The leader therefore holds back the other writes of
the document, and waits for those that are in the log (`holds`). Only then is the document read.

    await reservation.take(group, id_keys)      then read the documents
    await reservation.admit(steps)              then send the command
    reservation.release()
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from raftdoc.database.updates.holds import DOCUMENTS_MAX, Ticket
from raftdoc.ids import GroupId
from raftdoc.routing.requests import Request
from raftdoc.statemachine.update_steps import Step


class Reserved(NamedTuple):
    database: str
    group: GroupId
    ticket: Ticket


class Leaders(Protocol):
    """Reaches the `Holds` of the node that leads a group. If that fails, nothing is held, and no error is raised."""

    async def take(
        self, request: Request, database: str, group: GroupId, collection: str, id_keys: Sequence[bytes]
    ) -> Reserved | None: ...

    async def admit(self, request: Request, reserved: Reserved, id_key: bytes, revision: int) -> None: ...

    def release(self, reserved: Reserved) -> None: ...


class Reservation:
    """Of one update. It decides nothing: apply still checks the revisions."""

    __slots__ = ("_collection", "_database", "_leaders", "_request", "_reserved", "_tried_key")

    def __init__(self, leaders: Leaders, request: Request, database: str, collection: str) -> None:
        self._leaders = leaders
        self._request = request
        self._database = database
        self._collection = collection
        self._reserved: Reserved | None = None
        self._tried_key: bytes | None = None

    async def take(self, group: GroupId, id_keys: Sequence[bytes]) -> None:
        """Reserve the first of these documents instead of earlier ones. Call `release` later."""
        self.release()
        self._reserved = await self._leaders.take(
            self._request, self._database, group, self._collection, id_keys[:DOCUMENTS_MAX]
        )

    async def take_if_busy(self, group: GroupId, id_key: bytes) -> None:
        """Reserve a document that is found once more, although another write has changed it."""
        self.release()
        if id_key == self._tried_key:
            await self.take(group, [id_key])
        self._tried_key = id_key

    async def admit(self, steps: Sequence[Step]) -> None:
        """Let the command with these steps pass."""
        if self._reserved is not None and steps and steps[0][2] is not None:
            await self._leaders.admit(self._request, self._reserved, steps[0][1], steps[0][2])

    def release(self) -> None:
        """Let the other writes go on."""
        if self._reserved is not None:
            reserved, self._reserved = self._reserved, None
            self._leaders.release(reserved)
