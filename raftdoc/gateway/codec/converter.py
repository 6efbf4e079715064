"""Converts JSON documents to a response batch: from the cache, on the event loop, or in a thread."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import compress, count
from operator import not_
from typing import Final

from raftdoc.gateway.codec.cache import BsonCache
from raftdoc.gateway.codec.documents import INLINE_CONVERSION_BYTES_MAX
from raftdoc.gateway.codec.encoding import DocumentArray, build_document_array, encode_documents
from raftdoc.limits import MIB
from raftdoc.node.parser import InputParser
from raftdoc.node.tenants import PARSE_COST_NS_PER_BYTE, charge_current_tenant

CACHE_LOOKUP_DOCUMENTS_MAX: Final = 2000
CACHE_LOOKUP_BYTES_MAX: Final = 1 * MIB
"""The largest batch that is looked up in the cache, which takes about 2 ms on the event loop.

A larger batch is treated as a scan, and bypasses the cache.
"""


class BsonBatchConverter:
    def __init__(self, parser: InputParser) -> None:
        self._parser = parser
        self._cache = BsonCache()

    def convert_one(self, text: bytes) -> DocumentArray:
        """Convert a single document of at most INLINE_CONVERSION_BYTES_MAX bytes to a batch.

        Raises:
            InvalidDocument: BSON cannot represent the document.
        """
        documents = self._cache.get_each((text,))
        if not documents[0]:
            documents = encode_documents((text,))
            self._cache.offer(text, documents[0])
        return build_document_array(documents)

    def try_convert_inline(self, texts: Sequence[bytes]) -> DocumentArray | None:
        """Fast path of `convert` for a batch that is small enough for the event loop. Otherwise return None."""
        if len(texts) > CACHE_LOOKUP_DOCUMENTS_MAX or sum(map(len, texts)) > INLINE_CONVERSION_BYTES_MAX:
            return None
        documents = self._cache.get_each(texts)
        if not all(documents):
            missing = [*compress(texts, map(not_, documents))]
            charge_current_tenant(sum(map(len, missing)) * PARSE_COST_NS_PER_BYTE)
            self._fill_in(documents, texts, encode_documents(missing))
        return build_document_array(documents)

    async def convert(self, texts: Sequence[bytes], deadline_ns: int) -> DocumentArray:
        """Convert JSON documents to a batch.

        Raises:
            InvalidDocument: BSON cannot represent one of the documents.
            OverBudget, DeadlineExceeded: the conversion needs the worker thread, which is busy.
        """
        byte_count = sum(map(len, texts))
        if len(texts) > CACHE_LOOKUP_DOCUMENTS_MAX or byte_count > CACHE_LOOKUP_BYTES_MAX:
            return await self._parser.run(partial(_encode_array, texts), byte_count, deadline_ns, at_once_bytes=0)
        documents = self._cache.get_each(texts)
        if not all(documents):
            missing = [*compress(texts, map(not_, documents))]
            encoded = await self._parser.run(
                partial(encode_documents, missing),
                sum(map(len, missing)),
                deadline_ns,
                at_once_bytes=INLINE_CONVERSION_BYTES_MAX,
            )
            self._fill_in(documents, texts, encoded)
        return build_document_array(documents)

    def _fill_in(self, documents: list[bytes], texts: Sequence[bytes], encoded: list[bytes]) -> None:
        """Replace the cache misses among `documents` with their newly encoded BSON, and offer that to the cache."""
        positions = [*compress(count(), map(not_, documents))]
        for position, document in zip(positions, encoded, strict=True):
            documents[position] = document
            self._cache.offer(texts[position], document)


def _encode_array(texts: Sequence[bytes]) -> DocumentArray:
    return build_document_array(encode_documents(texts))
