"""`?pretty`: JSON for a person at a terminal, indented, with a final line break.

Without it a document is answered byte for byte as it is kept, which programs and entity tags rely on.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

import orjson

from raftdoc.api.protocol.errors import PROBLEM_JSON
from raftdoc.api.protocol.exchange import JSON_FIELD, Reply, Response, Streamed
from raftdoc.errors import InvalidRequest, shown
from raftdoc.limits import PARSED_AT_ONCE_BYTES_MAX

NAME: Final = "pretty"
VALUES: Final = {"": True, "true": True, "false": False}


def take_pretty(query: str) -> tuple[str, bool]:
    """Return a query without `pretty`, and whether that was asked for: it changes nothing of what a request means.

    Raises:
        InvalidRequest: it is neither true nor false.
    """
    kept, is_pretty = [], False
    for part in query.split("&"):
        name, _, value = part.partition("=")
        if name != NAME:
            kept.append(part)
        elif value in VALUES:
            is_pretty = VALUES[value]
        else:
            raise InvalidRequest(f"pretty must be true or false, not {shown(value)}")
    return "&".join(kept), is_pretty


def prettified(reply: Reply) -> Reply:
    """Return an indented response, if it is JSON and whole; NDJSON has its lines already."""
    if not isinstance(reply, Response) or not reply.body or not reply.fields.startswith((JSON_FIELD, PROBLEM_JSON)):
        return reply
    if len(reply.body) <= PARSED_AT_ONCE_BYTES_MAX:
        return reply._replace(body=_indent(reply.body))
    return Streamed(reply.status, reply.fields, _indent_later(reply.body))


def _indent(body: bytes) -> bytes:
    return orjson.dumps(orjson.loads(body), option=orjson.OPT_INDENT_2 | orjson.OPT_APPEND_NEWLINE)


async def _indent_later(body: bytes) -> AsyncIterator[bytes]:
    """Yield the indented body. A thread indents it, because that would block the loop."""
    yield await asyncio.to_thread(_indent, body)
