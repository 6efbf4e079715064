"""Indexes: POST creates, GET shows the progress of the build, PATCH changes, DELETE drops."""

from __future__ import annotations

from typing import Any, Final

from raftdoc import limits
from raftdoc.api.operation import (
    ALTER,
    COLLECTION_PATH,
    DEFINE,
    DELETE,
    GET,
    PATCH,
    POST,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_body_fields, parse_object
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.names import validate_namespace
from raftdoc.api.protocol.responses import format_location_header, format_replay_headers, json_response
from raftdoc.api.protocol.targets import is_json_segment
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.openapi_schemas import (
    COLLATION,
    COUNT_OR_NULL_SCHEMA,
    COUNT_SCHEMA,
    SEARCH_INDEX_PROGRESS,
    STRING_SCHEMA,
    TIME_MS,
    Parameter,
    Schema,
    array_of,
    object_of,
    optional_object_of,
    ref,
)
from raftdoc.auth.permissions import can_read_all
from raftdoc.database.descriptions import IndexStatus
from raftdoc.document import parse_json
from raftdoc.document.names import parse_index_name
from raftdoc.errors import InvalidName, format_for_message
from raftdoc.query.indexes.definition import build_invalid_index_error
from raftdoc.query.search_indexes.view import SearchIndexProgress

INDEXES_PATH: Final = COLLECTION_PATH + "/indexes"
INDEX_PATH: Final = INDEXES_PATH + "/{index}"
_INDEX_OPTIONS: Final[Schema] = {
    "name": STRING_SCHEMA,
    "fields": {
        "type": "object",
        "additionalProperties": {
            # Code generators need one type per enum.
            "oneOf": [
                {"type": "integer", "enum": [1, -1]},
                {"type": "string", "enum": ["hashed", "text", "search", "2dsphere", "2d", "vector", "filter"]},
            ]
        },
        "minProperties": 1,
        "maxProperties": limits.INDEX_FIELDS_MAX,
        "description": "Paths and their directions. The order matters. `$**` at the end of a path is a wildcard.",
    },
    "unique": {"type": "boolean"},
    "sparse": {"type": "boolean", "description": "Whether documents without any of the fields are left out."},
    "partial": {"type": "object", "description": "The index only has documents that match this filter."},
    "expire_after_s": COUNT_SCHEMA | {"description": "Documents are deleted when the date in the field is this old."},
    "projection": {"type": "object", "description": "The paths that the wildcard `$**` includes, or excludes."},
    "weights": {"type": "object", "description": "In a text index: the weight of each field that does not have 1."},
    "default_language": STRING_SCHEMA
    | {"description": "In a text index: the language of the strings, if it is not english."},
    "language_override": STRING_SCHEMA
    | {"description": "In a text index: the field that names another, if not `language`."},
    "segmented": {
        "type": "boolean",
        "description": "In a text or search index: whether it finds words in scripts without spaces, such as Chinese. "
        "From cluster version 4 on, it is true by default, and cannot be false in a search index.",
    },
    "normalized": {"type": "boolean", "description": "In a search index: whether it has the analysis of version 5."},
    "languages": {"type": "object", "description": "In a search index: the language or analyzer of each field."},
    "autocomplete": {"type": "object", "description": "In a search index: `nGram` or `rightEdgeGram`, by path."},
    "synonyms": {"type": "object", "description": "In a search index: the collection of each synonym mapping."},
    "definition": {"type": "object", "description": "In a search index: the form in which a driver has defined it."},
    "vectors": {"type": "object", "description": "In a vector index: `dimensions` and `similarity` of each vector."},
    "min": {"type": "number", "description": "In a 2d index: the least coordinate, if it is not -180."},
    "max": {"type": "number", "description": "In a 2d index: the greatest coordinate, if it is not 180."},
    "bits": {"type": "integer", "description": "In a 2d index: the least precision. Points are always exact."},
    "hidden": {"type": "boolean", "description": "Whether queries go without the index."},
    "prepare_unique": {"type": "boolean", "description": "Whether it rejects new duplicates, and keeps old ones."},
    "driver_options": {"type": "object", "description": "Options without an effect, as a MongoDB driver gave them."},
    "positional": {"type": "boolean", "description": "Reported only: in `a.0.b`, the number is just a position."},
    "collation": COLLATION,
    "tables": {
        "type": ["string", "null"],
        "description": "With a collation: the version of ICU that made the keys; null: the index is suspended. "
        "A request cannot choose it.",
    },
}
_CHANGEABLE_OPTIONS: Final[Schema] = {
    "fields": _INDEX_OPTIONS["fields"] | {"description": "Only in a vector or search index, which is then built anew."},
    **{name: _INDEX_OPTIONS[name] for name in ("vectors", "languages", "autocomplete", "synonyms", "definition")},
    "segmented": {"enum": [True], "description": "Switches an old search index now, even if nodes are still building."},
    "normalized": {"enum": [True], "description": "Like `segmented`, for the analysis of cluster version 5."},
    "hidden": _INDEX_OPTIONS["hidden"],
    "prepare_unique": _INDEX_OPTIONS["prepare_unique"],
    "expire_after_s": COUNT_OR_NULL_SCHEMA | {"description": "Null: documents do not expire any more."},
    "unique": {"enum": [True], "description": "Builds a unique index, which then takes the place of this one."},
    "suspended": {
        "type": "boolean",
        "description": "With a collation. True removes the entries, so that the nodes can get other tables; false "
        "builds them again.",
    },
}

PARAMETERS: Final[dict[str, Parameter]] = {
    "name_type": (
        "The form of the name in the path: the string itself, or its JSON text. Browsers drop `.` and `..` from paths.",
        {"enum": ["string", "json"], "default": "string"},
    ),
}

SCHEMAS: Final[dict[str, Schema]] = {
    "IndexRequest": object_of(_INDEX_OPTIONS, optional=tuple(name for name in _INDEX_OPTIONS if name != "fields")),
    "Index": object_of(
        {
            **_INDEX_OPTIONS,
            "state": {"enum": ["building", "ready", "failed"]},
            "multikey": array_of(STRING_SCHEMA)
            | {"description": "The fields with an array on their path in any document."},
            "entry_count": COUNT_OR_NULL_SCHEMA | {"description": "Null: the user may not read the whole collection."},
            "created_ms": TIME_MS | {"description": "When it was created, or got its expiry time."},
            "operation": STRING_SCHEMA
            | {"description": "The id for `/v1/operations/{operation}`, which shows the progress of the build."},
            "failure": {"type": ["string", "null"], "description": "Why the build failed, with the documents' ids."},
            "derived": SEARCH_INDEX_PROGRESS
            | {"description": "Of a search index: how far the replicas that answer are with it."},
        },
        optional=(*(name for name in _INDEX_OPTIONS if name not in ("name", "fields", "unique", "sparse")), "derived"),
    ),
    "IndexesRequest": object_of({"indexes": array_of(ref("IndexRequest"))}),
    "IndexChanges": optional_object_of(_CHANGEABLE_OPTIONS),
    "Indexes": object_of({"indexes": array_of(ref("Index"))}),
}


class IndexRoutes(Resource):
    @GET(
        path=INDEXES_PATH,
        summary="List the indexes of a collection, in the order of their creation.",
        needs=Audience.SIGHTED,
        responses=(ResponseSpec(200, "All indexes, including those that are not ready.", "Indexes"),),
    )
    async def list_indexes(self, call: Call) -> Response:
        database, collection = validate_namespace(call.parameters)
        found = await self._database.list_indexes(call.request, database, collection)
        return json_response({"indexes": [_describe_index(call, status) for status in found]})

    @POST(
        path=INDEXES_PATH,
        summary="Create an index. It is built in the background, and used when it is ready.",
        needs=DEFINE,
        preconditions=(b"raftdoc-collection",),
        body=BodyKind.OPTIONS,
        request="IndexRequest",
        responses=(
            ResponseSpec(201, "The index was created.", "Index", headers=("Location",)),
            ResponseSpec(200, "The same index existed already, or has been made unique.", "Index"),
        ),
    )
    async def create_index(self, call: Call) -> Response:
        database, collection = validate_namespace(call.parameters)
        specification = await self._database.segment_text_by_default(
            call.request, database, collection, parse_object(call.body)
        )
        outcome, status = await self._database.create_index(call.request, database, collection, specification)
        fields = format_replay_headers(call, outcome)
        if not outcome.created:
            return json_response(_describe_index(call, status), 200, fields)
        fields += format_location_header(call.path, status.info.definition.name, parameter="name_type")
        return json_response(_describe_index(call, status), 201, fields)

    @POST(
        path=COLLECTION_PATH + "/create-indexes",
        summary="Create several indexes, or none. They become ready together, or all fail.",
        needs=DEFINE,
        body=BodyKind.OPTIONS,
        request="IndexesRequest",
        responses=(
            ResponseSpec(201, "Those that were missing were created.", "Indexes"),
            ResponseSpec(200, "All existed already.", "Indexes"),
        ),
    )
    async def create_indexes(self, call: Call) -> Response:
        database, collection = validate_namespace(call.parameters)
        specifications: Any = parse_body_fields(call).get("indexes")
        if not isinstance(specifications, list) or not all(isinstance(each, dict) for each in specifications):
            raise build_invalid_index_error("indexes must be an array of objects", "/indexes")
        specifications = [
            await self._database.segment_text_by_default(call.request, database, collection, each)
            for each in specifications
        ]
        made = await self._database.create_indexes(call.request, database, collection, specifications)
        described = {"indexes": [_describe_index(call, status) for status in made.indexes]}
        fields = format_replay_headers(call, made.outcome)
        return json_response(described, 201 if made.outcome.created else 200, fields)

    @PATCH(
        path=INDEX_PATH,
        summary="Hide an index, or change its expiry time or its uniqueness.",
        needs=ALTER,
        body=BodyKind.OPTIONS,
        request="IndexChanges",
        query=("name_type",),
        responses=(
            ResponseSpec(200, "Its new state.", "Index"),
            ResponseSpec(202, "The unique index is still being built. Repeat the request immediately.", "Index"),
        ),
    )
    async def change_index(self, call: Call) -> Response:
        (database, collection), name = validate_namespace(call.parameters), _parse_index_name(call)
        changes = parse_object(call.body)
        change = self._database.make_index_unique if changes.get("unique") is True else self._database.change_index
        done = await change(call.request, database, collection, name, changes)
        if isinstance(done, IndexStatus):
            return json_response(_describe_index(call, done), 202)
        return json_response(_describe_index(call, done.status), 200, format_replay_headers(call, done.outcome))

    @GET(
        path=INDEX_PATH,
        query=("name_type",),
        summary="Show an index and the progress of its build.",
        needs=Audience.SIGHTED,
        responses=(ResponseSpec(200, "The index.", "Index"),),
    )
    async def get_index(self, call: Call) -> Response:
        (database, collection), name = validate_namespace(call.parameters), _parse_index_name(call)
        return json_response(
            _describe_index(call, await self._database.get_index(call.request, database, collection, name))
        )

    @DELETE(
        path=INDEX_PATH,
        query=("name_type",),
        summary="Delete an index.",
        needs=DEFINE,
        responses=(ResponseSpec(204, "The index was deleted."),),
    )
    async def delete_index(self, call: Call) -> Response:
        (database, collection), name = validate_namespace(call.parameters), _parse_index_name(call)
        outcome = await self._database.drop_index(call.request, database, collection, name)
        return Response(204, format_replay_headers(call, outcome), b"")


def _parse_index_name(call: Call) -> str:
    """Parse the index name in the last path segment, according to the `name_type` parameter."""
    text = call.parameters[-1]
    name = parse_json(text.encode()) if is_json_segment(call.query, "name_type") else text
    if not isinstance(name, str):
        raise InvalidName(f"the name of an index must be a string, not {format_for_message(name)}")
    return parse_index_name(name)


def _describe_index(call: Call, status: IndexStatus) -> dict[str, Any]:
    """Describe an index, hiding its size from a caller that may not read the whole collection.

    The entry count of a partial index would reveal how many documents match its filter.
    """
    info = status.info
    knows_all = can_read_all(call.request, call.parameters[0], call.parameters[1])
    definition = info.definition
    return {
        **definition.to_specification(),
        "unique": definition.unique,
        "sparse": definition.sparse,
        "state": definition.state,
        "multikey": [path for (path, _), met in zip(definition.fields, definition.multikey_paths, strict=True) if met],
        "entry_count": info.entry_count if knows_all else None,
        "created_ms": info.created_ms,
        "operation": status.operation,
        "failure": info.failure or None,
        **({} if status.derived is None else {"derived": _describe_search_progress(status.derived, knows_all)}),
    }


def _describe_search_progress(progress: SearchIndexProgress, knows_all: bool) -> dict[str, Any]:
    counts = {} if progress.left_out is None else {"left_out": progress.left_out._asdict()}
    return progress.describe() | (counts if knows_all else dict.fromkeys(["lag", "bytes", *counts]))
