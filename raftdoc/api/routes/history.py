"""The route that returns the history of one document."""

from __future__ import annotations

from typing import Final

import msgpack
import orjson

from raftdoc.access.grants import Verb
from raftdoc.api.operation import COLLECTION_PATH, GET, READ, ResponseSpec
from raftdoc.api.protocol.exchange import JSON_HEADER, Call, Response
from raftdoc.api.protocol.names import validate_namespace
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.documents import parse_path_document_id
from raftdoc.api.routes.openapi_schemas import (
    ENTITY_TAG_SCHEMA,
    STRING_SCHEMA,
    TIME_MS,
    Schema,
    array_of,
    object_of,
    optional_object_of,
    ref,
)
from raftdoc.api.routes.query_parameters import build_find_body
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.database.changes.versions import VersionQuery
from raftdoc.document import encode_json, id_key
from raftdoc.errors import UpgradeUnfinished
from raftdoc.levels import Feature
from raftdoc.limits import LIST_LIMIT_DEFAULT
from raftdoc.statemachine.documents.guards import check_size_with_grants

SCHEMAS: Final[dict[str, Schema]] = {
    "DocumentHistory": object_of(
        {"versions": array_of(ref("DocumentVersion")), "cursor": {"type": ["string", "null"]}}
    ),
    "DocumentVersion": optional_object_of(
        {
            "op": {"enum": ["insert", "update", "replace", "delete", "enter", "leave"]},
            "time_ms": TIME_MS,
            "user": STRING_SCHEMA,
            "label": STRING_SCHEMA,
            "expired": {"const": True, "description": "An index has deleted the document because it had expired."},
            "write": ref("WriteIdentity"),
            "etag": ENTITY_TAG_SCHEMA,
            "document": {"type": "object", "description": "The document after the change."},
            "previous": {"type": "object", "description": "After `delete` or `leave`: the document before it."},
            "difference": array_of(ref("FieldDifference")),
        },
        required=("op", "time_ms"),
    ),
    "WriteIdentity": object_of({"id": STRING_SCHEMA, "time_ms": TIME_MS, "atomic": {"type": "boolean"}})
    | {"description": "With history: the same for all changes of an atomic write, and otherwise unique."},
    "FieldDifference": optional_object_of({"path": array_of(STRING_SCHEMA), "old": {}, "new": {}}, required=("path",)),
}


class HistoryRoutes(Resource):
    @GET(
        path=COLLECTION_PATH + "/history/{id}",
        summary="List the versions of a document, newest first.",
        needs=READ,
        query=("id_type", "limit", "cursor"),
        responses=(ResponseSpec(200, "One page. An empty page with a cursor is not the last one.", "DocumentHistory"),),
        errors=(409,),
    )
    async def list_versions(self, call: Call) -> Response:
        (database, collection), key = validate_namespace(call.parameters[:2]), id_key(parse_path_document_id(call))
        if self._database.level < Feature.HISTORY:
            raise UpgradeUnfinished(Feature.HISTORY, self._database.level)
        asked, row_filter = build_find_body(call.query), grant_filter_of(call.request, Verb.READ, database, collection)
        check_size_with_grants(row_filter)
        query = VersionQuery(collection, key, encode_json(row_filter), asked.get("limit", LIST_LIMIT_DEFAULT))
        cursors, scope = self._database.cursor_key(), ("$history", database, collection, key.hex())
        before = dict(msgpack.unpackb(cursors.decode_cursor(scope, asked["cursor"]))) if "cursor" in asked else {}
        page = await self._database.components.versions.read_page(call.request, database, query, before)
        cursor = None if page.before is None else cursors.encode_cursor(scope, msgpack.packb([*page.before.items()]))
        body = b'{"versions":[%b],"cursor":%b}' % (b",".join(page.versions), orjson.dumps(cursor))
        return Response(200, JSON_HEADER, body)
