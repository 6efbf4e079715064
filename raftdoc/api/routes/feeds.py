"""Change feeds: as server-sent events, as NDJSON, or as one batch for a client that polls.

All three formats use the same JSON for a change. Each change has a token, with which a feed can be resumed after that
change, on any node.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from random import Random
from typing import Any, Final, NamedTuple

import orjson

from raftdoc import limits
from raftdoc.access.caller import Caller
from raftdoc.access.grants import Verb
from raftdoc.api.operation import (
    COLLECTION_PATH,
    DATABASE_PATH,
    EVENT_STREAM,
    GET,
    JSON,
    NDJSON,
    READ,
    Operation,
    ResponseSpec,
)
from raftdoc.api.protocol.errors import describe_error
from raftdoc.api.protocol.exchange import JSON_HEADER, NDJSON_HEADER, Call, Reply, Response, StreamedResponse
from raftdoc.api.protocol.names import validate_collection_name, validate_database_name
from raftdoc.api.protocol.request_fields import accepted_media, parse_index_token
from raftdoc.api.protocol.rights import check_rights
from raftdoc.api.protocol.targets import read_flag
from raftdoc.api.routes.dependencies import Resource, RouteDependencies
from raftdoc.api.routes.ndjson import format_error_line
from raftdoc.api.routes.openapi_schemas import (
    COUNT_SCHEMA,
    STRING_SCHEMA,
    Parameter,
    Schema,
    array_of,
    object_of,
    optional_object_of,
    ref,
)
from raftdoc.api.routes.query_parameters import build_find_body, parse_time
from raftdoc.auth.permissions import grant_filter_of, require_whole_database
from raftdoc.database.changes.batches import ChangeFeedEvent, EventBatch, FeedBatch
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.scope import DEFINITION_CHANGES, FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import FeedPosition, ShardedFeedPosition, TokenHolder, encode_token
from raftdoc.database.changes.versions import describe_write
from raftdoc.document import JsonValue
from raftdoc.errors import AccessDenied, Fatal, InvalidCursor, InvalidRequest, RaftdocError, UpgradeUnfinished
from raftdoc.ids import GroupId, Index
from raftdoc.levels import Feature
from raftdoc.limits import MIB, NS_PER_MS, NS_PER_S
from raftdoc.routing.cancellation import report_cancellation
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.changes.log import decode_transaction_tag
from raftdoc.statemachine.commands.authors import Author
from raftdoc.statemachine.documents.guards import check_size_with_grants
from raftdoc.statemachine.operation_time import first_operation_time_at

IDLE_TOKEN_INTERVAL_MS: Final = 4500
"""A stream without changes sends its position at this interval."""
IDLE_LINE_AGE_NS_MAX: Final = NS_PER_S
"""The maximum age of a cached idle line, and so of the position that an idle feed sends."""
NO_BUFFERING_HEADER: Final = "X-Accel-Buffering: no\r\n"
"""Without this header, nginx buffers several KiB before it sends anything (its `proxy_buffering` setting)."""
EVENT_STREAM_HEADERS: Final = f"Content-Type: {EVENT_STREAM}\r\n{NO_BUFFERING_HEADER}"
POLL_MARGIN_MS: Final = 500
"""A poll for one batch is answered this long before its deadline."""
PIECE_BYTES: Final = MIB
"""A larger batch is written in pieces, so that other requests can run in between.

A batch can be large because each shard can add a large document to it.
"""


FEED_MEDIA_TYPES: Final = EVENT_STREAM, NDJSON, JSON


def _declare_feed_operation(id: str, path: str, summary: str) -> Operation:
    return GET(
        id=id,
        path=path,
        summary=summary,
        needs=READ,
        query=("since", "filter", "snapshot", "until", "definitions", "previous", "held"),
        responses=(
            ResponseSpec(
                200,
                "The changes: an endless stream, or one batch.",
                "Changes",
                FEED_MEDIA_TYPES,
                ("X-Accel-Buffering",),
                line="ChangeLine",
            ),
        ),
        errors=(410,),
    )


_CHANGE_OPERATIONS: Final = (
    "insert",
    "update",
    "replace",
    "delete",
    "enter",
    "leave",
    "drop",
    "rename",
    *DEFINITION_CHANGES,
    "ready",
    "token",
    "end",
)
_WAITS_FOR_SCHEMA: Final = array_of(COUNT_SCHEMA) | {
    "description": "The groups of the database that have no leader now. Their changes come when they have one."
}

PARAMETERS: Final[dict[str, Parameter]] = {
    "since": (
        "The start of a feed: `now`, `start` (the oldest change that is kept), a time, or a token to continue after.",
        {"type": "string", "maxLength": limits.CURSOR_BYTES_MAX, "default": "now"},
    ),
    "snapshot": (
        "Whether a feed begins with the existing documents. `ready` marks their end.",
        {"enum": ["true", "false"], "default": "false"},
    ),
    "definitions": (
        "Whether a feed also reports new collections, and changes of options and indexes.",
        {"enum": ["true", "false"], "default": "false"},
    ),
    "previous": (
        "Whether a change also has the document as it was before.",
        {"enum": ["true", "false"], "default": "false"},
    ),
    "held": (
        "Whether a feed reports only the changes that are retained for the undo of a migration. It needs `until`.",
        {"enum": ["true", "false"], "default": "false"},
    ),
    "until": (
        "The end of a feed: the `Raftdoc-Index` of a response, or a time. It sends all changes up to that, then `end`.",
        {"type": "string", "pattern": "^([0-9]+:[0-9]+(,[0-9]+:[0-9]+)*|[0-9]{4}-.*)$"},
    ),
}

SCHEMAS: Final[dict[str, Schema]] = {
    "Changes": optional_object_of(
        {
            "changes": array_of(ref("Change")),
            "waits_for": _WAITS_FOR_SCHEMA,
            "token": STRING_SCHEMA
            | {"description": "The token for `since` to continue after these documents, on any node."},
        },
        required=("changes", "token"),
    ),
    "Change": optional_object_of(
        {
            "op": {
                "enum": list(_CHANGE_OPERATIONS),
                "description": "`enter`, `leave`: the document matches the filter from now on, or no longer does. "
                "`drop`: the collection was deleted. `rename`: it is called `to` from now on. `ready`: the snapshot is "
                "complete. `token`: nothing happened up to here. `end`: all changes up to `until` were sent.",
            },
            "at": STRING_SCHEMA
            | {
                "pattern": "^([0-9]+|home):[0-9]+$",
                "description": "The shard of the database, and the position in it: that of a later change is higher.",
            },
            "collection": STRING_SCHEMA,
            "to": STRING_SCHEMA | {"description": "The new name of a collection that was renamed."},
            "_id": ref("Id"),
            "time_ms": COUNT_SCHEMA | {"description": "The time of the write, by the leader's clock."},
            "together": COUNT_SCHEMA
            | {"description": "The number of documents that the same write changed, if more than one."},
            "transaction": STRING_SCHEMA
            | {"description": "Of a transaction over several shards: the same for all of its changes."},
            "user": STRING_SCHEMA,
            "label": STRING_SCHEMA,
            "write": ref("WriteIdentity"),
            "etag": STRING_SCHEMA,
            "order": {
                "type": "integer",
                "description": "With an insertion order: the number of the document's insert.",
            },
            "document": {"type": "object", "description": "The document after the change."},
            "previous": {"type": "object", "description": "With `previous`: the document before the change."},
            "definition": {"type": "object", "description": "All options of the collection, or the index."},
            "waits_for": _WAITS_FOR_SCHEMA,
            "token": STRING_SCHEMA
            | {"description": "The token for `since` to continue after this change, on any node."},
        },
        required=("op", "token"),
    ),
    "ChangeLine": {
        "description": "A change, or the problem that ends the feed.",
        "anyOf": [
            ref("Change"),
            object_of({"$error": ref("ResultProblem")}),
        ],
    },
}


class FeedSubscription(NamedTuple):
    """What one reader follows: the database, the scope within it, and whom its tokens are issued to."""

    database: str
    scope: FeedScope
    holder: TokenHolder


class FeedLine(NamedTuple):
    """One event as it is sent."""

    operation: str
    token: bytes
    text: bytes
    """The JSON of the event, which includes its operation and its token."""


class IdleLine(NamedTuple):
    """A line that has only a token. It is cached, and shared by many idle feeds."""

    holder: TokenHolder
    epoch: bytes
    position: int
    made_ns: int
    line: FeedLine

    def can_reuse_for(self, feed: FeedSubscription, result: FeedBatch, shown: int, now_ns: int) -> bool:
        """Return whether a feed may send this line, if it last sent the position `shown` and has now read `result`."""
        return (
            self.holder == feed.holder
            and self.epoch == result.epoch
            and shown <= self.position <= result.batch.reached.position
            and now_ns - self.made_ns < IDLE_LINE_AGE_NS_MAX
            and result.batch.reached.watermark is None
            and not result.missing
            and isinstance(result.batch.reached, FeedPosition)
        )


class FeedRoutes(Resource):
    """The handlers of feeds. `end_streams` makes every stream end after its current batch."""

    def __init__(self, dependencies: RouteDependencies) -> None:
        super().__init__(dependencies)
        self._timeout_ms = dependencies.settings.request_timeout_ms
        self._waiting: set[asyncio.Task[Any]] = set()
        self._is_ending = False
        self._random = Random()
        self._lines: tuple[object, TokenHolder | None, bytes, list[FeedLine]] = None, None, b"", []
        """A cache of the last batch's lines, because many feeds usually send the same batch."""
        self._idle: IdleLine | None = None

    def end_streams(self) -> None:
        self._is_ending = True
        self._database.end_feeds()
        self._database.live.shut_down()
        ended, self._waiting = self._waiting, set()
        for waiting in ended:
            waiting.cancel()

    @_declare_feed_operation("follow_collection", COLLECTION_PATH + "/changes", "Follow the changes of a collection.")
    @_declare_feed_operation(
        "follow_database", DATABASE_PATH + "/changes", "Follow the changes of all collections in a database."
    )
    async def follow(self, call: Call) -> Reply:
        database, collection = (
            validate_database_name(call.parameters[0]),
            [*map(validate_collection_name, call.parameters[1:])],
        )
        asked = build_find_body(call.query).get("filter")
        row_filter = self._row_filter(call, database, *collection)
        if row_filter is not None:
            whole: JsonValue = row_filter if asked is None else {"$and": [row_filter, asked]}
            check_size_with_grants(whole, asked)
            asked = whole
        end = await self._parse_end(call, database)
        with_old = read_flag(call.query, "previous", default=False)
        subject = FeedScopeParameters(collection[0] if collection else None, asked, with_old, until=end)
        if read_flag(call.query, "definitions", default=False):
            subject = subject._replace(with_definitions=True)
        if read_flag(call.query, "held", default=False):
            if not end or read_flag(call.query, "snapshot", default=False):
                raise InvalidRequest("a feed of held changes needs until, and has no snapshot", pointer="/held")
            self._require_history_version()
            subject = subject._replace(is_held=True)
        feed = FeedSubscription(database, FeedScope(subject), TokenHolder.for_reader(database, row_filter))
        since = await self._parse_start_position(call, feed)
        media = accepted_media(call.fields, FEED_MEDIA_TYPES)
        if media == JSON:
            return await self._poll(call, feed, since)
        try:
            result = await self._database.follow_feed(call.request, database, feed.scope, since, wait_ms=0)
            await self._recheck_privileges(call, feed)
        except RaftdocError as error:
            if error.retryable and EVENT_STREAM.encode() in call.fields.get(b"accept", b"").lower():
                # Send the error as an event with status 200. A browser reconnects automatically after a stream ends,
                # but never after another status (HTML, 9.2.3: an EventSource fails the connection).
                return Response(200, f"Content-Type: {EVENT_STREAM}\r\n", format_sse_error(error))
            raise
        if media == NDJSON:
            return StreamedResponse(
                200,
                NDJSON_HEADER + NO_BUFFERING_HEADER,
                self._stream(call, feed, result, _format_ndjson, format_error_line),
            )
        events = self._stream(call, feed, result, _format_sse_events, format_sse_error)
        return StreamedResponse(200, EVENT_STREAM_HEADERS, events)

    def _require_history_version(self) -> None:
        if self._database.level < Feature.HISTORY:
            raise UpgradeUnfinished(Feature.HISTORY, self._database.level)

    async def _parse_end(self, call: Call, database: str) -> tuple[tuple[GroupId, Index], ...]:
        until = call.query.get("until")
        # An `until` with a "T" is a timestamp, because an index token never contains that letter.
        if until is None or "T" not in until:
            return () if until is None else parse_index_token("until", until.encode())
        time_ms = _parse_time_ms(until, "until")
        self._require_history_version()
        return await self._database.history.find_feed_end(call.request, database, time_ms)

    async def _parse_start_position(self, call: Call, feed: FeedSubscription) -> FeedStart:
        """Return where a feed begins.

        A reconnecting browser sends the same URL, and its last token in `Last-Event-ID`, which takes precedence.

        Raises:
            InvalidRequest: the request specifies two starting points.
            InvalidCursor: the token was not issued by this cluster for this database.
            AccessDenied: the reader's row filter has changed since the token was issued.
        """
        since = call.fields.get(b"last-event-id", b"").decode("latin-1") or call.query.get("since", "now")
        has_snapshot = read_flag(call.query, "snapshot", default=False)
        if not since:
            # The client has probably lost its token. Starting now would silently skip the changes in between.
            raise InvalidCursor("since is empty: give now, start, or a token", pointer="/since")
        if since == "now":
            return "documents" if has_snapshot else "now"
        # A `since` with a colon is a time, because a resume token never contains a colon.
        if has_snapshot and (since == "start" or ":" in since):
            raise InvalidRequest("a feed begins with the documents, or with the oldest change: snapshot or since=start")
        if since == "start":
            return "start"
        if ":" in since:
            time = first_operation_time_at(_parse_time_ms(since, "since"))
            return (await self._database.history.feed_token_at(call.request, feed.database, time))[0]
        try:
            return feed.holder.decrypt_token(self._database.cursor_key(), since)
        except InvalidCursor:
            detail = (
                "since is now, start, or a token of this database: this was changed, or is of another one or cluster"
            )
            raise InvalidCursor(detail, pointer="/since") from None

    # Responses ------------------------------------------------------------------------------------

    async def _poll(self, call: Call, feed: FeedSubscription, since: FeedStart) -> Reply:
        request, now_ns = call.request, self._database.now_ns
        until_ns = request.deadline_ns - min(POLL_MARGIN_MS * NS_PER_MS, (request.deadline_ns - now_ns()) // 2)
        # Safety: get a token first, and wait only from a token. A replica that took over the wait would otherwise start
        # from a later "now".
        result = await self._wait_for_batch(request, feed, since, 0)
        while not result.batch.events and not self._is_ending and (left_ms := (until_ns - now_ns()) // NS_PER_MS) > 0:
            since = encode_token(result.epoch, feed.scope.name, result.batch.reached)
            # Wait in short intervals, because a lagging replica is detected only at the end of a wait.
            result = (
                await self._await_batch_unless_stopping(
                    self._wait_for_batch(request, feed, since, min(left_ms, IDLE_TOKEN_INTERVAL_MS))
                )
                or result
            )
        await self._recheck_privileges(call, feed)
        pieces = result.batch.split_by_size(PIECE_BYTES)
        texts = self._stream_poll_response(feed, result, pieces)
        if len(pieces) > 1 and not call.is_pretty:
            return StreamedResponse(200, JSON_HEADER, texts)
        return Response(200, JSON_HEADER, b"".join([text async for text in texts]))

    async def _stream_poll_response(
        self, feed: FeedSubscription, result: FeedBatch, pieces: list[EventBatch]
    ) -> AsyncIterator[bytes]:
        """Yield the body of the response to a poll, in pieces."""
        before = b'{"changes":['
        for piece in pieces:
            yield before + b",".join([line.text for line in self._build_event_lines(feed, result, piece)])
            before = b","
        yield b']%b,"token":"%b"}' % (
            _format_waits_for(result),
            self._build_resume_token(feed, result, result.batch.reached),
        )

    async def _stream(
        self,
        call: Call,
        feed: FeedSubscription,
        first: FeedBatch,
        join: Callable[[list[FeedLine]], bytes],
        show: Callable[[RaftdocError], bytes],
    ) -> AsyncIterator[bytes]:
        """Yield batches as fast as the reader consumes them, until it disconnects or this node stops."""
        # Add jitter, so that feeds that started together, as after a failure, do not all send their tokens at the same
        # time.
        wait_ms = int(self._random.uniform(0, IDLE_TOKEN_INTERVAL_MS))
        # A feed may begin with a token, and must never send an earlier position.
        shown = first.batch.reached.position
        result: FeedBatch | None = first
        del first
        has_waited = False
        while result is not None:
            pieces = result.batch.split_by_size(PIECE_BYTES)
            call.is_resting = True
            while len(pieces) > 1:
                yield join(self._build_event_lines(feed, result, pieces.pop(0)))
            lines = self._build_event_lines(feed, result, pieces.pop())
            # Send an idle line after waiting for a missing group too. Only such a line tells the reader that the wait
            # is over, and a busy feed would otherwise not send one.
            if not lines or result.missing or has_waited:
                lines = [*lines, self._idle_line(feed, result, shown)]
            has_waited = bool(result.missing)
            texts = [join(lines)]
            del lines
            shown = result.batch.reached.position
            since = encode_token(result.epoch, feed.scope.name, result.batch.reached)
            is_over = bool(result.batch.events) and result.batch.events[-1].operation == "end"
            # The reader may be slow, so do not keep the batch in memory while it reads.
            del result
            yield texts.pop()
            call.is_resting = False
            if self._is_ending or is_over:
                return
            deadline_ns = self._database.now_ns() + (IDLE_TOKEN_INTERVAL_MS + self._timeout_ms) * NS_PER_MS
            try:
                call.request.check_not_cancelled()
                request = Request(deadline_ns, RequestReport(), caller=await self._recheck_privileges(call, feed))
                work = self._wait_for_batch(request, feed, since, wait_ms)
                result = await report_cancellation(
                    self._await_batch_unless_stopping(work), lambda: call.request.is_cancelled
                )
                await self._recheck_privileges(call, feed)
            except Fatal:
                raise
            except RaftdocError as error:
                yield show(error)
                return
            wait_ms = IDLE_TOKEN_INTERVAL_MS

    async def _wait_for_batch(
        self, request: Request, feed: FeedSubscription, since: FeedStart, wait_ms: int
    ) -> FeedBatch:
        """Return the next batch, after confirming that this node's access state is current."""
        result = await self._database.follow_feed(request, feed.database, feed.scope, since, wait_ms=wait_ms)
        # A node that is cut off only from the catalog's leader still receives the database's changes, but would miss
        # revoked privileges.
        await self._database.access.refresh_for_request(request)
        return result

    @staticmethod
    def _row_filter(call: Call, database: str, collection: str = "") -> JsonValue:
        if call.request.caller is not None and not collection:
            require_whole_database(call.request.caller, Verb.READ, database, "follow")
        return grant_filter_of(call.request, Verb.READ, database, collection)

    async def _recheck_privileges(self, call: Call, feed: FeedSubscription) -> Caller | None:
        """Check the reader's privileges again, because they may have changed during the wait.

        Safety: this follows the read of each batch. So if the batch has a write after a removal, the lookups show it.

        Raises:
            LoginRequired, AccessDenied: the reader may no longer follow this feed.
        """
        call.request = call.request._replace(deadline_ns=self._database.now_ns() + self._timeout_ms * NS_PER_MS)
        await self._database.lookups.renew(call)
        caller = call.request.caller
        if caller is not None:
            check_rights(caller, call.route, call.parameters)
        if TokenHolder.for_reader(feed.database, self._row_filter(call, *call.parameters)) != feed.holder:
            raise AccessDenied("what you may read has changed: begin the feed anew")
        return caller

    async def _await_batch_unless_stopping(self, work: Awaitable[FeedBatch]) -> FeedBatch | None:
        """Await the next batch. Return None if this node is stopping, so that the reader resumes on another node."""
        waiting = asyncio.current_task()
        assert waiting is not None
        self._waiting.add(waiting)
        try:
            return await work
        except asyncio.CancelledError:
            if waiting in self._waiting:
                raise
            # `end_streams` has cancelled the task.
            waiting.uncancel()
            return None
        finally:
            self._waiting.discard(waiting)
            # Break a reference cycle. A task holds the exception that ended it, which holds this frame. If the frame
            # held the task, everything that the feed has read would stay in memory.
            del waiting

    def _build_event_lines(self, feed: FeedSubscription, result: FeedBatch, batch: EventBatch) -> list[FeedLine]:
        """Return a line for each event in one piece of a batch."""
        if self._lines[:3] == (batch, feed.holder, result.epoch):
            return self._lines[3]
        lines = [
            _build_event_line(event, self._build_resume_token(feed, result, event.reached)) for event in batch.events
        ]
        if lines and batch.events[0].reached.watermark is None:
            # Do not cache the lines of a snapshot. Their tokens are specific to one feed, even in the batch that ends
            # the snapshot.
            self._lines = batch, feed.holder, result.epoch, lines
        return lines

    def _idle_line(self, feed: FeedSubscription, result: FeedBatch, shown: int) -> FeedLine:
        """Return a line with the current token of a feed that last sent the position `shown`."""
        now_ns, idle = self._database.now_ns(), self._idle
        if idle is not None and idle.can_reuse_for(feed, result, shown, now_ns):
            return idle.line
        reached = result.batch.reached
        line = _build_event_line(
            ChangeFeedEvent("token", reached),
            self._build_resume_token(feed, result, reached),
            _format_waits_for(result),
        )
        if reached.watermark is None and isinstance(reached, FeedPosition) and not result.missing:
            # Cache only for unsharded feeds. Sharded feeds are hardly ever at the same position.
            self._idle = IdleLine(feed.holder, result.epoch, reached.position, now_ns, line)
        return line

    def _build_resume_token(
        self, feed: FeedSubscription, result: FeedBatch, reached: FeedPosition | ShardedFeedPosition
    ) -> bytes:
        token = encode_token(result.epoch, feed.scope.name, reached)
        return feed.holder.encrypt_token(self._database.cursor_key(), token).encode()


def _parse_time_ms(text: str, parameter: str) -> int:
    if (since_epoch := parse_time(text)) is not None:
        return round(since_epoch.total_seconds() * 1000)
    raise InvalidCursor(f"a time in {parameter} must be like 2026-12-19T22:15:00Z", pointer=f"/{parameter}")


def _format_history(event: ChangeFeedEvent) -> bytes:
    """Return the additional JSON fields of a change event in a database that keeps history."""
    assert event.history is not None
    author, command = Author(*event.history[0]), event.history[1]
    first_hash = event.reached.first_hash if isinstance(event.reached, ShardedFeedPosition) else None
    write = describe_write(first_hash, event.reached.position, event.time_ms, author, command, event.over_groups)
    fields = {"user": author.user, "label": author.label, "write": write}
    return b"," + orjson.dumps({name: value for name, value in fields.items() if value})[1:-1]


def _format_waits_for(result: FeedBatch) -> bytes:
    """Return the `waits_for` field, which lists the groups whose changes are delayed, or b"" if there are none."""
    return b',"waits_for":%b' % orjson.dumps(result.missing) if result.missing else b""


def _build_event_line(event: ChangeFeedEvent, token: bytes, more: bytes = b"") -> FeedLine:
    # `at` is the first hash of the shard's range, then the position. Without shards, that hash is 0.
    first_hash: int | str | None = event.reached.first_hash if isinstance(event.reached, ShardedFeedPosition) else 0
    at = f"{'home' if first_hash is None else first_hash}:{event.reached.position}"
    text = b'{"op":"%b","at":"%b"' % (event.operation.encode(), at.encode())
    if event.collection:
        text += b',"collection":%b' % orjson.dumps(event.collection)
    if event.to:
        text += b',"to":%b' % orjson.dumps(event.to)
    if event.id:
        text += b',"_id":%b' % event.id
    if event.time_ms:
        text += b',"time_ms":%d' % event.time_ms
    if event.transaction > 1:
        text += b',"together":%d' % event.transaction
    if event.over_groups:
        text += b',"transaction":"%b"' % decode_transaction_tag(event.over_groups)[0].hex().encode()
    if event.history:
        text += _format_history(event)
    if event.order:
        text += b',"order":%d' % event.order
    if event.document is not None and event.operation in DEFINITION_CHANGES:
        text += b',"definition":%b' % event.document
    elif event.document is not None:
        text += b',"etag":"\\"%x\\"","document":%b' % (event.revision, event.document)
    # Safety: before an `enter`, the document did not match the filter, which may express the reader's rights.
    if event.old is not None and event.operation in ("update", "replace", "delete", "leave"):
        text += b',"previous":%b' % event.old
    return FeedLine(event.operation, token, text + more + b',"token":"%b"}' % token)


def _format_ndjson(lines: list[FeedLine]) -> bytes:
    return b"".join([line.text + b"\n" for line in lines])


def _format_sse_events(lines: list[FeedLine]) -> bytes:
    """Format lines as server-sent events."""
    return b"".join(
        [b"event: %b\nid: %b\ndata: %b\n\n" % (line.operation.encode(), line.token, line.text) for line in lines]
    )


def format_sse_error(error: RaftdocError) -> bytes:
    return b"event: problem\ndata: %b\n\n" % orjson.dumps(describe_error(error))
