"""Validates read and write concerns, so that a misspelled one is not mistaken for a guarantee."""

from __future__ import annotations

from typing import Final

from bson.timestamp import Timestamp

from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, INVALID_OPTIONS
from raftdoc.gateway.options.field_types import (
    BOOLEAN_OR_NUMBER,
    OBJECT,
    STRING,
    OptionType,
    check_allowed_value,
    check_known_fields,
    check_types,
    format_bson_for_message,
    to_number,
    wrong_value_error,
)
from raftdoc.gateway.protocol.failures import UNKNOWN_WRITE_CONCERN, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.query.values.type_names import INT32_MAX

WRITE_CONCERN_NODES_MAX: Final = 50
"""The highest `w` that MongoDB accepts."""
READ_CONCERN_LEVELS: Final = ("local", "available", "majority", "linearizable", "snapshot")
PROVENANCES: Final = (
    "clientSupplied",
    "implicitDefault",
    "customDefault",
    "getLastErrorDefaults",
    "internalWriteDefault",
)
TIMESTAMP_TYPE: Final = OptionType((Timestamp,), "a Timestamp", takes_null=False)
READ_CONCERN_TYPES: Final = {
    "level": STRING,
    "afterClusterTime": TIMESTAMP_TYPE,
    "atClusterTime": TIMESTAMP_TYPE,
    "afterOpTime": OBJECT,
    "provenance": STRING,
}
WRITE_CONCERN_TYPES: Final = {"j": BOOLEAN_OR_NUMBER, "fsync": BOOLEAN_OR_NUMBER, "provenance": STRING}
READ_CONCERN_FIELDS: Final = frozenset(READ_CONCERN_TYPES)
WRITE_CONCERN_FIELDS: Final = frozenset({*WRITE_CONCERN_TYPES, "w", "wtimeout", "getLastError"})
LISTING_COMMANDS: Final = frozenset({"listCollections", "listDatabases"})
COMMANDS_WITHOUT_CONCERNS: Final = LISTING_COMMANDS | {
    "create",
    "collMod",
    "renameCollection",
    "convertToCapped",
    "cloneCollectionAsCapped",
}
"""The commands that accept only the read concern level `local`."""


def check_no_concerns(command: str, body: Body) -> None:
    """Reject a read or write concern that is meaningless for a command in `COMMANDS_WITHOUT_CONCERNS`.

    The first command of a transaction is exempt from the read concern check, because its read concern applies to the
    whole transaction.
    """
    level = (body.get("readConcern") or {}).get("level")
    if level not in (None, "local") and "startTransaction" not in body:
        raise CommandRefused(f"{command} does not support the read concern {level}", INVALID_OPTIONS)
    if command in LISTING_COMMANDS and body.get("writeConcern") is not None:
        raise CommandRefused(f"{command} does not support a write concern", INVALID_OPTIONS)


def check_read_concern(concern: Body) -> None:
    """Reject an invalid read concern.

    Raises:
        CommandRefused: the message names the invalid field.
    """
    check_known_fields("readConcern", concern, READ_CONCERN_FIELDS)
    check_types(concern, READ_CONCERN_TYPES)
    check_allowed_value(concern, "level", READ_CONCERN_LEVELS)
    check_allowed_value(concern, "provenance", PROVENANCES)


def parse_write_concern_nodes(concern: Body) -> int:
    """Validate a write concern, and return its numeric `w`, or 0 for `majority` or no `w`.

    Every write is acknowledged by a majority, whatever its `w`.

    Raises:
        CommandRefused: the write concern is not valid, or names a tag set.
    """
    check_known_fields("writeConcern", concern, WRITE_CONCERN_FIELDS)
    check_types(concern, WRITE_CONCERN_TYPES)
    check_allowed_value(concern, "provenance", PROVENANCES)
    if (to_number(concern.get("wtimeout")) or 0) > INT32_MAX:
        raise CommandRefused(f"wtimeout must be at most {INT32_MAX} milliseconds", FAILED_TO_PARSE)
    mode = concern.get("w")
    if mode is None or mode == "majority":
        return 0
    is_tag_set = isinstance(mode, dict) and mode and all(to_number(count) is not None for count in mode.values())
    if STRING.accepts(mode) or is_tag_set:
        raise CommandRefused(
            f"No write concern mode named {format_bson_for_message(mode)} found", UNKNOWN_WRITE_CONCERN
        )
    count = to_number(mode)
    if count is None or not -1 < count < WRITE_CONCERN_NODES_MAX + 1:
        raise wrong_value_error(
            "w", f"majority, or a number from 0 to {WRITE_CONCERN_NODES_MAX}", mode, FAILED_TO_PARSE
        )
    return int(count)
