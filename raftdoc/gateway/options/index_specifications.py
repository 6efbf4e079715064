"""Translates the specifications of indexes from MongoDB's form to raftdoc's, and back."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite, isnan
from typing import Any, Final

from raftdoc.document import encode_json
from raftdoc.document.path import parse_path
from raftdoc.document.strict_json import is_too_deep
from raftdoc.errors import InvalidQuery, UnknownOption
from raftdoc.errors.mongo_codes import BAD_VALUE, CANNOT_CREATE_INDEX, FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_to_json, json_to_bson
from raftdoc.gateway.options.collations import format_collation, parse_driver_collation
from raftdoc.gateway.options.field_types import (
    BOOLEAN_OR_NUMBER,
    NUMBER,
    OBJECT,
    STRING,
    OptionType,
    check_types,
    format_bson_for_message,
    to_number,
    wrong_value_error,
)
from raftdoc.gateway.options.index_names import driver_visible_name, with_stored_name
from raftdoc.gateway.options.text_indexes import (
    TEXT_OPTIONS,
    format_key_pattern,
    format_text_options,
    parse_text_specification,
)
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.limits import DOCUMENT_DEPTH_MAX, INDEX_FIELDS_MAX
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition, IndexFields
from raftdoc.query.indexes.geo import GEO_KEYWORDS, PLANE_KEYWORD, PLANE_KIND, SPHERE_KEYWORD, SPHERE_KIND
from raftdoc.query.indexes.hashed import HASHED_KEYWORD
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.partial_filters import with_untagged_numbers
from raftdoc.query.indexes.text import TEXT_KEYWORD, TEXT_KIND
from raftdoc.query.indexes.wildcard import WILDCARD_NAME, is_wildcard
from raftdoc.query.values.collation import is_simple

VERSION_OPTION: Final = "2dsphereIndexVersion"
SPHERE_INDEX_VERSIONS: Final = (1, 2, 3, 4)
REPORTED_VERSION: Final = 3
"""The 2dsphere index version to report. Every MongoDB release since 3.2 can restore this version.

Versions and levels only describe how MongoDB stores an index, so they have no effect here.
"""
INDEX_2D_OPTIONS: Final = ("bits", "min", "max")
GEO_OPTIONS: Final[Mapping[str, OptionType]] = dict.fromkeys(
    (*INDEX_2D_OPTIONS, VERSION_OPTION, "coarsestIndexedLevel", "finestIndexedLevel"),
    NUMBER,
)


def parse_geo_options(given: Body, fields: Mapping[str, int | str]) -> dict[str, Any]:
    """Return the options specific to a 2d index, in raftdoc's form.

    As in MongoDB, other kinds of index accept these options and ignore them.

    Raises:
        CommandRefused: a 2dsphere index has an unknown version.
    """
    version = given.get(VERSION_OPTION, REPORTED_VERSION)
    if SPHERE_KEYWORD in fields.values() and to_number(version) not in SPHERE_INDEX_VERSIONS:
        raise CommandRefused(
            f"a 2dsphere index cannot have the version {format_bson_for_message(version)}", CANNOT_CREATE_INDEX
        )
    return {
        name: bson_to_json(given[name])
        for name in INDEX_2D_OPTIONS
        if name in given and PLANE_KEYWORD in fields.values()
    }


def format_geo_options(index: IndexDefinition) -> Body:
    """Return the geospatial options of an index in MongoDB's form, or {} for a non-geospatial index."""
    return (
        {VERSION_OPTION: REPORTED_VERSION}
        if index.kind is SPHERE_KIND
        else {**index.options}
        if index.kind is PLANE_KIND
        else {}
    )


INVALID_INDEX_OPTION: Final = 197
TOO_MANY_FIELDS_ERROR_CODE: Final = 13103
UNIQUE_HASHED_ERROR_CODE: Final = 16764
WILDCARD_STRING_ERROR_CODE: Final = 7246202

INDEX_OPTION_NAMES: Final[Mapping[str, str]] = {
    "unique": "unique",
    "sparse": "sparse",
    "partialFilterExpression": "partial",
    "expireAfterSeconds": "expire_after_s",
    "wildcardProjection": "projection",
    "hidden": "hidden",
    "prepareUnique": "prepare_unique",
}
"""MongoDB's index options, and raftdoc's names for them."""
BOOLEAN_OPTIONS: Final = ("unique", "sparse", "hidden", "prepareUnique")
OPTION_TYPES: Final[Mapping[str, OptionType]] = {
    **dict.fromkeys(("key", "partialFilterExpression", "wildcardProjection", "storageEngine"), OBJECT),
    **dict.fromkeys(("unique", "sparse", "prepareUnique", "background"), BOOLEAN_OR_NUMBER),
    "hidden": OptionType((bool,), "true or false"),
    "name": STRING,
    "v": BOOLEAN_OR_NUMBER._replace(words="a number"),
    **TEXT_OPTIONS,
    **GEO_OPTIONS,
}
ID_INDEX_FORBIDDEN_OPTIONS: Final = ("partial", "expire_after_s", "projection", "hidden", "prepare_unique")
"""The options that the `_id` index cannot have."""
IGNORED_INDEX_OPTIONS: Final = frozenset({"v", "ns", "background", "dropDups", "storageEngine"})
"""Ignored options: they describe how an index is stored or built, and change no result."""
UNSUPPORTED_INDEX_OPTIONS: Final = frozenset({"bucketSize", "clustered"})
"""MongoDB options for kinds of index that raftdoc does not support."""
INT_TYPE_NAMES: Final = ("int", 16)
LONG_TYPE_NAMES: Final = ("long", 18)
"""The two ways to name a type in `$type`: by alias and by number."""


def translate_index_specification(
    given: Any, *, ignores_unknown: bool = False, default: Any = None
) -> dict[str, Any] | None:
    """Translate an index specification to raftdoc's form. Return None for the `_id` index.

    `default` is the collection's default collation.

    Raises:
        CommandRefused: the specification is invalid, or this kind of index is not supported.
    """
    _check_types(given)
    fields = _parse_key_pattern(given["key"])
    specification = _translate_options(given, ignores_unknown=ignores_unknown)
    is_text = TEXT_KEYWORD in fields.values()
    # MongoDB ignores the other text options in such an index.
    if not is_text and (named := [name for name in ("weights", "segmented") if name in given]):
        raise CommandRefused(f"only a text index can have the option {named[0]}", CANNOT_CREATE_INDEX)
    if fields.keys() == {"_id"} and not isinstance(fields["_id"], str):
        _check_id_index(fields, specification, default)
        return None
    if default is not None:
        specification.setdefault("collation", default)
    if "v" in given and to_number(given["v"]) not in ((2,) if any(map(is_wildcard, fields)) else (1, 2)):
        raise CommandRefused(
            f"this index cannot have the version {format_bson_for_message(given['v'])}", CANNOT_CREATE_INDEX
        )
    if given.get("name") in (ID_INDEX_NAME, "*"):
        raise CommandRefused(f"an index cannot have the name {given['name']}", BAD_VALUE)
    if "projection" in specification and not any(map(is_wildcard, fields)):
        raise CommandRefused("only a wildcard index can have a wildcardProjection", BAD_VALUE)
    if specification.get("unique") and HASHED_KEYWORD in fields.values():
        raise CommandRefused("a hashed index cannot be unique", UNIQUE_HASHED_ERROR_CODE)
    specification |= {"fields": fields, **({"name": given["name"]} if "name" in given else {})}
    specification |= parse_geo_options(given, fields)
    if is_text:
        specification |= parse_text_specification(given, fields)
    if echoed := _collect_driver_options(given, specification):
        specification["driver_options"] = echoed
    # A restore or a copy sends the definition as an HTTP body, so it must fit the depth limit for documents.
    if is_too_deep(specification, encode_json(specification)):
        detail = f"a partial filter or a projection can have at most {DOCUMENT_DEPTH_MAX - 1} levels"
        raise CommandRefused(detail, CANNOT_CREATE_INDEX)
    # The order of the text fields is not stored, so the default name of a text index cannot be derived from them later.
    return specification if is_text else with_stored_name(specification)


def parse_specification(specification: dict[str, Any]) -> IndexDefinition:
    """Parse the result of `translate_index_specification` into an index definition.

    Raises:
        CommandRefused, InvalidQuery: the specification is invalid.
    """
    try:
        return parse_index_definition(specification).validate_for_creation()
    except UnknownOption as error:
        name = next(name for name, own in INDEX_OPTION_NAMES.items() if error.pointer == f"/{own}")
        raise CommandRefused(f"this kind of index cannot have the option {name}", CANNOT_CREATE_INDEX) from None


def _check_types(given: Any) -> None:
    if not isinstance(given, dict):
        raise wrong_value_error("an index", "an object with a key", given, TYPE_MISMATCH)
    if "key" not in given:
        raise CommandRefused("an index must have a key", FAILED_TO_PARSE)
    check_types(given, OPTION_TYPES)
    # Safety: reject nulls. A TTL index whose null partial filter was ignored would delete other documents too.
    for name in [name for name in OPTION_TYPES if name in given and given[name] is None and name != "background"]:
        raise CommandRefused(f"{name} must be {OPTION_TYPES[name].words}, not null", TYPE_MISMATCH)


def _translate_options(given: Body, *, ignores_unknown: bool) -> dict[str, Any]:
    options: dict[str, Any] = {}
    for name, value in given.items():
        if name in IGNORED_INDEX_OPTIONS or name in TEXT_OPTIONS or name in GEO_OPTIONS or name in ("key", "name"):
            continue
        if name in BOOLEAN_OPTIONS:
            options |= {INDEX_OPTION_NAMES[name]: True} if value is True or to_number(value) else {}
        elif name == "expireAfterSeconds":
            options["expire_after_s"] = _parse_expire_seconds(value)
        elif name == "partialFilterExpression":
            options |= {"partial": _widen_long_type_checks(with_untagged_numbers(bson_to_json(value)))} if value else {}
        elif name == "wildcardProjection":
            options["projection"] = _normalize_projection(value)
        elif name == "collation":
            options[name] = _parse_collation(value)
        elif name in UNSUPPORTED_INDEX_OPTIONS:
            raise CommandRefused(f"there are no indexes with the option {name}", CANNOT_CREATE_INDEX)
        elif not ignores_unknown:
            raise CommandRefused(f"there are no indexes with the option {name}", INVALID_INDEX_OPTION)
    return options


def _collect_driver_options(given: Body, specification: Body) -> dict[str, Any]:
    """Return the options that MongoDB lists as they were given, but that the translation has dropped or changed."""
    echoed: dict[str, Any] = {}
    if given.get("background") is not None:
        echoed["background"] = given["background"] is True or bool(to_number(given["background"]))
    if "sparse" in given and "sparse" not in specification:
        echoed["sparse"] = False
    if "partialFilterExpression" in given:
        partial = with_untagged_numbers(bson_to_json(given["partialFilterExpression"]))
        if partial != specification.get("partial"):
            echoed["partialFilterExpression"] = partial
    return echoed


def _check_id_index(fields: dict[str, int | str], options: dict[str, Any], default: Any) -> None:
    if fields["_id"] != 1:
        raise CommandRefused("the index of _id is ascending, and can be read backwards", BAD_VALUE)
    if options.get("collation", default) != default and (default is not None or not is_simple(options["collation"])):
        raise CommandRefused("the index of _id can only have the collation of its collection", BAD_VALUE)
    for name, own in INDEX_OPTION_NAMES.items():
        if own in ID_INDEX_FORBIDDEN_OPTIONS and own in options:
            raise CommandRefused(f"the index of _id cannot have {name}", INVALID_INDEX_OPTION)


def _parse_collation(given: Any) -> dict[str, Any]:
    collation = parse_driver_collation(given)
    if collation is None:
        code = TYPE_MISMATCH if given is None else BAD_VALUE
        raise CommandRefused("the collation of an index must be an object with a locale", code)
    return collation


def _parse_expire_seconds(given: Any) -> int:
    """Return the seconds after which documents expire.

    Raises:
        CommandRefused: the value is not a finite number. Ignoring it would mean that documents silently never expire.
    """
    number = to_number(given)
    if number is None or not isfinite(number):
        raise wrong_value_error("expireAfterSeconds", "a number", given, CANNOT_CREATE_INDEX)
    return int(number)


def _widen_long_type_checks(part: Any) -> Any:
    """Rewrite a partial filter, or part of one, so that each `$type` that matches long also matches int.

    Over HTTP, and before cluster version 3, a small long is stored as an int. Without this rewrite, a unique index
    would omit such a document.
    """
    if isinstance(part, list):
        return [*map(_widen_long_type_checks, part)]
    if not isinstance(part, dict):
        return part
    made = {name: _widen_long_type_checks(member) for name, member in part.items()}
    types = part["$type"] if isinstance(part.get("$type"), list) else [part.get("$type")]
    if any(each in LONG_TYPE_NAMES for each in types) and not any(each in INT_TYPE_NAMES for each in types):
        made["$type"] = [*types, "int"]
    return made


def _normalize_projection(projection: Any) -> Any:
    """Return a projection as JSON, with 1 or 0 for each number."""
    if type(projection) is dict:
        return {name: _normalize_projection(value) for name, value in projection.items()}
    number = to_number(projection)
    return bson_to_json(projection) if number is None else int(bool(number))


def _parse_key_pattern(key: Body) -> dict[str, int | str]:
    """Parse the key pattern of a new index into its fields."""
    if len(key) > INDEX_FIELDS_MAX:
        raise CommandRefused(
            f"an index can have at most {INDEX_FIELDS_MAX} fields, not {len(key)}", TOO_MANY_FIELDS_ERROR_CODE
        )
    fields: dict[str, int | str] = {}
    for path, direction in key.items():
        if type(direction) is str and direction not in (HASHED_KEYWORD, TEXT_KEYWORD, *GEO_KEYWORDS):
            code = WILDCARD_STRING_ERROR_CODE if direction == "wildcard" else CANNOT_CREATE_INDEX
            raise CommandRefused(f"there are no {direction} indexes, as on {path}", code)
        number = to_number(direction)
        if type(direction) is not str and (not number or isnan(number)):
            raise wrong_value_error(f"the direction of {path} in an index", "1 or -1", direction, CANNOT_CREATE_INDEX)
        try:
            if path != WILDCARD_NAME:
                parse_path(path.removesuffix(f".{WILDCARD_NAME}"), "")
        except InvalidQuery as error:
            raise CommandRefused(error.detail, CANNOT_CREATE_INDEX) from None
        fields[path] = direction if number is None else 1 if number > 0 else -1
    return fields


def matches_key_pattern(fields: IndexFields, key: Body) -> bool:
    """Return whether the key pattern of a hint or a command matches `fields`, ignoring numeric types."""
    return [*format_key_pattern(fields).items()] == [(path, to_number(each) or each) for path, each in key.items()]


def format_index(definition: IndexDefinition) -> Body:
    """Return an index as `listIndexes` reports it."""
    own = definition.to_specification()
    options = {name: json_to_bson(own[member]) for name, member in INDEX_OPTION_NAMES.items() if member in own}
    if definition.collation is not None:
        options["collation"] = format_collation(own["collation"])
    elif definition.is_simple_by_choice:
        # List the simple collation explicitly. Otherwise restoring a dump would give the index its collection's
        # collation.
        options["collation"] = own["collation"]
    options |= json_to_bson(definition.driver_options or {})
    options |= format_geo_options(definition)
    if definition.kind is TEXT_KIND:
        options |= format_text_options(definition)
    return {"v": 2, "key": format_key_pattern(definition.fields), "name": driver_visible_name(definition), **options}
