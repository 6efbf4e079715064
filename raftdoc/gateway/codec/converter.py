"""Converts JSON documents to a response batch: from the cache, on the event loop, or in a thread."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import compress
from operator import not_

from raftdoc.gateway.codec.cache import BsonCache
from raftdoc.gateway.codec.documents import INLINE_CONVERSION_BYTES_MAX
from raftdoc.gateway.codec.encoding import DocumentArray, build_document_array, encode_array
from raftdoc.node.parser import CHARGED_BYTES_MIN, InputParser
from raftdoc.node.tenants import PARSE_COST_NS_PER_BYTE, charge_current_tenant


class BsonBatchConverter:
    def __init__(self, parser: InputParser) -> None:
        self._parser = parser
        self._cache = BsonCache()

    def try_convert_inline(self, texts: Sequence[bytes]) -> DocumentArray | None:
        """Fast path of `convert` for a batch that is small enough for the event loop. Otherwise return None."""
        byte_count = sum(map(len, texts))
        if byte_count > INLINE_CONVERSION_BYTES_MAX:
            return None
        found = self._cache.look_up(texts, byte_count)
        if found is not None and all(found):
            return build_document_array(found)
        if byte_count >= CHARGED_BYTES_MIN:
            charge_current_tenant(byte_count * PARSE_COST_NS_PER_BYTE)
        if found is None:
            return encode_array(texts)
        return self._cache.fill_in(texts, found, encode_array([*compress(texts, map(not_, found))]))

    async def convert(self, texts: Sequence[bytes], deadline_ns: int) -> DocumentArray:
        """Convert JSON documents to a batch.

        Raises:
            InvalidDocument: BSON cannot represent one of the documents.
            OverBudget, DeadlineExceeded: the conversion needs the worker thread, which is busy.
        """
        found = self._cache.look_up(texts, sum(map(len, texts)))
        if found is not None and all(found):
            return build_document_array(found)
        missed = texts if found is None else [*compress(texts, map(not_, found))]
        encoded = await self._parser.run(
            partial(encode_array, missed), sum(map(len, missed)), deadline_ns, at_once_bytes=INLINE_CONVERSION_BYTES_MAX
        )
        return encoded if found is None else self._cache.fill_in(texts, found, encoded)
