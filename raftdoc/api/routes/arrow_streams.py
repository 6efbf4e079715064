"""Streams a query result in the Arrow IPC format.

The schema is sent first, but even the last document may change it. So the result is spooled to a temporary file while
its types are inferred. A thread then converts it, one small block at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final, TypeVar

import orjson

from raftdoc.api.operation import ARROW, JSON, NDJSON
from raftdoc.api.protocol.exchange import Call, StreamedResponse
from raftdoc.api.protocol.request_fields import accepted_media
from raftdoc.api.routes.dependencies import Resource
from raftdoc.arrow import kinds, library
from raftdoc.arrow.batches import STREAM_END, encode_record_batch, encode_stream_start
from raftdoc.arrow.schemas import NESTING_DEPTH_MAX
from raftdoc.errors import NotAcceptable
from raftdoc.limits import KIB
from raftdoc.platform.extras import format_extra_hint
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.primitives.batching import fill_batches
from raftdoc.query.spill import SpillFile

T = TypeVar("T")
RESULT_MEDIA_TYPES: Final = (JSON, NDJSON, ARROW)
BLOCK_BYTES: Final = 256 * KIB
"""The JSON size of one record batch. It is small, because the libraries hold the GIL while converting it."""
COLUMNS_MAX: Final = 10_000
"""The maximum number of columns, including the nested columns of objects."""
CELLS_MAX: Final = 1 << 24
"""The maximum number of cells in one batch. An object takes a cell in every column, however few fields it has."""
TOO_WIDE_MESSAGE: Final = (
    f"the documents have too many different fields for Arrow ({kinds.OBJECT_KEYS_MAX}, "
    f"or {COLUMNS_MAX} with those of inner "
    "objects, and fewer beside many small objects); choose some with a projection"
)


def result_media(call: Call) -> str:
    """Return the media type in which to send documents to the client.

    Raises:
        NotAcceptable: the call accepts no media type that the node can produce.
    """
    media = accepted_media(call.fields, RESULT_MEDIA_TYPES)
    if media != ARROW or library.is_installed():
        return media
    try:
        return accepted_media(call.fields, (JSON, NDJSON))
    except NotAcceptable as error:
        reason = f"for Arrow, the node needs pyarrow: {format_extra_hint('parquet')}"
        raise NotAcceptable(error.available, reason) from None


class ArrowStreams(Resource):
    async def stream_page(self, call: Call, documents: Sequence[bytes], about: dict[str, Any]) -> StreamedResponse:
        async def pages() -> AsyncGenerator[Sequence[bytes], None]:
            yield documents

        return await self.stream_pages(call, pages(), about)

    async def stream_pages(
        self, call: Call, pages: AsyncGenerator[Sequence[bytes], None], about: dict[str, Any]
    ) -> StreamedResponse:
        """Return a response with all documents of `pages`. `about` is added to the schema's metadata.

        Raises:
            NotAcceptable: the documents have too many fields.
            RaftdocError: a page cannot be read, or there is no space for the result.
        """
        pieces = self._generate_chunks(call, pages, about)
        # The first piece is empty. Errors are raised before it, while the response status can still be chosen.
        await anext(pieces)
        return StreamedResponse(200, f"Content-Type: {ARROW}\r\n", pieces)

    async def _generate_chunks(
        self, call: Call, pages: AsyncGenerator[Sequence[bytes], None], about: dict[str, Any]
    ) -> AsyncGenerator[bytes, None]:
        with self._database.open_spill(call.request.user) as spill:
            result = _SpooledResult(spill.create())
            async with aclosing(pages):
                async for page in pages:
                    for documents in fill_batches(page, len, BLOCK_BYTES):
                        call.request.check_not_cancelled()
                        await self._run_in_thread(partial(result.add, documents))
            start = await self._run_in_thread(partial(result.encode_stream_start, about))
            yield b""
            # Safety: readers treat a stream that ends between two messages as complete, and a proxy or a file may hide
            # that the response was truncated. So hold back the last byte of each message, and send it with the next
            # one.
            yield start[:-1]
            held = start[-1:]
            for number in range(result.block_count):
                call.request.check_not_cancelled()
                piece = await self._run_in_thread(partial(result.encode_batch, number))
                call.is_resting = True
                yield held + piece[:-1]
                held = piece[-1:]
                call.is_resting = False
            yield held + STREAM_END

    async def _run_in_thread(self, work: Callable[[], T]) -> T:
        # Safety: the file must stay open until the thread is done with it.
        return await wait_despite_cancellation(asyncio.ensure_future(self._parser.run_without_rejecting(work)))


class _SpooledResult:
    """The documents of a result, spooled to a file, and their inferred type."""

    def __init__(self, file: SpillFile) -> None:
        self._file = file
        self._kind = kinds.NULL
        self._count = self._objects_max = self.block_count = 0

    def add(self, documents: Sequence[bytes]) -> None:
        block = b"[%b]" % b",".join(documents)
        self._kind = kinds.merge_types(self._kind, kinds.infer_common_type(orjson.loads(block)))
        self._objects_max = max(self._objects_max, _object_count(block))
        width = kinds.count_leaf_columns(self._kind)
        if self._kind == kinds.JSON or width > COLUMNS_MAX or width * self._objects_max > CELLS_MAX:
            raise NotAcceptable((JSON, NDJSON), TOO_WIDE_MESSAGE)
        self._count += len(documents)
        self.block_count = self._file.append(block) + 1

    def encode_stream_start(self, about: dict[str, Any]) -> bytes:
        self._kind = kinds.finalize_type(self._kind, NESTING_DEPTH_MAX)
        return encode_stream_start(self._kind, {b"raftdoc": orjson.dumps({"count": self._count, **about})})

    def encode_batch(self, number: int) -> bytes:
        return encode_record_batch(orjson.loads(self._file.read(number)), self._kind)


def _object_count(block: bytes) -> int:
    """Return an upper bound on the cells in a column of objects. A null in place of an object takes a cell too."""
    return block.count(b"{") + block.count(b"null")
