"""POST to a collection's `/bulk`: inserts, replacements, updates and deletes by id, one per line."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from raftdoc.api.operation import (
    COLLECTION_PATH,
    NDJSON,
    POST,
    WRITE,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.errors import describe_error
from raftdoc.api.protocol.exchange import NDJSON_HEADER, Call, Reply, StreamedResponse
from raftdoc.api.protocol.names import validate_namespace
from raftdoc.api.protocol.preconditions import format_etag
from raftdoc.api.protocol.request_fields import accepted_media, media_type
from raftdoc.api.protocol.responses import format_replay_headers
from raftdoc.api.protocol.targets import read_flag
from raftdoc.api.routes.bulk_lines import parse_bulk_line
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.ndjson import LineIdAssigner, NdjsonParser, receive_lines, stream_lines
from raftdoc.api.routes.openapi_schemas import (
    ARRAY_FILTERS,
    ETAG,
    FLAG_SCHEMA,
    ID,
    RESULT_PROBLEM,
    UPDATE_VALUE,
    UPSERT,
    WRITE_FILTER,
    WRITE_LINES,
    Parameter,
    Schema,
    optional_object_of,
)
from raftdoc.database.statements.items import BulkItem
from raftdoc.document import format_id
from raftdoc.errors import InvalidRequest
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.outcomes import error_from_code
from raftdoc.statemachine.documents.update_steps import BulkMode, StepFlag, StepKind, StepResult

PARAMETERS: Final[dict[str, Parameter]] = {
    "ordered": (
        "Whether the lines of a bulk are done one after another, up to the first failure.",
        {"enum": ["true", "false"], "default": "true"},
    ),
    "past_missing": (
        "Whether an ordered bulk continues after a line whose document does not exist.",
        {"enum": ["true", "false"], "default": "false"},
    ),
}

SCHEMAS: Final[dict[str, Schema]] = {
    # These three schemas are named, because openapi-python-client drops an inline union member that has nested objects.
    "ReplaceOne": optional_object_of(
        {
            "_id": ID,
            "document": {"type": "object"},
            "upsert": UPSERT,
            "as_update": FLAG_SCHEMA | {"description": "Report the write to feeds as an update."},
            "if_match": ETAG,
        },
        required=("_id", "document"),
    ),
    "UpdateOne": optional_object_of(
        {
            "_id": ID,
            "update": UPDATE_VALUE,
            "array_filters": ARRAY_FILTERS,
            "filter": WRITE_FILTER,
            "upsert": UPSERT,
            "if_match": ETAG,
        },
        required=("_id", "update"),
    ),
    "DeleteOne": optional_object_of({"_id": ID, "filter": WRITE_FILTER, "if_match": ETAG}, required=("_id",)),
    "BulkLine": {"oneOf": list(WRITE_LINES)},
    "BulkResultsLine": optional_object_of(
        {
            "_id": ID,
            "status": {"type": "integer"},
            "etag": ETAG,
            "modified": {"type": "boolean"},
            "error": RESULT_PROBLEM,
        },
        required=("_id", "status"),
        description="The result of the line at the same position. An ordered bulk ends with the first failure.",
    ),
}


class BulkWriteRoutes(Resource):
    @POST(
        path=COLLECTION_PATH + "/bulk",
        summary="Insert, replace, update and delete documents by id, one per line.",
        needs=WRITE,
        query=("ordered", "atomic", "past_missing"),
        preconditions=(b"raftdoc-collection",),
        body=BodyKind.LINES,
        request="BulkLine",
        responses=(
            ResponseSpec(200, "All lines were done. There is one result line for each.", "BulkResultsLine", (NDJSON,)),
            ResponseSpec(
                207,
                "Some lines were not done. There is one result line for each line that was tried.",
                "BulkResultsLine",
                (NDJSON,),
            ),
        ),
    )
    async def write_bulk(self, call: Call) -> Reply:
        mode = _parse_bulk_mode(call)
        media_type(call.fields, (NDJSON,))
        accepted_media(call.fields, (NDJSON,))
        identify = LineIdAssigner(call, self._ids)
        call.request = call.request._replace(cancellation=None if mode == BulkMode.ATOMIC else Cancellation())
        items = await self._receive_items(call, mode, identify)
        database, collection = validate_namespace(call.parameters)
        bytes_max = self._settings.document_bytes_max
        bulk = await self._database.write_bulk(
            call.request, database, collection, items, mode=mode, bytes_max=bytes_max
        )
        fields = format_replay_headers(call, bulk)
        is_done = bulk.is_ok and len(bulk.results) == len(items)
        # Only the items that were tried have a result.
        lines = map(partial(result_line, collection), items, bulk.results)
        return StreamedResponse(200 if is_done else 207, NDJSON_HEADER + fields, stream_lines(lines))

    async def _receive_items(self, call: Call, mode: BulkMode, identify: LineIdAssigner) -> list[BulkItem]:
        """Read and parse all lines. Nothing is written until the last line is known to be valid."""
        settings = self._settings
        parse = partial(
            parse_bulk_line, identify=identify, bytes_max=settings.document_bytes_max, level=self._database.level
        )

        def read(line: bytes, position: int) -> tuple[BulkItem, int]:
            item = parse(line, position)
            return item, item.byte_count

        lines = NdjsonParser(settings, read, self._parser, call.request.deadline_ns, is_atomic=mode == BulkMode.ATOMIC)
        return await receive_lines(call, lines, identify, settings, self._now_ns)


def _parse_bulk_mode(call: Call) -> BulkMode:
    is_atomic = read_flag(call.query, "atomic", default=False)
    is_ordered = read_flag(call.query, "ordered", default=True)
    if read_flag(call.query, "past_missing", default=False):
        if is_atomic or not is_ordered:
            raise InvalidRequest("past_missing is for an ordered bulk that is not atomic")
        return BulkMode.ORDERED_PAST_MISSING
    if is_atomic:
        return BulkMode.ATOMIC
    return BulkMode.ORDERED if is_ordered else BulkMode.UNORDERED


def result_line(collection: str, item: BulkItem, result: StepResult) -> dict[str, Any]:
    """Return the result line of one item."""
    if result.code != "ok":
        error = error_from_code(result.code, {"collection": collection, "document": format_id(item.id)}, result.reason)
        problem = describe_error(error)
        return {"_id": item.id, "status": problem["status"], "error": problem}
    if item.step[0] == StepKind.DELETE:
        return {"_id": item.id, "status": 200, "modified": True}
    is_created = bool(result.flags & StepFlag.CREATED)
    return {
        "_id": item.id,
        "status": 201 if is_created else 200,
        "etag": format_etag(result.revision).decode(),
        "modified": bool(result.flags),
    }
