"""Collections: create, show, change, rename and delete."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.api.operation import (
    ALTER,
    COLLECTION_PATH,
    COLLECTIONS_PATH,
    DEFINE,
    DELETE,
    GET,
    PATCH,
    POST,
    PUT,
    SCHEMA,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import get_flag, parse_body_fields, parse_object
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.names import validate_collection_name, validate_database_name, validate_namespace
from raftdoc.api.protocol.responses import format_replay_headers, json_response
from raftdoc.api.routes.databases import parse_new_name, put_response
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.openapi_schemas import COUNT_SCHEMA, STRING_SCHEMA, TIME_MS, Schema, array_of, object_of, ref
from raftdoc.auth.permissions import can_read_all
from raftdoc.document import check_id, id_key
from raftdoc.errors import Conflict, InvalidRequest, invalid_field_error
from raftdoc.statemachine.capped.order import SEQUENCE_NUMBER_MAX, SET_ORDER_DOCUMENTS_MAX
from raftdoc.statemachine.outcome import CollectionInfo

_COLLECTION_OPTIONS: Final[Schema] = {
    "schema": {
        "type": ["object", "boolean", "null"],
        "description": "The JSON Schema for every document; null removes it.",
    },
    "on_violation": {
        "enum": ["refuse", "warn"],
        "description": "What happens to a document that breaks it: refuse, or write and report in Raftdoc-Violation.",
    },
    "validator": {"type": ["object", "null"], "description": "A filter that every document has to match."},
    "validation": {
        "enum": ["strict", "moderate", "off", None],
        "description": "moderate: a stored document that breaks the schema or the validator may be changed in any way.",
    },
    "shard_key": STRING_SCHEMA
    | {"description": "A field or a dotted path. Documents with equal values share a shard."},
    "awaits_split": {"type": "boolean", "description": "Reported only: the next split applies the placement."},
    "placed_as": {"type": "object", "description": "Reported only: the placement until then, unless it is by id."},
    "placed_before": {"type": "object", "description": "Reported only: the placement before that split."},
    "placed_by_split": {"type": "integer", "description": "Reported only: the split that applied the placement."},
    "insertion_order": {"type": "boolean", "description": "Queries without a sort return the oldest document first."},
    "cap_bytes": {"type": "integer", "minimum": 1, "description": "A capped collection: the size of its documents."},
    "cap_documents": {"type": ["integer", "null"], "minimum": 1, "description": "A capped collection: their number."},
    "view_on": STRING_SCHEMA | {"description": "A view: the collection or the view that it reads."},
    "pipeline": {"type": ["array", "null"], "items": {"type": "object"}, "description": "A view: its stages."},
    "time_series": {"type": "object", "description": "`time_field`, `meta_field`, `granularity`, `bucket_s`."},
    "sorted_meta": {"type": "boolean", "description": "A time series stores its meta field's fields sorted by name."},
    "clustered": {"type": "object", "description": "A collection whose documents can expire by a date in `_id`."},
    "expire_after_s": {"type": ["integer", "null"], "minimum": 0, "description": "For a time series, or `clustered`."},
    "collation": {"type": "object", "description": "The collation of queries and indexes that name none."},
    "annotations": {"type": ["object", "null"], "description": "It is kept and shown, and has no effect."},
}

SCHEMAS: Final[dict[str, Schema]] = {
    "Collection": object_of(
        {
            "name": STRING_SCHEMA,
            "created_ms": TIME_MS,
            "document_count": COUNT_SCHEMA,
            "document_bytes": COUNT_SCHEMA,
            # Without a title, code generators would name this CollectionOptions, which clashes with the request schema.
            "options": {"title": "StoredOptions", "type": "object", "properties": _COLLECTION_OPTIONS},
            "id": COUNT_SCHEMA | {"description": "Never used again in this database."},
            "digest": {
                "type": ["string", "null"],
                "description": "Over all documents and their revisions: replicas with the same state have the same. "
                "A restored or copied collection has another one: compare the checksums of the databases instead. "
                "Null: the user may not read the whole collection.",
            },
        }
    ),
    "CollectionOptions": object_of(_COLLECTION_OPTIONS, optional=tuple(_COLLECTION_OPTIONS)),
    "Collections": object_of({"collections": array_of(ref("Collection"))}),
    "NewCollectionName": object_of(
        {
            "to": STRING_SCHEMA | {"description": "The new name."},
            "drop_target": {"type": "boolean", "description": "Whether a collection that has this name is deleted."},
        },
        optional=("drop_target",),
    ),
    "CappedCopy": object_of(
        {
            "cap_bytes": {"type": "integer", "minimum": 1},
            "to": STRING_SCHEMA
            | {"description": "The name of the copy. Without it, the copy replaces the collection."},
        },
        optional=("to",),
    ),
    "Order": object_of(
        {
            "order": {
                "type": "array",
                "items": {"type": "array"},
                "description": "Pairs: an id, and `order` of its feed.",
            }
        }
    ),
}


class CollectionRoutes(Resource):
    @GET(
        path=COLLECTIONS_PATH,
        summary="List the collections of a database, by name, with their sizes.",
        needs=Audience.SIGHTED,
        responses=(ResponseSpec(200, "The whole list.", "Collections"),),
    )
    async def list_collections(self, call: Call) -> Response:
        collections = await self._database.list_collections(call.request, validate_database_name(call.parameters[0]))
        return json_response({"collections": [_describe_collection(call, info) for info in collections]})

    @PUT(
        path=COLLECTION_PATH,
        summary="Create a collection with options. Without options, the first write also creates it.",
        needs=DEFINE,
        body=BodyKind.OPTIONS,
        responses=(
            ResponseSpec(201, "It was created.", "Collection", headers=("Location",)),
            ResponseSpec(200, "It existed already, with the same options.", "Collection"),
        ),
    )
    async def create_collection(self, call: Call) -> Response:
        database, name = validate_namespace(call.parameters)
        outcome, info = await self._database.create_collection(call.request, database, name, parse_object(call.body))
        return put_response(call, _describe_collection(call, info), outcome)

    @GET(
        path=COLLECTION_PATH,
        summary="Show a collection: its options, and the number and size of its documents.",
        needs=Audience.SIGHTED,
        responses=(ResponseSpec(200, "Its current state.", "Collection"),),
    )
    async def get_collection(self, call: Call) -> Response:
        database, name = validate_namespace(call.parameters)
        return json_response(
            _describe_collection(call, await self._database.collection_info(call.request, database, name))
        )

    @PATCH(
        path=COLLECTION_PATH,
        summary="Change options of a collection: its schema, its validator, its cap, the definition of a view.",
        needs=ALTER,
        body=BodyKind.OPTIONS,
        request="CollectionOptions",
        is_body_required=False,
        responses=(ResponseSpec(200, "Its new state.", "Collection"),),
    )
    async def set_collection(self, call: Call) -> Response:
        database, name = validate_namespace(call.parameters)
        outcome, info = await self._database.set_collection_options(
            call.request, database, name, parse_object(call.body)
        )
        return json_response(_describe_collection(call, info), fields=format_replay_headers(call, outcome))

    @POST(
        path=COLLECTION_PATH + "/rename",
        summary="Give a collection another name. It keeps its documents, options and indexes, and the rename is quick.",
        needs=DEFINE,
        body=BodyKind.OPTIONS,
        request="NewCollectionName",
        responses=(ResponseSpec(200, "What it is now.", "Collection"),),
    )
    async def rename_collection(self, call: Call) -> Response:
        """Rename a collection. Example body: `{"to": "orders", "drop_target": true}`."""
        (database, name), body = validate_namespace(call.parameters), parse_body_fields(call)
        drops_target = get_flag(body, "drop_target")
        to = validate_collection_name(parse_new_name(body))
        call.to = f"{database}.{to}"
        outcome, info = await self._database.rename_collection(
            call.request, database, name, to, drop_target=drops_target
        )
        return json_response(_describe_collection(call, info), fields=format_replay_headers(call, outcome))

    @POST(
        path=COLLECTION_PATH + "/cap",
        summary="Make a capped collection of the newest documents of a collection, without its indexes.",
        needs=DEFINE,
        body=BodyKind.OPTIONS,
        request="CappedCopy",
        responses=(ResponseSpec(200, "The capped collection.", "Collection"),),
    )
    async def cap_collection(self, call: Call) -> Response:
        """Make a capped copy of a collection. Example body: `{"cap_bytes": 1000000, "to": "newest"}`."""
        (database, name), body = validate_namespace(call.parameters), parse_body_fields(call)
        bytes_max = body.get("cap_bytes")
        if not isinstance(bytes_max, int):
            raise invalid_field_error("cap_bytes", "an integer", bytes_max)
        to = validate_collection_name(parse_new_name(body)) if "to" in body else name
        call.to = f"{database}.{to}"
        outcome, info = await self._database.copy_capped(call.request, database, name, to, bytes_max)
        return json_response(_describe_collection(call, info), fields=format_replay_headers(call, outcome))

    @PUT(
        path=COLLECTION_PATH + "/order",
        summary="For a restore: give documents the places that they had in the insertion order.",
        needs=SCHEMA,
        body=BodyKind.OBJECT,
        request="Order",
        responses=(ResponseSpec(204, "They have these places.", is_replayable=False),),
    )
    async def set_order(self, call: Call) -> Response:
        """Restore the insertion order of a collection. Example body: `{"order": [["a", 7], ["b", 3]]}`."""
        (database, name), pairs = validate_namespace(call.parameters), parse_body_fields(call).get("order")
        if not isinstance(pairs, list) or len(pairs) > SET_ORDER_DOCUMENTS_MAX or not all(map(_is_order_entry, pairs)):
            detail = f"order must be an array of at most {SET_ORDER_DOCUMENTS_MAX} pairs of an id and a number above 0"
            raise InvalidRequest(detail, pointer="/order")
        if call.request.attempt is None:
            raise Conflict("only a restore can set the order of a collection: Raftdoc-Restore must name its attempt")
        numbers = [(id_key(check_id(id)), number) for id, number in pairs]
        await self._database.set_insertion_order(call.request, database, name, numbers)
        return Response(204, "", b"")

    @DELETE(
        path=COLLECTION_PATH,
        summary="Delete a collection with its documents. A later write creates it again.",
        needs=DEFINE,
        responses=(ResponseSpec(204, "It was deleted."),),
    )
    async def delete_collection(self, call: Call) -> Response:
        database, name = validate_namespace(call.parameters)
        outcome = await self._database.drop_collection(call.request, database, name)
        return Response(204, format_replay_headers(call, outcome), b"")


def _is_order_entry(pair: object) -> bool:
    return isinstance(pair, list) and len(pair) == 2 and type(pair[1]) is int and 0 < pair[1] <= SEQUENCE_NUMBER_MAX


def _describe_collection(call: Call, info: CollectionInfo) -> dict[str, Any]:
    """Describe a collection for the caller.

    The digest is hidden from a caller that may not read every document, because it could confirm a guess about one.
    """
    return {
        "name": info.name,
        "created_ms": info.created_ms,
        "document_count": info.document_count,
        "document_bytes": info.document_bytes,
        "options": info.options,
        "id": info.id,
        "digest": info.digest if can_read_all(call.request, call.parameters[0], info.name) else None,
    }
