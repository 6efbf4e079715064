"""The options of a collection. `check_options` runs before a proposal, and `merge_options` inside apply.

To add an option, give it a row in `OPTIONS`. Options with their default value are not stored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from string import punctuation
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raftdoc.document.json_writer import encode_json
from raftdoc.document.names import parse_collection_name
from raftdoc.document.strict_json import is_too_deep
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidRequest, TooLarge, check_known_fields
from raftdoc.limits import DOCUMENT_DEPTH_MAX, OPTIONS_BYTES_MAX, TTL_S_MAX
from raftdoc.query.collections.views import check_view_pipeline
from raftdoc.query.indexes.definition import EXPIRY_INDEX_NAME, IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.validation.fault import preview_value
from raftdoc.query.validation.rules import (
    ACTION_REJECT,
    ACTION_WARN,
    VALIDATION_MODERATE,
    VALIDATION_OFF,
    VALIDATION_STRICT,
)
from raftdoc.query.validation.schema import compile_schema
from raftdoc.query.validation.validator import compile_validator
from raftdoc.query.values.collation import parse_collation

PLACEMENT_OPTIONS: Final = ("near", "whole", "shard_key")
KEY_STATE_OPTIONS: Final = ("awaits_split", "placed_as", "placed_by_split", "placed_before")
"""Internal options that track a change of placement, which is the rule that assigns documents to shards.

Only the database sets them. They are ignored when a collection is created. A new placement takes effect at the next
split. Until then, `awaits_split` is set and `placed_as` is the placement still in force. After the split,
`placed_by_split` is the split's number and `placed_before` is the old placement. `placed_as` and `placed_before` are
omitted for the default placement, by id.
"""
SHARDING_OPTIONS: Final = (*PLACEMENT_OPTIONS, *KEY_STATE_OPTIONS)
"""The options that determine which shard stores each document."""
ORDER_OPTIONS: Final = ("cap_bytes", "insertion_order")
"""The options with which a collection keeps its documents in insertion order."""
VALIDATION_OPTIONS: Final = ("schema", "validator", "on_violation", "validation")
"""The options that determine which documents a collection accepts."""
OPTIONS_WITHOUT_KEY: Final = ("near", *ORDER_OPTIONS, "whole", "collation", "view_on")
"""The options that cannot be combined with a shard key. `collation` is forbidden only below cluster version 7."""
INVALID_OPTIONS: Final = 72
"""MongoDB's error code."""
CAP_BYTES_MAX: Final = 1 << 50
CAP_DOCUMENTS_MAX: Final = (1 << 31) - 1
GRANULARITIES: Final = MappingProxyType({"seconds": 3600, "minutes": 86_400, "hours": 2_592_000})
"""The seconds that MongoDB's buckets span at each granularity."""
BUCKET_S_MAX: Final = 31_536_000
SCHEMA_BYTES_MAX: Final = OPTIONS_BYTES_MAX - 64
SCHEMA_DEPTH_MAX: Final = DOCUMENT_DEPTH_MAX - 1
"""A restore or copy sends the schema together with the other options in one HTTP body, so the schema must fit there,
whichever protocol originally set it.
"""


class CollectionOptionSpec(NamedTuple):
    check: Callable[[Any, str], object]
    """Called with the value and the option's name. Raises InvalidRequest if the value is invalid."""
    is_fixed: bool = False
    """Whether it can only be set when the collection is created."""
    needs: tuple[str, ...] = ()
    """The option can only be set if the collection has one of these options, which define its kind."""
    keeps_order: bool = False
    """Whether the order of the fields in the option's value matters."""


def _build_option_error(name: str, wanted: str, value: JsonValue) -> InvalidRequest:
    return InvalidRequest(f"{name.replace('/', '.')} must be {wanted}, not {preview_value(value)}", pointer=f"/{name}")


def _check_type(kind: type, wanted: str, value: JsonValue, name: str) -> None:
    if not isinstance(value, kind):
        raise _build_option_error(name, wanted, value)


_check_object: Final = partial(_check_type, dict, "an object")
_check_string: Final = partial(_check_type, str, "a string")


def _check_int_range(least: int, most: int, value: JsonValue, name: str) -> None:
    if type(value) is not int or not least <= value <= most:
        raise _build_option_error(name, f"an integer from {least} to {most}", value)


def _check_choice(words: Iterable[str], value: JsonValue, name: str) -> None:
    if value not in [*words]:
        raise _build_option_error(name, f"one of {', '.join(words)}", value)


def _check_size(value: JsonValue, what: str) -> None:
    text = encode_json(value)
    if len(text) > SCHEMA_BYTES_MAX:
        raise TooLarge(what, limit=SCHEMA_BYTES_MAX, came=len(text))
    if is_too_deep(value, text, depth_max=SCHEMA_DEPTH_MAX):
        raise TooLarge(what, limit=SCHEMA_DEPTH_MAX, unit="levels")


def _check_schema(schema: JsonValue, name: str) -> None:
    _check_size(schema, "the schema")
    compile_schema(schema, f"/{name}")


def _check_on_violation(value: JsonValue, name: str) -> None:
    if value not in (ACTION_REJECT, ACTION_WARN):
        raise InvalidRequest(f"{name} is refuse or warn, not {preview_value(value)}", pointer=f"/{name}")


def _check_near_separator(value: JsonValue, name: str) -> None:
    if not isinstance(value, str) or len(value) != 1 or value not in punctuation:
        raise _build_option_error(name, 'one sign, such as "/"', value)


def _check_source_collection(value: Any, name: str) -> None:
    _check_string(value, name)
    parse_collection_name(value)


def _check_object_fields(checks: Mapping[str, Callable[[Any, str], None]], value: Any, name: str) -> None:
    _check_object(value, name)
    for member, inner in value.items():
        if member not in checks:
            raise InvalidRequest(
                f"{name} can only have {', '.join(checks)}, not {preview_value(member)}", pointer=f"/{name}"
            )
        checks[member](inner, f"{name}/{member}")


def _check_field_name(value: Any, name: str) -> None:
    """Reject a field name that cannot be indexed."""
    if not isinstance(value, str) or not value or value.startswith("$") or "." in value or "\0" in value:
        raise _build_option_error(name, "the name of a top-level field", value)
    parse_index_definition({"name": EXPIRY_INDEX_NAME, "fields": {value: 1}, "expire_after_s": TTL_S_MAX}, f"/{name}")


def _check_shard_key(value: Any, name: str) -> None:
    try:
        for part in value.split(".") if isinstance(value, str) else [value]:
            _check_field_name(part, name)
        if value == "_id":
            raise InvalidRequest("a collection without a shard key is already placed by _id", pointer=f"/{name}")
    except InvalidRequest as error:
        raise build_shard_key_error(error.detail) from None


def build_shard_key_error(detail: str, pointer: str = "/shard_key") -> InvalidRequest:
    error = InvalidRequest(detail, pointer=pointer)
    error.mongo_code = INVALID_OPTIONS
    return error


_TIME_SERIES_CHECKS: Final[Mapping[str, Callable[[Any, str], None]]] = {
    "time_field": _check_field_name,
    "meta_field": _check_field_name,
    "granularity": partial(_check_choice, GRANULARITIES),
    "bucket_s": partial(_check_int_range, 1, BUCKET_S_MAX),
}


def _check_time_series(value: Any, name: str) -> None:
    _check_object_fields(_TIME_SERIES_CHECKS, value, name)
    if "time_field" not in value or value.get("meta_field") in (value["time_field"], "_id"):
        raise InvalidRequest(f"{name} needs a time_field, and a meta_field must be another field", pointer=f"/{name}")


OPTIONS: Final[Mapping[str, CollectionOptionSpec]] = MappingProxyType(
    {
        "schema": CollectionOptionSpec(_check_schema),
        "on_violation": CollectionOptionSpec(_check_on_violation),
        "near": CollectionOptionSpec(_check_near_separator, is_fixed=True),
        "whole": CollectionOptionSpec(partial(_check_type, bool, "true or false"), is_fixed=True),
        "shard_key": CollectionOptionSpec(_check_shard_key),
        "awaits_split": CollectionOptionSpec(partial(_check_type, bool, "true or false"), is_fixed=True),
        "placed_as": CollectionOptionSpec(partial(_check_type, dict, "an object"), is_fixed=True),
        "placed_before": CollectionOptionSpec(partial(_check_type, dict, "an object"), is_fixed=True),
        "placed_by_split": CollectionOptionSpec(partial(_check_type, int, "an integer"), is_fixed=True),
        "validator": CollectionOptionSpec(lambda value, name: compile_validator(value, f"/{name}"), keeps_order=True),
        "validation": CollectionOptionSpec(
            partial(_check_choice, (VALIDATION_STRICT, VALIDATION_MODERATE, VALIDATION_OFF))
        ),
        "cap_bytes": CollectionOptionSpec(partial(_check_int_range, 1, CAP_BYTES_MAX), needs=("cap_bytes",)),
        "cap_documents": CollectionOptionSpec(partial(_check_int_range, 1, CAP_DOCUMENTS_MAX), needs=("cap_bytes",)),
        "insertion_order": CollectionOptionSpec(partial(_check_type, bool, "true or false"), is_fixed=True),
        "view_on": CollectionOptionSpec(_check_source_collection, needs=("view_on",)),
        "pipeline": CollectionOptionSpec(
            lambda value, name: check_view_pipeline(value, f"/{name}"), needs=("view_on",), keeps_order=True
        ),
        "time_series": CollectionOptionSpec(_check_time_series, needs=("time_series",)),
        "sorted_meta": CollectionOptionSpec(partial(_check_type, bool, "true or false"), is_fixed=True),
        "clustered": CollectionOptionSpec(partial(_check_object_fields, {"name": _check_string}), is_fixed=True),
        "expire_after_s": CollectionOptionSpec(
            partial(_check_int_range, 0, TTL_S_MAX), needs=("time_series", "clustered")
        ),
        "collation": CollectionOptionSpec(lambda value, name: parse_collation(value, f"/{name}"), is_fixed=True),
        "annotations": CollectionOptionSpec(_check_object),
    }
)
KIND_OPTIONS: Final = ("cap_bytes", "view_on", "time_series", "clustered")
"""The options that define a collection's kind. A collection has at most one, and its kind never changes."""


def check_options(options: Mapping[str, Any]) -> None:
    """Check all or some options of a collection. Null stands for an option that is not set.

    Raises:
        UnknownOption: there is no such option; the error names it.
        InvalidRequest: an option has an impossible value; `pointer` leads to it.
    """
    check_known_fields(options, OPTIONS)
    # A schema has its own check of the size, which leaves space for these other options.
    if not options.keys() <= {"schema", "on_violation", *SHARDING_OPTIONS}:
        _check_size(dict(options), "the options of a collection")
    for name, value in options.items():
        if value is not None or name == "on_violation":
            OPTIONS[name].check(value, name)
    if options.get("near") is not None and any(map(options.get, ("whole", *ORDER_OPTIONS))):
        raise InvalidRequest(
            "near has no meaning in a whole collection: all documents are in one group", pointer="/near"
        )


def select_mutable_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that can be changed."""
    return {name: value for name, value in options.items() if not _is_immutable(name)}


def _is_immutable(name: str) -> bool:
    return name in OPTIONS and OPTIONS[name].is_fixed


def collection_kind(options: Mapping[str, Any]) -> str | None:
    """Return which of `KIND_OPTIONS` a collection has, or None for an ordinary collection."""
    return next((name for name in KIND_OPTIONS if name in options), None)


def keeps_insertion_order(options: Mapping[str, Any]) -> bool:
    """Return whether a collection with these stored options keeps its documents in insertion order."""
    return not options.keys().isdisjoint(ORDER_OPTIONS)


def build_initial_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a new collection as they are stored. Raises as `merge_options` does."""
    options = without_key_state(options)
    given = {name: value for name, value in options.items() if value is not None and value is not False}
    if len(kinds := [name for name in KIND_OPTIONS if name in given]) > 1:
        raise InvalidRequest(f"a collection cannot have both {kinds[0]} and {kinds[1]}", pointer=f"/{kinds[1]}")
    if "insertion_order" in given and kinds and kinds[0] in ("view_on", "clustered"):
        raise InvalidRequest(f"a collection cannot have both {kinds[0]} and insertion_order", pointer=f"/{kinds[0]}")
    if "sorted_meta" in given and "meta_field" not in given.get("time_series", ()):
        raise InvalidRequest("sorted_meta needs a time series with a meta_field", pointer="/sorted_meta")
    first = select_creation_time_options(given)
    if "collation" in first and (collation := parse_collation(first.pop("collation"), "/collation")) is not None:
        first["collation"] = collation.specification()
    if keeps_insertion_order(first):
        # A single Raft group must order all inserts.
        first["whole"] = True
    return merge_options(first, select_mutable_options(options))


def merge_options(options: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a collection after changes.

    Raises:
        InvalidRequest: an option cannot be changed, or does not fit the others.
    """
    for name, option in OPTIONS.items():
        if name in changes:
            _check_change(options, name, option, changes[name])
    merged = {
        name: value for name, value in {**options, **select_mutable_options(changes)}.items() if value is not None
    }
    if "shard_key" in merged:
        _check_key_fits(merged, allows_collation="shard_key" in options)
        if "shard_key" not in options:
            merged["awaits_split"] = True
    if merged.get("validation") == VALIDATION_STRICT:
        del merged["validation"]
    if merged.get("annotations") == {}:
        del merged["annotations"]
    if "view_on" in merged:
        merged.setdefault("pipeline", [])
    if "schema" not in merged and "validator" not in merged:
        for name in ("on_violation", "validation"):
            if changes.get(name) is not None:
                raise InvalidRequest(f"{name} can only be used with a schema", pointer=f"/{name}")
        return {name: value for name, value in merged.items() if name not in VALIDATION_OPTIONS}
    if "view_on" in merged:
        raise InvalidRequest("a view cannot have a schema or a validator: no document is written to it")
    return {"on_violation": ACTION_REJECT, **merged}


def _check_key_fits(options: Mapping[str, Any], *, allows_collation: bool) -> None:
    for other in OPTIONS_WITHOUT_KEY:
        if other in options and (other != "collation" or not allows_collation):
            raise build_shard_key_error(f"a collection cannot have both shard_key and {other}")


def select_placement(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: options[name] for name in PLACEMENT_OPTIONS if options.get(name)}


def merge_placement(options: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return `options` with `changes` applied, including changes to how documents are assigned to shards.

    A new assignment takes effect at the next split. The exception is `whole`, which needs no split.
    """
    before, wanted = select_placement(options), select_placement({**options, **changes})
    merged = merge_options(options, {name: value for name, value in changes.items() if name not in PLACEMENT_OPTIONS})
    if wanted == before:
        return merged
    merged = {
        name: value for name, value in merged.items() if name not in (*before, "awaits_split", "placed_as")
    } | wanted
    if "shard_key" in wanted:
        _check_key_fits(merged, allows_collation=True)
    if len(wanted) > 1:
        raise InvalidRequest(
            "near has no meaning in a whole collection: all documents are in one group", pointer="/near"
        )
    if "view_on" in merged or keeps_insertion_order(merged):
        raise InvalidRequest("the placement of a view, or of a collection with an insertion order, cannot be changed")
    placed = options.get("placed_as", {}) if "awaits_split" in options else {} if "whole" in before else before
    if "whole" in wanted or wanted == placed:
        return merged
    return merged | {"awaits_split": True} | ({"placed_as": placed} if placed else {})


def _check_change(options: Mapping[str, Any], name: str, option: CollectionOptionSpec, value: Any) -> None:
    known = options.get(name)
    is_kind_changed = name in KIND_OPTIONS and (value is None) != (known is None)
    if is_kind_changed or (option.is_fixed and (None if value is False else value) != known):
        raise InvalidRequest(f"{name} can only be set when the collection is created", pointer=f"/{name}")
    if name == "shard_key" and known not in (None, value):
        raise build_shard_key_error(f"the collection has the shard key {known}, which cannot be changed or removed")
    if value is not None and option.needs and options.keys().isdisjoint(option.needs):
        raise InvalidRequest(f"{name} needs a collection with {' or '.join(option.needs)}", pointer=f"/{name}")
    if (
        name == "time_series"
        and known
        and any(value.get(each) != known.get(each) for each in ("time_field", "meta_field"))
    ):
        raise InvalidRequest("the fields of a time series cannot be changed", pointer=f"/{name}")


def ttl_index_definition(options: Mapping[str, Any]) -> IndexDefinition | None:
    """Return the TTL index of a collection with these options, or None if its documents do not expire."""
    if "expire_after_s" not in options:
        return None
    field = options["time_series"]["time_field"] if "time_series" in options else "_id"
    return parse_index_definition(
        {"name": EXPIRY_INDEX_NAME, "fields": {field: 1}, "expire_after_s": options["expire_after_s"]}
    )


def select_creation_time_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a collection needs before its first document, because they cannot be set later."""
    kept = [name for name in options if name in KIND_OPTIONS or _is_immutable(name)]
    # A key that awaits its split is left for later: older documents may have invalid values.
    if "shard_key" in options and "awaits_split" not in options:
        kept.append("shard_key")
    return without_key_state({name: options[name] for name in kept})


def without_key_state(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in KEY_STATE_OPTIONS}


def to_unsharded_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return options for a collection that is not distributed over the shards."""
    return {name: value for name, value in options.items() if name not in SHARDING_OPTIONS} | {"whole": True}


def must_be_unsharded(indexes: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether a collection with these indexes has to be `whole` in a sharded database."""
    return any(index.get("unique") or index.get("prepare_unique") for index in indexes)
