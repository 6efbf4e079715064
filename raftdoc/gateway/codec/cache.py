"""An LRU cache of the BSON of frequently read documents.

The key is the JSON text itself. So an entry is never stale, whatever wrote the text: a replica, a transaction's pending
write, a projection, another node. A changed document has another key, and its old entry ages out.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence
from itertools import compress, repeat
from typing import Final

from raftdoc.limits import KIB, MIB

CACHE_BYTES_MAX: Final = 32 * MIB
DOCUMENT_BYTES_MAX: Final = 64 * KIB
"""The maximum size of a cached JSON text. A few larger documents would evict all the others."""
ENTRY_OVERHEAD_BYTES: Final = 512
"""The overhead charged for each entry.

The real overhead is half of this. Overcharging keeps the hash table small enough to resize quickly.
"""


class BsonCache:
    """An LRU map from JSON texts to their BSON. It may be used only on the event loop.

    A doorkeeper makes the cache scan-resistant. The first time a document is offered, only its hash is recorded. The
    document is admitted if it is offered again before the doorkeeper is reset, which happens whenever the recorded
    documents add up to half the cache's capacity.

    Source: Einziger, Friedman and Manes, "TinyLFU: A Highly Efficient Cache Admission Policy".
    """

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._entries = OrderedDict[bytes, bytes]()
        self.byte_count = 0
        self._seen = set[int]()
        self._seen_bytes = 0

    def get_each(self, texts: Sequence[bytes]) -> list[bytes]:
        """Return the BSON of each text, or empty bytes for a cache miss. No Python code runs per text."""
        found = [*map(self._entries.get, texts, repeat(b""))]
        deque(map(self._entries.move_to_end, compress(texts, found)), 0)
        return found

    def offer(self, text: bytes, document: bytes) -> None:
        """Cache the BSON of a text, if the text was also offered recently."""
        if len(text) > DOCUMENT_BYTES_MAX:
            return
        if hash(text) in self._seen:
            self._admit(text, document)
            return
        self._seen.add(hash(text))
        self._seen_bytes += len(text) + len(document) + ENTRY_OVERHEAD_BYTES
        if self._seen_bytes > self._bytes_max // 2:
            self._seen.clear()
            self._seen_bytes = 0

    def _admit(self, text: bytes, document: bytes) -> None:
        if text in self._entries:
            return
        # Copy the text, because bytes returned by orjson are overallocated by kilobytes.
        self._entries[b"%b" % text] = document
        self.byte_count += len(text) + len(document) + ENTRY_OVERHEAD_BYTES
        while self.byte_count > self._bytes_max:
            self.byte_count -= sum(map(len, self._entries.popitem(last=False))) + ENTRY_OVERHEAD_BYTES
