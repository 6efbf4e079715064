"""Briefly holds back writes to a few documents, so that a write conditional on their revisions can go first.

A hold without ids covers the whole collection, for a write whose search other writes keep invalidating.

The leader searches the bytes of each queued command without decoding it. So it may also hold back an unrelated command
that happens to contain the same bytes, which delays that command by a few milliseconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgpack

from raftdoc.statemachine.commands import op_of, unordered_bulk_key
from raftdoc.statemachine.commands.ops import OVERWRITING_OPS, TRANSACTION_ENDING_OPS, TRANSACTION_OPS, WRITING_OPS, Op

BLOCKED_OPS: Final = OVERWRITING_OPS - TRANSACTION_ENDING_OPS
COLLECTION_BLOCKED_OPS: Final = WRITING_OPS | {Op.EXPIRE.number}


class DocumentHold:
    __slots__ = ("_admitted", "_collection", "_held", "_keys", "_overtaking", "is_turn", "on_block")

    def __init__(self, collection: str, id_keys: Iterable[bytes], *, is_turn: bool = False) -> None:
        self.is_turn = is_turn
        """Whether the holder is a transaction."""
        self.on_block: Callable[[int], None] | None = None
        """Is called with the deadline of the most urgent command that has to wait."""
        self._overtaking: dict[int, bytes] = {}
        self._collection: bytes = msgpack.packb(collection)
        self._keys: list[bytes] = [msgpack.packb(key) for key in id_keys]
        self._admitted: bytes | None = None
        self._held: dict[int, bytes] = {}
        """The held commands by `id()`.

        Identity matters, because another writer may send the same bytes as the holder.
        """

    @property
    def covers_collection(self) -> bool:
        return not self._keys

    def overlaps(self, other: DocumentHold) -> bool:
        is_shared = self.covers_collection or other.covers_collection or any(key in other._keys for key in self._keys)
        return self._collection == other._collection and is_shared

    def let_waiting_commands_pass(self, other: DocumentHold) -> None:
        """Exempt the commands that another hold is blocking, so that a series of holds cannot starve them."""
        self._overtaking |= other._held

    def allow_revision(self, id_key: bytes | str, revision: int | None) -> None:
        """Let a command through that expects this revision of the document, unless that command is already held.

        For a whole collection, pass the digest and the document count of the command's `SearchReadSet`. For a
        transaction, pass its idempotency key and None.
        """
        marker = msgpack.packb(id_key) if id_key else b""
        self._admitted = marker if revision is None else marker + msgpack.packb(revision)

    def is_admitted(self, command: bytes) -> bool:
        """Return whether a command appears to be the holder's."""
        if self._admitted is None or id(command) in self._held:
            return False
        if not self.is_turn:
            return self._admitted in command
        # A PREPARE does not have the idempotency key of its transaction.
        return (op := op_of(command)) == Op.PREPARE or (op in TRANSACTION_OPS and self._admitted in command)

    def should_block(self, command: bytes) -> bool:
        """Return whether a command has to wait."""
        if id(command) in self._held:
            return True
        if self._collection not in command or (self._keys and not any(key in command for key in self._keys)):
            return False
        if id(command) in self._overtaking or self.is_admitted(command):
            return False
        if op_of(command) not in (BLOCKED_OPS if self._keys else COLLECTION_BLOCKED_OPS):
            return False
        # Never hold one chunk of an unordered bulk alone, because its later chunks must not overtake it.
        if self._keys and unordered_bulk_key(command) is not None:
            return False
        self._held[id(command)] = command
        return True
