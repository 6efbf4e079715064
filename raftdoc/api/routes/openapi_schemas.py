"""Building blocks for schemas (JSON Schema 2020-12), and the schemas and parameters shared by resources."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final, TypeAlias

import orjson

from raftdoc import limits

Schema: TypeAlias = dict[str, Any]
Parameter: TypeAlias = tuple[str, Schema]
"""The description and the schema of a query parameter."""

STRING_SCHEMA: Final[Schema] = {"type": "string"}
COUNT_SCHEMA: Final[Schema] = {"type": "integer", "minimum": 0}
COUNT_OR_NULL_SCHEMA: Final[Schema] = {"type": ["integer", "null"], "minimum": 0}


def ref(name: str) -> Schema:
    """Return a reference to a schema in the SCHEMAS of any module."""
    return {"$ref": f"#/components/schemas/{name}"}


def array_of(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def object_of(properties: Schema, *, optional: Collection[str] = (), description: str = "") -> Schema:
    """Return the schema of an object with only these fields, all required except those in `optional`."""
    schema: Schema = {
        "type": "object",
        "properties": properties,
        "required": [name for name in properties if name not in optional],
        "additionalProperties": False,
    }
    return schema | {"description": description} if description else schema


def optional_object_of(properties: Schema, *, required: Collection[str] = (), description: str = "") -> Schema:
    """Return the schema of an object with only these fields, all optional except those in `required`."""
    optional = [name for name in properties if name not in required]
    return object_of(properties, optional=optional, description=description)


ID: Final[Schema] = ref("Id")
RESULT_PROBLEM: Final[Schema] = ref("ResultProblem")
FLAG_SCHEMA: Final[Schema] = {"type": "boolean", "default": False}
ETAG: Final[Schema] = {"type": "string", "description": "An entity tag, with its quotes."}
WRITE_FILTER: Final[Schema] = {"type": "object", "description": "The filter for the documents."}
UPDATE_VALUE: Final[Schema] = {
    "type": ["object", "array"],
    "description": "Update operators, a document that replaces the old one, or a pipeline.",
}
ARRAY_FILTERS: Final[Schema] = {
    "type": ["array", "null"],
    "items": {"type": "object"},
    "description": "The filters for `$[name]` in a path.",
}
COLLATION: Final[Schema] = {
    "type": ["object", "null"],
    "description": "How strings are compared: a `locale`, a `strength` and more. Null: as the collection says.",
}
UPSERT: Final[Schema] = FLAG_SCHEMA | {"description": "Create a document if the filter matches none."}


def with_collection_field(line: Schema, **more: Schema) -> Schema:
    """Extend the schema of a bulk line with a required `collection`, and the optional fields `more`."""
    return optional_object_of(
        {"collection": STRING_SCHEMA} | line["properties"] | more, required=("collection", *line["required"])
    )


WRITE_LINES: Final = (
    object_of({"insert": ref("Document")}),
    object_of({"replace": ref("ReplaceOne")}),
    object_of({"update": ref("UpdateOne")}),
    object_of({"delete": ref("DeleteOne")}),
)
TIME_MS: Final[Schema] = COUNT_SCHEMA | {"description": "Milliseconds since 1970, UTC."}
NODE: Final[Schema] = STRING_SCHEMA | {"description": "The id of a node."}
NODE_OR_NULL: Final[Schema] = {"type": ["string", "null"], "description": "The id of a node; null: unknown."}
VERSION: Final[Schema] = {
    "type": ["string", "null"],
    "description": "The release that it runs; null: unknown to the answering node.",
}
NODE_STATE: Final[Schema] = {
    "enum": ["joining", "member", "draining", "leaving", "removed"],
    "description": "The state of the node.",
}
ADDRESSES: Final[Schema] = {
    "http": STRING_SCHEMA | {"description": "Its URL for clients."},
    "peer": STRING_SCHEMA | {"description": "Its address for other nodes, host:port."},
    "host": STRING_SCHEMA
    | {"description": "The machine on which it runs. If possible, replicas are on different machines."},
}
LOCALITY: Final[Schema] = {
    "region": {"type": ["string", "null"], "description": "The node's region, or null if none is set."},
    "zone": {"type": ["string", "null"], "description": "The node's zone, or null if none is set."},
}
ENTITY_TAG_SCHEMA: Final[Schema] = STRING_SCHEMA | {
    "description": "The entity tag, with its quotes, to be sent as If-Match.",
    "pattern": '^"[0-9a-f]+"$',
}


CPU_LOAD_SCHEMA: Final[Schema] = {
    "description": "The shares of a CPU core that the group takes on its leader, and on each other node. An "
    "estimate, and a mean over about 30 s. null: the answering node does not know it yet.",
    "anyOf": [
        {"type": "null"},
        object_of({"leader": {"type": "number", "minimum": 0}, "follower": {"type": "number", "minimum": 0}}),
    ],
}

COMMON_PARAMETERS: Final[dict[str, Parameter]] = {
    "limit": (
        "The maximum number of documents.",
        {"type": "integer", "minimum": 1, "maximum": limits.LIST_LIMIT_MAX, "default": limits.LIST_LIMIT_DEFAULT},
    ),
    "cursor": (
        "The cursor of the previous page of the same list.",
        {"type": "string", "maxLength": limits.HTTP_PATH_BYTES_MAX},
    ),
    "filter": ("The filter for the documents, as JSON.", STRING_SCHEMA),
    "atomic": ("Whether all documents are written or none.", {"enum": ["true", "false"], "default": "false"}),
    "pretty": (
        "Whether a JSON response is indented and ends with a line break.",
        {"enum": ["", "true", "false"], "default": "false"},
    ),
}

COMMON_SCHEMAS: Final[dict[str, Schema]] = {
    "Bytes": {"type": "string", "format": "binary", "description": "Any bytes."},
    "Object": {"type": "object"},
    "Text": STRING_SCHEMA,
    "Options": {
        "type": "object",
        "description": "Options by name. An unknown option is refused, with its JSON Pointer.",
    },
    "Id": {
        "type": ["string", "number", "boolean", "object", "null"],
        "description": "Any value but an array or a regular expression, of up to 2 KiB.",
    },
    "Document": {
        "type": "object",
        # The same values as `Id`. If null is an alternative of its own, a client from openapi-generator sends a missing
        # `_id` as null, which is a valid id.
        "properties": {
            "_id": {"anyOf": [{"type": each} for each in (["string", "null"], "number", "boolean", "object")]}
        },
        "description": "A JSON object. `_id` is its only reserved member.",
    },
}

_JSON_TYPE_NAMES: Final = {bool: "boolean", int: "integer", str: "string"}


def make_schema_explicit(schema: Schema) -> Schema:
    """Return an equivalent schema that does not rely on the defaults of JSON Schema.

    Client generators do not know those defaults. They drop an operation that has a `const` or an array without `items`,
    and they assume that an object without `additionalProperties` must be empty.
    """
    spelled = dict(schema)
    if "const" in spelled:
        spelled["enum"] = [spelled.pop("const")]
    kinds = {type(value) for value in spelled.get("enum", ())}
    if len(kinds) == 1:
        spelled.setdefault("type", _JSON_TYPE_NAMES[kinds.pop()])
    types = spelled.get("type", [])
    types = [types] if isinstance(types, str) else types
    if len(set(types) - {"null"}) > 1:
        # Given a list of types, openapi-generator drops "object" and "array".
        del spelled["type"]
        return spelled | {"anyOf": [make_schema_explicit({"type": each}) for each in types]}
    if "array" in types:
        spelled.setdefault("items", {})
    if "object" in types:
        spelled.setdefault("additionalProperties", True)
    for keyword in spelled.keys() & {"items", "additionalProperties", "not"}:
        if isinstance(spelled[keyword], dict):
            spelled[keyword] = make_schema_explicit(spelled[keyword])
    for keyword in spelled.keys() & {"anyOf", "oneOf", "allOf"}:
        spelled[keyword] = [make_schema_explicit(each) for each in spelled[keyword]]
    if "properties" in spelled:
        spelled["properties"] = {
            name: _move_default_to_description(make_schema_explicit(each))
            for name, each in spelled["properties"].items()
        }
    return spelled


def _move_default_to_description(schema: Schema) -> Schema:
    """Move a field's default into its description, as openapi-typescript treats a field with one as required."""
    if "default" not in schema:
        return schema
    words = f"{schema.get('description', '')} Default: {orjson.dumps(schema['default']).decode()}.".lstrip()
    return {keyword: value for keyword, value in schema.items() if keyword != "default"} | {"description": words}


SEARCH_INDEX_PROGRESS: Final[Schema] = object_of(
    {
        "lag": COUNT_OR_NULL_SCHEMA | {"description": "About how many documents are not in its files yet."},
        "bytes": COUNT_OR_NULL_SCHEMA | {"description": "The size of its files."},
        "failure": {"type": ["string", "null"], "description": "Why a node cannot build it, and what helps."},
        "left_out": object_of(
            {
                "missing": COUNT_SCHEMA | {"description": "A vector field is absent or null."},
                "invalid": COUNT_SCHEMA | {"description": "A vector field has a value that does not fit the index."},
            },
            description="Only in the description of a vector index: the numbers of documents that it leaves out.",
        )
        | {"type": ["object", "null"]},
    },
    optional=("left_out",),
)
"""The schema of a node's progress in building search indexes."""


def quota_schema(**descriptions: str) -> Schema:
    """Return the schema of a quota with these limits."""
    limits = {
        name: {"type": ["integer", "null"], "minimum": 1, "description": text} for name, text in descriptions.items()
    }
    return optional_object_of(limits) | {
        "description": "In a change, a missing limit stays as it is, and null removes it."
    }
