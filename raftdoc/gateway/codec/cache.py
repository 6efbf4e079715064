"""An LRU cache of the BSON of frequently read documents.

The key is the JSON text itself. So an entry is never stale, whatever wrote the text: a replica, a transaction's pending
write, a projection, another node. A changed document has another key, and its old entry ages out.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from raftdoc.limits import KIB, MIB

CACHE_BYTES_MAX: Final = 32 * MIB
DOCUMENT_BYTES_MAX: Final = 64 * KIB
"""The size limit of a cached text. A few larger ones would evict all others."""
ENTRY_BYTES: Final = 512
"""The overhead charged for an entry. It needs half of this; the rest keeps the table small enough to grow quickly."""


class BsonCache:
    """Maps JSON texts to their BSON, and evicts the least recently used. Only the loop may call it.

    A doorkeeper keeps scans out: a document is admitted when it is offered again, before half as many others as the
    cache has room for. Until then only its hash is noted.

    Source: Einziger, Friedman and Manes, "TinyLFU: A Highly Efficient Cache Admission Policy".
    """

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._entries = OrderedDict[bytes, bytes]()
        self.byte_count = 0
        self._seen = set[int]()
        self._seen_bytes = 0

    def get_each(self, texts: Sequence[bytes]) -> list[bytes]:
        """Return the BSON of each text, or empty bytes where it is not kept."""
        get, touch = self._entries.get, self._entries.move_to_end
        found = []
        for text in texts:
            if document := get(text, b""):
                touch(text)
            found.append(document)
        return found

    def offer(self, text: bytes, document: bytes) -> None:
        """Keep the BSON of a text, if the text is hot."""
        if len(text) > DOCUMENT_BYTES_MAX:
            return
        if hash(text) in self._seen:
            self._admit(text, document)
            return
        self._seen.add(hash(text))
        self._seen_bytes += len(text) + len(document) + ENTRY_BYTES
        if self._seen_bytes > self._bytes_max // 2:
            self._seen.clear()
            self._seen_bytes = 0

    def _admit(self, text: bytes, document: bytes) -> None:
        if text in self._entries:
            return
        # A copy, because a text from orjson holds kilobytes that it does not use.
        self._entries[b"%b" % text] = document
        self.byte_count += len(text) + len(document) + ENTRY_BYTES
        while self.byte_count > self._bytes_max:
            self.byte_count -= sum(map(len, self._entries.popitem(last=False))) + ENTRY_BYTES
