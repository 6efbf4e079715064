"""Paths of updates, and the array filters that they name.

a.b.0           one location
a.$             the element that the filter matched
a.$[].b         every element
a.$[x].b        those that the array filter of x matches
"""

from __future__ import annotations

import re
from collections.abc import Set
from typing import Final

from raftdoc.document.field_names import RESERVED_TYPE_NAMES
from raftdoc.document.path import Path, split_path
from raftdoc.document.value import JsonValue
from raftdoc.errors import format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, OVERFLOW, TYPE_MISMATCH
from raftdoc.limits import DOCUMENT_DEPTH_MAX
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.spec_size import SizeLimits
from raftdoc.query.updates.tree import (
    ALL_POSITIONAL,
    DOLLAR_PREFIXED_FIELD_CODE,
    EMPTY_FIELD_NAME_CODE,
    POSITIONAL,
    is_array_placeholder,
)
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.literals import invalid_query_error, wrong_value_error

FEATURE_NOT_ALLOWED_CODE: Final = 224
"""MongoDB's error code for a feature that is not allowed in this context."""

_IDENTIFIER: Final = re.compile(r"[a-z][a-zA-Z0-9]*", re.ASCII)
_LOGICAL_OPERATORS: Final = frozenset({"$and", "$or", "$nor"})


def parse_update_path(text: str, pointer: str, identifiers: Set[str], *, may_begin_with_dollar: bool) -> Path:
    """Split an update path into its components.

    Raises:
        InvalidQuery: a name is empty or cannot be stored, an identifier has no array filter, or `$` occurs twice.
    """
    path = split_path(text, pointer)
    if len(path) > DOCUMENT_DEPTH_MAX:
        detail = f"a path of an update can have at most {DOCUMENT_DEPTH_MAX} components, not {len(path)}"
        raise invalid_query_error(detail, pointer, OVERFLOW)
    for depth, name in enumerate(path):
        if not name:
            raise invalid_query_error(
                f"the path {format_for_message(text)} has an empty name", pointer, EMPTY_FIELD_NAME_CODE
            )
        if not name.startswith("$"):
            continue
        if name not in (POSITIONAL, ALL_POSITIONAL) and not (is_array_placeholder(name) and name.endswith("]")):
            if (depth or may_begin_with_dollar) and name not in RESERVED_TYPE_NAMES and not is_array_placeholder(name):
                continue
            detail = f"the name {format_for_message(name)} in the path {format_for_message(text)} cannot begin with '$'"
            raise invalid_query_error(detail, pointer, DOLLAR_PREFIXED_FIELD_CODE)
        if depth == 0:
            raise invalid_query_error(f"a path cannot begin with {format_for_message(name)}", pointer, BAD_VALUE)
        if is_array_placeholder(name) and name != ALL_POSITIONAL and name[2:-1] not in identifiers:
            detail = (
                f"there is no array filter for the identifier {format_for_message(name[2:-1])} of "
                f"{format_for_message(text)}"
            )
            raise invalid_query_error(detail, pointer, BAD_VALUE)
    if path.count(POSITIONAL) > 1:
        raise invalid_query_error(f"the path {format_for_message(text)} can have only one '$'", pointer, BAD_VALUE)
    return path


def has_dollar_name(path: Path) -> bool:
    """Return whether a path contains a field name that starts with `$`, other than the positional operators."""
    return any(name[0] == "$" and name != POSITIONAL and not is_array_placeholder(name) for name in path)


def is_dynamic(path: Path) -> bool:
    """Return whether the location depends on the document: the path has `$`, `$[]` or `$[x]`."""
    return any(name == POSITIONAL or is_array_placeholder(name) for name in path)


def parse_array_filters(
    value: JsonValue, pointer: str, limits: SizeLimits, collation: Collation | None
) -> dict[str, Filter]:
    """Return the array filters by their identifiers.

    Raises:
        InvalidQuery: an array filter is invalid (MongoDB's error codes 9 and 2).
    """
    if value is None:
        return {}
    if not isinstance(value, list):
        raise wrong_value_error("array_filters", "an array", value, pointer, TYPE_MISMATCH)
    filters: dict[str, Filter] = {}
    for position, spec in enumerate(value):
        filter_pointer = f"{pointer}/{position}"
        if not isinstance(spec, dict):
            raise wrong_value_error("an array filter", "an object", spec, filter_pointer, TYPE_MISMATCH)
        # Errors of the filter itself are reported before errors of the array filter.
        filter = parse_filter(spec, filter_pointer, reading=SpecParseState(collation), limits=limits)
        if filter.uses_expressions:
            raise invalid_query_error("an array filter cannot use $expr", filter_pointer, FEATURE_NOT_ALLOWED_CODE)
        identifier = _extract_identifier(spec, filter_pointer)
        if identifier in filters:
            detail = f"there are two array filters for {format_for_message(identifier)}"
            raise invalid_query_error(detail, filter_pointer, FAILED_TO_PARSE)
        filters[identifier] = filter
    return filters


def _extract_identifier(spec: dict[str, JsonValue], pointer: str) -> str:
    names = _top_level_fields(spec)
    if not names:
        raise invalid_query_error(
            'an array filter needs the name of an identifier, such as {"item.qty": 5}', pointer, FAILED_TO_PARSE
        )
    if len(names) > 1:
        detail = f"an array filter can have only one identifier, not {format_for_message(', '.join(sorted(names)))}"
        raise invalid_query_error(detail, pointer, FAILED_TO_PARSE)
    (name,) = names
    if _IDENTIFIER.fullmatch(name) is None:
        raise wrong_value_error(
            "an identifier", "a lower-case letter, then letters and digits", name, pointer, BAD_VALUE
        )
    return name


def _top_level_fields(spec: JsonValue) -> set[str]:
    """Return the first components of all paths of a filter."""
    if not isinstance(spec, dict):
        return set()
    names: set[str] = set()
    for name, value in spec.items():
        if name in _LOGICAL_OPERATORS and isinstance(value, list):
            for branch in value:
                names |= _top_level_fields(branch)
        elif not name.startswith("$"):
            names.add(name.split(".")[0])
    return names


def check_all_filters_used(filters: dict[str, Filter], used: Set[str], pointer: str) -> None:
    """Reject an array filter that no path uses.

    Raises:
        InvalidQuery: there is such a filter (error code 9).
    """
    for identifier in filters:
        if identifier not in used:
            detail = f"no path of the update uses the array filter {format_for_message(identifier)}"
            raise invalid_query_error(detail, pointer, FAILED_TO_PARSE)
