"""The schemas of queries and their answers: a part of `schemas`."""

from __future__ import annotations

from typing import Final

from raftdoc import limits
from raftdoc.api.openapi.shapes import COUNT, COUNT_OR_NULL, Schema, options_of, ref

_STATS: Final[Schema] = ref("Stats")
_OBJECTS: Final[Schema] = {"type": "array", "items": {"type": "object"}}
_CURSOR: Final[Schema] = {
    "type": ["string", "null"],
    "description": "The cursor for the next page; null: this is the last page.",
}
_PIPELINE: Final[Schema] = _OBJECTS | {"description": "Stages, each an object of one member."}

_LIMITS: Final[Schema] = {
    "hint": {"type": ["string", "null"], "description": "The index to use; `_id_`: read in the order of the ids."},
    "max_time_ms": {"type": ["integer", "null"], "minimum": 1, "maximum": limits.REQUEST_TIMEOUT_MS_MAX},
    "max_docs_examined": {"type": ["integer", "null"], "minimum": 1},
    "require_index": {
        "type": "boolean",
        "default": False,
        "description": "Refuse a query that has a filter if it would read the whole collection.",
    },
}
_PENDING: Final[Schema] = {
    "pending": {
        "type": ["array", "null"],
        "items": ref("TransactionWrite"),
        "description": "Writes of a transaction that is not committed yet. The answer is as if they were done.",
    }
}
_BUDGETS: Final[Schema] = _LIMITS | _PENDING
_FILTER: Final[Schema] = {"filter": {"type": ["object", "null"], "description": "The filter for the documents."}}
_FIND: Final[Schema] = _FILTER | {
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
_PAGE: Final[Schema] = {
    "limit": {
        "type": ["integer", "null"],
        "minimum": 1,
        "maximum": limits.LIST_LIMIT_MAX,
        "description": "The documents of a page. Without it and a cursor, the answer has the whole result.",
    },
    "cursor": {"type": ["string", "null"]},
}


def _answer(properties: Schema, optional: Schema | None = None) -> Schema:
    return options_of(properties | (optional or {}) | {"stats": _STATS}, required=(*properties, "stats"))


QUERY_SCHEMAS: Final[dict[str, Schema]] = {
    "Stats": options_of(
        {
            "docs_examined": COUNT_OR_NULL | {"description": "Null: the user may read only some documents."},
            "keys_examined": COUNT_OR_NULL | {"description": "Entries of an index; null: the same."},
            "index": {
                "type": ["string", "null"],
                "description": "The index that was read; null: the documents themselves, or the same.",
            },
            "time_ms": {"type": "number", "minimum": 0},
        },
        required=("docs_examined", "keys_examined", "index", "time_ms"),
    ),
    "Page": _answer({"documents": _OBJECTS, "cursor": _CURSOR}),
    "Violations": _answer(
        {
            "violations": {
                "type": "array",
                "items": options_of(
                    {
                        "_id": {},
                        "pointer": {"type": "string", "description": "The place in the document, a JSON Pointer."},
                        "rule": {"type": "string", "description": "The keyword of the schema, a JSON Pointer."},
                        "detail": {"type": "string"},
                    },
                    required=("_id", "pointer", "rule", "detail"),
                ),
            },
            "cursor": _CURSOR,
        }
    ),
    "PageEnd": _answer({"count": COUNT, "cursor": _CURSOR}),
    "PageLine": {
        "description": "A document; or the last line. If it is missing, the list is incomplete.",
        "anyOf": [
            {"type": "object"},
            options_of({"$end": ref("PageEnd")}, required=("$end",)),
            options_of({"$error": ref("ResultProblem")}, required=("$error",)),
        ],
    },
    "QueryRequest": options_of(_FIND | {"cursor": {"type": ["string", "null"]}} | _BUDGETS),
    "CountRequest": options_of(_FILTER | _BUDGETS),
    "Count": _answer({"count": COUNT}),
    "DistinctRequest": options_of({"field": {"type": "string"}} | _FILTER | _BUDGETS, required=("field",)),
    "Values": _answer({"values": {"type": "array", "description": "Each value once, in the total order."}}),
    "AggregateRequest": options_of({"pipeline": _PIPELINE} | _PAGE | _BUDGETS, required=("pipeline",)),
    "ExplainRequest": options_of(
        _FIND | {"pipeline": _PIPELINE | {"description": "Explain a pipeline instead of a query."}} | _BUDGETS
    ),
    "Plans": _answer(
        {
            "plan": {
                "type": ["object", "null"],
                "description": "The plan that was run; null: the user may read only some documents.",
            },
            "rejected": _OBJECTS | {"description": "The plans that seemed more expensive."},
            "returned": COUNT,
        },
        {
            "advice": {
                "type": ["object", "null"],
                "description": "The index that would help, with the number of documents that would be examined; null: "
                "none would help much.",
            },
            "parts": _OBJECTS | {"description": "In a database with parts: the plans and the costs of each part."},
            "merge": {"type": "object", "description": "What the parts send, and what is done with it."},
        },
    ),
    "GetManyRequest": options_of(
        {
            "ids": {"type": "array", "maxItems": limits.GET_MANY_IDS_MAX},
            "projection": _FIND["projection"],
            "max_time_ms": _BUDGETS["max_time_ms"],
            **_PENDING,
        },
        required=("ids",),
    ),
}
