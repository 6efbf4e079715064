"""The geospatial operators: `$geoWithin`, `$geoIntersects`, `$near` and `$nearSphere`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from math import inf
from typing import Final

from raftdoc.document.path import Path, ValueOrMissing
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.filters.allowance import MatchBudget
from raftdoc.query.filters.ast import GeoNear, InRegion
from raftdoc.query.geometry.geojson import (
    check_geometry,
    make_point_geometry,
    parse_geojson_geometry,
    parse_geojson_point,
    try_parse_geometry,
)
from raftdoc.query.geometry.nearness import DistanceQuery, DistanceUnit
from raftdoc.query.geometry.pairs import (
    InvalidGeometry,
    container_values,
    is_coordinate_pair,
    parse_coordinates,
    parse_radius,
    require_lon_lat,
    try_as_float,
)
from raftdoc.query.geometry.plane import Box, Circle, FlatPolygon
from raftdoc.query.geometry.relations import GeoRegion, SpatialRelation
from raftdoc.query.geometry.sphere import Geometry, SphericalCap
from raftdoc.query.geometry.validity import PolygonCheckBudget
from raftdoc.query.geometry.vectors import CoordinatePair, lon_lat_to_vector
from raftdoc.query.values.literals import invalid_query_error, wrong_value_error

REGION_OPERATORS: Final = frozenset({"$geoWithin", "$within", "$geoIntersects"})
NEAR_OPERATORS: Final = frozenset({"$near", "$nearSphere", "$geoNear"})
NEAR_NOT_ALLOWED: Final = 5626500
_UNEXPECTED_NEAR_OPTION: Final = 34413
_BOUND_ERROR_CODES: Final = {"$minDistance": (16893, 16894), "$maxDistance": (16895, 16896)}
"""MongoDB's error codes for a distance bound next to the operator: (not a number, negative)."""
_IGNORED_OPTION: Final = "$uniqueDocs"
"""Old drivers send this option to get each document only once, which is always the case."""
COST_PER_VERTEX: Final = 10


@contextmanager
def translate_geometry_errors(pointer: str) -> Iterator[None]:
    """Convert InvalidGeometry into InvalidQuery, for a geometry in a request."""
    try:
        yield
    except InvalidGeometry as error:
        raise invalid_query_error(str(error), pointer, BAD_VALUE) from None


def build_near_not_allowed_error(pointer: str) -> InvalidQuery:
    detail = "$near and $nearSphere sort documents, which is not possible here: use $geoWithin, or the stage $geoNear"
    return invalid_query_error(detail, pointer, NEAR_NOT_ALLOWED)


def parse_region_operator(path: Path, name: str, spec: dict[str, JsonValue], pointer: str) -> InRegion:
    """Return the condition of an operator in `spec`. Raises InvalidQuery if it is not valid."""
    value = spec[name]
    with translate_geometry_errors(pointer):
        if len(spec) > 1:
            raise InvalidGeometry(f"{name} must be the only operator of its field: use $and")
        forms = [form for form in value if form != _IGNORED_OPTION] if isinstance(value, dict) else []
        if not isinstance(value, dict) or not forms or not all(form in _REGION_PARSERS for form in forms):
            raise InvalidGeometry(
                f"{name} needs an object with one of {', '.join(_REGION_PARSERS)}, not {format_for_message(value)}"
            )
        *_, region = [_REGION_PARSERS[form](value[form]) for form in forms]
        needs_all = name != "$geoIntersects"
        if needs_all and isinstance(region, Geometry) and not region.polygons:
            raise InvalidGeometry(f"the $geometry of {name} must have a polygon")
        if not needs_all and not isinstance(region, Geometry | SphericalCap):
            raise InvalidGeometry("$geoIntersects needs a $geometry")
    return InRegion(path, SpatialRelation(region, needs_all))


def _parse_geometry(value: JsonValue) -> Geometry:
    if is_coordinate_pair(value):
        return make_point_geometry(require_lon_lat(parse_coordinates(value)))
    shape = parse_geojson_geometry(value)
    check_geometry(shape, PolygonCheckBudget(shape.vertex_count).spend)
    return shape


def _parse_box(value: JsonValue) -> Box:
    corners = container_values(value) or []
    if len(corners) < 2:
        raise InvalidGeometry(f"$box needs two corners, such as [[0, 0], [4, 3]], not {format_for_message(value)}")
    return Box.from_points([*map(parse_coordinates, corners[:2])])


def _parse_circle(value: JsonValue) -> Circle:
    parts = container_values(value) or []
    if len(parts) != 2:
        raise InvalidGeometry(
            f"a circle needs a center and a radius, such as [[4, 3], 0.5], not {format_for_message(value)}"
        )
    return Circle(parse_coordinates(parts[0]), parse_radius(parts[1]))


def _parse_center_sphere(value: JsonValue) -> SphericalCap:
    center, radius = _parse_circle(value)
    return SphericalCap(lon_lat_to_vector(require_lon_lat(center)), radius)


def _parse_flat_polygon(value: JsonValue) -> FlatPolygon:
    vertices = container_values(value) or []
    if len(vertices) < 3:
        raise InvalidGeometry(f"$polygon needs at least three points, not {format_for_message(value)}")
    return FlatPolygon([*map(parse_coordinates, vertices)])


_REGION_PARSERS: Final[Mapping[str, Callable[[JsonValue], GeoRegion]]] = {
    "$geometry": _parse_geometry,
    "$centerSphere": _parse_center_sphere,
    "$box": _parse_box,
    "$center": _parse_circle,
    "$polygon": _parse_flat_polygon,
}


def parse_near_operator(path: Path, spec: dict[str, JsonValue], pointer: str) -> GeoNear:
    """Return the condition of a field whose first operator is one of NEAR_OPERATORS.

    Raises:
        InvalidQuery: it is not valid.
    """
    (name, value), *others = spec.items()
    bounds: dict[str, float] = {}
    for other, bound in others:
        if other in _BOUND_ERROR_CODES:
            bounds[other] = _parse_distance_bound(other, bound, pointer, *_BOUND_ERROR_CODES[other])
        elif other != _IGNORED_OPTION:
            code = BAD_VALUE if other in NEAR_OPERATORS else _UNEXPECTED_NEAR_OPTION
            raise invalid_query_error(
                f"{name} cannot be combined with {format_for_message(other)}: use $and", pointer, code
            )
    with translate_geometry_errors(pointer):
        if isinstance(value, dict) and "$geometry" in value:
            if others or is_coordinate_pair(value["$geometry"]):
                raise InvalidGeometry(
                    f"{name} must have a GeoJSON point as its $geometry, and its distances beside that"
                )
            bounds = {
                each: _parse_nested_distance_bound(each, value[each], pointer) for each in value if each != "$geometry"
            }
            value = value["$geometry"]
        elif isinstance(value, list) and len(value) == 3:
            bounds, value = {"$maxDistance": parse_radius(value[2]), **bounds}, value[:2]
        center, unit = parse_near_center(value, is_spherical=name == "$nearSphere")
    return GeoNear(path, DistanceQuery(center, unit, bounds.get("$minDistance", 0.0), bounds.get("$maxDistance", inf)))


def parse_near_center(value: JsonValue, *, is_spherical: bool) -> tuple[CoordinatePair, DistanceUnit]:
    """Return the point from which distances are measured, and their unit. Raises InvalidGeometry if the value is not a
    point.
    """
    if isinstance(value, dict) and not is_coordinate_pair(value):
        if (kind := value.get("type", "Point")) != "Point":
            raise InvalidGeometry(f"distances are measured from a Point, not from the type {format_for_message(kind)}")
        return parse_geojson_point(value), "metres"
    return (
        (require_lon_lat(parse_coordinates(value)), "radians") if is_spherical else (parse_coordinates(value), "flat")
    )


def _parse_nested_distance_bound(name: str, value: JsonValue, pointer: str) -> float:
    if name not in _BOUND_ERROR_CODES:
        raise InvalidGeometry(
            f"only $minDistance and $maxDistance can be beside the $geometry, not {format_for_message(name)}"
        )
    if (bound := _parse_distance_bound(name, value, pointer, BAD_VALUE, BAD_VALUE)) == inf:
        raise InvalidGeometry(f"{name} must be finite")
    return bound


def _parse_distance_bound(name: str, value: JsonValue, pointer: str, code_of_type: int, code_of_sign: int) -> float:
    bound = try_as_float(value)
    if bound is None or not bound >= 0:
        code = code_of_type if bound is None else code_of_sign
        raise wrong_value_error(name, "a number of at least 0", value, pointer, code)
    return bound


def make_region_test(node: InRegion, allowance: MatchBudget) -> Callable[[ValueOrMissing], bool]:
    """Return the test for one value. A value that is not a valid geometry does not match."""
    holds, spend = node.relation.is_satisfied_by, allowance.spend

    def test(reached: ValueOrMissing) -> bool:
        shape = try_parse_geometry(reached)
        if shape is None:
            return False
        spend(COST_PER_VERTEX * shape.vertex_count)
        if not holds(shape, spend):
            return False
        try:
            # Validation is the most expensive check, so it comes last.
            if not node.has_valid_shapes:
                check_geometry(shape, spend)
        except InvalidGeometry:
            return False
        return True

    return test


def make_near_test(node: GeoNear, allowance: MatchBudget) -> Callable[[JsonValue], bool]:
    """Return the test for a whole document, based on its nearest geometry."""
    nearness = node.nearness

    def test(document: JsonValue) -> bool:
        assert isinstance(document, dict), type(document)
        if not node.path or not isinstance(nearness, DistanceQuery):
            raise invalid_query_error(
                "$geoNear needs the index of a collection, and cannot be used here", "", BAD_VALUE
            )
        nearest = nearness.find_nearest(document, node.path, allowance.spend)
        return nearest is not None and nearness.is_in_range(nearest[0])

    return test
