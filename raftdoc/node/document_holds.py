"""Briefly holds back writes to a few documents, so that a write conditional on their revisions can go first.

A hold without ids covers the whole collection, for a write whose search other writes keep invalidating.

The leader searches the bytes of each queued command without decoding it. So it may also hold back an unrelated command
that happens to contain the same bytes, which delays that command by a few milliseconds.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgpack

from raftdoc.statemachine.commands import op_of, unordered_bulk_key
from raftdoc.statemachine.commands.ops import OVERWRITING_OPS, TRANSACTION_ENDING_OPS, WRITING_OPS, Op

BLOCKED_OPS: Final = OVERWRITING_OPS - TRANSACTION_ENDING_OPS
COLLECTION_BLOCKED_OPS: Final = WRITING_OPS | {Op.EXPIRE.number}


class DocumentHold:
    __slots__ = ("_admitted", "_collection", "_held", "_keys")

    def __init__(self, collection: str, id_keys: Iterable[bytes]) -> None:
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

    def allow_revision(self, id_key: bytes, revision: int) -> None:
        """Let a command through that expects this revision of the document, unless that command is already held.

        For a whole collection, pass the digest and the document count of the command's `SearchReadSet`.
        """
        self._admitted = msgpack.packb(id_key) + msgpack.packb(revision)

    def should_block(self, command: bytes) -> bool:
        """Return whether a command has to wait."""
        if id(command) in self._held:
            return True
        if self._collection not in command or (self._keys and not any(key in command for key in self._keys)):
            return False
        if self._admitted is not None and self._admitted in command:
            return False
        if op_of(command) not in (BLOCKED_OPS if self._keys else COLLECTION_BLOCKED_OPS):
            return False
        # Never hold one chunk of an unordered bulk alone, because its later chunks must not overtake it.
        if self._keys and unordered_bulk_key(command) is not None:
            return False
        self._held[id(command)] = command
        return True
