"""Translates between Atlas search index definitions and raftdoc's index specifications.

To add a type, write its two conversion functions, and add an entry to `SEARCH_INDEX_TYPES`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, NamedTuple

from raftdoc.document.path import is_object
from raftdoc.errors import format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.gateway.options.search_mappings import format_search_definition, parse_search_definition
from raftdoc.gateway.protocol.failures import MISSING_FIELD, CommandRefused
from raftdoc.query.indexes.definition import IndexDefinition, IndexKind
from raftdoc.query.indexes.ranked import RANKED_KIND
from raftdoc.query.indexes.vector import FILTER_KEYWORD, VECTOR_KEYWORD, VECTOR_KIND, vector_fields
from raftdoc.query.values.numbers import as_exact_integer

DEFAULT_NAME: Final = "default"
DEFAULT_TYPE: Final = "search"
_QUANTIZATIONS: Final = ("none", "scalar")
"""Both values describe raftdoc's index: its graph may hold quantized vectors, but scores use full precision."""


class SearchIndexType(NamedTuple):
    kind: IndexKind
    specification_of: Callable[[Any], dict[str, Any]]
    """Converts an Atlas definition to `fields` and all options of this index kind. Raises CommandRefused."""
    definition_of: Callable[[IndexDefinition], dict[str, Any]]


def check_and_copy_fields(
    value: Any, what: str, required: Collection[str], optional: Collection[str] = ()
) -> dict[str, Any]:
    """Return a copy of an object. Raises CommandRefused if a required field is missing or one is unknown."""
    if not is_object(value):
        raise CommandRefused(f"{what} must be an object, not {format_for_message(value)}", TYPE_MISMATCH)
    for name in value:
        if name not in required and name not in optional:
            known = ", ".join([*required, *optional])
            raise CommandRefused(f"{what} can have the members {known}, but not {format_for_message(name)}", BAD_VALUE)
    for name in required:
        if name not in value:
            raise CommandRefused(f"{what} needs the member {name}", MISSING_FIELD)
    return dict(value)


def _parse_vector_definition(definition: Any) -> dict[str, Any]:
    listed = check_and_copy_fields(definition, "the definition of a vectorSearch index", ("fields",))["fields"]
    if not isinstance(listed, list):
        raise CommandRefused(f"fields must be an array, not {format_for_message(listed)}", TYPE_MISMATCH)
    fields, vectors = dict[str, str](), dict[str, Any]()
    for field in listed:
        word = field.get("type") if isinstance(field, dict) else None
        if word not in (VECTOR_KEYWORD, FILTER_KEYWORD):
            raise CommandRefused(
                f"the type of a field must be vector or filter, not {format_for_message(word)}", BAD_VALUE
            )
        path = field.get("path")
        if not isinstance(path, str) or path in fields:
            raise CommandRefused(f"each field must have a path of its own, not {format_for_message(path)}", BAD_VALUE)
        fields[path] = word
        if word == VECTOR_KEYWORD:
            vectors[path] = _parse_vector_field(field)
        else:
            check_and_copy_fields(field, "a filter field", ("type", "path"))
    if not vectors:
        raise CommandRefused("a vectorSearch index needs a field of the type vector", BAD_VALUE)
    return {"fields": fields, "vectors": vectors}


def _parse_vector_field(field: dict[str, Any]) -> dict[str, Any]:
    check_and_copy_fields(field, "a vector field", ("type", "path", "numDimensions", "similarity"), ("quantization",))
    if (quantization := field.get("quantization", "none")) not in _QUANTIZATIONS:
        raise CommandRefused(f"quantization must be none or scalar, not {format_for_message(quantization)}", BAD_VALUE)
    count = field["numDimensions"]
    return {"dimensions": as_exact_integer(count) or count, "similarity": field["similarity"]}


def _format_vector_definition(index: IndexDefinition) -> dict[str, Any]:
    vectors = {
        each.path: {"numDimensions": each.dimensions, "similarity": each.similarity} for each in vector_fields(index)
    }
    return {"fields": [{"type": word, "path": path, **vectors.get(path, {})} for path, word in index.fields]}


SEARCH_INDEX_TYPES: Final[Mapping[str, SearchIndexType]] = {
    "search": SearchIndexType(RANKED_KIND, parse_search_definition, format_search_definition),
    "vectorSearch": SearchIndexType(VECTOR_KIND, _parse_vector_definition, _format_vector_definition),
}


def parse_search_index_model(model: Any) -> dict[str, Any]:
    """Return the specification for an element of createSearchIndexes. Raises CommandRefused."""
    members = check_and_copy_fields(model, "a search index", ("definition",), ("name", "type"))
    named = members.get("type", DEFAULT_TYPE)
    if not isinstance(named, str) or named not in SEARCH_INDEX_TYPES:
        raise CommandRefused(
            f"the type of a search index must be {' or '.join(SEARCH_INDEX_TYPES)}, not {format_for_message(named)}",
            BAD_VALUE,
        )
    return {
        "name": members.get("name", DEFAULT_NAME),
        **SEARCH_INDEX_TYPES[named].specification_of(members["definition"]),
    }


def search_type_of(index: IndexDefinition) -> str:
    return next(name for name, row in SEARCH_INDEX_TYPES.items() if row.kind is index.kind)
