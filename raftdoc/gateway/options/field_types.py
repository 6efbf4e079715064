"""The types of command options. A wrong type is refused before the command runs, also if the option has no effect.

A null counts as a missing option, except where MongoDB refuses it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from decimal import ROUND_HALF_EVEN
from types import MappingProxyType
from typing import Final, NamedTuple

from bson.code import Code
from bson.decimal128 import Decimal128

from raftdoc.errors import shown
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.gateway.protocol.failures import UNKNOWN_FIELD, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.query.values.literals import is_number, number_of


class Kind(NamedTuple):
    types: tuple[type, ...]
    words: str
    """What a message calls these types."""
    code: int = TYPE_MISMATCH
    takes_booleans: bool = True
    """For Python, a boolean is an integer."""
    takes_null: bool = True

    def takes(self, value: object) -> bool:
        # JavaScript code is a subclass of `str`.
        return (
            isinstance(value, self.types)
            and type(value) is not Code
            and (self.takes_booleans or type(value) is not bool)
        )


LONG_MAX: Final = (1 << 63) - 1
LONG_MIN: Final = -(1 << 63)

BOOLEAN: Final = Kind((bool,), "true or false")
TRUTH: Final = Kind((int, float, Decimal128), "true or false")
"""A boolean, or a number in its place."""
NUMBER: Final = Kind(TRUTH.types, "a number", takes_booleans=False)
OBJECT: Final = Kind((dict,), "an object")
STRING: Final = Kind((str,), "a string")

KINDS: Final[Mapping[str, Kind]] = MappingProxyType(
    {
        **dict.fromkeys(("ordered", "errorsOnly", "singleBatch", "dropTarget", "allowDiskUse"), BOOLEAN),
        **dict.fromkeys(("authorizedCollections", "authorizedDatabases"), BOOLEAN),
        **dict.fromkeys(("filter", "query", "sort", "projection", "let", "collation", "cursor"), OBJECT),
        **dict.fromkeys(("readConcern", "writeConcern"), OBJECT),
        "bypassDocumentValidation": TRUTH,
        "arrayFilters": Kind((list,), "an array"),
        "hint": Kind((str, dict), "a string or an object", FAILED_TO_PARSE),
    }
)
"""The options that have the same type in every command."""


def _not_null(*names: str) -> dict[str, Kind]:
    return {name: KINDS[name]._replace(takes_null=False) for name in names}


OF_COMMANDS: Final[Mapping[str, Mapping[str, Kind]]] = MappingProxyType(
    {
        "count": {**KINDS, **_not_null("hint"), "limit": NUMBER._replace(code=BAD_VALUE, takes_null=False)},
        "aggregate": {**KINDS, **_not_null("allowDiskUse", "cursor", "hint"), "explain": BOOLEAN},
        "find": {**KINDS, **_not_null("filter"), "min": OBJECT, "max": OBJECT},
        "listCollections": {**KINDS, "nameOnly": BOOLEAN},
        "renameCollection": {**KINDS, "stayTemp": BOOLEAN, "dropTarget": Kind((bool, bytes), "true, false or a UUID")},
        "convertToCapped": {name: kind for name, kind in KINDS.items() if name != "bypassDocumentValidation"},
    }
)
OF_BULK_OPERATIONS: Final[Mapping[str, Kind]] = MappingProxyType(
    {
        **KINDS,
        **_not_null("hint"),
        "constants": OBJECT,
        "document": OBJECT,
        "multi": BOOLEAN,
        "upsert": BOOLEAN,
        "updateMods": Kind((dict, list), "an object or an array", FAILED_TO_PARSE, takes_null=False),
    }
)


def check_types(body: Body, kinds: Mapping[str, Kind]) -> None:
    """Refuse the first field whose value is not of its kind.

    Raises:
        CommandRefused: names the field.
    """
    for name, value in body.items():
        if name in kinds and not (kinds[name].takes_null if value is None else kinds[name].takes(value)):
            raise CommandRefused(f"{name} must be {kinds[name].words}, not {shown_bson(value)}", kinds[name].code)


def check_known(owner: str, body: Body, known: Collection[str]) -> None:
    """Refuse the first field that is not known. `owner` is the option that has these fields."""
    for name in body:
        if name not in known:
            raise CommandRefused(f"BSON field '{owner}.{name}' is an unknown field", UNKNOWN_FIELD)


def check_cursor(options: Body) -> None:
    """Refuse the options of a cursor, unless they are only a batch size."""
    check_known("cursor", options, frozenset({"batchSize"}))
    count_of(options, "batchSize")


def count_of(body: Body, name: str) -> int | None:
    """Return a member that may be any number, as a long of 0 or more. None: it is missing.

    Raises:
        CommandRefused: it is not a number, or is negative.
    """
    value = body.get(name)
    if value is None:
        return None
    is_a_number = number_in(value) is not None
    if not is_a_number or (count := coerced(value)) < 0:
        code = BAD_VALUE if is_a_number else TYPE_MISMATCH
        raise CommandRefused(f"{name} must be a number of 0 or more, not {shown_bson(value)}", code)
    return count


def check_hint(hint: object) -> None:
    """Refuse a hint that can mean no index."""
    if hint == "":
        raise CommandRefused("hint must not be an empty string", BAD_VALUE)
    if isinstance(hint, dict) and "$natural" in hint and number_in(hint["$natural"]) not in (1, -1):
        raise CommandRefused(f"$natural must be 1 or -1, not {shown_bson(hint['$natural'])}", BAD_VALUE)


def number_in(value: object) -> int | float | None:
    """Return a number of any type, in BSON or in JSON, or None if the value is not a number."""
    if isinstance(value, dict) and is_number(value):
        number = number_of(value)
        return number if isinstance(number, int) else float(number)
    if isinstance(value, Decimal128):
        decimal = value.to_decimal()
        return float("nan") if decimal.is_nan() else float(decimal)
    return value if isinstance(value, int | float) and not isinstance(value, bool) else None


def coerced(value: object) -> int:
    """Return a number of any BSON type as MongoDB makes a long of it: a double is cut, and a decimal rounded."""
    number = number_in(value)
    assert number is not None, type(value)
    if not LONG_MIN < number < LONG_MAX:
        return LONG_MAX if number > 0 else LONG_MIN if number < 0 else 0
    return int(value.to_decimal().to_integral_value(ROUND_HALF_EVEN) if isinstance(value, Decimal128) else number)


def is_true(value: object) -> bool:
    """Return what a boolean, or a number in its place, means."""
    return value is True or bool(number_in(value))


def shown_bson(value: object) -> str:
    """Return a value for a message."""
    return shown(value) if isinstance(value, str | int | float | bool | None) else type(value).__name__
