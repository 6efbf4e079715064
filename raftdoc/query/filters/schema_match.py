"""Checks whether a value matches a schema. A keyword about one type accepts all values of other types."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal

from raftdoc.document.path import is_object
from raftdoc.document.value import JsonValue
from raftdoc.query.filters.schema import Schema, SchemaDependency
from raftdoc.query.values.literals import exact_number, is_multiple, is_nan
from raftdoc.query.values.numbers import is_number
from raftdoc.query.values.order import unordered_key
from raftdoc.query.values.type_names import NUMBER_TYPES, type_name


def make_schema_test(schema: Schema) -> Callable[[JsonValue], bool]:
    """Return the predicate of a schema over whole documents."""
    return lambda value: _matches_schema(schema, value)


def _matches_schema(schema: Schema, value: JsonValue) -> bool:
    return (
        _has_type(schema, value)
        and _is_in_enum(schema, value)
        and (not is_number(value) or _matches_number_keywords(schema, value))
        and (not isinstance(value, str) or _matches_string_keywords(schema, value))
        and (not isinstance(value, list) or _matches_array_keywords(schema, value))
        and (not isinstance(value, dict) or not is_object(value) or _matches_object_keywords(schema, value))
        and _matches_combinators(schema, value)
    )


def _has_type(schema: Schema, value: JsonValue) -> bool:
    if schema.types is None:
        return True
    name = type_name(value)
    return name in schema.types or ("number" in schema.types and name in NUMBER_TYPES)


def _is_in_enum(schema: Schema, value: JsonValue) -> bool:
    return schema.enum is None or unordered_key(value) in schema.enum


def _matches_number_keywords(schema: Schema, value: JsonValue) -> bool:
    number = exact_number(value)
    if schema.minimum is not None and not _satisfies_bound(
        number, exact_number(schema.minimum), schema.minimum_is_exclusive
    ):
        return False
    if schema.maximum is not None and not _satisfies_bound(
        exact_number(schema.maximum), number, schema.maximum_is_exclusive
    ):
        return False
    return schema.multiple_of is None or is_multiple(number, exact_number(schema.multiple_of))


def _satisfies_bound(high: Decimal | int, low: Decimal | int, is_exclusive: bool) -> bool:
    if is_nan(high) or is_nan(low):
        return is_nan(high) and is_nan(low) and not is_exclusive
    return high > low if is_exclusive else high >= low


def _is_within_bounds(count: int, bounds: tuple[int | None, int | None]) -> bool:
    least, most = bounds
    return (least is None or count >= least) and (most is None or count <= most)


def _matches_string_keywords(schema: Schema, value: str) -> bool:
    return _is_within_bounds(len(value), schema.length) and (schema.pattern is None or schema.pattern.matches(value))


def _matches_array_keywords(schema: Schema, value: list[JsonValue]) -> bool:
    if not _is_within_bounds(len(value), schema.item_count):
        return False
    if schema.items_are_unique and len({unordered_key(item) for item in value}) != len(value):
        return False
    if schema.items is not None and not all(_matches_schema(schema.items, item) for item in value):
        return False
    return schema.first_items is None or _matches_prefix_items(schema, schema.first_items, value)


def _matches_prefix_items(schema: Schema, first: tuple[Schema, ...], value: list[JsonValue]) -> bool:
    if not all(_matches_schema(inner, item) for inner, item in zip(first, value, strict=False)):
        return False
    return all(_matches_additional_schema(schema.additional_items, item) for item in value[len(first) :])


def _matches_additional_schema(rest: Schema | bool, value: JsonValue) -> bool:
    return rest if isinstance(rest, bool) else _matches_schema(rest, value)


def _matches_object_keywords(schema: Schema, value: dict[str, JsonValue]) -> bool:
    if not _is_within_bounds(len(value), schema.property_count):
        return False
    if not all(name in value for name in schema.required):
        return False
    if not all(_matches_dependency(dependency, value) for dependency in schema.dependencies):
        return False
    return all(_matches_property(schema, name, member) for name, member in value.items())


def _matches_dependency(dependency: SchemaDependency, value: dict[str, JsonValue]) -> bool:
    if dependency.name not in value:
        return True
    if dependency.schema is not None:
        return _matches_schema(dependency.schema, value)
    return all(name in value for name in dependency.names)


def _matches_property(schema: Schema, name: str, member: JsonValue) -> bool:
    inner = schema.properties.get(name)
    if inner is not None and not _matches_schema(inner, member):
        return False
    patterns = [matched for pattern, matched in schema.patterns if pattern.matches(name)]
    if not all(_matches_schema(matched, member) for matched in patterns):
        return False
    return inner is not None or bool(patterns) or _matches_additional_schema(schema.additional_properties, member)


def _matches_combinators(schema: Schema, value: JsonValue) -> bool:
    return (
        all(_matches_schema(inner, value) for inner in schema.all_of)
        and (not schema.any_of or any(_matches_schema(inner, value) for inner in schema.any_of))
        and (not schema.one_of or sum(_matches_schema(inner, value) for inner in schema.one_of) == 1)
        and (schema.excluded is None or not _matches_schema(schema.excluded, value))
    )
