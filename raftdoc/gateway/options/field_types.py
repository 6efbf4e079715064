"""The types of command options.

A wrong type is rejected before the command runs, even if the option has no effect.

A null is treated as a missing option, except where MongoDB rejects it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from decimal import ROUND_HALF_EVEN
from types import MappingProxyType
from typing import Final, NamedTuple

from bson.code import Code
from bson.decimal128 import Decimal128

from raftdoc.errors import format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.gateway.protocol.failures import MISSING_FIELD, UNKNOWN_FIELD, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.query.values.literals import to_python_number
from raftdoc.query.values.numbers import is_number


class OptionType(NamedTuple):
    types: tuple[type, ...]
    words: str
    """The description of these types in an error message."""
    code: int = TYPE_MISMATCH
    takes_booleans: bool = True
    """Whether a boolean is accepted. This needs a flag because `bool` is a subclass of `int`."""
    takes_null: bool = True

    def accepts(self, value: object) -> bool:
        # JavaScript code is a subclass of `str`.
        return (
            isinstance(value, self.types)
            and type(value) is not Code
            and (self.takes_booleans or type(value) is not bool)
        )


LONG_MAX: Final = (1 << 63) - 1
LONG_MIN: Final = -(1 << 63)

BOOLEAN: Final = OptionType((bool,), "true or false")
BOOLEAN_OR_NUMBER: Final = OptionType((int, float, Decimal128), "true or false")
"""A boolean, or a number used as a boolean."""
NUMBER: Final = OptionType(BOOLEAN_OR_NUMBER.types, "a number", takes_booleans=False)
OBJECT: Final = OptionType((dict,), "an object")
STRING: Final = OptionType((str,), "a string")

COMMON_OPTION_TYPES: Final[Mapping[str, OptionType]] = MappingProxyType(
    {
        **dict.fromkeys(("ordered", "errorsOnly", "singleBatch", "dropTarget", "allowDiskUse"), BOOLEAN),
        **dict.fromkeys(("authorizedCollections", "authorizedDatabases"), BOOLEAN),
        **dict.fromkeys(("filter", "query", "sort", "projection", "let", "collation", "cursor"), OBJECT),
        **dict.fromkeys(("readConcern", "writeConcern"), OBJECT),
        "bypassDocumentValidation": BOOLEAN_OR_NUMBER,
        "arrayFilters": OptionType((list,), "an array"),
        "hint": OptionType((str, dict), "a string or an object", FAILED_TO_PARSE),
    }
)
"""The options that have the same type in every command."""


def _non_null_types(*names: str) -> dict[str, OptionType]:
    return {name: COMMON_OPTION_TYPES[name]._replace(takes_null=False) for name in names}


OPTION_TYPES_BY_COMMAND: Final[Mapping[str, Mapping[str, OptionType]]] = MappingProxyType(
    {
        "count": {
            **COMMON_OPTION_TYPES,
            **_non_null_types("hint"),
            "limit": NUMBER._replace(code=BAD_VALUE, takes_null=False),
        },
        "aggregate": {**COMMON_OPTION_TYPES, **_non_null_types("allowDiskUse", "cursor", "hint"), "explain": BOOLEAN},
        "find": {**COMMON_OPTION_TYPES, **_non_null_types("filter"), "min": OBJECT, "max": OBJECT},
        "listCollections": {**COMMON_OPTION_TYPES, "nameOnly": BOOLEAN},
        "renameCollection": {
            **COMMON_OPTION_TYPES,
            "stayTemp": BOOLEAN,
            "dropTarget": OptionType((bool, bytes), "true, false or a UUID"),
        },
        "convertToCapped": {
            name: kind for name, kind in COMMON_OPTION_TYPES.items() if name != "bypassDocumentValidation"
        },
    }
)
BULK_OPERATION_OPTION_TYPES: Final[Mapping[str, OptionType]] = MappingProxyType(
    {
        **COMMON_OPTION_TYPES,
        **_non_null_types("hint"),
        "constants": OBJECT,
        "document": OBJECT,
        "multi": BOOLEAN,
        "upsert": BOOLEAN,
        "updateMods": OptionType((dict, list), "an object or an array", FAILED_TO_PARSE, takes_null=False),
    }
)


def check_types(body: Body, kinds: Mapping[str, OptionType]) -> None:
    """Reject the first field whose value has the wrong type.

    Raises:
        CommandRefused: the message names the field.
    """
    for name, value in body.items():
        if name in kinds and not (kinds[name].takes_null if value is None else kinds[name].accepts(value)):
            raise wrong_value_error(name, kinds[name].words, value, kinds[name].code)


def check_known_fields(owner: str, body: Body, known: Collection[str]) -> None:
    """Reject the first unknown field. `owner` is the name of the option that contains the fields."""
    for name in body:
        if name not in known:
            raise CommandRefused(f"BSON field '{owner}.{name}' is an unknown field", UNKNOWN_FIELD)


def check_required_fields(owner: str, body: Body, *names: str) -> None:
    """Reject the first of the fields that is missing or null."""
    for name in names:
        if body.get(name) is None:
            raise CommandRefused(f"BSON field '{owner}.{name}' is missing but a required field", MISSING_FIELD)


def check_allowed_value(body: Body, name: str, words: Collection[str]) -> None:
    """Reject a field that is given and is not one of `words`."""
    if body.get(name) is not None and body[name] not in words:
        raise wrong_value_error(name, f"one of {', '.join(words)}", body[name], BAD_VALUE)


def check_cursor_options(options: Body) -> None:
    """Reject cursor options other than a valid batch size."""
    check_known_fields("cursor", options, frozenset({"batchSize"}))
    parse_count_field(options, "batchSize")


def parse_count_field(body: Body, name: str) -> int | None:
    """Return a numeric field as a non-negative integer, or None if the field is missing.

    Raises:
        CommandRefused: the value is not a number, or is negative.
    """
    value = body.get(name)
    if value is None:
        return None
    is_a_number = to_number(value) is not None
    if not is_a_number or (count := coerce_to_int64(value)) < 0:
        code = BAD_VALUE if is_a_number else TYPE_MISMATCH
        raise wrong_value_error(name, "a number of 0 or more", value, code)
    return count


def check_hint(hint: object) -> None:
    """Reject a hint that cannot refer to any index."""
    if hint == "":
        raise CommandRefused("hint must not be an empty string", BAD_VALUE)
    if isinstance(hint, dict) and "$natural" in hint and to_number(hint["$natural"]) not in (1, -1):
        raise wrong_value_error("$natural", "1 or -1", hint["$natural"], BAD_VALUE)


def to_number(value: object) -> int | float | None:
    """Convert a BSON or JSON number of any type to an int or float. Return None for any other value."""
    if isinstance(value, dict) and is_number(value):
        number = to_python_number(value)
        return number if isinstance(number, int) else float(number)
    if isinstance(value, Decimal128):
        decimal = value.to_decimal()
        return float("nan") if decimal.is_nan() else float(decimal)
    return value if isinstance(value, int | float) and not isinstance(value, bool) else None


def coerce_to_int64(value: object) -> int:
    """Convert a BSON number to an int64 as MongoDB does: doubles are truncated, and decimals rounded."""
    number = to_number(value)
    assert number is not None, type(value)
    if not LONG_MIN < number < LONG_MAX:
        return LONG_MAX if number > 0 else LONG_MIN if number < 0 else 0
    return int(value.to_decimal().to_integral_value(ROUND_HALF_EVEN) if isinstance(value, Decimal128) else number)


def is_true(value: object) -> bool:
    """Return the truth value of a boolean, or of a number used as a boolean."""
    return value is True or bool(to_number(value))


def wrong_value_error(subject: str, wanted: str, value: object, code: int = BAD_VALUE) -> CommandRefused:
    """Return an error such as "limit must be a number, not true"."""
    return CommandRefused(f"{subject} must be {wanted}, not {format_bson_for_message(value)}", code)


def format_bson_for_message(value: object) -> str:
    """Format a BSON value for an error message."""
    return format_for_message(value) if isinstance(value, str | int | float | bool | None) else type(value).__name__
