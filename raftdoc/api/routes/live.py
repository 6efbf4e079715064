"""Live queries, as server-sent events."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from contextlib import aclosing
from itertools import chain
from typing import Final

import orjson

from raftdoc.api.operation import (
    DATABASE_PATH,
    EVENT_STREAM,
    JSON,
    POST,
    AccessKind,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_object
from raftdoc.api.protocol.errors import describe_error
from raftdoc.api.protocol.exchange import JSON_HEADER, Call, Reply, StreamedResponse
from raftdoc.api.protocol.names import validate_database_name
from raftdoc.api.protocol.request_fields import accepted_media
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.feeds import EVENT_STREAM_HEADERS, format_sse_error
from raftdoc.api.routes.openapi_schemas import (
    COLLATION,
    COUNT_SCHEMA,
    RESULT_PROBLEM,
    STRING_SCHEMA,
    Schema,
    array_of,
    object_of,
    optional_object_of,
    ref,
)
from raftdoc.database.live.queries import NamedQueries, parse_known_tags, parse_live_request
from raftdoc.database.live.streams import LiveState
from raftdoc.errors import Fatal, RaftdocError
from raftdoc.limits import BODY_DEPTH_MAX, KIB, LIVE_QUERIES_MAX, QUERY_PARSED_AT_ONCE_BYTES_MAX
from raftdoc.routing.cancellation import Cancellation

PIECE_BYTES: Final = 64 * KIB
"""A state is written in pieces of about this size, so a slow client holds no copy of a result that streams share."""
MEDIA_TYPES: Final = EVENT_STREAM, JSON
KEEP_ALIVE: Final = b":\n\n"

_PREFERS_TAGS: Final = re.compile(r"(?:^|,)[ \t]*+tags[ \t]*+(?:[,;]|$)", re.IGNORECASE)

_OBJECT: Final[Schema] = {"type": "object"}
_TAGS: Final[Schema] = _OBJECT | {"additionalProperties": STRING_SCHEMA}
SCHEMAS: Final[dict[str, Schema]] = {
    "LiveRequest": object_of(
        {
            "queries": _OBJECT
            | {"additionalProperties": ref("LiveQuery"), "minProperties": 1, "maxProperties": LIVE_QUERIES_MAX},
            "tags": _TAGS | {"description": "The tags of the results that the client has, which are not sent again."},
        },
        optional=("tags",),
    ),
    "LiveQuery": optional_object_of(
        {
            "collection": STRING_SCHEMA,
            "filter": _OBJECT,
            "sort": _OBJECT,
            "projection": _OBJECT,
            "skip": COUNT_SCHEMA,
            "limit": COUNT_SCHEMA,
            "pipeline": array_of(_OBJECT) | {"description": "Stages instead of a filter, without `$out` and `$merge`."},
            "collation": COLLATION,
            "hint": STRING_SCHEMA,
            "require_index": {"type": "boolean"},
        },
        required=("collection",),
    ),
    "LiveState": object_of(
        {
            "index": STRING_SCHEMA | {"description": "The point in time of all results, like `Raftdoc-Index`."},
            "results": _OBJECT
            | {
                "additionalProperties": array_of({"type": ["object", "array"]}),
                "description": "The results that have changed. `[start, stop]` is a slice of the previous result.",
            },
            "errors": _OBJECT | {"additionalProperties": RESULT_PROBLEM},
            "tags": _TAGS | {"description": "With `Prefer: tags`, a digest of each result in `results`."},
        },
        optional=("errors", "tags"),
    ),
}


class LiveRoutes(Resource):
    @POST(
        path=DATABASE_PATH + "/live",
        summary="Keep the results of several queries current.",
        access=AccessKind.READ,
        needs=Audience.SIGHTED,
        body=BodyKind.OBJECT,
        request="LiveRequest",
        responses=(
            ResponseSpec(
                200, "An endless stream of states, or the first.", "LiveState", MEDIA_TYPES, ("X-Accel-Buffering",)
            ),
        ),
    )
    async def follow_queries(self, call: Call) -> Reply:
        # Attach a `Cancellation` to the request now, instead of when an administrator cancels the request. A `Request`
        # is immutable and the stream keeps this request object, so the stream would never see a `Cancellation` that is
        # attached later.
        call.request = request = call.request._replace(cancellation=call.request.cancellation or Cancellation())
        database = validate_database_name(call.parameters[0])
        queries, tags = await self._parser.parse(
            _parse_body, call.body, request.deadline_ns, at_once_bytes=QUERY_PARSED_AT_ONCE_BYTES_MAX
        )
        wants_tags = tags or _PREFERS_TAGS.search(call.header(b"prefer"))
        states = self._database.live.follow(request, database, queries, tags if wants_tags else None)
        if accepted_media(call.fields, MEDIA_TYPES) == JSON:
            async with aclosing(states):
                while (only := await anext(states)) is None:
                    continue
            request.report.indexes = only.snapshot
            return StreamedResponse(200, JSON_HEADER, _stream_pieces(_format_state(only)))
        # Wait for the first state, so that a missing database or leader gets an error status.
        first = await anext(states)
        request.report.indexes = () if first is None else first.snapshot
        return StreamedResponse(200, EVENT_STREAM_HEADERS, _stream_events(call, first, states))


def _parse_body(body: bytes) -> tuple[NamedQueries, dict[str, str]]:
    # A query is two levels deeper here than in a request of its own.
    fields = parse_object(body, depth_max=BODY_DEPTH_MAX + 2)
    return parse_live_request(fields), parse_known_tags(fields)


async def _stream_events(
    call: Call, state: LiveState | None, states: AsyncGenerator[LiveState | None, None]
) -> AsyncIterator[bytes]:
    async with aclosing(states):
        while True:
            call.is_resting = True
            event = [KEEP_ALIVE] if state is None else chain([b"event: state\ndata: "], _format_state(state), [b"\n\n"])
            async for piece in _stream_pieces(event):
                yield piece
            del state
            try:
                # An operator's cancellation is also noticed here, within a heartbeat.
                state = await anext(states)
            except Fatal:
                raise
            except RaftdocError as error:
                yield format_sse_error(error)
                return


def _format_state(state: LiveState) -> Iterator[bytes]:
    """Yield the fragments of a state's JSON. No fragment ends inside a document."""
    yield b'{"index":"%b","results":{' % b",".join([b"%d:%d" % each for each in state.snapshot])
    for number, (name, edits) in enumerate(state.edits.items()):
        yield b"%b%b:[" % (b"," if number else b"", orjson.dumps(name))
        for position, edit in enumerate(edits):
            yield b"," + edit if position else edit
        yield b"]"
    if state.tags:
        yield b'},"tags":' + orjson.dumps(state.tags).removesuffix(b"}")
    problems = {name: describe_error(error) for name, error in state.errors.items()}
    yield b'},"errors":%b}' % orjson.dumps(problems) if problems else b"}}"


async def _stream_pieces(fragments: Iterable[bytes]) -> AsyncIterator[bytes]:
    piece = bytearray()
    for fragment in fragments:
        if len(piece) >= PIECE_BYTES:
            yield bytes(piece)
            piece.clear()
        piece += fragment
    yield bytes(piece)
