"""Converts collection options between MongoDB's form (`create`, `collMod`, listings) and raftdoc's.

A null is treated as a missing option. The protocol-independent checks are in `query.collections.options`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from bson.int64 import Int64

from raftdoc.errors.mongo_codes import BAD_VALUE, CANNOT_CREATE_INDEX, FAILED_TO_PARSE, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_to_json, json_to_bson
from raftdoc.gateway.options.collations import format_collation, parse_driver_collation
from raftdoc.gateway.options.field_types import (
    BOOLEAN,
    BOOLEAN_OR_NUMBER,
    NUMBER,
    OBJECT,
    STRING,
    OptionType,
    check_allowed_value,
    check_known_fields,
    check_required_fields,
    check_types,
    coerce_to_int64,
    is_true,
    wrong_value_error,
)
from raftdoc.gateway.options.time_series import describe_time_series, modify_time_series, parse_time_series
from raftdoc.gateway.protocol.failures import MISSING_FIELD, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.query.collections.options import CAP_BYTES_MAX, CAP_DOCUMENTS_MAX, VALIDATION_OPTIONS
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.query.validation.rules import (
    ACTION_REJECT,
    ACTION_WARN,
    VALIDATION_MODERATE,
    VALIDATION_OFF,
    VALIDATION_STRICT,
)
from raftdoc.query.values.collation import is_simple

VALIDATION_ACTIONS: Final = {"error": ACTION_REJECT, "warn": ACTION_WARN, "errorAndLog": ACTION_REJECT}
"""The values of `validationAction`, and raftdoc's names for them."""
IMAGES_OPTION: Final = "changeStreamPreAndPostImages"
ANNOTATION_OPTIONS: Final = (IMAGES_OPTION, "storageEngine", "indexOptionDefaults")
INVALID_INDEX_OPTION: Final = 197

_VALIDATION_OPTION_TYPES: Final = {"validator": OBJECT, "validationLevel": STRING, "validationAction": STRING}
_SHARED_OPTION_TYPES: Final = {
    **_VALIDATION_OPTION_TYPES,
    "viewOn": STRING,
    "pipeline": OptionType((list,), "an array"),
    "timeseries": OBJECT,
    IMAGES_OPTION: OBJECT,
}
CREATE_OPTION_TYPES: Final[Mapping[str, OptionType]] = {
    **_SHARED_OPTION_TYPES,
    **dict.fromkeys(("size", "max", "expireAfterSeconds"), NUMBER),
    **dict.fromkeys(("idIndex", "storageEngine", "indexOptionDefaults"), OBJECT),
    "capped": BOOLEAN_OR_NUMBER,
    "insertionOrder": BOOLEAN,
    "clusteredIndex": OptionType((*BOOLEAN_OR_NUMBER.types, dict), "an object"),
}
MODIFY_OPTION_TYPES: Final[Mapping[str, OptionType]] = {
    **_SHARED_OPTION_TYPES,
    **dict.fromkeys(("cappedSize", "cappedMax"), NUMBER),
    "expireAfterSeconds": OptionType((*NUMBER.types, str), 'a number or "off"', takes_booleans=False),
}
_INCOMPATIBLE_OPTIONS: Final = {
    "viewOn": ("capped", "timeseries", "clusteredIndex", "idIndex"),
    "timeseries": ("capped", "clusteredIndex", "idIndex", *_VALIDATION_OPTION_TYPES, IMAGES_OPTION),
    "clusteredIndex": ("idIndex",),
}
"""For each kind of collection, the options that it cannot be combined with."""


def parse_create_options(command: Body, now_ms: int) -> dict[str, Any]:
    """Translate the options of a `create` command to raftdoc's form.

    Raises:
        CommandRefused: an option is invalid, or conflicts with another option.
    """
    if command.get("clusteredIndex", False) is None:
        raise CommandRefused("clusteredIndex must be an object, not null", TYPE_MISMATCH)
    body = _extract_non_null_options(command, CREATE_OPTION_TYPES)
    if "capped" in body and not is_true(body["capped"]):
        del body["capped"]
    options = _parse_clustered_index(body) | _parse_cap_options(body) | _parse_view_options(body)
    if annotations := _extract_annotations(body):
        options["annotations"] = annotations
    if "insertionOrder" in body:
        options["insertion_order"] = body["insertionOrder"]
    if "timeseries" in body:
        options["time_series"] = parse_time_series(body["timeseries"])
    if body.get("collation") == {}:
        raise CommandRefused("the collation of a collection needs a locale", MISSING_FIELD)
    if not is_simple(collation := parse_driver_collation(body.get("collation"))):
        options["collation"] = collation
    if "idIndex" in body:
        _check_id_index(body["idIndex"], options.get("collation"))
    for kind in _INCOMPATIBLE_OPTIONS.keys() & body.keys():
        for name in body.keys() & _INCOMPATIBLE_OPTIONS[kind]:
            raise CommandRefused(f"{kind} and {name} cannot be used together", INVALID_OPTIONS)
    if "expireAfterSeconds" in body:
        options["expire_after_s"] = _parse_expire_seconds(body["expireAfterSeconds"], now_ms)
    rules = _parse_validation_options(body, {})
    # As in MongoDB, a view accepts a validator and ignores it, because no document is ever written to a view.
    return options if "viewOn" in body else options | rules


def parse_modify_options(command: Body, known: Mapping[str, Any], now_ms: int) -> dict[str, Any]:
    """Return the changes that a `collMod` makes to the current options, `known`.

    Raises the same errors as `parse_create_options`.
    """
    if command.get("expireAfterSeconds", 0) is None:
        raise CommandRefused('expireAfterSeconds must be a number or "off", not null', TYPE_MISMATCH)
    body = _extract_non_null_options(command, MODIFY_OPTION_TYPES)
    changes = _parse_validation_options(body, known) | _parse_view_options(body)
    annotations = _extract_annotations(body)
    if "view_on" in known or "time_series" in known:
        for name in body.keys() & {*_VALIDATION_OPTION_TYPES, IMAGES_OPTION}:
            raise CommandRefused(f"a view or a time series cannot have {name}", INVALID_OPTIONS)
    if IMAGES_OPTION in body:
        others = {name: value for name, value in known.get("annotations", {}).items() if name != IMAGES_OPTION}
        changes["annotations"] = others | annotations
    if "cappedSize" in body:
        changes["cap_bytes"] = parse_cap_bytes(body["cappedSize"], "cappedSize")
    if "cappedMax" in body:
        changes["cap_documents"] = _parse_cap_documents(body["cappedMax"], "cappedMax")
        _require_collection_kind(known, "cappedMax", "capped", "cap_bytes")
    if "timeseries" in body:
        changes["time_series"] = modify_time_series(body["timeseries"], known.get("time_series"))
    if "expireAfterSeconds" in body:
        seconds = body["expireAfterSeconds"]
        changes["expire_after_s"] = None if seconds == "off" else _parse_expire_seconds(seconds, now_ms)
        _require_collection_kind(known, "expireAfterSeconds", "a time series or clustered", "time_series", "clustered")
    return changes


def _extract_non_null_options(command: Body, kinds: Mapping[str, OptionType]) -> Body:
    check_types(command, kinds)
    return {name: value for name, value in command.items() if value is not None}


def _require_collection_kind(known: Mapping[str, Any], name: str, kind: str, *options: str) -> None:
    if known.keys().isdisjoint(options):
        raise CommandRefused(f"{name} can only be set if the collection is {kind}", INVALID_OPTIONS)


def _parse_validation_options(body: Body, known: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changes to the validation options, which are listed in `VALIDATION_OPTIONS`.

    A validator that consists only of `$jsonSchema` is stored as the option `schema`.
    """
    check_allowed_value(body, "validationLevel", (VALIDATION_STRICT, VALIDATION_MODERATE, VALIDATION_OFF))
    check_allowed_value(body, "validationAction", VALIDATION_ACTIONS)
    level, action = body.get("validationLevel"), body.get("validationAction")
    rules = {name: known[name] for name in VALIDATION_OPTIONS if name in known}
    if "validator" in body:
        rules = {name: value for name, value in rules.items() if name not in ("schema", "validator")}
        rules |= _parse_validator(bson_to_json(body["validator"]))
    rules |= {"validation": level} if level else {}
    rules |= {"on_violation": VALIDATION_ACTIONS[action]} if action else {}
    if rules.get("validation") == VALIDATION_STRICT:
        del rules["validation"]
    if "schema" not in rules and not rules.get("validator"):
        # Without a validator, store an empty one to retain the level and action for a later validator. The exception is
        # `is_removal`, the form that migrations use to remove all three settings.
        is_removal = body.get("validator") == {} and (level or not action)
        is_default = "validation" not in rules and rules.get("on_violation", ACTION_REJECT) == ACTION_REJECT
        rules = {} if is_removal or is_default else rules | {"validator": {}}
    gone = {name: None for name in ("schema", "validator", "validation") if name in known and name not in rules}
    # Do not send options that the command leaves unchanged, because another client may be changing them concurrently.
    named = ("schema", "validator") if "validator" in body else ()
    return gone | {name: value for name, value in rules.items() if name in named or value != known.get(name)}


def _parse_validator(validator: Any) -> dict[str, Any]:
    if validator.keys() != {"$jsonSchema"}:
        return {"validator": validator} if validator else {}
    # The HTTP API can set the schema to `true`, so a dump can contain that value.
    if not isinstance(schema := validator["$jsonSchema"], dict) and schema is not True:
        raise wrong_value_error("$jsonSchema", "an object", schema, TYPE_MISMATCH)
    return {"schema": schema}


def _parse_cap_options(body: Body) -> dict[str, Any]:
    cap = {"cap_bytes": parse_cap_bytes(body["size"], "size")} if "size" in body else {}
    if "max" in body and (count := _parse_cap_documents(body["max"], "max")) is not None:
        cap["cap_documents"] = count
    if ("capped" in body) != ("size" in body) or ("max" in body and "capped" not in body):
        raise CommandRefused("capped: true needs a size, and size and max need capped: true", INVALID_OPTIONS)
    return cap


def parse_cap_bytes(value: object, name: str) -> int:
    """Parse the size of a capped collection, which may be given as any numeric type."""
    if not 1 <= (size := coerce_to_int64(value)) <= CAP_BYTES_MAX:
        raise wrong_value_error(name, f"from 1 to {CAP_BYTES_MAX}", value, BAD_VALUE)
    return size


def _parse_cap_documents(value: object, name: str) -> int | None:
    if (count := coerce_to_int64(value)) > CAP_DOCUMENTS_MAX:
        raise wrong_value_error(name, f"at most {CAP_DOCUMENTS_MAX}", value, BAD_VALUE)
    return count if count > 0 else None


def _parse_view_options(body: Body) -> dict[str, Any]:
    view: dict[str, Any] = {}
    if "viewOn" in body:
        if not body["viewOn"]:
            raise CommandRefused("viewOn cannot be empty", BAD_VALUE)
        view["view_on"] = body["viewOn"]
    if "pipeline" in body:
        stages = [stage for stage in body["pipeline"] if stage is not None]
        if not all(isinstance(stage, dict) for stage in stages):
            raise CommandRefused("pipeline must be an array of objects", TYPE_MISMATCH)
        view["pipeline"] = bson_to_json(stages)
    return view


def _parse_expire_seconds(value: object, now_ms: int) -> int:
    if isinstance(value, str) or not 0 <= (seconds := coerce_to_int64(value)) <= now_ms // 1000:
        raise wrong_value_error("expireAfterSeconds", "from 0 to the seconds since 1970", value, INVALID_OPTIONS)
    return seconds


def _parse_clustered_index(body: Body) -> dict[str, Any]:
    """Parse `clusteredIndex`. It does not affect storage, because every collection is stored in id order."""
    index = body.get("clusteredIndex")
    if index is None:
        return {}
    if isinstance(index, dict):
        check_known_fields("clusteredIndex", index, ("key", "unique", "name", "v"))
        check_types(index, {"key": OBJECT, "unique": BOOLEAN_OR_NUMBER, "name": STRING, "v": NUMBER})
        check_required_fields("clusteredIndex", index, "key", "unique")
    for name, code in (("capped", 6049200), ("max", 6049204), ("size", 6049205)):
        if name in body:
            raise CommandRefused(f"clusteredIndex and {name} cannot be used together", code)
    if not isinstance(index, dict):
        if is_true(body.pop("clusteredIndex")):
            raise CommandRefused("clusteredIndex must be {key: {_id: 1}, unique: true}", 5979703)
        return {}
    if not is_true(index["unique"]):
        raise CommandRefused("a clustered index must be unique", 5979700)
    if not _is_id_key_pattern(index["key"]):
        raise CommandRefused("the key of a clustered index must be {_id: 1}", INVALID_INDEX_OPTION)
    if index.get("v") is not None and coerce_to_int64(index["v"]) != 2:
        raise CommandRefused("the version of a clustered index must be 2", 5979704)
    return {"clustered": {} if index.get("name") in (None, ID_INDEX_NAME) else {"name": index["name"]}}


def _is_id_key_pattern(key: Body) -> bool:
    return key.keys() == {"_id"} and NUMBER.accepts(key["_id"]) and coerce_to_int64(key["_id"]) == 1


def _check_id_index(index: Body, collation: object) -> None:
    """Reject an `idIndex` that differs from the implicit `_id` order, which every collection has."""
    for name in index.keys() - {"key", "name", "v", "ns", "collation"}:
        raise CommandRefused(f"idIndex cannot have {name}", INVALID_INDEX_OPTION)
    for name, kind in (("key", OBJECT), ("name", STRING), ("v", NUMBER)):
        if name in index and not kind.accepts(index[name]):
            raise wrong_value_error(f"idIndex.{name}", kind.words, index[name], TYPE_MISMATCH)
    if "key" not in index or "name" not in index:
        raise CommandRefused("idIndex needs a key and a name", FAILED_TO_PARSE)
    version = index.get("v", 2)
    if not _is_id_key_pattern(index["key"]) or (isinstance(version, float) and not version.is_integer()):
        raise CommandRefused("idIndex must have the key {_id: 1}, and a whole number as its version", BAD_VALUE)
    if not index["name"] or coerce_to_int64(version) not in (1, 2):
        raise CommandRefused("idIndex must have a name, and the version 1 or 2", CANNOT_CREATE_INDEX)
    if "collation" in index and parse_driver_collation(index["collation"]) != (collation or {"locale": "simple"}):
        raise CommandRefused("idIndex must have the collation of its collection", BAD_VALUE)


def _extract_annotations(body: Body) -> dict[str, Any]:
    """Return the options that have no effect in raftdoc. They are stored so that a dump includes them."""
    if IMAGES_OPTION in body:
        check_known_fields(IMAGES_OPTION, body[IMAGES_OPTION], ("enabled",))
        check_types(body[IMAGES_OPTION], {"enabled": BOOLEAN})
        check_required_fields(IMAGES_OPTION, body[IMAGES_OPTION], "enabled")
    defaults = body.get("indexOptionDefaults", {})
    check_known_fields("indexOptionDefaults", defaults, ("storageEngine",))
    check_types(defaults, {"storageEngine": OBJECT})
    for settings in (*body.get("storageEngine", {}).values(), *(defaults.get("storageEngine") or {}).values()):
        if not isinstance(settings, dict):
            raise wrong_value_error("the options of a storage engine", "an object", settings)
    return {
        name: bson_to_json(body[name])
        for name in ANNOTATION_OPTIONS
        if body.get(name) not in (None, {}, {"enabled": False})
    }


def format_collection_options(options: Mapping[str, Any]) -> Body:
    """Return the options of a collection as `listCollections` shows them, in BSON.

    `insertionOrder` is left out, because MongoDB would reject a dump that has it. `collStats` shows it.
    """
    listed: Body = {}
    if "cap_bytes" in options:
        listed |= {"capped": True, "size": options["cap_bytes"]}
        listed |= {"max": options["cap_documents"]} if "cap_documents" in options else {}
    if "view_on" in options:
        listed |= {"viewOn": options["view_on"], "pipeline": json_to_bson(options["pipeline"])}
    if "collation" in options:
        listed["collation"] = format_collation(options["collation"])
    if "time_series" in options:
        listed["timeseries"] = describe_time_series(options["time_series"])
    if "clustered" in options:
        listed["clusteredIndex"] = format_clustered_index(options)
    if "expire_after_s" in options:
        listed["expireAfterSeconds"] = Int64(options["expire_after_s"])
    annotations = options.get("annotations", {})
    listed |= {name: json_to_bson(annotations[name]) for name in ANNOTATION_OPTIONS if name in annotations}
    return listed | _format_validation_options(options)


def format_clustered_index(options: Mapping[str, Any]) -> Body:
    """Return the index of a clustered collection."""
    return {"v": 2, "key": {"_id": 1}, "name": options["clustered"].get("name", ID_INDEX_NAME), "unique": True}


def _format_validation_options(options: Mapping[str, Any]) -> Body:
    filters = [{"$jsonSchema": options["schema"]}] if options.get("schema") else []
    filters += [options["validator"]] if options.get("validator") else []
    if not filters and "validator" not in options:
        return {}
    validator = {"validator": json_to_bson(filters[0] if len(filters) == 1 else {"$and": filters})} if filters else {}
    action = next(name for name, own in VALIDATION_ACTIONS.items() if own == options["on_violation"])
    return {**validator, "validationLevel": options.get("validation", VALIDATION_STRICT), "validationAction": action}
