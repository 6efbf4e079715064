"""`Prefer: types=exact`: whether a response says which of its small integers are longs.

By default a long is a plain number, as every release has answered it. In the exact form, a long that fits 32 bits has
its tag, as it is stored: a client that writes the document back then keeps its type. It is a preference (RFC 7240),
because nodes of earlier releases refuse a `Raftdoc-` header that they do not know. They have no such longs.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Final

from raftdoc.api.protocol.exchange import Call, Reply, Response, Streamed
from raftdoc.document.number_forms import has_longs, slices, with_plain_longs
from raftdoc.limits import KIB

VARY_PREFER: Final = "Vary: Prefer\r\n"
"""The header of a complete response that has two forms."""
SLICE_BYTES: Final = 128 * KIB
"""The loop rewrites a text of this length in about 2 ms, if it has only longs."""
_EXACT: Final = re.compile(r'(?:^|,)[ \t]*+types[ \t]*+=[ \t]*+"?exact"?[ \t]*+(?:[,;]|$)', re.IGNORECASE)


def with_wanted_longs(call: Call, reply: Reply) -> Reply:
    """Return a response with its longs as the client asks. A stream is JSON, and no piece ends within a value."""
    if type(reply) is Response and not (has_longs(reply.body) and "json" in reply.fields):
        return reply
    is_exact = _EXACT.search(call.header(b"prefer")) is not None
    if type(reply) is Streamed:
        return reply if is_exact else reply._replace(pieces=_PlainPieces(reply.pieces))
    fields = reply.fields + VARY_PREFER
    if is_exact:
        return Response(reply.status, fields, reply.body)
    if len(reply.body) <= SLICE_BYTES or call.is_pretty:
        return Response(reply.status, fields, with_plain_longs(reply.body))
    return Streamed(reply.status, fields, _plain_later(reply.body))


class _PlainPieces:
    """The pieces of a stream with plain longs. A generator would hold each piece while a slow client reads it."""

    def __init__(self, pieces: AsyncIterator[bytes]) -> None:
        self._pieces = pieces

    def __aiter__(self) -> _PlainPieces:
        return self

    async def __anext__(self) -> bytes:
        piece = await anext(self._pieces)
        return await _plain(piece) if has_longs(piece) else piece


async def _plain_later(body: bytes) -> AsyncIterator[bytes]:
    yield await _plain(body)


async def _plain(text: bytes) -> bytes:
    """Rewrite a text in turns of the loop. A thread would not help, because the search holds the GIL."""
    done: list[bytes] = []
    for part in slices(text, SLICE_BYTES):
        if done:
            await asyncio.sleep(0)
        done.append(with_plain_longs(part))
    return b"".join(done)
