"""POST to the documents of a collection: one document as JSON, or many as NDJSON."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import starmap
from typing import Any, Final

from raftdoc.api.operation import (
    DOCUMENTS_PATH,
    JSON,
    NDJSON,
    POST,
    WRITE,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import check_length, is_body_buffered, read_whole_body, take_buffered_body
from raftdoc.api.protocol.errors import problem_type_urn, status_of_code, title_of_code
from raftdoc.api.protocol.exchange import NDJSON_HEADER, Call, HandlerResult, Reply, Response, StreamedResponse
from raftdoc.api.protocol.idempotency import attach_idempotency_key
from raftdoc.api.protocol.names import validate_namespace
from raftdoc.api.protocol.preconditions import format_etag
from raftdoc.api.protocol.request_fields import accepted_media, idempotency_key, media_type
from raftdoc.api.protocol.responses import format_replay_headers
from raftdoc.api.protocol.targets import read_flag
from raftdoc.api.routes.dependencies import Resource, RouteDependencies
from raftdoc.api.routes.documents import build_created_response
from raftdoc.api.routes.ndjson import (
    IdAssigner,
    IdentifiedDocument,
    LineIdAssigner,
    LineReader,
    NdjsonParser,
    TimeSlicer,
    make_id_assigner,
    receive_lines,
    stream_lines,
)
from raftdoc.api.routes.openapi_schemas import ENTITY_TAG_SCHEMA, Schema, object_of, ref
from raftdoc.document import DocumentId, parse_document
from raftdoc.document.document import input_slack_bytes
from raftdoc.errors import (
    ERROR_CLASSES_BY_CODE,
    RaftdocError,
)
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.fast_path import map_result, maybe_await
from raftdoc.routing.outcomes import earliest_time_ms
from raftdoc.statemachine.idempotency.records import can_be_reused
from raftdoc.statemachine.outcome import OK, Outcome

SCHEMAS: Final[dict[str, Schema]] = {
    "ResultsLine": object_of(
        {"_id": ref("Id"), "status": {"type": "integer"}, "etag": ENTITY_TAG_SCHEMA, "error": ref("ResultProblem")},
        optional=("etag", "error"),
        description="The result for the document on the same line of the request, not counting empty lines.",
    ),
}


class InsertRoutes(Resource):
    def __init__(self, dependencies: RouteDependencies) -> None:
        super().__init__(dependencies)
        self._parse = partial(parse_document, bytes_max=dependencies.settings.document_bytes_max)

    @POST(
        path=DOCUMENTS_PATH,
        summary="Create one document (JSON) or many (NDJSON). A document without `_id` gets one.",
        needs=WRITE,
        query=("atomic",),
        preconditions=(b"raftdoc-collection",),
        body=BodyKind.DOCUMENTS,
        responses=(
            ResponseSpec(201, "The one document was created.", "Written", headers=("Location", "ETag")),
            ResponseSpec(200, "All documents were created. There is one line per document.", "ResultsLine", (NDJSON,)),
            ResponseSpec(
                207, "Some documents were not created. There is one line per document.", "ResultsLine", (NDJSON,)
            ),
        ),
    )
    def create_documents(self, call: Call) -> HandlerResult:
        is_atomic = read_flag(call.query, "atomic", default=False)
        if media_type(call.fields, (JSON, NDJSON)) == NDJSON:
            return self._create_many(call, is_atomic=is_atomic)
        accepted_media(call.fields, (JSON,))
        limit = self._settings.document_bytes_max
        room = input_slack_bytes(limit)
        if is_body_buffered(call):
            call.body = take_buffered_body(call, limit, room)
            attach_idempotency_key(call, self._settings.idempotency_retention_ms)
            return self._parser.parse_then(call, self._build_body_parser(call), self._create)
        check_length(call, limit, room)
        return self._receive_one(call, limit, room)

    async def _receive_one(self, call: Call, limit: int, room: int) -> Reply:
        call.body = await read_whole_body(call, limit, self._now_ns, room)
        attach_idempotency_key(call, self._settings.idempotency_retention_ms)
        item = await self._parser.parse(self._build_body_parser(call), call.body, call.request.deadline_ns)
        return await maybe_await(self._create(call, item))

    def _build_body_parser(self, call: Call) -> Callable[[bytes], tuple[DocumentId, bytes, bool]]:
        """Return a function that parses a request body into (id, document, may_vary_id).

        `may_vary_id` lets the database alter a generated id so that it hashes to the shard that stores the document.
        """
        key = idempotency_key(call.fields)
        identify = make_id_assigner(key, call.path, self._ids)

        def parse(body: bytes) -> tuple[DocumentId, bytes, bool]:
            parsed = self._parse(body)
            # The last item is `may_vary_id`. It is False if the idempotency key is of a kind that can be reused after
            # it expires, because a request that is repeated with such a key must get the same generated id again.
            return *identify(parsed, 0), parsed.id is None and (key is None or not can_be_reused(key))

        return parse

    def _create(self, call: Call, item: tuple[DocumentId, bytes, bool]) -> HandlerResult:
        id_, document, may_vary_id = item
        database, collection = validate_namespace(call.parameters)
        outcome = self._database.create_document(call.request, database, collection, id_, document, may_vary_id)

        def finish(call: Call, outcome: Outcome) -> Response:
            fields = format_replay_headers(call, outcome)
            return build_created_response(call, outcome.data or id_, outcome.revision, fields)

        return map_result(outcome, finish, call)

    def _build_line_parser(self, identify: IdAssigner) -> LineReader[IdentifiedDocument]:
        """Return a function that parses a line into a document with an id."""

        def read(line: bytes, position: int) -> tuple[IdentifiedDocument, int]:
            parsed = self._parse(line)
            return identify(parsed, position), len(parsed.normal)

        return read

    async def _create_many(self, call: Call, *, is_atomic: bool) -> Reply:
        accepted_media(call.fields, (NDJSON,))
        settings = self._settings
        identify = LineIdAssigner(call, self._ids)
        lines = NdjsonParser(
            settings, self._build_line_parser(identify), self._parser, call.request.deadline_ns, is_atomic=is_atomic
        )
        call.request = call.request._replace(cancellation=None if is_atomic else Cancellation())
        items = await receive_lines(call, lines, identify, settings, self._now_ns)
        database, collection = validate_namespace(call.parameters)
        outcomes = await self._database.create_documents(call.request, database, collection, items, atomic=is_atomic)
        assert len(outcomes) == len(items), (len(outcomes), len(items))
        whole = await _combine_outcomes(outcomes)
        fields = format_replay_headers(call, whole)
        results = starmap(_result_line, zip(items, outcomes, strict=True))
        return StreamedResponse(200 if whole.is_ok else 207, NDJSON_HEADER + fields, stream_lines(results))


async def _combine_outcomes(outcomes: Sequence[Outcome]) -> Outcome:
    """Combine outcomes into one, which is ok or replayed only if all are, and has their earliest time."""
    slices = TimeSlicer()
    code, replayed, time_ms = OK, True, 0
    for outcome in outcomes:
        if outcome.code != OK:
            code = outcome.code
        replayed = replayed and outcome.replayed
        time_ms = earliest_time_ms(time_ms, outcome.time_ms)
        if slices.is_expired():
            await slices.start_next_slice()
    return Outcome(code, replayed=replayed, time_ms=time_ms)


def _result_line(item: IdentifiedDocument, outcome: Outcome) -> dict[str, Any]:
    if outcome.is_ok:
        return {"_id": item[0], "status": 201, "etag": format_etag(outcome.revision).decode()}
    return {"_id": item[0], "status": status_of_code(outcome.code), "error": _describe_item_error(outcome)}


def _describe_item_error(outcome: Outcome) -> dict[str, Any]:
    """Return the problem details for one document of a bulk, without the fields common to the whole response."""
    cls = ERROR_CLASSES_BY_CODE.get(outcome.code, RaftdocError)
    return {
        "type": problem_type_urn(outcome.code),
        "title": title_of_code(outcome.code),
        "status": status_of_code(outcome.code),
        "code": outcome.code,
        "retryable": cls.retryable,
        "outcome": "unknown" if outcome.code in UNKNOWN_OUTCOME_CODES else "not_applied",
    } | (outcome.data or {})


UNKNOWN_OUTCOME_CODES: Final = frozenset({"outcome_unknown", "key_expired"})
