"""Writes that a read is to see in a database with parts: each group does those of its own documents."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple, TypeVar

import msgpack

from raftdoc.database.places import Places
from raftdoc.database.queries import refused_write
from raftdoc.database.together import together
from raftdoc.document.key import decode_key
from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId
from raftdoc.statemachine.transaction_commands import Transaction
from raftdoc.statemachine.update_steps import ChangeKind, EncodedChange, StepKind

S = TypeVar("S")
T = TypeVar("T")

WITH_CHANGE: Final = (StepKind.UPDATE, StepKind.DELETE)
NOTHING: Final[EncodedChange] = (int(ChangeKind.UPDATE), b"", None, None)


class PendingShare(NamedTuple):
    """What one group does."""

    command: bytes
    """A TRANSACTION without checks. It names the collections of all groups: a new one is then there in each of them."""
    numbers: Sequence[int]
    """The positions of its writes among those of all groups."""


class PendingWrites:
    def __init__(self, places: Places, database: str, pending: bytes) -> None:
        """`pending`: the writes of all groups. They are divided by what this node knows of the collections."""
        self._all = fields = Transaction(*msgpack.unpackb(pending))
        self._numbers: dict[GroupId, list[int]] = {}
        for number, (collection, step) in enumerate(fields.writes):
            id: Any = decode_key(step[1])[0]
            group = places.of_document(database, fields.collections[collection], id).group
            self._numbers.setdefault(group, []).append(number)
        self._shares: dict[GroupId, PendingShare] = {}

    @property
    def collections(self) -> Sequence[str]:
        return self._all.collections

    def of(self, group: GroupId) -> PendingShare:
        """Return what a group does, which may be nothing."""
        if group not in self._shares:
            numbers = self._numbers.get(group, [])
            fields = self._all
            writes = [fields.writes[number] for number in numbers]
            used = {step[3] for _, step in writes if step[0] in WITH_CHANGE}
            # The steps name their changes by position, so something has to be in the places of others.
            changes = [change if place in used else NOTHING for place, change in enumerate(fields.changes)]
            command = msgpack.packb(fields._replace(changes=changes, writes=writes))
            self._shares[group] = PendingShare(command, numbers)
        return self._shares[group]


async def ask_all(ask: Callable[[S], Awaitable[T]], shares: Iterable[S]) -> list[T]:
    """Ask for shares of a read at the same time, and return their answers.

    Raises:
        RaftdocError: the refusal of the earliest pending write, whichever part is quickest. Other errors come at once.
    """
    refusals: dict[int, RaftdocError] = {}

    async def answer(share: S) -> Any:
        try:
            return await ask(share)
        except RaftdocError as error:
            if (position := refused_write(error)) is None:
                raise
            refusals[position] = error
            return None

    answers = await together(map(answer, shares))
    if refusals:
        raise refusals[min(refusals)]
    return answers
