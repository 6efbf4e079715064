"""Multi-document reads: lists, queries and pipelines, with results as JSON, NDJSON or Arrow."""

from __future__ import annotations

import hashlib
import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

import orjson

from raftdoc import limits
from raftdoc.api.operation import (
    ARROW,
    COLLECTION_PATH,
    GET,
    JSON,
    NDJSON,
    POST,
    READ,
    READ_WRITE,
    AccessKind,
    BodyKind,
    Operation,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_object
from raftdoc.api.protocol.exchange import (
    JSON_HEADER,
    NDJSON_HEADER,
    Call,
    HandlerResult,
    Reply,
    Response,
    StreamedResponse,
)
from raftdoc.api.protocol.names import validate_collection_name, validate_database_name, validate_namespace
from raftdoc.api.protocol.responses import format_replay_headers
from raftdoc.api.routes.arrow_streams import RESULT_MEDIA_TYPES, ArrowStreams, result_media
from raftdoc.api.routes.dependencies import Resource, RouteDependencies
from raftdoc.api.routes.generated_ids import derive_line_id
from raftdoc.api.routes.ndjson import format_error_line
from raftdoc.api.routes.openapi_schemas import (
    COLLATION,
    COUNT_OR_NULL_SCHEMA,
    COUNT_SCHEMA,
    STRING_SCHEMA,
    Parameter,
    Schema,
    array_of,
    object_of,
    optional_object_of,
    ref,
)
from raftdoc.api.routes.page_cursors import (
    PAGES_AHEAD,
    VIEW_AHEAD_MS_MAX,
    VIEW_ROWS_MAX,
    Continuation,
    decode_continuation,
    estimate_rows_to_sort,
    requested_read_ahead,
)
from raftdoc.api.routes.query_parameters import build_find_body
from raftdoc.api.routes.read_snapshots import PREFERS_SNAPSHOT, read_and_compare
from raftdoc.api.routes.transactions import read_at, read_pending
from raftdoc.auth.permissions import can_read_all
from raftdoc.cluster.diagnostics.redaction import redact
from raftdoc.cluster.diagnostics.scatter import describe_scatter
from raftdoc.cluster.diagnostics.sources import ReadSources
from raftdoc.database.interactive.pending_values import check_pending_values
from raftdoc.database.outputs.spec import OutputStage, split_output_stage
from raftdoc.database.read_set import QueryReadSet, find_read_projection
from raftdoc.database.reads.results import STREAMING_PAGE_SIZE
from raftdoc.database.reads.views import continue_retained_page
from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.document import DocumentId, encode_json
from raftdoc.errors import (
    AccessDenied,
    Fatal,
    InvalidQuery,
    InvalidRequest,
    RaftdocError,
    UnknownOption,
)
from raftdoc.limits import BODY_DEPTH_MAX, NS_PER_MS, NS_PER_US, QUERY_PARSED_AT_ONCE_BYTES_MAX
from raftdoc.locales.collators import collation_tables_version
from raftdoc.query.filters.portable import extract_portable_conditions
from raftdoc.query.plans.inline_cost import can_run_inline, vector_bytes
from raftdoc.query.plans.position_token import decode_position
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.answers import FindResult, ReadStats, ValuesResult
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.paging import NO_LIMIT, PageBookmark, Paging
from raftdoc.query.reads.prepared import PreparedRead, needs_default_collation
from raftdoc.query.reads.requests import AggregateQuery, ReadRequest
from raftdoc.query.reads.selection import Selection
from raftdoc.read_sets.dependencies import derive_read_set, uses_synonyms
from raftdoc.routing.cancellation import Cancellation, report_cancellation
from raftdoc.routing.fast_path import MaybeAwaitable, map_result
from raftdoc.routing.requests import Request
from raftdoc.statemachine.transactions.checks import unchanged_check

JsonObject: TypeAlias = dict[str, Any]
ParsedAggregation: TypeAlias = tuple[ReadRequest[AggregateQuery], OutputStage | None, int | None, str | None]
"""A parsed aggregation: the pipeline without its `$out` or `$merge`, that stage, the page limit and the cursor."""
Q = TypeVar("Q")
T = TypeVar("T")
CURSOR_SCOPE_FIELDS: Final = ("filter", "sort", "projection", "hint")
DRY_RUN_ID: Final = "dry_run_statement"
"""The operation id of the `/dry-run` route. Its search for documents is always treated as a read in a transaction."""
READ_SET_COMMANDS: Final = frozenset({"find", "aggregate"})
AT_DESCRIPTION: Final = "A snapshot of the database, or a time within its history. The response is as of that state."
_PREFERS_READ_SET: Final = re.compile(r"(?:^|,)\s*read-set\s*(?:,|$)", re.IGNORECASE)


def _declare_query_operation(
    id: str, name: str, summary: str, request: str, answer: str, *, streams: bool = False
) -> Operation:
    return POST(
        id=id,
        path=f"{COLLECTION_PATH}/{name}",
        summary=summary,
        access=AccessKind.READ,
        needs=READ,
        body=BodyKind.READ,
        request=request,
        responses=(
            ResponseSpec(200, "The result.", answer, media=RESULT_MEDIA_TYPES if streams else (JSON,), line="PageLine"),
        ),
        errors=(410,),
    )


_STATS_SCHEMA: Final[Schema] = ref("Stats")
_OBJECT_ARRAY_SCHEMA: Final[Schema] = array_of({"type": "object"})
_READ_SET_FIELDS: Final[Schema] = {
    "read_set": array_of(object_of({"collection": STRING_SCHEMA, "filter": {"type": "object"}}))
    | {"description": "With `Prefer: read-set`: the documents on which the result depends."}
}
_READ_PROJECTION_SCHEMA: Final[Schema] = {
    "type": "object",
    "description": "With `Prefer: read-set`: the fields of its own collection on which the result depends, if not all.",
}
_CURSOR_SCHEMA: Final[Schema] = {
    "type": ["string", "null"],
    "description": "The cursor for the next page; null: this is the last page.",
}
_PIPELINE_SCHEMA: Final[Schema] = _OBJECT_ARRAY_SCHEMA | {"description": "Stages, each an object of one member."}
_EXECUTION_FIELDS: Final[Schema] = {
    "collation": COLLATION,
    "hint": {"type": ["string", "null"], "description": "The index to use; `_id_`: read in the order of the ids."},
    "max_time_ms": {"type": ["integer", "null"], "minimum": 1, "maximum": limits.REQUEST_TIMEOUT_MS_MAX},
    "max_docs_examined": {"type": ["integer", "null"], "minimum": 1},
    "require_index": {
        "type": "boolean",
        "default": False,
        "description": "Refuse a query that has a filter if it would read the whole collection.",
    },
}
_TAIL_FIELDS: Final[Schema] = {
    "tail": {
        "type": "boolean",
        "default": False,
        "description": "In a capped collection: the last page has a cursor too, which leads to later inserts.",
    }
}
_PENDING_FIELDS: Final[Schema] = {
    "pending": {
        "type": ["array", "null"],
        "items": ref("TransactionWrite"),
        "description": "Writes of a transaction that is not committed yet. The response is as if they were done.",
    },
    "at": {"type": ["string", "null"], "description": AT_DESCRIPTION},
}
_COMMON_QUERY_FIELDS: Final[Schema] = _EXECUTION_FIELDS | _PENDING_FIELDS
_FILTER_FIELDS: Final[Schema] = {"filter": {"type": ["object", "null"], "description": "The filter for the documents."}}
_EXACT_FILTER_FIELDS: Final[Schema] = {
    "exact_filter": {"type": ["object", "null"], "description": "A further filter, to which no collation applies."}
}
_FIND_FIELDS: Final[Schema] = _FILTER_FIELDS | {
    "sort": {"type": ["object", "null"], "description": "Paths with 1 or -1. The first one is the most significant."},
    "projection": {"type": ["object", "null"], "description": "The part of each document to return."},
    "limit": {
        "type": ["integer", "null"],
        "minimum": 1,
        "maximum": limits.LIST_LIMIT_MAX,
        "default": limits.LIST_LIMIT_DEFAULT,
    },
    "skip": {"type": ["integer", "null"], "minimum": 0, "maximum": limits.SKIP_MAX},
}
_PAGING_FIELDS: Final[Schema] = {
    "limit": {
        "type": ["integer", "null"],
        "minimum": 1,
        "maximum": limits.LIST_LIMIT_MAX,
        "description": "The documents of a page. Without it and a cursor, the response has the whole result.",
    },
    "cursor": {"type": ["string", "null"]},
}


def _result_schema(properties: Schema, optional: Schema | None = None) -> Schema:
    common = {"stats": _STATS_SCHEMA, "read_projection": _READ_PROJECTION_SCHEMA}
    return optional_object_of(properties | (optional or {}) | common, required=(*properties, "stats"))


PARAMETERS: Final[dict[str, Parameter]] = {
    "sort": ("The order: names separated by commas, with `-` for descending ones; or a JSON object.", STRING_SCHEMA),
    "fields": ("The fields of each document: names separated by commas, or a projection as JSON.", STRING_SCHEMA),
    "search": ("Words to find by the text index. Without `sort`, the best matches come first.", STRING_SCHEMA),
    "at": (AT_DESCRIPTION, STRING_SCHEMA),
    "skip": ("The number of documents to skip at the start.", COUNT_SCHEMA | {"maximum": limits.SKIP_MAX}),
}

SCHEMAS: Final[dict[str, Schema]] = {
    "Stats": object_of(
        {
            "docs_examined": COUNT_OR_NULL_SCHEMA | {"description": "Null: the user may read only some documents."},
            "keys_examined": COUNT_OR_NULL_SCHEMA | {"description": "Entries of an index; null: the same."},
            "index": {
                "type": ["string", "null"],
                "description": "The index that was read; null: the documents themselves, or the same.",
            },
            "time_ms": {"type": "number", "minimum": 0},
        }
    ),
    "Page": _result_schema({"documents": _OBJECT_ARRAY_SCHEMA, "cursor": _CURSOR_SCHEMA}, _READ_SET_FIELDS),
    "Violations": _result_schema(
        {
            "violations": array_of(
                object_of(
                    {
                        "_id": {},
                        "pointer": {"type": "string", "description": "The location in the document, a JSON Pointer."},
                        "rule": {"type": "string", "description": "The keyword of the schema, a JSON Pointer."},
                        "detail": {"type": "string"},
                    }
                )
            ),
            "cursor": _CURSOR_SCHEMA,
        }
    ),
    "PageEnd": _result_schema({"count": COUNT_SCHEMA, "cursor": _CURSOR_SCHEMA}, _READ_SET_FIELDS),
    "PageLine": {
        "description": "A document; or the last line. If it is missing, the list is incomplete.",
        "anyOf": [
            {"type": "object"},
            object_of({"$end": ref("PageEnd")}),
            object_of({"$error": ref("ResultProblem")}),
        ],
    },
    "QueryRequest": optional_object_of(
        _FIND_FIELDS
        | _EXACT_FILTER_FIELDS
        | {"cursor": {"type": ["string", "null"]}}
        | _TAIL_FIELDS
        | _COMMON_QUERY_FIELDS
    ),
    "CountRequest": optional_object_of(_FILTER_FIELDS | _COMMON_QUERY_FIELDS),
    "Count": _result_schema({"count": COUNT_SCHEMA}),
    "DistinctRequest": optional_object_of(
        {"field": {"type": "string"}} | _FILTER_FIELDS | _COMMON_QUERY_FIELDS, required=("field",)
    ),
    "Values": _result_schema({"values": {"type": "array", "description": "Each value once, in the total order."}}),
    "AggregateRequest": optional_object_of(
        {"pipeline": _PIPELINE_SCHEMA} | _PAGING_FIELDS | _COMMON_QUERY_FIELDS, required=("pipeline",)
    ),
    "ExplainRequest": optional_object_of(
        _FIND_FIELDS
        | {"pipeline": _PIPELINE_SCHEMA | {"description": "Explain a pipeline instead of a query."}}
        | _COMMON_QUERY_FIELDS
    ),
    "Plans": _result_schema(
        {
            "plan": {
                "type": ["object", "null"],
                "description": "The plan that was run; null: the user may read only some documents.",
            },
            "rejected": _OBJECT_ARRAY_SCHEMA | {"description": "The plans that seemed more expensive."},
            "returned": COUNT_SCHEMA,
        },
        {
            "prepared": {
                "type": ["boolean", "null"],
                "description": "Whether the node has a plan for this shape of query, so that it need not plan it.",
            },
            "advice": {
                "type": ["object", "null"],
                "description": "The index that would help, with the number of documents that would be examined; null: "
                "none would help much.",
            },
            "columns": {
                "type": "object",
                "description": "For a read of many documents: the `stages` that ran on columns, and the `reason` why "
                "the next one did not.",
            },
            "parts": _OBJECT_ARRAY_SCHEMA
            | {"description": "In a sharded database: the plans and the costs of each shard."},
            "scatter": {
                "type": ["object", "null"],
                "description": "If every shard was asked: the `collection`, the number of `shards`, the `field` that "
                "would have avoided that, and `advice`.",
            },
            "merge": {"type": "object", "description": "What the shards send, and what is done with it."},
        },
    ),
    "GetManyRequest": optional_object_of(
        {
            "ids": {"type": "array", "maxItems": limits.GET_MANY_IDS_MAX},
            "projection": _FIND_FIELDS["projection"],
            "max_time_ms": _COMMON_QUERY_FIELDS["max_time_ms"],
            **_PENDING_FIELDS,
        },
        required=("ids",),
    ),
}


class QueryRoutes(Resource):
    """The handlers of the read operations over one collection."""

    def __init__(self, dependencies: RouteDependencies) -> None:
        super().__init__(dependencies)
        self._audit = dependencies.audit
        self._arrow = ArrowStreams(dependencies)

    @GET(
        path=f"{COLLECTION_PATH}/docs",
        summary="List documents in the order of their ids. A filter and a sort are possible.",
        needs=READ,
        query=("filter", "search", "sort", "fields", "limit", "cursor", "skip", "at"),
        responses=(ResponseSpec(200, "One page.", "Page", media=RESULT_MEDIA_TYPES, line="PageLine"),),
    )
    async def list_documents(self, call: Call) -> Reply:
        body = build_find_body(call.query) | {"at": call.query.get("at")}
        return await self._find(call, self.parse_with_pending(requests.parse_find, body))

    @GET(
        path=f"{COLLECTION_PATH}/violations",
        summary="List the documents that break the schema of their collection, in the order of their ids.",
        needs=READ,
        query=("limit", "cursor"),
        responses=(ResponseSpec(200, "One page. An empty page with a cursor is not the last one.", "Violations"),),
    )
    async def list_violations(self, call: Call) -> Reply:
        body, scope = build_find_body(call.query), self._cursor_scope(call, {"hint": "violations"})
        request = requests.parse_violations(body)
        if request.cursor is not None:
            after = decode_position(self._database.cursor_key().decode_cursor(scope, request.cursor))
            request = request._replace(query=request.query._replace(after=after))
        page = await self._run_query(call, request, answers.make_violations_work)
        rest = orjson.dumps(self._trailer_fields(call, self._seal_cursor(scope, page), page.stats))
        return Response(200, JSON_HEADER, b'{"violations":[%b],%b' % (b",".join(page.documents), rest[1:]))

    @_declare_query_operation("query_documents", "query", "Find documents.", "QueryRequest", "Page", streams=True)
    def query(self, call: Call) -> HandlerResult:
        read = partial(requests.parse_find, bytes_max=self._database.page_bytes_max)
        return self._parse_then(call, partial(self.parse_with_pending, read), self._find_with_fast_path)

    def _find_with_fast_path(self, call: Call, request: ReadRequest[FindQuery]) -> HandlerResult:
        limit, prefer = request.query.limit, call.message.header.fields.get(b"prefer", b"")
        reads_ahead = request.query.sort is not None and (requested_read_ahead(prefer, limit) or 0) > limit
        is_first_json_page = request.cursor is None and not reads_ahead and result_media(call) == JSON
        is_first_json_page = is_first_json_page and not _uses_now(request)
        page = self._try_fast_path(call, request, answers.make_find_work) if is_first_json_page else None
        return (
            self._find(call, request)
            if page is None
            else map_result(page, self._build_first_page_response, request, call)
        )

    def _build_first_page_response(self, request: ReadRequest[FindQuery], call: Call, page: FindResult) -> Response:
        is_last = page.after is None and page.rest is None
        return self._build_page_response(
            call, page, None if is_last else self._seal_cursor(self._cursor_scope(call, request.body), page)
        )

    @_declare_query_operation("count_documents", "count", "Count documents.", "CountRequest", "Count")
    def count(self, call: Call) -> HandlerResult:
        return self._parse_then(call, partial(self.parse_with_pending, requests.parse_count), self._count)

    def _count(self, call: Call, request: ReadRequest[Selection]) -> HandlerResult:
        count = self._try_fast_path(call, request, answers.make_count_work)
        return map_result(
            self._run_query(call, request, answers.make_count_work) if count is None else count,
            self._build_values_response,
            call,
        )

    @_declare_query_operation(
        "distinct_values", "distinct", "List the different values at a path.", "DistinctRequest", "Values"
    )
    async def distinct(self, call: Call) -> Reply:
        request = await self._parse_request(call, requests.parse_distinct)
        return self._build_values_response(call, await self._run_query(call, request, answers.make_distinct_work))

    @_declare_query_operation(
        "explain_query",
        "explain",
        "Show the plan of a query or a pipeline, and its cost.",
        "ExplainRequest",
        "Plans",
    )
    async def explain(self, call: Call) -> Reply:
        request = await self._parse_request(call, requests.parse_explain)
        answer = await self._run_query(call, request, answers.make_explain_work)
        disclosure = ReadSources.from_request(call.request, *call.parameters).disclosure(call.request.caller)
        members = answer.members | describe_scatter(call.request.report.scatter, call.parameters[1], request.body)
        return self._build_values_response(call, answer._replace(members=redact(members, disclosure)))

    @POST(
        path=f"{COLLECTION_PATH}/aggregate",
        summary="Run a pipeline of stages. A last stage $out or $merge writes the result to a collection.",
        access=AccessKind.READ,
        needs=READ,
        preconditions=(b"idempotency-key", b"idempotency-scope"),
        body=BodyKind.READ,
        request="AggregateRequest",
        responses=(
            ResponseSpec(
                200, "The result; nothing if it was written.", "Page", media=RESULT_MEDIA_TYPES, line="PageLine"
            ),
        ),
        errors=(410, 422, 507),
    )
    def aggregate_documents(self, call: Call) -> HandlerResult:
        database, collection = validate_namespace(call.parameters)
        # Safety: negotiate the media type first, so that a writing pipeline is rejected before it has written.
        media = result_media(call)
        return self._parse_then(
            call, partial(self._parse_aggregation, database, collection), partial(self._aggregate, media)
        )

    def _aggregate(self, media: str, call: Call, aggregation: ParsedAggregation) -> HandlerResult:
        request, output, limit, _ = aggregation
        is_one_json_result = output is None and limit is None and call.request.idempotency is None and media == JSON
        paging = Paging(NO_LIMIT, self._database.page_bytes_max)
        first = self._try_fast_path(call, request, answers.make_aggregate_work, paging) if is_one_json_result else None
        return (
            self._aggregate_slow_path(media, call, aggregation)
            if first is None
            else map_result(first, self._build_full_json_reply, call)
        )

    async def _aggregate_slow_path(self, media: str, call: Call, aggregation: ParsedAggregation) -> Reply:
        database, collection = validate_namespace(call.parameters)
        request, output, limit, cursor = aggregation
        if output is not None:
            if limit is not None:
                raise InvalidRequest(f"{output.name} has no pages: leave out limit and cursor", pointer="/limit")
            if not output.matches_by_id:
                spec = request.body.get("collation") or await self._database.collations.get_default(
                    call.request, database, collection
                )
                output = replace(output, collation=requests.parse_body_collation({"collation": spec}))
            return await self._run_writing_pipeline(call, request, output)
        if call.request.idempotency is not None:
            raise InvalidRequest("Idempotency-Key can only be used with a pipeline that ends with $out or $merge")
        if limit is not None:
            return await self._serve_pipeline_page(call, request, limit, cursor)
        first = await self._run_query(
            call, request, answers.make_aggregate_work, Paging(NO_LIMIT, self._database.page_bytes_max)
        )
        if media == JSON:
            return self._build_full_json_reply(call, first)
        if first.rest is None:
            return await self._build_documents_reply(call, first)
        if media == ARROW:
            return await self._arrow.stream_pages(
                call, self._iter_stored_pages(call, first), self._trailer_fields(call, None, first.stats)
            )
        return StreamedResponse(200, NDJSON_HEADER, self._stream_stored_ndjson(call, first))

    def _build_full_json_reply(self, call: Call, first: FindResult) -> Reply:
        if first.rest is None:
            return self._build_page_response(call, first, None)
        return StreamedResponse(200, JSON_HEADER, self._stream_stored_json(call, first))

    async def _serve_pipeline_page(
        self, call: Call, request: ReadRequest[AggregateQuery], limit: int, cursor: str | None
    ) -> Reply:
        scope = self._cursor_scope(call, request.body, request.pending, ("pipeline", "hint"))
        paging = Paging(limit, self._database.page_bytes_max)
        if cursor is None:
            page = await self._run_query(call, request, answers.make_aggregate_work, paging)
        else:
            bookmark = self._open_cursor(scope, cursor).bookmark
            assert bookmark is not None, "the scope is that of a pipeline"
            page = await self._database.results.read_page(call.request, bookmark, paging)
        return await self._build_documents_reply(call, page, self._seal_cursor(scope, page))

    async def _stream_stored_ndjson(self, call: Call, first: FindResult) -> AsyncIterator[bytes]:
        """Yield a complete multi-page result as NDJSON, in the same format as `_stream_find_ndjson`."""
        count = 0
        try:
            async with aclosing(self._iter_stored_pages(call, first)) as pages:
                async for documents in pages:
                    count += len(documents)
                    yield b"\n".join(documents) + b"\n"
        except Fatal:
            raise
        except RaftdocError as error:
            yield format_error_line(error)
            return
        yield self._format_trailer(call, count, None, first.stats)

    async def _stream_stored_json(self, call: Call, first: FindResult) -> AsyncIterator[bytes]:
        """Yield a complete multi-page result as one JSON object. If a later page fails, the JSON is truncated."""
        before = b'{"documents":['
        async with aclosing(self._iter_stored_pages(call, first)) as pages:
            async for documents in pages:
                yield before + b",".join(documents)
                before = b","
        yield b"]," + orjson.dumps(self._trailer_fields(call, None, first.stats))[1:]

    async def _iter_stored_pages(self, call: Call, first: FindResult) -> AsyncGenerator[Sequence[bytes], None]:
        """Yield the pages of a stored result. Each page gets the full timeout, however slowly the client reads."""
        results, page, span_ns = self._database.results, first, call.request.deadline_ns - call.started_ns
        try:
            while True:
                call.is_resting = True
                yield page.documents
                call.is_resting = False
                # The caller's privileges may have changed in the meantime.
                call.request = call.request._replace(deadline_ns=self._database.now_ns() + span_ns)
                await self._database.lookups.renew(call)
                if not isinstance(page.rest, PageBookmark):
                    return
                call.request.check_not_cancelled()
                reading = results.read_page(call.request.subrequest(), page.rest, STREAMING_PAGE_SIZE)
                page = await report_cancellation(reading, lambda: call.request.is_cancelled)
        finally:
            results.close(first.rest)

    async def _run_writing_pipeline(
        self, call: Call, request: ReadRequest[AggregateQuery], output: OutputStage
    ) -> Reply:
        """Run a pipeline that ends with `$out` or `$merge`, and write its output."""
        if request.pending is not None:
            raise InvalidRequest(f"{output.name} cannot be used with pending", pointer="/pending")
        if request.at:
            raise InvalidRequest(f"{output.name} cannot be used with at", pointer="/at")
        # Safety: every read accepts this header, but on a write the caller would expect it to protect existing data.
        if b"if-none-match" in call.fields:
            raise UnknownOption(f"the header If-None-Match cannot be used with {output.name}")
        # From here on the call is a write, and diagnostics and the audit log treat it as one.
        call.route = replace(call.route, is_write=True, is_change=True, needs=READ_WRITE)
        call.to = f"{output.database}.{output.collection}"
        call.request = call.request._replace(cancellation=Cancellation())
        if self._audit is not None and self._audit.should_audit(READ_WRITE, is_change=True):
            self._audit.check_writable()
        outputs, bytes_max = self._database.outputs, self._bytes_max
        await outputs.check_allowed(call.request, output)
        stats = ReadStats(0, 0, None)
        if call.request.consistency == "stale":
            # Safety: never read stale data here, because old documents would overwrite acknowledged writes.
            call.request = call.request._replace(consistency="linearizable", max_staleness_ms=None)

        async def run_pipeline(writing: Request) -> FindResult:
            nonlocal stats
            call.request = writing
            answer = await self._run_query(call, request, answers.make_aggregate_work, STREAMING_PAGE_SIZE)
            stats = answer.stats
            # The write continues even if the client disconnects.
            call.channel.cancel_on_disconnect(None)
            return answer

        written = await outputs.find_earlier_result(call.request, output, bytes_max=bytes_max)
        if written is None:
            new_id = partial(self._new_id, call, output)
            written = await outputs.write(call.request, output, run_pipeline, new_id=new_id, bytes_max=bytes_max)
        reply = await self._build_documents_reply(call, FindResult([], None, stats))
        return reply._replace(fields=reply.fields + format_replay_headers(call, written))

    def _new_id(self, call: Call, output: OutputStage, position: int) -> DocumentId:
        """Return the id for a pipeline's output document that has none."""
        key = call.request.idempotency
        if key is None or output.name != "$out":
            return self._ids.next_id()
        # Safety: derive the id from the key. Each attempt writes the whole result, and a retry may start while the
        # first attempt is still writing.
        return derive_line_id(key.key, call.path, position, b"")

    @_declare_query_operation(
        "get_documents", "get-many", "Get documents by their ids.", "GetManyRequest", "Page", streams=True
    )
    async def get_many(self, call: Call) -> Reply:
        request = await self._parse_request(call, requests.parse_get_many)
        return await self._build_documents_reply(call, await self._run_query(call, request, answers.make_get_many_work))

    # Pages ----------------------------------------------------------------------------------------

    async def _find(self, call: Call, request: ReadRequest[FindQuery]) -> Reply:
        media = result_media(call)
        page, cursor = await self.find_page(call, request)
        if media == NDJSON:
            return StreamedResponse(200, NDJSON_HEADER, self._stream_find_ndjson(call, request, page))
        return await self._build_documents_reply(call, page, cursor)

    async def find_page(self, call: Call, request: ReadRequest[FindQuery]) -> tuple[FindResult, str | None]:
        """Return one page of a find, starting at the request's cursor, and the cursor of the next page."""
        scope = self._cursor_scope(call, request.body, request.pending)
        query = requests.with_page_bytes(request.query, self._database.page_bytes_max)
        begin = Continuation() if request.cursor is None else self._open_cursor(scope, request.cursor)
        now_ms = (begin.now_ms or call.request.now_ms or self._database.wall_ms()) if _uses_now(request) else None
        call.request = call.request._replace(now_ms=now_ms)
        page = await self._fetch_page(call, request, query, begin, query.limit)
        return page, self._seal_cursor(scope, page, now_ms)

    async def _fetch_page(
        self, call: Call, request: ReadRequest[Any], query: FindQuery, begin: Continuation, limit: int
    ) -> FindResult:
        if begin.bookmark is not None:
            kept = await self._database.results.try_read_page(
                call.request, begin.bookmark, Paging(limit, query.bytes_max)
            )
            if kept is not None:
                return continue_retained_page(begin.after, kept)
        if begin.after is not None:
            query = requests.resume_query_after(query, begin.after, limit=limit)
        announced = requested_read_ahead(call.message.header.fields.get(b"prefer", b""), limit)
        view_rows = announced or min(PAGES_AHEAD * limit, VIEW_ROWS_MAX)
        left_ms = (call.request.deadline_ns - self._database.now_ns()) // NS_PER_MS
        ahead_ms = None if announced else min(VIEW_AHEAD_MS_MAX, left_ms // 2, (request.max_time_ms or left_ms) // 2)
        request = request._replace(query=query._replace(row_count=view_rows, ahead_ms=ahead_ms))
        find = partial(self._run_query, call, request, answers.make_find_work)
        if query.sort is not None:
            if announced and (announced > limit or begin.after is not None):
                return await find(Paging(limit, query.bytes_max, announced))
            if row_count := estimate_rows_to_sort(limit, begin):
                # Computing later pages may need more memory than the node has, or fail on a document. That must not
                # fail this page.
                with suppress(InvalidQuery):
                    return await find(Paging(limit, query.bytes_max, row_count))
        return await find()

    async def _stream_find_ndjson(
        self, call: Call, request: ReadRequest[FindQuery], page: FindResult
    ) -> AsyncIterator[bytes]:
        """Yield one document per line, page after page up to the limit, and then the trailer.

        If a later page fails, the list ends with `$error` instead of the trailer.
        """
        query = requests.with_page_bytes(request.query, self._database.page_bytes_max)
        now_ms = call.request.now_ms if _uses_now(request) else None
        count = documents_examined = keys_examined = 0
        while True:
            count += len(page.documents)
            documents_examined += page.stats.documents_examined
            keys_examined += page.stats.keys_examined
            call.is_resting = True
            yield b"".join([document + b"\n" for document in page.documents])
            call.is_resting = False
            if page.after is None or count >= query.limit:
                break
            try:
                call.request.check_not_cancelled()
                # The caller's privileges may have changed in the meantime.
                await self._database.lookups.renew(call)
                following = self._fetch_page(call, request, query, Continuation.from_page(page), query.limit - count)
                page = await report_cancellation(following, lambda: call.request.is_cancelled)
            except Fatal:
                raise
            except RaftdocError as error:
                yield format_error_line(error)
                return
        stats = ReadStats(documents_examined, keys_examined, page.stats.index_name)
        cursor = self._seal_cursor(self._cursor_scope(call, request.body, request.pending), page, now_ms)
        yield self._format_trailer(call, count, cursor, stats)

    async def _build_documents_reply(self, call: Call, answer: FindResult, cursor: str | None = None) -> Reply:
        media = result_media(call)
        if media == ARROW:
            return await self._arrow.stream_page(
                call, answer.documents, self._trailer_fields(call, cursor, answer.stats)
            )
        if media == NDJSON:
            return StreamedResponse(200, NDJSON_HEADER, self._stream_page_ndjson(call, answer, cursor))
        return self._build_page_response(call, answer, cursor)

    async def _stream_page_ndjson(self, call: Call, answer: FindResult, cursor: str | None) -> AsyncIterator[bytes]:
        yield b"".join([document + b"\n" for document in answer.documents])
        yield self._format_trailer(call, len(answer.documents), cursor, answer.stats)

    # Responses ------------------------------------------------------------------------------------

    def _build_page_response(self, call: Call, page: FindResult, cursor: str | None) -> Response:
        documents = b",".join(page.documents)
        rest = orjson.dumps(self._trailer_fields(call, cursor, page.stats))
        return Response(200, JSON_HEADER, b'{"documents":[%b],%b' % (documents, rest[1:]))

    def _build_values_response(self, call: Call, answer: ValuesResult) -> Response:
        return Response(200, JSON_HEADER, orjson.dumps({**answer.members, **self._result_metadata(call, answer.stats)}))

    def _format_trailer(self, call: Call, count: int, cursor: str | None, stats: ReadStats) -> bytes:
        return orjson.dumps({"$end": {"count": count, **self._trailer_fields(call, cursor, stats)}}) + b"\n"

    def _trailer_fields(self, call: Call, cursor: str | None, stats: ReadStats) -> JsonObject:
        return {"cursor": cursor, **self._result_metadata(call, stats)}

    def _result_metadata(self, call: Call, stats: ReadStats) -> JsonObject:
        """Return the fields that follow a result: its stats and, if requested, its read set."""
        documents, keys, index = stats if _can_see_stats(call) else (None, None, None)
        time_ms = (self._database.now_ns() - call.started_ns) // NS_PER_US / (NS_PER_MS // NS_PER_US)
        costs = {"docs_examined": documents, "keys_examined": keys, "index": index, "time_ms": time_ms}
        return {"stats": costs, **format_read_set(call)}

    def _try_fast_path(
        self,
        call: Call,
        request: ReadRequest[Q],
        work: Callable[[Q], answers.ReadWork[answers.ResultT]],
        paging: Paging | None = None,
    ) -> MaybeAwaitable[answers.ResultT] | None:
        """Start a query without a task.

        Return None if the fast path does not apply, and the caller must use `_run_query`.
        """
        if _is_transaction_read(call) or request.at or request.body.get("max_docs_examined") is not None:
            return None
        asked = PreparedRead.from_request(request, work, paging)
        database, collection = validate_namespace(call.parameters)
        return self._database.query_fast_path(call.request, database, collection, asked, request.max_time_ms)

    def _run_query(
        self,
        call: Call,
        request: ReadRequest[Q],
        work: Callable[[Q], answers.ReadWork[answers.ResultT]],
        paging: Paging | None = None,
    ) -> Awaitable[answers.ResultT]:
        database, collection = call.parameters
        if request.body.get("max_docs_examined") is not None and not _can_see_stats(call):
            detail = f"you may read some documents of {collection} only, and max_docs_examined would tell of the others"
            raise AccessDenied(detail)
        if request.at and not isinstance(request.at, int):
            call.request = call.request._replace(at=request.at)
        is_of_transaction = _is_transaction_read(call)
        is_first = request.cursor is None and call.read_set is None
        preference = PREFERS_SNAPSHOT.search(call.message.header.fields.get(b"prefer", b""))
        # Under snapshot isolation, a read needs no read set.
        is_checked = is_of_transaction and (preference is not None or not request.at)
        tells_read_set = is_checked and is_first and request.kind in READ_SET_COMMANDS
        if is_of_transaction and is_first:
            call.read_projection = find_read_projection(request)
        # Safety: in a transaction, do not expand views or apply default collations. The client could not tell which of
        # its pending writes underlie a view, or match under a collation.
        query = partial(
            self._database.run_as_given if is_of_transaction else self._database.run_query,
            database=validate_database_name(database),
            collection=validate_collection_name(collection),
            work=PreparedRead.from_request(request, work, paging),
            max_time_ms=request.max_time_ms,
        )
        run = partial(self._run_with_read_set, call, request, query) if tells_read_set else query
        if request.pending is not None and request.cursor is None:
            run = partial(self._run_after_value_check, database, request.pending, run)
        if isinstance(request.at, int):
            return self._run_at_time(call, request.at, run)
        # Safety: a default collation could match more documents than the filter that is compared.
        is_comparable = is_of_transaction or not needs_default_collation(request.kind, request.body)
        if preference is None or request.at or not is_comparable:
            return run(call.request)
        return self._run_and_compare(call, request, run, preference[1])

    async def _run_at_time(self, call: Call, time: int, run: Callable[[Request], Awaitable[T]]) -> T:
        at = await self._database.history.resolve_time(call.request, call.parameters[0], time)
        return await run(call.request._replace(at=at))

    async def _run_after_value_check(
        self, database: str, pending: bytes, run: Callable[[Request], Awaitable[T]], reading: Request
    ) -> T:
        await check_pending_values(self._database, reading, database, pending)
        return await run(reading)

    async def _run_and_compare(
        self, call: Call, request: ReadRequest[Any], run: Callable[[Request], Awaitable[T]], snapshot: bytes | None
    ) -> T:
        def checks_of(_: object) -> list[TransactionCheck] | None:
            # Use the wide read set, because it must also cover the pages that the client has not read yet.
            if not can_run_inline(request.body) or uses_synonyms(request.body.get("pipeline")):
                return None
            return [
                TransactionCheck(name, None, unchanged_check(extract_portable_conditions(filter), ()))
                for name, filter in derive_read_set(call.parameters[1], request.body)
            ]

        await self._database.transaction_snapshots.enable_change_log(call.request, call.parameters[0])
        return await read_and_compare(self._database, call, snapshot, run, checks_of, can_read_snapshot=True)

    async def _run_with_read_set(
        self, call: Call, request: ReadRequest[Any], run: Callable[[Request], Awaitable[T]], reading: Request
    ) -> T:
        database, collection = validate_namespace(call.parameters)
        read_set = QueryReadSet(self._database, reading, database, collection, request)
        answer = await run(read_set.request)
        call.read_set = await read_set.compute(answer, request.query.limit if request.kind == "find" else None)
        return answer

    def _parse_request(self, call: Call, read: Callable[[JsonObject], ReadRequest[Q]]) -> Awaitable[ReadRequest[Q]]:
        parse, deadline_ns = partial(_read_body, partial(self.parse_with_pending, read)), call.request.deadline_ns
        return self._parser.parse(parse, call.body, deadline_ns, at_once_bytes=_inline_parse_bytes_max(call.body))

    def _parse_then(
        self, call: Call, read: Callable[[JsonObject], T], act: Callable[[Call, T], HandlerResult]
    ) -> HandlerResult:
        return self._parser.parse_then(call, partial(_read_body, read), act, _inline_parse_bytes_max(call.body))

    def parse_with_pending(self, read: Callable[[JsonObject], ReadRequest[Q]], body: JsonObject) -> ReadRequest[Q]:
        pending = body.pop("pending", None)
        at = body.pop("at", None)
        request = read(body)
        if at is not None:
            request = request._replace(at=read_at(at))
        if pending is None:
            return request
        if isinstance(request.at, int):
            raise InvalidRequest("pending needs a snapshot as its at, not a time", pointer="/at")
        return request._replace(pending=read_pending(pending, bytes_max=self._bytes_max, level=self._database.level))

    def _parse_aggregation(self, database: str, collection: str, body: JsonObject) -> ParsedAggregation:
        body, limit, cursor = requests.split_paging_fields(body)
        pipeline, output = split_output_stage(body.get("pipeline"), database, collection)
        given = body if output is None else {**body, "pipeline": pipeline}
        return self.parse_with_pending(requests.parse_aggregate, given), output, limit, cursor

    def _seal_cursor(self, scope: tuple[str, ...], page: FindResult, now_ms: int | None = None) -> str | None:
        content = Continuation.from_page(page, now_ms).encode()
        return None if content is None else self._database.cursor_key().encode_cursor(scope, content)

    def _open_cursor(self, scope: tuple[str, ...], cursor: str) -> Continuation:
        return decode_continuation(self._database.cursor_key().decode_cursor(scope, cursor))

    @staticmethod
    def _cursor_scope(
        call: Call, body: JsonObject, pending: bytes | None = None, names: tuple[str, ...] = CURSOR_SCOPE_FIELDS
    ) -> tuple[str, ...]:
        """Return a cursor's scope: the collection, and a hash of the fields that define the query."""
        database, collection = call.parameters
        deciding = [body.get(name) for name in names]
        if body.get("collation") is not None or body.get("exact_filter") is not None:
            # A position contains collation keys, which another version of the collation tables would misinterpret.
            deciding += [body.get("collation"), body.get("exact_filter"), collation_tables_version()]
        asked = encode_json(deciding)
        digest = hashlib.sha256(asked + (pending or b""))
        return validate_database_name(database), validate_collection_name(collection), digest.hexdigest()


def format_read_set(call: Call) -> JsonObject:
    """Return the response fields that describe the query's read set, if the client requested it."""
    about: JsonObject = {}
    if call.read_set is not None:
        about["read_set"] = [{"collection": name, "filter": filter} for name, filter in call.read_set]
    if call.read_projection is not None:
        about["read_projection"] = call.read_projection
    return about


def _uses_now(request: ReadRequest[FindQuery]) -> bool:
    query = request.query
    return (query.filter.uses_expressions or query.projection is not None) and b'"$$NOW' in encode_json(request.body)


def _read_body(read: Callable[[JsonObject], T], body: bytes) -> T:
    return read(parse_object(body, depth_max=BODY_DEPTH_MAX))


def _inline_parse_bytes_max(body: bytes) -> int:
    """Return the size up to which a query is parsed on the event loop. Vectors are cheap, and do not count."""
    return QUERY_PARSED_AT_ONCE_BYTES_MAX + (vector_bytes(body) if len(body) > QUERY_PARSED_AT_ONCE_BYTES_MAX else 0)


def _is_transaction_read(call: Call) -> bool:
    return call.route.id == DRY_RUN_ID or _PREFERS_READ_SET.search(call.header(b"prefer")) is not None


def _can_see_stats(call: Call) -> bool:
    """Return whether the caller may see the stats of a query.

    The number of index entries read for a value reveals whether a hidden document has that value.
    """
    database, collection = call.parameters
    return can_read_all(call.request, database, collection)
