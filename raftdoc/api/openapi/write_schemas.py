"""The schemas of bodies that change documents in place: a part of `schemas`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.openapi.shapes import COUNT, TEXT, Schema, options_of, ref
from raftdoc.statemachine.transaction_limits import LARGE

_ID: Final[Schema] = ref("Id")
_ID_OR_NULL: Final[Schema] = {"anyOf": [_ID, {"type": "null"}]}
_PROBLEM: Final[Schema] = ref("ResultProblem")
_FLAG: Final[Schema] = {"type": "boolean", "default": False}
_TAG: Final[Schema] = {"type": "string", "description": "An entity tag, with its quotes."}

_FILTER: Final[Schema] = {"type": "object", "description": "The filter for the documents."}
_UPDATE: Final[Schema] = {
    "type": ["object", "array"],
    "description": "Update operators, a document that replaces the old one, or a pipeline.",
}
_ARRAY_FILTERS: Final[Schema] = {
    "type": ["array", "null"],
    "items": {"type": "object"},
    "description": "The filters for `$[name]` in a path.",
}
_SORT: Final[Schema] = {
    "type": ["object", "null"],
    "description": "The order that selects the first of several documents.",
}
_UPSERT: Final[Schema] = _FLAG | {"description": "Create a document if the filter matches none."}
_MULTI: Final[Schema] = _FLAG | {"description": "Change all matching documents, not only the first one."}


_OPERATION: Final[Schema] = {
    "type": "string",
    "description": "With `multi` and an idempotency key: the id for /v1/operations/{operation}.",
}


def _line(verb: str, arguments: Schema) -> Schema:
    return options_of({verb: arguments}, required=(verb,))


def _in_a_collection(line: Schema, **more: Schema) -> Schema:
    """Return the schema of a bulk's line that names its collection; `more` are members that it may have."""
    return options_of({"collection": TEXT} | line["properties"] | more, required=("collection", *line["required"]))


_ARGUMENTS: Final[dict[str, Schema]] = {
    "ReplaceOne": options_of(
        {"_id": _ID, "document": {"type": "object"}, "upsert": _UPSERT, "if_match": _TAG}, required=("_id", "document")
    ),
    "UpdateOne": options_of(
        {
            "_id": _ID,
            "update": _UPDATE,
            "array_filters": _ARRAY_FILTERS,
            "filter": _FILTER,
            "upsert": _UPSERT,
            "if_match": _TAG,
        },
        required=("_id", "update"),
    ),
    "DeleteOne": options_of({"_id": _ID, "filter": _FILTER, "if_match": _TAG}, required=("_id",)),
}
"""They have names, because openapi-python-client drops a member of a union that has objects within objects."""
_LINES: Final = (
    _line("insert", ref("Document")),
    _line("replace", ref("ReplaceOne")),
    _line("update", ref("UpdateOne")),
    _line("delete", ref("DeleteOne")),
)


def _check(properties: Schema) -> Schema:
    return options_of({"collection": TEXT} | properties, required=("collection", *properties))


WRITE_SCHEMAS: Final[dict[str, Schema]] = {
    "MergePatch": {"type": "object", "description": "RFC 7396: null removes a member, any other value sets it."},
    "JsonPatch": {
        "type": "array",
        "description": "RFC 6902.",
        "items": {
            "type": "object",
            "properties": {
                "op": {"enum": ["add", "remove", "replace", "move", "copy", "test"]},
                "path": {"type": "string"},
                "from": {"type": "string"},
                "value": {},
            },
            "required": ["op", "path"],
        },
    },
    "Update": _UPDATE,
    "UpdateRequest": options_of(
        {
            "filter": _FILTER,
            "update": _UPDATE,
            "array_filters": _ARRAY_FILTERS,
            "sort": _SORT,
            "upsert": _UPSERT,
            "multi": _MULTI,
        },
        required=("filter", "update"),
    ),
    "DeleteRequest": options_of({"filter": _FILTER, "sort": _SORT, "multi": _MULTI}, required=("filter",)),
    "FindAndModifyRequest": options_of(
        {
            "filter": _FILTER,
            "update": _UPDATE,
            "delete": _FLAG | {"description": "Delete the document, instead of an update."},
            "array_filters": _ARRAY_FILTERS,
            "sort": _SORT,
            "projection": {"type": ["object", "null"], "description": "The part of the document to return."},
            "upsert": _UPSERT,
            "return": {"enum": ["before", "after"], "default": "before"},
        },
        required=("filter",),
    ),
    "Updated": options_of(
        {
            "matched": COUNT,
            "modified": COUNT,
            "upserted_id": _ID_OR_NULL,
            "refused": COUNT
            | {"description": "The number of matching documents to which the update could not be applied."},
            "errors": {
                "type": "array",
                "items": options_of({"_id": _ID, "error": _PROBLEM}, required=("_id", "error")),
                "description": "The first of these errors.",
            },
            "operation": _OPERATION,
        },
        required=("matched", "modified", "upserted_id"),
    ),
    "Deleted": options_of({"deleted": COUNT, "operation": _OPERATION}, required=("deleted",)),
    "FoundAndModified": options_of(
        {
            "matched": COUNT,
            "modified": COUNT,
            "upserted_id": _ID_OR_NULL,
            "etag": {
                "type": ["string", "null"],
                "description": "The entity tag after the write; null: the document does not exist.",
            },
            "document": {"type": ["object", "null"]},
        },
        required=("matched", "modified", "upserted_id", "etag", "document"),
    ),
    **_ARGUMENTS,
    "BulkLine": {"oneOf": list(_LINES)},
    "BulkResultsLine": options_of(
        {"_id": _ID, "status": {"type": "integer"}, "etag": _TAG, "modified": {"type": "boolean"}, "error": _PROBLEM},
        required=("_id", "status"),
        description="The result of the line at the same position. An ordered bulk ends with the first failure.",
    ),
    "BatchLine": {
        "oneOf": [
            options_of({"collection": TEXT, "get": _ID}, required=("collection", "get")),
            *(_in_a_collection(line, idempotency_key=TEXT) for line in _LINES),
        ]
    },
    "BatchResultsLine": options_of(
        {
            "n": COUNT | {"description": "The number of the line, from 0."},
            "status": {"type": "integer"},
            "_id": _ID,
            "etag": _TAG,
            "document": {"type": "object"},
            "modified": {"type": "boolean"},
            "replayed": {"const": True, "description": "The outcome is that of an earlier request with this key."},
            "violation": TEXT,
            "error": _PROBLEM,
        },
        required=("n", "status"),
    ),
    "TransactionWrite": {"oneOf": [_in_a_collection(line) for line in _LINES]},
    "TransactionRequest": options_of(
        {
            "checks": {
                "type": "array",
                "maxItems": LARGE.check_count,
                "items": {
                    "oneOf": [
                        _check(
                            {
                                "id": _ID,
                                "etag": _TAG | {"description": "The document has not changed since it was read."},
                            }
                        ),
                        _check({"id": _ID, "absent": {"const": True, "description": "The document does not exist."}}),
                        _check(
                            {
                                "id": _ID,
                                "filter": _FILTER
                                | {"description": "The document exists and matches, even if it has changed."},
                            }
                        ),
                        options_of(
                            {
                                "collection": TEXT,
                                "filter": _FILTER,
                                "since": {
                                    "type": "string",
                                    "description": "The Raftdoc-Index of the read.",
                                },
                            },
                            required=("collection", "since"),
                            description="No matching document was created, deleted or changed since then.",
                        ),
                    ]
                },
                "description": "The checks that have to pass before the writes are done.",
            },
            "writes": {
                "type": "array",
                "maxItems": LARGE.write_count,
                "items": ref("TransactionWrite"),
                "description": "Lines of a bulk, each with its collection. They are done in this order.",
            },
            "answer": {"description": "Is kept with the idempotency key, and comes with the outcome of the request."},
        },
        required=(),
    ),
    "Transaction": options_of(
        {
            "results": {
                "type": "array",
                "items": ref("BulkResultsLine"),
                "description": "The result of each write.",
            }
        },
        required=("results",),
    ),
}
