"""The common parts of all schemas: simple types, references, arrays and objects."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final, TypeAlias

import orjson

Schema: TypeAlias = dict[str, Any]

TEXT: Final[Schema] = {"type": "string"}
COUNT: Final[Schema] = {"type": "integer", "minimum": 0}
COUNT_OR_NULL: Final[Schema] = {"type": ["integer", "null"], "minimum": 0}


def ref(name: str) -> Schema:
    """Return a reference to a schema of `schemas.SCHEMAS`."""
    return {"$ref": f"#/components/schemas/{name}"}


def array_of(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def object_of(properties: Schema, *, optional: Collection[str] = (), description: str = "") -> Schema:
    """Return the schema of an object with exactly these members. All but the optional ones are required."""
    schema: Schema = {
        "type": "object",
        "properties": properties,
        "required": [name for name in properties if name not in optional],
        "additionalProperties": False,
    }
    return schema | {"description": description} if description else schema


def options_of(properties: Schema, *, required: Collection[str] = (), description: str = "") -> Schema:
    """Return the schema of an object that may have these members. Only the required ones have to be there."""
    optional = [name for name in properties if name not in required]
    return object_of(properties, optional=optional, description=description)


_TYPES: Final = {bool: "boolean", int: "integer", str: "string"}


def spelled_out(schema: Schema) -> Schema:
    """Return a schema of the same meaning that leaves nothing to the defaults of JSON Schema.

    Generators of clients do not know these: they drop an operation for a `const` or an array without `items`, and take
    an object without `additionalProperties` for one that has to be empty.
    """
    spelled = dict(schema)
    if "const" in spelled:
        spelled["enum"] = [spelled.pop("const")]
    kinds = {type(value) for value in spelled.get("enum", ())}
    if len(kinds) == 1:
        spelled.setdefault("type", _TYPES[kinds.pop()])
    types = spelled.get("type", [])
    types = [types] if isinstance(types, str) else types
    if len(set(types) - {"null"}) > 1:
        # Of several types, openapi-generator drops "object" and "array".
        del spelled["type"]
        return spelled | {"anyOf": [spelled_out({"type": each}) for each in types]}
    if "array" in types:
        spelled.setdefault("items", {})
    if "object" in types:
        spelled.setdefault("additionalProperties", True)
    for keyword in spelled.keys() & {"items", "additionalProperties", "not"}:
        if isinstance(spelled[keyword], dict):
            spelled[keyword] = spelled_out(spelled[keyword])
    for keyword in spelled.keys() & {"anyOf", "oneOf", "allOf"}:
        spelled[keyword] = [spelled_out(each) for each in spelled[keyword]]
    if "properties" in spelled:
        spelled["properties"] = {name: _member(spelled_out(each)) for name, each in spelled["properties"].items()}
    return spelled


def _member(schema: Schema) -> Schema:
    """Return the schema of a member with its default in words: openapi-typescript requires a member that has one."""
    if "default" not in schema:
        return schema
    words = f"{schema.get('description', '')} Default: {orjson.dumps(schema['default']).decode()}.".lstrip()
    return {keyword: value for keyword, value in schema.items() if keyword != "default"} | {"description": words}
