"""`$jsonSchema`: a schema of draft 4 with MongoDB's `bsonType`, parsed and checked.

Rejected keywords: `$ref $schema default definitions format id`. Ignored keywords: `title description`. `type` takes
JSON's type names, and `bsonType` takes MongoDB's. As in MongoDB, `integer` is not a valid type.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final, NoReturn

from raftdoc.document.path import is_object
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.query.values.literals import check_literal, child_pointer, to_python_number
from raftdoc.query.values.numbers import as_exact_integer, is_number
from raftdoc.query.values.order import unordered_key
from raftdoc.query.values.regex import Pattern, compile_pattern
from raftdoc.query.values.type_names import TYPE_NAMES, type_name

_JSON_TYPES: Final = {
    "array": "array",
    "boolean": "bool",
    "null": "null",
    "number": "number",
    "object": "object",
    "string": "string",
}
_UNSUPPORTED_KEYWORDS: Final = frozenset({"$ref", "$schema", "default", "definitions", "format", "id"})


@dataclass(frozen=True, slots=True)
class SchemaDependency:
    """If the object has `name`, it must also have the other names, or match the schema."""

    name: str
    names: tuple[str, ...] = ()
    schema: Schema | None = None


@dataclass(slots=True)
class Schema:
    """One level of a schema. None or an empty value means that the keyword is absent. Not modified after
    `parse_schema`.
    """

    types: frozenset[str] | None = None
    enum: frozenset[Hashable] | None = None
    minimum: JsonValue = None
    maximum: JsonValue = None
    minimum_is_exclusive: bool = False
    maximum_is_exclusive: bool = False
    multiple_of: JsonValue = None
    length: tuple[int | None, int | None] = (None, None)
    pattern: Pattern | None = None
    item_count: tuple[int | None, int | None] = (None, None)
    items_are_unique: bool = False
    items: Schema | None = None
    first_items: tuple[Schema, ...] | None = None
    additional_items: Schema | bool = True
    property_count: tuple[int | None, int | None] = (None, None)
    properties: dict[str, Schema] = field(default_factory=dict)
    patterns: tuple[tuple[Pattern, Schema], ...] = ()
    additional_properties: Schema | bool = True
    required: tuple[str, ...] = ()
    dependencies: tuple[SchemaDependency, ...] = ()
    all_of: tuple[Schema, ...] = ()
    any_of: tuple[Schema, ...] = ()
    one_of: tuple[Schema, ...] = ()
    excluded: Schema | None = None


def parse_schema(spec: JsonValue, pointer: str) -> Schema:
    """Return the parsed schema.

    Raises:
        InvalidQuery: a keyword is unknown, is refused, or has a value that is not valid.
    """
    _require(is_object(spec), f"a schema must be an object, not {type_name(spec)}", pointer)
    assert isinstance(spec, dict), type(spec)
    schema = Schema()
    for keyword, value in spec.items():
        at = child_pointer(pointer, keyword)
        if keyword in _UNSUPPORTED_KEYWORDS:
            _raise_invalid_query(f"the keyword {keyword} is not supported", at, FAILED_TO_PARSE)
        if keyword not in _KEYWORD_PARSERS:
            _raise_invalid_query(f"there is no keyword {format_for_message(keyword)} in a schema", at, FAILED_TO_PARSE)
        _KEYWORD_PARSERS[keyword](schema, value, at)
    if "type" in spec and "bsonType" in spec:
        _raise_invalid_query("a schema cannot have both type and bsonType", pointer, FAILED_TO_PARSE)
    for bound in ("minimum", "maximum"):
        exclusive = "exclusive" + bound.capitalize()
        if exclusive in spec and bound not in spec:
            _raise_invalid_query(
                f"{exclusive} can only be used with {bound}", child_pointer(pointer, exclusive), FAILED_TO_PARSE
            )
    return schema


def _raise_invalid_query(detail: str, pointer: str, mongo_code: int) -> NoReturn:
    raise InvalidQuery(detail, pointer=pointer, mongo_code=mongo_code)


def _require(condition: bool, detail: str, pointer: str, mongo_code: int = TYPE_MISMATCH) -> None:
    if not condition:
        _raise_invalid_query(detail, pointer, mongo_code)


def _make_type_parser(names: frozenset[str] | dict[str, str]) -> Callable[[Schema, JsonValue, str], None]:
    def parse_keyword(schema: Schema, value: JsonValue, pointer: str) -> None:
        wanted = value if isinstance(value, list) else [value]
        _require(bool(wanted), "a list of types must have at least one type", pointer, FAILED_TO_PARSE)
        _require(all(isinstance(name, str) for name in wanted), "a type must be a string", pointer)
        for name in wanted:
            if name == "integer" and isinstance(names, dict):
                _raise_invalid_query("there is no type 'integer' here: use bsonType", pointer, FAILED_TO_PARSE)
            _require(name in names, f"there is no type {format_for_message(name)}", pointer, BAD_VALUE)
        _require(len(set(map(str, wanted))) == len(wanted), "a type can be named only once", pointer, FAILED_TO_PARSE)
        known = [names[str(name)] if isinstance(names, dict) else str(name) for name in wanted]
        schema.types = frozenset(known)

    return parse_keyword


def _parse_enum(schema: Schema, value: JsonValue, pointer: str) -> None:
    _require(isinstance(value, list), f"enum must be an array, not {type_name(value)}", pointer)
    assert isinstance(value, list), type(value)
    _require(bool(value), "enum must have at least one value", pointer, FAILED_TO_PARSE)
    check_literal(value, pointer)
    schema.enum = frozenset(map(unordered_key, value))
    _require(len(schema.enum) == len(value), "enum cannot have the same value twice", pointer, FAILED_TO_PARSE)


def _make_number_parser(attribute: str) -> Callable[[Schema, JsonValue, str], None]:
    def parse_keyword(schema: Schema, value: JsonValue, pointer: str) -> None:
        _require(is_number(value), f"this keyword needs a number, not {type_name(value)}", pointer)
        check_literal(value, pointer)
        if attribute == "multiple_of":
            _require(is_positive_finite(value), "multipleOf must be above 0 and finite", pointer, FAILED_TO_PARSE)
        setattr(schema, attribute, value)

    return parse_keyword


def is_positive_finite(value: JsonValue) -> bool:
    """Return whether a number is positive and finite."""
    return 0 < float(to_python_number(value)) < float("inf")


def _make_flag_parser(attribute: str) -> Callable[[Schema, JsonValue, str], None]:
    def parse_keyword(schema: Schema, value: JsonValue, pointer: str) -> None:
        _require(isinstance(value, bool), f"this keyword must be true or false, not {type_name(value)}", pointer)
        setattr(schema, attribute, value)

    return parse_keyword


def _make_count_parser(attribute: str, side: int) -> Callable[[Schema, JsonValue, str], None]:
    def parse_keyword(schema: Schema, value: JsonValue, pointer: str) -> None:
        whole = as_exact_integer(value)
        if whole is None or whole < 0:
            _raise_invalid_query(
                f"this keyword needs an integer of at least 0, not {format_for_message(value)}",
                pointer,
                FAILED_TO_PARSE,
            )
        bounds = list(getattr(schema, attribute))
        bounds[side] = whole
        setattr(schema, attribute, tuple(bounds))

    return parse_keyword


def _parse_pattern(schema: Schema, value: JsonValue, pointer: str) -> None:
    _require(isinstance(value, str), f"a pattern must be a string, not {type_name(value)}", pointer)
    schema.pattern = compile_pattern(str(value), "", pointer, finds_spans=False)


def _parse_items(schema: Schema, value: JsonValue, pointer: str) -> None:
    if isinstance(value, list):
        schema.first_items = tuple(
            parse_schema(item, child_pointer(pointer, str(position))) for position, item in enumerate(value)
        )
    else:
        schema.items = parse_schema(value, pointer)


def _make_schema_or_flag_parser(attribute: str) -> Callable[[Schema, JsonValue, str], None]:
    def parse_keyword(schema: Schema, value: JsonValue, pointer: str) -> None:
        _require(
            isinstance(value, bool) or is_object(value),
            f"this keyword needs a schema, true or false, not {type_name(value)}",
            pointer,
        )
        setattr(schema, attribute, value if isinstance(value, bool) else parse_schema(value, pointer))

    return parse_keyword


def _require_object(value: JsonValue, pointer: str) -> dict[str, JsonValue]:
    _require(is_object(value), f"this keyword needs an object, not {type_name(value)}", pointer)
    assert isinstance(value, dict), type(value)
    return value


def _parse_properties(schema: Schema, value: JsonValue, pointer: str) -> None:
    for name, inner in _require_object(value, pointer).items():
        schema.properties[name] = parse_schema(inner, child_pointer(pointer, name))


def _parse_pattern_properties(schema: Schema, value: JsonValue, pointer: str) -> None:
    schema.patterns = tuple(
        (
            compile_pattern(source, "", child_pointer(pointer, source), mongo_code=BAD_VALUE, finds_spans=False),
            parse_schema(inner, child_pointer(pointer, source)),
        )
        for source, inner in _require_object(value, pointer).items()
    )


def _parse_name_list(value: JsonValue, pointer: str) -> tuple[str, ...]:
    _require(isinstance(value, list), f"this keyword needs an array of names, not {type_name(value)}", pointer)
    assert isinstance(value, list), type(value)
    _require(bool(value), "this keyword needs at least one name", pointer, FAILED_TO_PARSE)
    _require(all(isinstance(name, str) for name in value), "a name must be a string", pointer)
    names = tuple(map(str, value))
    _require(len(set(names)) == len(names), "a name can be listed only once", pointer, FAILED_TO_PARSE)
    return names


def _parse_required(schema: Schema, value: JsonValue, pointer: str) -> None:
    schema.required = _parse_name_list(value, pointer)


def _parse_dependencies(schema: Schema, value: JsonValue, pointer: str) -> None:
    found = []
    for name, wanted in _require_object(value, pointer).items():
        at = child_pointer(pointer, name)
        _require(
            isinstance(wanted, list) or is_object(wanted),
            f"a dependency must be an array of names or a schema, not {type_name(wanted)}",
            at,
        )
        if isinstance(wanted, dict):
            found.append(SchemaDependency(name, schema=parse_schema(wanted, at)))
        else:
            found.append(SchemaDependency(name, names=_parse_name_list(wanted, at)))
    schema.dependencies = tuple(found)


def _make_schema_list_parser(attribute: str) -> Callable[[Schema, JsonValue, str], None]:
    def parse_keyword(schema: Schema, value: JsonValue, pointer: str) -> None:
        _require(isinstance(value, list), f"this keyword needs an array of schemas, not {type_name(value)}", pointer)
        assert isinstance(value, list), type(value)
        _require(bool(value), "this keyword needs at least one schema", pointer, BAD_VALUE)
        parsed = [parse_schema(inner, child_pointer(pointer, str(position))) for position, inner in enumerate(value)]
        setattr(schema, attribute, tuple(parsed))

    return parse_keyword


def _parse_not(schema: Schema, value: JsonValue, pointer: str) -> None:
    schema.excluded = parse_schema(value, pointer)


def _check_annotation(_schema: Schema, value: JsonValue, pointer: str) -> None:
    _require(isinstance(value, str), f"this keyword needs a string, not {type_name(value)}", pointer)


_KEYWORD_PARSERS: Final[dict[str, Callable[[Schema, JsonValue, str], None]]] = {
    "type": _make_type_parser(_JSON_TYPES),
    "bsonType": _make_type_parser(TYPE_NAMES),
    "enum": _parse_enum,
    "minimum": _make_number_parser("minimum"),
    "maximum": _make_number_parser("maximum"),
    "exclusiveMinimum": _make_flag_parser("minimum_is_exclusive"),
    "exclusiveMaximum": _make_flag_parser("maximum_is_exclusive"),
    "multipleOf": _make_number_parser("multiple_of"),
    "minLength": _make_count_parser("length", 0),
    "maxLength": _make_count_parser("length", 1),
    "pattern": _parse_pattern,
    "minItems": _make_count_parser("item_count", 0),
    "maxItems": _make_count_parser("item_count", 1),
    "uniqueItems": _make_flag_parser("items_are_unique"),
    "items": _parse_items,
    "additionalItems": _make_schema_or_flag_parser("additional_items"),
    "minProperties": _make_count_parser("property_count", 0),
    "maxProperties": _make_count_parser("property_count", 1),
    "properties": _parse_properties,
    "patternProperties": _parse_pattern_properties,
    "additionalProperties": _make_schema_or_flag_parser("additional_properties"),
    "required": _parse_required,
    "dependencies": _parse_dependencies,
    "allOf": _make_schema_list_parser("all_of"),
    "anyOf": _make_schema_list_parser("any_of"),
    "oneOf": _make_schema_list_parser("one_of"),
    "not": _parse_not,
    "title": _check_annotation,
    "description": _check_annotation,
}
