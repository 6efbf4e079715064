"""Updates, deletes and find-and-modify by filter. Both request and response are JSON objects."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import orjson

from raftdoc.api.operation import (
    COLLECTION_PATH,
    POST,
    READ_WRITE,
    WRITE,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import get_flag, get_required, parse_request_fields
from raftdoc.api.protocol.errors import describe_error
from raftdoc.api.protocol.exchange import JSON_HEADER, Call, HandlerResult, Response
from raftdoc.api.protocol.names import validate_namespace
from raftdoc.api.protocol.preconditions import format_etag
from raftdoc.api.protocol.responses import format_replay_headers, json_response
from raftdoc.api.protocol.targets import read_flag
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.generated_ids import derive_id
from raftdoc.api.routes.openapi_schemas import (
    ARRAY_FILTERS,
    COLLATION,
    COUNT_SCHEMA,
    FLAG_SCHEMA,
    ID,
    RESULT_PROBLEM,
    UPDATE_VALUE,
    UPSERT,
    WRITE_FILTER,
    Schema,
    array_of,
    object_of,
    optional_object_of,
)
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.document import DocumentId
from raftdoc.errors import InvalidRequest, invalid_field_error
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.fast_path import map_result
from raftdoc.statemachine.documents.update_steps import ReturnDocument

RETURN_OPTIONS: Final = {"before": ReturnDocument.BEFORE, "after": ReturnDocument.AFTER}


_ID_OR_NULL: Final[Schema] = {"anyOf": [ID, {"type": "null"}]}
_SORT_SCHEMA: Final[Schema] = {
    "type": ["object", "null"],
    "description": "The order that selects the first of several documents.",
}
_MULTI_SCHEMA: Final[Schema] = FLAG_SCHEMA | {"description": "Change all matching documents, not only the first one."}
_OPERATION_SCHEMA: Final[Schema] = {
    "type": "string",
    "description": "With `multi` and an idempotency key: the id for /v1/operations/{operation}.",
}

SCHEMAS: Final[dict[str, Schema]] = {
    "UpdateRequest": optional_object_of(
        {
            "filter": WRITE_FILTER,
            "update": UPDATE_VALUE,
            "array_filters": ARRAY_FILTERS,
            "sort": _SORT_SCHEMA,
            "upsert": UPSERT,
            "multi": _MULTI_SCHEMA,
            "collation": COLLATION,
        },
        required=("filter", "update"),
    ),
    "DeleteRequest": optional_object_of(
        {"filter": WRITE_FILTER, "sort": _SORT_SCHEMA, "multi": _MULTI_SCHEMA, "collation": COLLATION},
        required=("filter",),
    ),
    "FindAndModifyRequest": optional_object_of(
        {
            "filter": WRITE_FILTER,
            "update": UPDATE_VALUE,
            "delete": FLAG_SCHEMA | {"description": "Delete the document, instead of an update."},
            "array_filters": ARRAY_FILTERS,
            "sort": _SORT_SCHEMA,
            "projection": {"type": ["object", "null"], "description": "The part of the document to return."},
            "upsert": UPSERT,
            "return": {"enum": ["before", "after"], "default": "before"},
            "collation": COLLATION,
        },
        required=("filter",),
    ),
    "Updated": optional_object_of(
        {
            "matched": COUNT_SCHEMA,
            "modified": COUNT_SCHEMA,
            "upserted_id": _ID_OR_NULL,
            "refused": COUNT_SCHEMA
            | {"description": "The number of matching documents to which the update could not be applied."},
            "errors": array_of(object_of({"_id": ID, "error": RESULT_PROBLEM}))
            | {"description": "The first of these errors."},
            "operation": _OPERATION_SCHEMA,
        },
        required=("matched", "modified", "upserted_id"),
    ),
    "Deleted": optional_object_of({"deleted": COUNT_SCHEMA, "operation": _OPERATION_SCHEMA}, required=("deleted",)),
    "FoundAndModified": object_of(
        {
            "matched": COUNT_SCHEMA,
            "modified": COUNT_SCHEMA,
            "upserted_id": _ID_OR_NULL,
            "etag": {
                "type": ["string", "null"],
                "description": "The entity tag after the write; null: the document does not exist.",
            },
            "document": {"type": ["object", "null"]},
        }
    ),
}


class UpdateRoutes(Resource):
    @POST(
        path=COLLECTION_PATH + "/update",
        summary="Update all documents that a filter matches, or the first one.",
        needs=WRITE,
        query=("atomic",),
        body=BodyKind.OBJECT,
        request="UpdateRequest",
        responses=(
            ResponseSpec(200, "The result.", "Updated"),
            ResponseSpec(207, "The update could not be applied to some documents.", "Updated"),
        ),
    )
    def update_documents(self, call: Call) -> HandlerResult:
        return self._parser.parse_then(call, partial(parse_request_fields, known=call.route.body_fields), self._update)

    @POST(
        path=COLLECTION_PATH + "/delete",
        summary="Delete all documents that a filter matches, or the first one.",
        needs=WRITE,
        query=("atomic",),
        body=BodyKind.OBJECT,
        request="DeleteRequest",
        responses=(ResponseSpec(200, "The number of deleted documents.", "Deleted"),),
    )
    def delete_documents(self, call: Call) -> HandlerResult:
        return self._parser.parse_then(call, partial(parse_request_fields, known=call.route.body_fields), self._delete)

    @POST(
        path=COLLECTION_PATH + "/find-and-modify",
        summary="Update, replace or delete one document, and return it as it was before or after.",
        needs=READ_WRITE,
        body=BodyKind.OBJECT,
        request="FindAndModifyRequest",
        responses=(ResponseSpec(200, "The document; null if there was none.", "FoundAndModified"),),
        errors=(410,),
    )
    def find_and_modify(self, call: Call) -> HandlerResult:
        return self._parser.parse_then(
            call, partial(parse_request_fields, known=call.route.body_fields), self._find_and_modify
        )

    def _update(self, call: Call, members: dict[str, Any]) -> HandlerResult:
        spec = parse_statement(members, self._new_id(call), self._bytes_max, atomic=_is_atomic(call), is_random=True)
        return self._change_documents(call, spec, self._build_update_response)

    def _delete(self, call: Call, members: dict[str, Any]) -> HandlerResult:
        spec = parse_statement(members, "", self._bytes_max, is_delete=True, atomic=_is_atomic(call))
        return self._change_documents(call, spec, self._build_delete_response)

    def _find_and_modify(self, call: Call, members: dict[str, Any]) -> HandlerResult:
        if is_delete := get_flag(members, "delete"):
            _reject_if_present(members, ("return",), "cannot be used for a deletion")
        members["return"] = members.get("return") or "before"
        spec = parse_statement(members, self._new_id(call), self._bytes_max, is_delete=is_delete)
        return self._change_documents(call, spec, self._build_find_and_modify_response)

    def _change_documents(self, call: Call, spec: UpdateSpec, finish: Any) -> HandlerResult:
        database, collection = validate_namespace(call.parameters)
        call.request = call.request._replace(cancellation=Cancellation())
        return map_result(self._database.change_documents(call.request, database, collection, spec), finish, call)

    def _new_id(self, call: Call) -> DocumentId:
        """Return the id for a document that an upsert may insert. A retry gets the same id."""
        idempotency = call.request.idempotency
        if idempotency is None:
            return self._ids.next_id()
        return derive_id(idempotency.key, call.path, 0, call.body)

    def _build_update_response(self, call: Call, changed: FilterUpdateResult) -> Response:
        body: dict[str, Any] = {
            "matched": changed.matched,
            "modified": changed.modified,
            "upserted_id": changed.upserted_id,
        }
        if changed.refused:
            body["refused"] = changed.refused
            body["errors"] = [{"_id": id_, "error": describe_error(error)} for id_, error in changed.errors]
        body |= _operation_field(changed)
        return json_response(body, 207 if changed.refused else 200, format_replay_headers(call, changed))

    def _build_delete_response(self, call: Call, changed: FilterUpdateResult) -> Response:
        return json_response(
            {"deleted": changed.modified} | _operation_field(changed), 200, format_replay_headers(call, changed)
        )

    def _build_find_and_modify_response(self, call: Call, changed: FilterUpdateResult) -> Response:
        tag = orjson.dumps(format_etag(changed.revision).decode() if changed.revision else None)
        head = b'{"matched":%d,"modified":%d,"upserted_id":%b,"etag":%b,"document":' % (
            changed.matched,
            changed.modified,
            orjson.dumps(changed.upserted_id),
            tag,
        )
        return Response(
            200, JSON_HEADER + format_replay_headers(call, changed), head + (changed.document or b"null") + b"}"
        )


def _operation_field(changed: FilterUpdateResult) -> dict[str, Any]:
    return {} if changed.operation is None else {"operation": changed.operation}


def _is_atomic(call: Call) -> bool:
    return read_flag(call.query, "atomic", default=False)


def parse_statement(
    members: dict[str, Any],
    new_id: DocumentId,
    bytes_max: int,
    *,
    is_delete: bool = False,
    atomic: bool = False,
    is_random: bool = False,
) -> UpdateSpec:
    """Parse the update or deletion in a request body. Unsupported fields must already have been rejected.

    Raises:
        InvalidRequest: a field is missing, or contradicts another.
    """
    multi, returned = get_flag(members, "multi"), members.get("return")
    if atomic and not multi:
        raise InvalidRequest(
            "atomic can only be used with multi: the update of one document is always atomic", pointer="/multi"
        )
    if multi:
        _reject_if_present(
            members, ("sort", "return"), "chooses one of several documents: it cannot be used with multi"
        )
    if is_delete:
        _reject_if_present(members, ("update", "array_filters", "upsert"), "cannot be used for a deletion")
    if returned is not None and not (isinstance(returned, str) and returned in RETURN_OPTIONS):
        raise invalid_field_error("return", "before or after", returned)
    return UpdateSpec(
        filter=get_required(members, "filter"),
        update=None if is_delete else get_required(members, "update"),
        array_filters=members.get("array_filters"),
        is_delete=is_delete,
        upsert=get_flag(members, "upsert"),
        multi=multi,
        atomic=atomic,
        sort=members.get("sort"),
        answer=ReturnDocument.NONE if returned is None else RETURN_OPTIONS[returned],
        projection=members.get("projection"),
        new_id=new_id,
        is_new_id_random=is_random,
        bytes_max=bytes_max,
        collation=members.get("collation"),
    )


def _reject_if_present(members: dict[str, Any], names: tuple[str, ...], why: str) -> None:
    for name in names:
        if name in members:
            raise InvalidRequest(f"{name} {why}", pointer=f"/{name}")
