"""Briefly holds back writes to some documents, so that a write that depends on them can go first.

A hold without ids covers the whole collection, for a write whose search other writes keep invalidating.

The holder's commands pass because they are proposed with the hold's ticket, which never enters the log. Any other
command waits if it names a held document. A command is decoded for that only while its group has a hold, and only once.
Expiry and the eviction from a capped collection name no documents, so only a hold on the collection delays them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.statemachine.commands import op_of, unordered_bulk_key, unwrap_fence, unwrap_guard
from raftdoc.statemachine.commands.inspection import list_writes
from raftdoc.statemachine.commands.ops import TRANSACTION_ENDING_OPS, WRITING_OPS, Op, decode
from raftdoc.statemachine.transactions.checks import CheckKind

DocumentKey: TypeAlias = tuple[str, bytes]
"""A collection, and the key of an id or of a unique value. An empty key stands for the whole collection."""


class Footprint(NamedTuple):
    """What the holds need to know about a command. Each set of documents also has the keys of their collections."""

    written: frozenset[DocumentKey] = frozenset()
    locked: frozenset[DocumentKey] = frozenset()
    """The documents that a PREPARE locks because it checks them."""
    bulk: tuple[str, str | None] | None = None
    """Identifies the bulk whose chunks must stay in order, if the command is one of them."""
    is_decision: bool = False
    """True for a DECIDE whose transaction has locks in other groups."""


_NO_FOOTPRINT: Final = Footprint()


def read_footprint(command: bytes) -> Footprint:
    inner = unwrap_guard(unwrap_fence(command))
    if (op := op_of(inner)) == Op.EXPIRE:
        return Footprint(frozenset([(decode(inner).collection, b"")]))
    if op not in WRITING_OPS:
        return _NO_FOOTPRINT
    written = _add_collections([(write.collection, write.step[1]) for write in list_writes(inner)])
    if op == Op.PREPARE:
        fields = decode(inner)
        checked = [
            (fields.collections[number], b"" if kind == CheckKind.SINCE else subject)
            for number, kind, subject, *_ in fields.checks
        ]
        return Footprint(written, _add_collections(checked))
    is_decision = op in TRANSACTION_ENDING_OPS and bool(written and decode(inner).groups)
    return Footprint(written, bulk=unordered_bulk_key(command), is_decision=is_decision)


def _add_collections(documents: list[DocumentKey]) -> frozenset[DocumentKey]:
    return frozenset([*documents, *[(collection, b"") for collection, _ in documents]])


class DocumentHold:
    __slots__ = (
        "_blocks_locks",
        "_collection",
        "_documents",
        "_held",
        "_overtaking",
        "covers_collection",
        "is_turn",
        "on_block",
        "ticket",
    )

    def __init__(self, collection: str, id_keys: Iterable[bytes], ticket: str, *, is_turn: bool = False) -> None:
        self.ticket = ticket
        self.is_turn = is_turn
        """Whether the holder is a transaction."""
        self.on_block: Callable[[int, Any], None] | None = None
        """Is called with the deadline and the `Proposal.request` of each command that has to wait."""
        self._collection = collection
        self._documents = {(collection, key) for key in id_keys} or {(collection, b"")}
        self.covers_collection = (collection, b"") in self._documents
        self._blocks_locks = not is_turn
        """False until a transaction commits, because it may validate its own reads with a PREPARE before that."""
        self._overtaking: dict[int, bytes] = {}
        self._held: dict[int, bytes] = {}
        """The held commands by `id()`. Identity matters, because two writers may send the same bytes."""

    def conflicts_with(self, other: DocumentHold) -> bool:
        """Return whether each of two holds would block the command of the other's holder."""
        if self._collection != other._collection or self.ticket == other.ticket:
            return False
        return self.covers_collection or other.covers_collection or not self._documents.isdisjoint(other._documents)

    def let_waiting_commands_pass(self, other: DocumentHold) -> None:
        """Exempt the commands that another hold is blocking, so that a series of holds cannot starve them."""
        self._overtaking |= other._held

    def should_block(self, command: bytes, ticket: str, footprint: Footprint) -> bool:
        """Return whether a command has to wait."""
        named = footprint.written | footprint.locked if self._blocks_locks and footprint.locked else footprint.written
        if self._documents.isdisjoint(named) or id(command) in self._overtaking:
            return False
        if ticket == self.ticket:
            self._blocks_locks = True
            return False
        self._held[id(command)] = command
        return True
