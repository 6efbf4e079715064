"""Parses coordinates: `[13.4, 52.5]`, or an object with two numbers in that order. Also used at apply time."""

from __future__ import annotations

from math import inf, isfinite

from raftdoc.document.path import ValueOrMissing
from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import format_for_message
from raftdoc.query.geometry.vectors import CoordinatePair, is_valid_lon_lat
from raftdoc.query.values.literals import to_python_number
from raftdoc.query.values.numbers import is_number


class InvalidGeometry(ValueError):
    """A value is not a valid shape. The caller converts this into a query error or a document error."""


def container_values(value: ValueOrMissing) -> list[JsonValue] | None:
    """Return the elements of an array or the values of an object, or None for a scalar."""
    if isinstance(value, list):
        return value
    return [*value.values()] if isinstance(value, dict) and tag_of(value) is None else None


def try_as_float(value: JsonValue) -> float | None:
    """Return a number of any type as a double, or None if the value is not a number."""
    return float(to_python_number(value)) if is_number(value) else None


def is_coordinate_pair(value: ValueOrMissing) -> bool:
    """Return whether a value is meant as plain coordinates, and not as GeoJSON."""
    return isinstance(value, list) or (isinstance(value, dict) and is_number(next(iter(value.values()), None)))


def parse_coordinates(value: JsonValue, *, allows_more: bool = False) -> CoordinatePair:
    """Return the coordinates of a point. `allows_more`: other values may follow, such as an altitude.

    Raises:
        InvalidGeometry: it does not have two finite numbers.
    """
    parts = container_values(value)
    if parts is None or len(parts) < 2 or (len(parts) > 2 and not allows_more):
        raise InvalidGeometry(f"a point must be two numbers, such as [13.4, 52.5], not {format_for_message(value)}")
    x, y = parts[:2]
    if type(x) is not float or type(y) is not float:
        x, y = try_as_float(x), try_as_float(y)
    if x is None or y is None or not isfinite(x) or not isfinite(y):
        raise InvalidGeometry(f"the coordinates of a point must be finite numbers, not {format_for_message(value)}")
    return x, y


def require_lon_lat(pair: CoordinatePair) -> CoordinatePair:
    """Return the pair. Raises InvalidGeometry if it is not a valid longitude and latitude."""
    if not is_valid_lon_lat(pair):
        raise InvalidGeometry(
            f"a point must have a longitude from -180 to 180, and then a latitude from -90 to 90, not {list(pair)}"
        )
    return pair


def parse_radius(value: JsonValue) -> float:
    """Return a radius, which may be infinite. Raises InvalidGeometry if it is negative or not a number."""
    radius = try_as_float(value)
    if radius is None or not 0 <= radius <= inf:
        raise InvalidGeometry(f"a radius must be a number of at least 0, not {format_for_message(value)}")
    return radius
