"""POST /v1/dbs/{db}/batch: independent reads and writes of single documents, one per line.

    {"collection": "orders", "get": "42"}
    {"collection": "orders", "replace": {"_id": "43", "document": {"qty": 3}, "upsert": true}, "idempotency_key": "..."}
    {"collection": "stock", "update": {"_id": "ink", "update": {"$inc": {"qty": -1}}}, "idempotency_key": "..."}

A write has the same form as a line of a bulk. Each line is a separate operation with its own outcome, so one that fails
or is slow does not delay the others. All writes are proposed together, so that they share a log entry and an fsync.
Puts whose idempotency keys have a common stem also share one command and one idempotency record
(`database.writes.shared_puts`). Reads start only as fast as the client consumes their results, because a short line can
request a large document.

A line may have its own `traceparent`, because a client batches calls that belong to different traces.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.access.grants import Verb
from raftdoc.api.operation import DATABASE_PATH, NDJSON, POST, Audience, BodyKind, ResponseSpec
from raftdoc.api.protocol.errors import describe_error
from raftdoc.api.protocol.exchange import NDJSON_HEADER, Call, Reply, Response, StreamedResponse
from raftdoc.api.protocol.names import validate_collection_name, validate_database_name
from raftdoc.api.protocol.request_fields import accepted_media, check_idempotency_key, is_key_fresh, media_type
from raftdoc.api.routes.bulk_lines import VERBS, UnconditionalPut, parse_put, parse_write
from raftdoc.api.routes.bulk_writes import result_line
from raftdoc.api.routes.dependencies import Resource, RouteDependencies
from raftdoc.api.routes.ndjson import NdjsonParser, make_id_assigner, read_lines
from raftdoc.api.routes.openapi_schemas import (
    COUNT_SCHEMA,
    ETAG,
    ID,
    RESULT_PROBLEM,
    STRING_SCHEMA,
    WRITE_LINES,
    Schema,
    optional_object_of,
    with_collection_field,
)
from raftdoc.api.spans import end_with_status
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.database.statements.items import BulkItem, BulkResult
from raftdoc.database.writes.shared_puts import KeyedPut, PutGroup
from raftdoc.document import DocumentId, check_id, format_id, parse_json
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    AccessDenied,
    InvalidRequest,
    LoginRequired,
    NotFound,
    RaftdocError,
    check_known_fields,
    invalid_field_error,
)
from raftdoc.limits import BODY_DEPTH_MAX, MIB
from raftdoc.node.tenants import HTTP_REQUEST_COST_NS, yield_to_others
from raftdoc.routing.fingerprints import Fingerprint
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.documents.update_steps import BulkMode, StepResult
from raftdoc.statemachine.outcome import Idempotency, Outcome, StoredDocument
from raftdoc.telemetry.tracing import Span, Tracer

IDEMPOTENCY_KEY_FIELD: Final = "idempotency_key"
TRACEPARENT_FIELD: Final = "traceparent"
LINE_KINDS: Final = ("get", *VERBS)
LINE_FIELDS: Final = frozenset({"collection", IDEMPOTENCY_KEY_FIELD, TRACEPARENT_FIELD, *LINE_KINDS})
LINES_STARTED_PER_YIELD: Final = 128
"""How many lines are started before yielding to the loop: a few milliseconds of work, and one log entry."""
READS_IN_FLIGHT_MAX: Final = 256
"""The maximum number of a batch's reads in flight. The Python client never sends more lines than this."""
PIECE_BYTES: Final = MIB
"""Results are sent in pieces of about this size. No read starts while a full piece is waiting to be sent."""
_FINAL_TRACEPARENT: Final = re.compile(rb',\s*+"traceparent"\s*+:\s*+"[^"]*+"(?=\s*+}\s*+$)')
"""Matches the traceparent as the last field of a line. A retry may have another one, so it is not fingerprinted."""


SCHEMAS: Final[dict[str, Schema]] = {
    "BatchLine": {
        "oneOf": [
            optional_object_of(
                {"collection": STRING_SCHEMA, "get": ID, TRACEPARENT_FIELD: STRING_SCHEMA},
                required=("collection", "get"),
            ),
            *(
                with_collection_field(line, idempotency_key=STRING_SCHEMA, traceparent=STRING_SCHEMA)
                for line in WRITE_LINES
            ),
        ]
    },
    "BatchResultsLine": optional_object_of(
        {
            "n": COUNT_SCHEMA | {"description": "The number of the line, from 0."},
            "status": {"type": "integer"},
            "_id": ID,
            "etag": ETAG,
            "document": {"type": "object"},
            "modified": {"type": "boolean"},
            "replayed": {"const": True, "description": "The outcome is that of an earlier request with this key."},
            "violation": STRING_SCHEMA,
            "error": RESULT_PROBLEM,
        },
        required=("n", "status"),
    ),
}


class BatchLine(NamedTuple):
    """One parsed line of a batch."""

    collection: str
    asked: DocumentId | UnconditionalPut | BulkItem
    """The id of a document to read, or a write."""
    is_read: bool
    key: str | None
    fingerprint: bytes
    traceparent: bytes


class BatchRoutes(Resource):
    def __init__(self, dependencies: RouteDependencies) -> None:
        super().__init__(dependencies)
        self._count_read_lines = dependencies.count_read_lines

    @POST(
        id="do_batch",
        path=DATABASE_PATH + "/batch",
        summary="Read and write single documents, one operation per line, each with its own outcome.",
        needs=Audience.SIGHTED,
        body=BodyKind.LINES,
        request="BatchLine",
        responses=(
            ResponseSpec(
                200,
                "One line for each operation, as soon as it is done.",
                "BatchResultsLine",
                (NDJSON,),
                is_replayable=False,
            ),
        ),
    )
    async def post(self, call: Call) -> Reply:
        media_type(call.fields, (NDJSON,))
        accepted_media(call.fields, (NDJSON,))
        if b"idempotency-key" in call.fields:
            raise InvalidRequest(f"a batch has no key for all its lines: give each write its {IDEMPOTENCY_KEY_FIELD}")
        database = validate_database_name(call.parameters[0])
        lines = await self._receive_lines(call)
        results = ResultLines(len(lines))
        lines = self._reject_lines_over_rate(call, database, lines, results)
        read_count = sum([line.is_read for line in lines])
        self._count_read_lines(read_count)
        is_fresh = is_key_fresh(call.fields)
        reads = deque[tuple[int, BatchLine]]()

        if self._database.tracer is not None:
            results.spans = _start_line_spans(self._database.tracer, database, lines)

        def new_request(span: Span | None = None) -> Request:
            request = call.request
            return Request(
                request.deadline_ns,
                RequestReport(),
                caller=request.caller,
                is_key_fresh=is_fresh,
                span=span or request.span,
                label=request.label,
                is_held=request.is_held,
            )

        def start_single_line(number: int) -> None:
            request = new_request(results.spans.get(number))
            self._start_line(request, database, lines[number], results.register_line(number, lines[number]))

        shared = set[int]()
        for number, line in enumerate(lines):
            if number and not number % LINES_STARTED_PER_YIELD:
                await yield_to_others()
            if read_count < len(lines) and not number % LINES_STARTED_PER_YIELD:
                for share in self._group_puts(new_request(), database, lines, number):
                    shared.update([put.number for put in share.puts])
                    span = results.join_spans(share) if results.spans else None
                    self._start_put_group(new_request(span), database, share, results, start_single_line)
            if line.is_read and not results.can_start_read:
                reads.append((number, line))
            elif number not in shared:
                start_single_line(number)
        if results.is_single_chunk:
            return Response(200, NDJSON_HEADER, results.take())
        return StreamedResponse(200, NDJSON_HEADER, self._stream_results(call, database, reads, results))

    def _reject_lines_over_rate(
        self, call: Call, database: str, lines: list[BatchLine], results: ResultLines
    ) -> list[BatchLine]:
        """Return the lines that the rate quotas admit. The request itself has been counted for the first line."""
        traffic, caller = self._database.traffic, call.request.caller
        if len(lines) < 2 or not (database in traffic.database_rates or (caller and caller.quota)):
            return lines
        admitted, error = traffic.admit(database, caller, len(lines) - 1)
        if error is not None:
            rejection = _format_error_line(error)
            for number in range(1 + admitted, len(lines)):
                results.put(number, False, rejection)
        return lines[: 1 + admitted]

    async def _stream_results(
        self, call: Call, database: str, reads: deque[tuple[int, BatchLine]], results: ResultLines
    ) -> AsyncIterator[bytes]:
        """Yield each result as soon as it is ready, and start the remaining reads when there is capacity."""
        deadline_ns = call.request.deadline_ns
        while True:
            if piece := results.take():
                sent_ns = self._now_ns()
                yield piece
                # Extend the deadline, so that a slow client does not use up the time of the reads that are waiting for
                # it.
                deadline_ns += self._now_ns() - sent_ns
            elif not results.left:
                return
            elif not (reads and results.can_start_read):
                await results.wait()
            if reads:
                await yield_to_others(HTTP_REQUEST_COST_NS)
                await self._start_reads(call, database, reads, results, deadline_ns)

    async def _start_reads(
        self, call: Call, database: str, reads: deque[tuple[int, BatchLine]], results: ResultLines, deadline_ns: int
    ) -> None:
        """Start the next reads, with the caller's current privileges."""
        call.request, failure = call.request._replace(deadline_ns=deadline_ns), None
        try:
            await self._database.lookups.renew(call)
        except (LoginRequired, *TRANSIENT_ERRORS) as error:
            failure = _format_error_line(error)
        for _ in range(LINES_STARTED_PER_YIELD):
            if not (reads and results.can_start_read):
                return
            number, line = reads.popleft()
            put = results.register_line(number, line)
            if failure is not None:
                put(failure)
            else:
                span = results.spans.get(number, call.request.span)
                request = Request(deadline_ns, RequestReport(), caller=call.request.caller, span=span)
                self._start_line(request, database, line, put)

    async def _receive_lines(self, call: Call) -> list[BatchLine]:
        """Read and parse all lines. Nothing is executed until the last line is known to be valid."""
        settings = self._settings
        parts = [b"batch", call.path.encode()]

        def read(line: bytes, position: int) -> tuple[BatchLine, int]:
            return self._parse_line(line, lambda: Fingerprint(parts, call.request.caller)), len(line)

        lines = NdjsonParser(settings, read, self._parser, call.request.deadline_ns, is_atomic=False)
        return await read_lines(call, lines, settings.bulk_bytes_max, self._now_ns, lambda piece: None)

    def _parse_line(self, line: bytes, begin: Callable[[], Fingerprint]) -> BatchLine:
        """Parse one line. The pointer in an error is relative to the line.

        Raises:
            InvalidRequest: the line is not valid.
        """
        value = parse_json(line, depth_max=BODY_DEPTH_MAX)
        if not isinstance(value, dict):
            raise InvalidRequest("a line must be an object", pointer="")
        kinds = [name for name in value if name in LINE_KINDS]
        check_known_fields(value, LINE_FIELDS)
        if len(kinds) != 1 or "collection" not in value:
            raise InvalidRequest(
                f"a line must have a collection, and exactly one of {', '.join(LINE_KINDS)}", pointer=""
            )
        collection, key = value["collection"], value.get(IDEMPOTENCY_KEY_FIELD)
        if not isinstance(collection, str):
            raise invalid_field_error("collection", "a string", collection)
        validate_collection_name(collection)
        (kind,) = kinds
        parent = value.get(TRACEPARENT_FIELD)
        traceparent = parent.encode() if isinstance(parent, str) else b""
        if kind == "get":
            if key is not None:
                raise InvalidRequest("a line that reads has no idempotency_key", pointer=f"/{IDEMPOTENCY_KEY_FIELD}")
            return BatchLine(collection, check_id(value["get"]), True, None, b"", traceparent)
        fingerprint = b""
        if key is not None:
            if not isinstance(key, str):
                raise invalid_field_error(IDEMPOTENCY_KEY_FIELD, "a string", key)
            check_idempotency_key(key.encode())
            whole = begin()
            whole.update(_FINAL_TRACEPARENT.sub(b"", line) if traceparent else line)
            fingerprint = whole.digest()
        return BatchLine(
            collection, self._parse_write(kind, value[kind], key, line), False, key, fingerprint, traceparent
        )

    def _parse_write(self, kind: str, arguments: Any, key: str | None, line: bytes) -> UnconditionalPut | BulkItem:
        bytes_max = self._settings.document_bytes_max
        if kind == "replace" and (put := parse_put(arguments, bytes_max=bytes_max)) is not None:
            return put
        identify, level = make_id_assigner(key, "batch", self._ids), self._database.level
        return parse_write(
            kind, arguments, 0, identify=identify, bytes_max=bytes_max, level=level, byte_count=len(line)
        )

    # Execution ------------------------------------------------------------------------------------

    def _group_puts(self, request: Request, database: str, lines: list[BatchLine], start: int) -> list[PutGroup]:
        """Group the puts among the next lines into shared commands."""
        following = enumerate(lines[start : start + LINES_STARTED_PER_YIELD], start)
        puts = [
            KeyedPut(number, collection, asked.id, asked.document, key, fingerprint)
            for number, (collection, asked, _, key, fingerprint, _) in following
            if isinstance(asked, UnconditionalPut) and key is not None
        ]
        shares = self._database.shared_puts.group_puts(request, database, puts) if len(puts) > 1 else []
        return [share for share in shares if _can_write(request, database, share.collection)]

    def _start_put_group(
        self, request: Request, database: str, share: PutGroup, results: ResultLines, begin_alone: Callable[[int], None]
    ) -> None:
        """Start the shared command of several puts. Any put that it skips is started on its own afterwards."""

        def on_written(written: asyncio.Future[list[Outcome | None]]) -> None:
            error = asyncio.CancelledError() if written.cancelled() else written.exception()
            if error is not None:
                for put in share.puts:
                    results.put(
                        put.number, False, _format_error_line(error) if isinstance(error, RaftdocError) else error
                    )
                return
            for put, outcome in zip(share.puts, written.result(), strict=True):
                if outcome is None:
                    begin_alone(put.number)
                else:
                    results.put(put.number, False, _format_put_line(put.id, outcome, outcome.violations))

        writing = self._database.shared_puts.write(request, database, share, self._settings.idempotency_retention_ms)
        asyncio.ensure_future(writing).add_done_callback(on_written)

    def _start_line(self, request: Request, database: str, line: BatchLine, put: Callable[[bytes], None]) -> None:
        """Start the operation of a line. `put` is called with its result, immediately or later."""
        if line.key is not None:
            request = request._replace(
                idempotency=Idempotency(
                    line.key, line.fingerprint, self._settings.idempotency_retention_ms, owner=request.key_owner
                )
            )
        try:
            begun, finish = self._start_operation(request, database, line)
            if begun is None or isinstance(begun, StoredDocument):
                put(finish(begun))
                return
        except RaftdocError as error:
            put(_format_error_line(error))
            return
        asyncio.ensure_future(begun).add_done_callback(partial(_on_line_done, finish, put))

    def _start_operation(
        self, request: Request, database: str, line: BatchLine
    ) -> tuple[StoredDocument | Awaitable[Any] | None, Callable[[Any], bytes]]:
        """Start an operation. Return its result or an awaitable, and a function that formats the result as a line."""
        collection, asked = line.collection, line.asked
        if request.caller is not None:
            grant_filter_of(request, Verb.READ if line.is_read else Verb.WRITE, database, collection)
        if line.is_read:
            id_: Any = asked
            return self._database.get_document(request, database, collection, id_), partial(
                self._format_read_result, request, id_
            )
        if isinstance(asked, UnconditionalPut):
            written = self._database.put_document(
                request, database, collection, asked.id, asked.document, if_match=None, if_none_match=False
            )
            return written, partial(_format_write_line, request, asked.id)
        assert isinstance(asked, BulkItem)
        done = self._database.write_bulk(
            request,
            database,
            collection,
            [asked],
            mode=BulkMode.UNORDERED,
            bytes_max=self._settings.document_bytes_max,
        )
        return done, partial(_format_item_line, request, collection, asked)

    def _format_read_result(self, request: Request, id: DocumentId, document: StoredDocument | None) -> bytes:
        if request.caller is None:
            # While the read was waiting, this node may have learned that the cluster now requires a login.
            try:
                self._database.access.renew_caller(None)
            except LoginRequired as error:
                return _format_error_line(error)
        return _format_document_line(id, document)


class ResultLines:
    """The lines of the response, in completion order. Each starts with the number of its request line."""

    def __init__(self, count: int) -> None:
        self.left = count
        self.spans: dict[int, Span] = {}
        """The spans of the traced lines that have no result yet, by line number."""
        self._open_read_count = 0
        self._ready = deque[bytes]()
        self._ready_bytes = 0
        self._fault: BaseException | None = None
        self._wake: asyncio.Future[None] | None = None

    @property
    def can_start_read(self) -> bool:
        """Whether another read may start."""
        return self._open_read_count < READS_IN_FLIGHT_MAX and self._ready_bytes < PIECE_BYTES

    @property
    def is_single_chunk(self) -> bool:
        """Whether all results are ready and fit into one call of `take`."""
        return not self.left and self._ready_bytes <= PIECE_BYTES

    def join_spans(self, share: PutGroup) -> Span | None:
        """Return a parent that puts the spans of a shared command into the trace of each of its lines."""
        return Span.join([self.spans[put.number] for put in share.puts if put.number in self.spans])

    def register_line(self, number: int, line: BatchLine) -> Callable[[bytes | BaseException], None]:
        """Register that a line has started, and return the callback for its result."""
        self._open_read_count += line.is_read
        return partial(self.put, number, line.is_read)

    def put(self, number: int, is_read: bool, line: bytes | BaseException) -> None:
        """Add the result of a line: a JSON object without its opening brace, or an unexpected exception."""
        self.left -= 1
        self._open_read_count -= is_read
        if self.spans and (span := self.spans.pop(number, None)) is not None:
            end_with_status(span, orjson.loads(b"{" + line)["status"] if isinstance(line, bytes) else 500)
        if isinstance(line, bytes):
            self._ready.append(b'{"n":%d,%b\n' % (number, line))
            self._ready_bytes += len(self._ready[-1])
        else:
            self._fault = line
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def take(self) -> bytes:
        """Remove and return the next piece of completed lines.

        Raises:
            BaseException: the unexpected exception of a line.
        """
        if self._fault is not None:
            raise self._fault
        piece = bytearray()
        while self._ready and len(piece) < PIECE_BYTES:
            piece += self._ready.popleft()
        self._ready_bytes -= len(piece)
        return bytes(piece)

    async def wait(self) -> None:
        """Wait for the next result."""
        self._wake = asyncio.get_running_loop().create_future()
        await self._wake


def _start_line_spans(tracer: Tracer, database: str, lines: list[BatchLine]) -> dict[int, Span]:
    """Start a span for each line that has a sampled traceparent, and return them by line number."""
    return {
        number: tracer.start_request(parent, "batch_read" if line.is_read else "batch_write", database, line.collection)
        for number, line in enumerate(lines)
        if line.traceparent and (parent := tracer.sample(line.traceparent, may_be_root=False))
    }


def _can_write(request: Request, database: str, collection: str) -> bool:
    try:
        grant_filter_of(request, Verb.WRITE, database, collection)
    except AccessDenied:
        return False  # each line then runs alone, and gets this error
    return True


def _on_line_done(finish: Callable[[Any], bytes], put: Callable[[Any], None], future: asyncio.Future[Any]) -> None:
    if future.cancelled():
        put(asyncio.CancelledError())
        return
    error = future.exception()
    if error is None:
        put(finish(future.result()))
    else:
        put(_format_error_line(error) if isinstance(error, RaftdocError) else error)


def _format_error_line(error: RaftdocError) -> bytes:
    problem = describe_error(error)
    members: dict[str, Any] = {"status": problem["status"], "error": problem}
    if error.replayed:
        members["replayed"] = True
    return orjson.dumps(members)[1:]


def _format_document_line(id: DocumentId, document: StoredDocument | None) -> bytes:
    if document is None:
        return _format_error_line(NotFound("document", format_id(id)))
    return b'"status":200,"etag":"\\"%x\\"","document":%b}' % (document.revision, document.body)


def _format_write_line(request: Request, id: DocumentId, outcome: Outcome) -> bytes:
    return _format_put_line(id, outcome, request.report.violations)


def _format_put_line(id: DocumentId, outcome: Outcome, violations: tuple[int, str] | None) -> bytes:
    status = 201 if outcome.created else 200
    line = b'"status":%d,"_id":%b,"etag":"\\"%x\\""' % (status, orjson.dumps(id), outcome.revision)
    more = _optional_result_fields(violations, is_replayed=outcome.replayed)
    return line + (b"," + orjson.dumps(more)[1:] if more else b"}")


def _format_item_line(request: Request, collection: str, item: BulkItem, bulk: BulkResult[StepResult]) -> bytes:
    (result,) = bulk.results
    more = _optional_result_fields(request.report.violations, is_replayed=bulk.replayed)
    return orjson.dumps(result_line(collection, item, result) | more)[1:]


def _optional_result_fields(violations: tuple[int, str] | None, *, is_replayed: bool) -> dict[str, Any]:
    """Return the fields that only some result lines have."""
    members: dict[str, Any] = {"replayed": True} if is_replayed else {}
    if violations is not None:
        members["violation"] = violations[1]
    return members
