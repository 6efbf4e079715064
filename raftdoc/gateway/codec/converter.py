"""Converts JSON documents to a response batch, on the event loop or in a thread."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from raftdoc.gateway.codec.documents import INLINE_CONVERSION_BYTES_MAX
from raftdoc.gateway.codec.encoding import DocumentArray, encode_array
from raftdoc.node.parser import CHARGED_BYTES_MIN, InputParser
from raftdoc.node.tenants import PARSE_COST_NS_PER_BYTE, charge_current_tenant


class BsonBatchConverter:
    def __init__(self, parser: InputParser) -> None:
        self._parser = parser

    def try_convert_inline(self, texts: Sequence[bytes]) -> DocumentArray | None:
        """Fast path of `convert` for a batch that is small enough for the event loop. Otherwise return None."""
        byte_count = sum(map(len, texts))
        if byte_count >= CHARGED_BYTES_MIN:
            if byte_count > INLINE_CONVERSION_BYTES_MAX:
                return None
            charge_current_tenant(byte_count * PARSE_COST_NS_PER_BYTE)
        return encode_array(texts)

    async def convert(self, texts: Sequence[bytes], deadline_ns: int) -> DocumentArray:
        """Convert JSON documents to a batch.

        Raises:
            InvalidDocument: BSON cannot represent one of the documents.
            OverBudget, DeadlineExceeded: the conversion needs the worker thread, which is busy.
        """
        work = partial(encode_array, texts)
        return await self._parser.run(
            work, sum(map(len, texts)), deadline_ns, at_once_bytes=INLINE_CONVERSION_BYTES_MAX
        )
