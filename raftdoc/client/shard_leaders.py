"""Which node leads the shard of a document, so that a request by id needs no hop. Pure.

A shard is a range of the hashes of ids, and each response names the leader of the shard that served it. So the client
learns the leader of each slice of the hashes, and follows splits, moves and elections without knowing of them. A wrong
guess costs the hop, because every node answers every request.
"""

from __future__ import annotations

import struct
from collections.abc import Set
from typing import Final
from urllib.parse import unquote_to_bytes

try:
    from xxhash import xxh3_64_intdigest
except ModuleNotFoundError:
    # The client can be installed without the packages of a node. Its requests then take the hop.
    HAS_HASH = False
else:
    HAS_HASH = True

SLICE_BITS: Final = 8
SLICES_MAX: Final = 1 << 16
"""For all collections together. Above this number, the client forgets all leaders and learns them again."""
DIGITS_MAX: Final = 15
"""A double holds such an integer exactly."""
_NUMBER: Final = struct.Struct(">BdB")


class ShardLeaders:
    def __init__(self) -> None:
        self.sharded: Set[str | None] = frozenset()
        """The databases that have shards."""
        self._leaders: dict[tuple[str, int], str] = {}

    def leader(self, path: str) -> str | None:
        """Return the node that has last led the shard of the document at this path, or None."""
        place = slice_of(path)
        return None if place is None else self._leaders.get(place)

    def note(self, path: str, leader: str) -> None:
        if (place := slice_of(path)) is not None:
            if len(self._leaders) >= SLICES_MAX:
                self._leaders.clear()
            self._leaders[place] = leader


def slice_of(path: str) -> tuple[str, int] | None:
    """Return the path of a document's collection, and the first bits of the hash of its id.

    None: the path is not that of a document, or the id is neither a string nor a positive integer. The keys are those
    of `document.key`, which never change.
    """
    collection, is_document, end = path.rpartition("/docs/")
    id, _, query = end.partition("?")
    if not (HAS_HASH and is_document) or collection.endswith("/collections"):
        return None
    if not query:
        key = b"\x30" + unquote_to_bytes(id) + b"\x00"
    elif id.isdecimal() and len(id) <= DIGITS_MAX:
        key = _NUMBER.pack(0x20, -float(id), 0)
    else:
        return None
    return collection, xxh3_64_intdigest(key) >> (64 - SLICE_BITS)
