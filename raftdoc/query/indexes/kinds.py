"""The table of index kinds, and the parser that turns a specification into the definition of an index.

To add a kind, write one module that implements `definition.IndexKind`, and add its row to `INDEX_KINDS`. Every replica
parses the specification at apply, so a new kind needs a new cluster version.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Any, Final

from raftdoc.document import JsonValue
from raftdoc.document.json_writer import encode_json
from raftdoc.document.names import is_plain_name, parse_index_name
from raftdoc.errors import InvalidName, UnknownOption, escape_pointer_token, format_for_message
from raftdoc.limits import INDEX_DEFINITION_BYTES_MAX, INDEX_FIELDS_MAX, TTL_S_MAX
from raftdoc.query.filters.ast import And, Compare, Exists, FilterNode, In, Or, TypeIs
from raftdoc.query.filters.collated import apply_collation
from raftdoc.query.indexes.definition import (
    ANALYSIS_OPTIONS,
    EXPIRY_INDEX_NAME,
    ID_INDEX_NAME,
    IndexDefinition,
    IndexFields,
    IndexKind,
    build_invalid_index_error,
)
from raftdoc.query.indexes.geo import PLANE_KIND, SPHERE_KIND
from raftdoc.query.indexes.hashed import HASHED_KIND
from raftdoc.query.indexes.ordered import ORDERED_KIND
from raftdoc.query.indexes.partial_filters import parse_partial_filter
from raftdoc.query.indexes.ranked import ARABIC_ANALYZER, RANKED_KIND, SEGMENTED_ANALYZERS, names_analyzer
from raftdoc.query.indexes.text import TEXT_KIND
from raftdoc.query.indexes.vector import VECTOR_KIND
from raftdoc.query.indexes.wildcard import WILDCARD_KIND
from raftdoc.query.spec_size import PORTABLE_QUERY_LIMITS
from raftdoc.query.values.collation import parse_collation
from raftdoc.query.values.languages import is_unspaced_language

INDEX_KINDS: Final[tuple[IndexKind, ...]] = (
    TEXT_KIND,
    RANKED_KIND,
    SPHERE_KIND,
    PLANE_KIND,
    VECTOR_KIND,
    WILDCARD_KIND,
    HASHED_KIND,
    ORDERED_KIND,
)
"""A specification gets the first kind that takes its fields. The ordered kind takes everything, so it comes last."""
COMMON_SPEC_FIELDS: Final = ("name", "fields", "hidden", "collation", "tables", "driver_options")


def find_index_kind(specification: Mapping[str, Any]) -> IndexKind:
    fields = specification.get("fields")
    return next(kind for kind in INDEX_KINDS if kind.matches_fields(fields if isinstance(fields, dict) else {}))


def parse_index_definition(specification: Mapping[str, Any], pointer: str = "") -> IndexDefinition:
    """Return the index of a specification, with id 0.

    Raises:
        UnknownOption: this kind of index does not support one of the options.
        InvalidQuery: the specification is invalid (error code 67), or a path or the partial filter is.
    """
    kind = find_index_kind(specification)
    for member in specification:
        # Index descriptions include these two options for every kind, and a restore sends the description back.
        is_off = member in ("unique", "sparse") and specification[member] is False
        if member not in COMMON_SPEC_FIELDS and member not in kind.option_names and not is_off:
            raise UnknownOption(
                f"there is no option {format_for_message(member)} for an index",
                pointer=f"{pointer}/{escape_pointer_token(member)}",
            )
    _check_fields(specification.get("fields"), f"{pointer}/fields")
    fields, options = kind.parse(specification, pointer)
    definition = IndexDefinition(
        name=_parse_name(specification.get("name"), fields, f"{pointer}/name"),
        id=0,
        kind=kind,
        fields=fields,
        options=options,
        unique=_parse_flag(specification, "unique", pointer),
        sparse=_parse_flag(specification, "sparse", pointer),
        partial_root=_parse_partial_root(specification.get("partial"), f"{pointer}/partial"),
        partial=specification.get("partial"),
        expire_after_s=_parse_ttl_seconds(specification.get("expire_after_s"), f"{pointer}/expire_after_s"),
        multikey_paths=(False,) * len(fields),
        hidden=_parse_flag(specification, "hidden", pointer),
        prepare_unique=_parse_flag(specification, "prepare_unique", pointer),
        segmented=_parse_flag(specification, "segmented", pointer),
        normalized=_parse_flag(specification, "normalized", pointer),
        positional=_parse_flag(specification, "positional", pointer),
        driver_options=_parse_driver_options(specification.get("driver_options"), f"{pointer}/driver_options"),
    )
    if specification.get("collation") is not None:
        definition = _with_collation(definition, specification, pointer)
    _check_option_combination(definition, pointer)
    return definition


def with_implied_segmentation(specification: Mapping[str, Any]) -> dict[str, Any]:
    """Add `segmented` and `normalized` to a specification or to changes, if a language or an analyzer needs them.

    The parser does not infer these options, because at earlier cluster versions apply must reject these names.
    """
    if specification.get("normalized") or names_analyzer(specification, [ARABIC_ANALYZER]):
        return {"segmented": True, **specification, "normalized": specification.get("normalized") or True}
    is_unspaced = is_unspaced_language(specification.get("default_language"))
    is_implied = is_unspaced or names_analyzer(specification, SEGMENTED_ANALYZERS)
    return {"segmented": True, **specification} if is_implied else dict(specification)


def apply_definition_changes(definition: IndexDefinition, changes: Mapping[str, Any]) -> IndexDefinition:
    """Return a definition with changed options and id 0. A null value removes an option. Raises as
    `parse_index_definition` does.
    """
    specification = {**definition.to_specification(), **changes}
    if changes.get("unique") is True:
        specification.pop("prepare_unique", None)
    if changes.get("vectors"):
        # A search index is becoming a vector index, which does not have these options.
        specification |= dict.fromkeys(ANALYSIS_OPTIONS)
    kept = {name: value for name, value in specification.items() if value is not None or name == "tables"}
    return parse_index_definition(kept)


def define_unique_replacement(index: IndexDefinition) -> IndexDefinition:
    """Return the index that is built to make this one unique, and then takes its place.

    Until then it serves no cursor and expires no document, so that it can be dropped or abandoned.
    """
    changes = {"name": to_stored_index_name(f"{index.name}-unique"), "hidden": True, "expire_after_s": None}
    return apply_definition_changes(index, {**changes, "unique": True})


def to_stored_index_name(name: str) -> str:
    """Return the name if it is plain, or else a substitute derived from it. Indexes are stored under the result, so
    this mapping must never change.
    """
    if is_plain_name(name):
        return name
    readable = re.sub(r"[^A-Za-z0-9]", "_", name[:64])
    return f"{readable}-{hashlib.sha256(name.encode()).hexdigest()[:12]}"


def _with_collation(definition: IndexDefinition, specification: Mapping[str, Any], pointer: str) -> IndexDefinition:
    """Add the collation to a definition. Only stored specifications have `tables`, and they can be parsed without the
    ICU tables.
    """
    collation = parse_collation(specification["collation"], f"{pointer}/collation", is_stored="tables" in specification)
    if collation is None:
        return definition._replace(is_simple_by_choice=True)
    root = None if definition.partial_root is None else apply_collation(definition.partial_root, collation)
    return definition._replace(collation=collation, tables=specification.get("tables"), partial_root=root)


def _parse_driver_options(value: JsonValue, pointer: str) -> dict[str, JsonValue] | None:
    if value is None:
        return None
    kinds = {"background": bool, "sparse": bool, "partialFilterExpression": dict}
    if (
        not isinstance(value, dict)
        or value.get("sparse")
        or any(type(value[name]) is not kinds.get(name) for name in value)
    ):
        raise build_invalid_index_error(
            f"driver_options can only have {', '.join(kinds)}, as a driver sent them", pointer
        )
    return value


def _check_fields(value: JsonValue, pointer: str) -> None:
    if not isinstance(value, dict) or not value:
        raise build_invalid_index_error(
            f'the fields of an index must be an object such as {{"customer": 1, "created": -1}}, '
            f"not {format_for_message(value)}",
            pointer,
        )
    if len(value) > INDEX_FIELDS_MAX:
        raise build_invalid_index_error(
            f"an index can have at most {INDEX_FIELDS_MAX} fields, not {len(value)}", pointer
        )


def _parse_name(value: JsonValue, fields: IndexFields, pointer: str) -> str:
    name = (
        to_stored_index_name("_".join(f"{path}_{direction}" for path, direction in fields)) if value is None else value
    )
    if not isinstance(name, str):
        raise build_invalid_index_error(
            f"the name of an index must be a string, not {format_for_message(name)}", pointer
        )
    if name == ID_INDEX_NAME and fields != (("_id", 1),):
        raise build_invalid_index_error(
            f"{ID_INDEX_NAME} is reserved: it names the order of the documents by _id", pointer
        )
    try:
        return name if name == EXPIRY_INDEX_NAME else parse_index_name(name)
    except InvalidName as error:
        raise build_invalid_index_error(error.detail, pointer) from None


def _parse_flag(specification: Mapping[str, Any], member: str, pointer: str) -> bool:
    value = specification.get(member, False)
    if not isinstance(value, bool):
        raise build_invalid_index_error(
            f"{member} must be true or false, not {format_for_message(value)}", f"{pointer}/{member}"
        )
    return value


def _parse_ttl_seconds(value: JsonValue, pointer: str) -> int | None:
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= TTL_S_MAX:
        raise build_invalid_index_error(
            f"expire_after_s must be a whole number from 0 to {TTL_S_MAX}, not {format_for_message(value)}", pointer
        )
    return value


def _parse_partial_root(value: JsonValue, pointer: str) -> FilterNode | None:
    if value is None:
        return None
    if not isinstance(value, dict):
        raise build_invalid_index_error(
            f"partial must be a filter (an object), not {format_for_message(value)}", pointer
        )
    root = parse_partial_filter(value, pointer, PORTABLE_QUERY_LIMITS).root
    _check_partial(root, pointer)
    return root


def _check_partial(node: FilterNode, pointer: str) -> None:
    """Reject operators that a partial filter cannot use: it runs at apply time, and the planner must be able to reason
    about it.
    """
    if isinstance(node, And | Or):
        for child in node.children:
            _check_partial(child, pointer)
    elif not isinstance(node, Compare | In | Exists | TypeIs):
        raise build_invalid_index_error(
            "a partial filter can only use comparisons, $in, $exists, $type, $and and $or", pointer
        )


def _check_option_combination(definition: IndexDefinition, pointer: str) -> None:
    # Don't count the ANALYSIS_OPTIONS: an upgrade adds them to search indexes of any size.
    counted = definition._replace(segmented=False, normalized=False)
    if len(encode_json(counted.to_specification())) > INDEX_DEFINITION_BYTES_MAX:
        raise build_invalid_index_error(
            f"the definition of an index can have at most {INDEX_DEFINITION_BYTES_MAX} bytes", pointer
        )
    if definition.is_locally_built and definition.collation is not None and definition.kind is not SPHERE_KIND:
        raise build_invalid_index_error("this kind of index can only have the collation simple", f"{pointer}/collation")
    if definition.unique and definition.prepare_unique:
        raise build_invalid_index_error("a unique index cannot have prepare_unique", f"{pointer}/prepare_unique")
    if definition.sparse and definition.partial is not None:
        raise build_invalid_index_error(
            "an index cannot be both sparse and partial: use a partial filter with $exists", f"{pointer}/sparse"
        )
    is_by_id = definition.fields[0][0] == "_id" and definition.name != EXPIRY_INDEX_NAME
    if definition.expire_after_s is not None and (len(definition.fields) > 1 or is_by_id):
        raise build_invalid_index_error(
            "a time-to-live index must have exactly one field, and not _id", f"{pointer}/expire_after_s"
        )
