"""An LRU cache of the BSON of frequently returned documents.

The key is the JSON text itself. So an entry is never stale, whatever wrote the text: a replica, a transaction's pending
write, a projection, another node. A changed document has another key, and its old entry ages out.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence
from itertools import compress, count, repeat
from operator import not_
from typing import Final

from raftdoc.gateway.codec.encoding import DocumentArray, build_document_array, iter_array_documents
from raftdoc.limits import KIB, MIB

CACHE_BYTES_MAX: Final = 32 * MIB
DOCUMENT_BYTES_MAX: Final = 64 * KIB
"""The maximum size of a cached JSON text. A few larger documents would evict all the others."""
BATCH_DOCUMENTS_MAX: Final = 2000
BATCH_BYTES_MAX: Final = 1 * MIB
"""Batches above these limits bypass the cache. A batch at the limits blocks the event loop for about 2 ms."""
ENTRY_OVERHEAD_BYTES: Final = 512
"""The bytes charged for each entry on top of its data.

This is twice the real overhead. It limits the number of entries, so that resizing the hash table stays fast.
"""


class BsonCache:
    """An LRU map from JSON texts to their BSON. It may be used only on the event loop.

    An admission filter keeps batches that are read only once out of the cache. The filter samples one document of each
    batch, and remembers the sample's hash. A batch uses the cache only if its sample is cached or was seen before. The
    remembered hashes are cleared whenever their batches would fill half of the cache.

    Source: the "doorkeeper" in Einziger, Friedman and Manes, "TinyLFU: A Highly Efficient Cache Admission Policy".
    """

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._entries = OrderedDict[bytes, bytes]()
        self.byte_count = 0
        self._seen = set[int]()
        self._seen_bytes = 0

    def look_up(self, texts: Sequence[bytes], byte_count: int) -> list[bytes] | None:
        """Return the BSON of each text, or empty bytes for a miss. Return None if the batch is not admitted.

        `byte_count` is the size of the texts.
        """
        if not 0 < len(texts) <= BATCH_DOCUMENTS_MAX or byte_count > BATCH_BYTES_MAX:
            return None
        sample = texts[len(texts) // 2]
        if sample in self._entries or hash(sample) in self._seen:
            found = [*map(self._entries.get, texts, repeat(b""))]
            deque(map(self._entries.move_to_end, compress(texts, found)), 0)
            return found
        self._seen.add(hash(sample))
        self._seen_bytes += 2 * byte_count + len(texts) * ENTRY_OVERHEAD_BYTES
        if self._seen_bytes > self._bytes_max // 2:
            self._seen, self._seen_bytes = set(), 0
        return None

    def fill_in(self, texts: Sequence[bytes], found: list[bytes], missed: DocumentArray) -> DocumentArray:
        """Cache the BSON of the texts that `look_up` did not find, and return the BSON of the whole batch.

        `found` is the result of `look_up`, and `missed` has the newly encoded BSON of the misses, in order.
        """
        entries, positions = self._entries, [*compress(count(), map(not_, found))]
        for position, document in zip(positions, iter_array_documents(missed), strict=True):
            found[position], text = document, texts[position]
            if len(text) <= DOCUMENT_BYTES_MAX and text not in entries:
                # Copy the text, because bytes returned by orjson are overallocated by kilobytes.
                entries[b"%b" % text] = document
                self.byte_count += len(text) + len(document) + ENTRY_OVERHEAD_BYTES
        while self.byte_count > self._bytes_max:
            self.byte_count -= sum(map(len, entries.popitem(last=False))) + ENTRY_OVERHEAD_BYTES
        return missed if len(missed) == len(found) else build_document_array(found)
