"""The types of the columns that an export writes, as they follow from all documents.

A field that has values of several types, or objects with ever other names, becomes text with JSON in it.
"""

from __future__ import annotations

import base64
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import orjson

from raftdoc.document.tagged import date_ms_of, long_of, tag_of, tagged_number_of

if TYPE_CHECKING:
    import pyarrow

NAMES_MAX: Final = 1000
"""The most names in one object. With more, they are values and not fields."""
EXACT_INTEGER_MAX: Final = 2**53
"""Above it a double loses digits."""
DECIMAL_DIGITS_MAX: Final = 38
PARQUET_LEVELS_MAX: Final = 100
"""The deepest schema of a file: pyarrow writes a deeper one, but does not read it."""


class Kind(NamedTuple):
    """The type of a column, as far as the documents have shown it."""

    name: str
    """null, boolean, integer, long, double, text, date, decimal, binary, object, list or json."""
    members: tuple[tuple[str, Kind], ...] = ()
    """The members of an object, by name. A list has one member without a name."""
    digits: tuple[int, int] = (0, 0)
    """The digits of a decimal before and after the point."""


NULL: Final = Kind("null")
JSON: Final = Kind("json")
INTEGER: Final = Kind("integer")
_PLAIN: Final = {type(None): NULL, bool: Kind("boolean"), float: Kind("double"), str: Kind("text")}
_TAGS: Final = {
    "$date": "date",
    "$oid": "text",
    "$binary": "binary",
    "$numberLong": "integer",
    "$numberDouble": "double",
}
"""The tags that Arrow has a type for. The other tagged scalars are JSON."""


def kind_of(value: Any) -> Kind:
    """Return the type of one value."""
    if (kind := _PLAIN.get(type(value))) is not None:
        return kind
    match value:
        case int():
            return INTEGER if abs(value) <= EXACT_INTEGER_MAX else Kind("long")
        case list():
            inner = NULL
            for element in value:
                inner = merged(inner, kind_of(element))
            return Kind("list", (("", inner),))
        case {"$numberDecimal": str(text)} if len(value) == 1:
            return _decimal(text)
        case dict():
            if (tag := tag_of(value)) is not None:
                return Kind(_TAGS[tag]) if tag in _TAGS else JSON
            is_object = 0 < len(value) <= NAMES_MAX
            return Kind("object", tuple((name, kind_of(each)) for name, each in value.items())) if is_object else JSON
    raise AssertionError(value)


def _decimal(text: str) -> Kind:
    number = Decimal(text)
    if not number.is_finite():
        return JSON
    _, digits, exponent = number.as_tuple()
    assert isinstance(exponent, int), text
    return Kind("decimal", digits=(max(len(digits) + exponent, 0), max(-exponent, 0)))


def merged(one: Kind, other: Kind, *, is_in_id: bool = False) -> Kind:
    """Return the type that holds the values of both without a change."""
    if other in (one, NULL):
        return one
    if one == NULL:
        return other
    if one.name != other.name:
        numbers = {one.name, other.name}
        return (
            Kind("long")
            if numbers == {"integer", "long"}
            else Kind("double")
            if numbers == {"integer", "double"}
            else JSON
        )
    if one.name == "decimal":
        whole, fraction = (max(pair) for pair in zip(one.digits, other.digits, strict=True))
        return Kind("decimal", digits=(whole, fraction))
    members, added = dict(one.members), dict(other.members)
    for name, kind in added.items():
        members[name] = merged(members.get(name, NULL), kind, is_in_id=is_in_id or name == "_id")
    if is_in_id and [name for name in members if name in added] != [*added]:
        # Columns have one order, and in another order the members make another id.
        names = _interleaved([name for name, _ in one.members], [*added])
        if [name for name in names if name in added] != [*added]:
            return JSON
        members = {name: members[name] for name in names}
    return Kind(one.name, tuple(members.items())) if len(members) <= NAMES_MAX else JSON


def _interleaved(known: list[str], added: list[str]) -> list[str]:
    """Return the known names in their order, with each new one before the name that follows it in `added`."""
    names, place = [*known], len(known)
    for name in reversed(added):
        if name in names:
            place = names.index(name)
        else:
            names.insert(place, name)
    return names


def for_parquet(kind: Kind) -> Kind:
    """Return the type of documents in which the columns that are too deep for Parquet are text."""
    members = [(name, member if _levels(member) < PARQUET_LEVELS_MAX else JSON) for name, member in kind.members]
    return kind._replace(members=tuple(members))


def _levels(kind: Kind) -> int:
    """Return the levels that a type takes in the schema of a Parquet file."""
    return (2 if kind.name == "list" else 1) + max([_levels(member) for _, member in kind.members], default=0)


def arrow_type(kind: Kind) -> pyarrow.DataType:
    import pyarrow

    match kind.name:
        case "boolean":
            return pyarrow.bool_()
        case "integer" | "long":
            return pyarrow.int64()
        case "double":
            return pyarrow.float64()
        case "date":
            return pyarrow.timestamp("ms", "UTC")
        case "binary":
            return pyarrow.binary()
        case "decimal" if sum(kind.digits) <= DECIMAL_DIGITS_MAX:
            return pyarrow.decimal128(DECIMAL_DIGITS_MAX, kind.digits[1])
        case "object":
            return pyarrow.struct([(name, arrow_type(member)) for name, member in kind.members])
        case "list":
            return pyarrow.list_(arrow_type(kind.members[0][1]))
        case _:
            return pyarrow.string()


def cell_of(value: Any, kind: Kind) -> Any:
    """Return a value as the library takes it for this type."""
    if value is None:
        return None
    match kind.name:
        case "object":
            return {name: cell_of(value.get(name), member) for name, member in kind.members}
        case "list":
            return [cell_of(element, kind.members[0][1]) for element in value]
        case "json":
            return orjson.dumps(value).decode()
        case "double":
            return float(tagged_number_of(value) if isinstance(value, dict) else value)
        case "integer" | "long" if isinstance(value, dict):
            return long_of(value)
        case "text" if isinstance(value, dict):
            return value["$oid"]
        case "date":
            return date_ms_of(value)
        case "binary":
            return base64.b64decode(value["$binary"]["base64"])
        case "decimal":
            text: str = value["$numberDecimal"]
            return Decimal(text) if sum(kind.digits) <= DECIMAL_DIGITS_MAX else text
        case _:
            return value
