"""Derives a JSON Schema from a dataclass or a pydantic model, and merges the schemas of two versions of a class.

The schema never rejects a document that the class writes. It covers types, required fields, enums and bounds. Patterns
and validators are enforced only by the class, and additional fields are allowed.
"""

from __future__ import annotations

import datetime
import re
from decimal import Decimal
from enum import Enum, Flag
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from types import NoneType
from typing import Any, Final, TypeAlias, Union
from uuid import UUID

from raftdoc.client.model_types import ELEMENT, StoredType, is_model, is_pydantic, type_of
from raftdoc.client.models import id_field_name, to_stored_value
from raftdoc.client.typed import is_object_id
from raftdoc.client.unknown_fields import CLASS_CACHE_SIZE

Schema: TypeAlias = dict[str, Any]
DERIVED_COMMENT: Final = "From the Python class "
_SCALAR_SCHEMAS: Final[dict[Any, Schema]] = {
    NoneType: {"type": "null"},
    bool: {"type": "boolean"},
    int: {"type": "integer"},
    float: {"type": "number"},
    datetime.timedelta: {"type": "number"},
    **{kind: {"type": "string"} for kind in (str, datetime.time, PurePath)},
    **{kind: {"type": "string"} for kind in (IPv4Address, IPv4Network, IPv6Address, IPv6Network)},
    bytes: {"bsonType": "binData"},
    UUID: {"bsonType": "binData"},
    Decimal: {"bsonType": "decimal"},
    datetime.date: {"bsonType": "date"},
    datetime.datetime: {"bsonType": "date"},
}
_BOUND_KEYWORDS: Final = {"ge": "minimum", "le": "maximum", "gt": "exclusiveMinimum", "lt": "exclusiveMaximum"}
_LENGTH_KEYWORDS: Final = {
    str: {"min_length": "minLength", "max_length": "maxLength"},
    list: {"min_length": "minItems", "max_length": "maxItems"},
}
_JSON_SCALAR_TYPES: Final = (NoneType, bool, int, float, str)


@lru_cache(CLASS_CACHE_SIZE)
def schema_of(kind: Any) -> Schema:
    """Return the JSON Schema for a model class. The result is cached, so the caller must not modify it."""
    builder = _SchemaBuilder()
    schema, definitions = builder.build(type_of(kind), ()), builder.definitions
    if "$ref" in schema:
        # Inline the definition that the top-level `$ref` points to. The code below renames the id field to `_id` at the
        # top level only: nested objects of the same class use the definition, and must keep the field's name.
        schema = definitions[own := schema["$ref"].rpartition("/")[2]]
        if f"'#/$defs/{own}'" not in repr(definitions):
            del definitions[own]
    schema = schema | ({"$defs": definitions} if definitions else {})
    name = id_field_name(kind)
    members = {"_id" if each == name else each: member for each, member in schema.get("properties", {}).items()}
    required = [each for each in schema.get("required", []) if each != name]
    comment = DERIVED_COMMENT + kind.__name__
    return {**schema, "$comment": comment, "properties": members, "required": required}


def widen_schema(current: Schema, other: Schema) -> Schema:
    """Return a schema that accepts all that `current` accepts, and the documents of the class behind `other`.

    Both must come from `schema_of`, or from this function. The result equals `current` if that already includes
    `other`, so programs with different versions of a class do not keep changing the schema.
    """
    if "properties" not in current or "properties" not in other:
        branches = _branches_of(current)
        added = [branch for branch in _branches_of(other) if branch not in branches]
        return {"anyOf": branches + added} if added else current
    # A field that only `other` has stays unconstrained, because `current` allows any value there.
    widened = {**current, "properties": _widen_members(current["properties"], other["properties"])}
    if "required" in current:
        widened["required"] = [name for name in current["required"] if name in other.get("required", ())]
    if "$defs" in other:
        widened["$defs"] = other["$defs"] | _widen_members(current.get("$defs", {}), other["$defs"])
    if current.get("additionalProperties") != other.get("additionalProperties"):
        widened.pop("additionalProperties", None)
    return widened


def _widen_members(current: dict[str, Schema], other: dict[str, Schema]) -> dict[str, Schema]:
    return {name: widen_schema(each, other[name]) if name in other else each for name, each in current.items()}


def _branches_of(schema: Schema) -> list[Schema]:
    return list(schema["anyOf"]) if schema.keys() == {"anyOf"} else [schema]


class _SchemaBuilder:
    def __init__(self) -> None:
        self.definitions: dict[str, Schema] = {}
        """The schema of each pydantic class, by class name. `widen_schema` uses the name to match stored schemas."""
        self._names: dict[type, str] = {}

    def build(self, declared: StoredType, outer: tuple[StoredType, ...]) -> Schema:
        """Return the schema for a type. `outer` lists the enclosing types, to stop recursion."""
        kind, inner = declared.kind, (*outer, declared)
        if declared.serialize:
            return self.build(declared.serialized, inner) if declared.serialized else {}
        if declared in outer:
            return {"type": "object"} if is_model(kind) else {}
        if kind is Union and "expected" not in declared.constraints:
            branches = [self.build(each, inner) for each in declared.choices]
            return branches[0] if len(branches) == 1 else {"anyOf": branches}
        if is_model(kind) or declared.attributes:
            return self._define(declared) if is_pydantic(kind) else self._build_object(declared, inner)
        if kind in (list, dict) and ELEMENT in declared.parts:
            shape, keyword = ("array", "items") if kind is list else ("object", "additionalProperties")
            element = self.build(declared.parts[ELEMENT], inner)
            return {"type": shape} | ({keyword: element} if element else {}) | _constraint_keywords(declared)
        return _scalar_schema(declared)

    def _define(self, declared: StoredType) -> Schema:
        if declared.kind not in self._names:
            name = re.sub(r"[^A-Za-z0-9]", "_", declared.kind.__name__)
            while name in self._names.values():
                name += "_"
            self._names[declared.kind] = name
            self.definitions[name] = self._build_object(declared, ())
        return {"$ref": f"#/$defs/{self._names[declared.kind]}"}

    def _build_object(self, declared: StoredType, outer: tuple[StoredType, ...]) -> Schema:
        members = {name: self.build(declared.parts[name], outer) for name in declared.attributes}
        return {"type": "object", "properties": members, "required": declared.required}


def _scalar_schema(declared: StoredType) -> Schema:
    kind = declared.kind
    if kind is Union or issubclass(kind, Enum):
        values = to_stored_value([*declared.constraints.get("expected", kind)])
        is_listed = all(type(each) in _JSON_SCALAR_TYPES for each in values)
        return {"enum": values} if is_listed and (kind is Union or not issubclass(kind, Flag)) else {}
    if is_object_id(kind):
        return {"bsonType": "objectId"}
    scalar = next((_SCALAR_SCHEMAS[each] for each in kind.__mro__ if each in _SCALAR_SCHEMAS), {})
    return scalar | _constraint_keywords(declared)


def _constraint_keywords(declared: StoredType) -> Schema:
    """Return the JSON Schema keywords for the constraints that the cluster evaluates exactly as Python does."""
    given = declared.constraints
    if declared.kind not in (int, float, Decimal):
        lengths = _LENGTH_KEYWORDS.get(declared.kind, {}).items()
        return {keyword: given[key] for name, keyword in lengths for key in (name, keyword) if key in given}
    numbers = {keyword: given.get(name, given.get(keyword)) for name, keyword in _BOUND_KEYWORDS.items()}
    if declared.kind is not float:
        numbers["multipleOf"] = given.get("multiple_of")
    if declared.kind is Decimal and (places := given.get("decimal_places")) is not None:
        numbers["multipleOf"] = numbers["multipleOf"] or Decimal(1).scaleb(-places)
        if digits := given.get("max_digits"):
            limit = Decimal(1).scaleb(digits - places)
            for keyword, bound in (("exclusiveMinimum", -limit), ("exclusiveMaximum", limit)):
                numbers[keyword] = bound if numbers[keyword] is None else numbers[keyword]
    return {keyword: number for keyword, each in numbers.items() if (number := _to_json_number(each)) is not None}


def _to_json_number(value: object) -> float | None:
    """Return a number in a form that a schema can hold, or None if that would round it."""
    if not isinstance(value, int | float | Decimal) or not (exact := Decimal(str(value))).is_finite():
        return None
    if exact == int(exact) and abs(exact) < 2**63:
        return int(exact)
    return float(exact) if Decimal(repr(float(exact))) == exact else None
