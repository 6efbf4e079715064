"""`$geoNear`. It expands to three ordinary stages, so planning, limits and sharding need no special handling.

[$match with a Near, $sort by the distance, $set of the distance and the point]
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import inf
from typing import Final

from raftdoc.document.path import MISSING, Path, is_object, parse_path
from raftdoc.document.tagged import double_value
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression, evaluate
from raftdoc.query.expressions.scope import NOT_CONSTANT, ROOT_SLOT, Frame, Value
from raftdoc.query.filters.ast import And, GeoNear
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.spatial import parse_near_center, translate_geometry_errors
from raftdoc.query.geometry.nearness import DistanceQuery
from raftdoc.query.geometry.pairs import try_as_float
from raftdoc.query.metadata import GEO_DISTANCE, GEO_METADATA, GEO_POINT, METADATA_FIELD
from raftdoc.query.sort import SORT_BY_DISTANCE
from raftdoc.query.stages.facet import NOT_ALLOWED_IN_FACET_CODE
from raftdoc.query.stages.fields import SetStage
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import CompositeStage, Stage, StageParseContext
from raftdoc.query.values.literals import check_members, invalid_query_error, wrong_type_error, wrong_value_error
from raftdoc.query.values.order import is_truthy
from raftdoc.query.values.type_names import type_name

NOT_FIRST_STAGE_CODE: Final = 40603
_EXPRESSION_FIELD_CODES: Final = {"near": 5860402, "minDistance": 7555701, "maxDistance": 7555702}
"""The fields that may be expressions, each with MongoDB's error code for an expression that reads the document."""
_OUTPUT_FIELD_CODES: Final = {"distanceField": 16606, "includeLocs": 16607}
_ALLOWED_FIELDS: Final = (
    *_EXPRESSION_FIELD_CODES,
    *_OUTPUT_FIELD_CODES,
    "key",
    "query",
    "spherical",
    "distanceMultiplier",
    "uniqueDocs",
)


def build_geo_near(spec: Value, pointer: str, setting: StageParseContext) -> CompositeStage:
    """Parse `$geoNear`. Raises InvalidQuery if it is invalid or not the first stage."""
    if setting.is_in_facet:
        raise invalid_query_error("$geoNear cannot be used in a $facet", pointer, NOT_ALLOWED_IN_FACET_CODE)
    if not is_object(spec):
        code = 5860400 if isinstance(spec, list) else 10065
        raise invalid_query_error(f"$geoNear needs an object, not {type_name(spec)}", pointer, code)
    if "near" not in spec:
        raise invalid_query_error("$geoNear needs the member near", pointer, 5860400)
    check_members("$geoNear", spec, _ALLOWED_FIELDS, pointer, BAD_VALUE)
    if not setting.is_first:
        raise invalid_query_error("$geoNear must be the first stage of a pipeline", pointer, NOT_FIRST_STAGE_CODE)
    stages: tuple[Stage, ...] = (_build_near_match(spec, pointer, setting), SortStage(SORT_BY_DISTANCE, pointer))
    setting.reading.metadata = GEO_METADATA
    return CompositeStage((*stages, *_build_output_stages(spec, pointer)))


def to_geo_near_spec(near: GeoNear, query: Value, context: EvaluationContext) -> Value:
    """Return the specification of a `$geoNear` for a condition, without variables."""
    nearness = near.resolve_distance_query(context)
    pair = [*nearness.center]
    return {
        "near": {"type": "Point", "coordinates": pair} if nearness.unit == "metres" else pair,
        "spherical": nearness.unit != "flat",
        "minDistance": double_value(nearness.distance_min),
        "maxDistance": double_value(nearness.distance_max),
        "query": query,
        **({"key": ".".join(near.path)} if near.path else {}),
    }


def _build_near_match(spec: Value, pointer: str, setting: StageParseContext) -> Match:
    query, at = spec.get("query", {}), f"{pointer}/query"
    if not is_object(query):
        raise wrong_type_error("the query of $geoNear", "a filter", query, at, TYPE_MISMATCH)
    own = parse_filter(query, at, variables=setting.variables, reading=setting.reading).validate_for_request()
    expressions = {
        name: _compile_option(name, spec[name], pointer, setting) for name in _EXPRESSION_FIELD_CODES if name in spec
    }
    nearness = partial(_evaluate_near_condition, expressions, is_truthy(spec.get("spherical", False)), pointer)
    near = GeoNear(_parse_key_path(spec, f"{pointer}/key"), nearness, is_measured=True)
    if all(each.is_constant for each in expressions.values()):
        near = replace(near, nearness=nearness(EvaluationContext()))
    return Match(Filter(near if own.is_match_all else And((near, own.root))), query, pointer, None)


def _compile_option(name: str, spec: Value, pointer: str, setting: StageParseContext) -> Expression:
    expression = setting.compile_expression(spec, f"{pointer}/{name}")
    if _reads_document(spec):
        detail = f"the {name} of $geoNear can use variables, but no fields of a document"
        raise invalid_query_error(detail, f"{pointer}/{name}", _EXPRESSION_FIELD_CODES[name])
    return expression


def _reads_document(spec: Value) -> bool:
    if isinstance(spec, str):
        return spec.startswith("$") and (not spec.startswith("$$") or spec.split(".")[0] in ("$$ROOT", "$$CURRENT"))
    members = spec.values() if isinstance(spec, dict) else spec if isinstance(spec, list) else ()
    return any(map(_reads_document, members))


def _evaluate_near_condition(
    expressions: dict[str, Expression], is_spherical: bool, pointer: str, context: EvaluationContext
) -> DistanceQuery:
    values = {name: evaluate(expression, {}, context) for name, expression in expressions.items()}
    point = None if values["near"] is MISSING else values["near"]
    if not is_object(point) and not isinstance(point, list):
        raise wrong_type_error("the near of $geoNear", "a point", point, f"{pointer}/near", 5860401)
    with translate_geometry_errors(f"{pointer}/near"):
        center, unit = parse_near_center(point, is_spherical=is_spherical)
    least, most = (
        _parse_non_negative(values, "minDistance", 0.0, pointer),
        _parse_non_negative(values, "maxDistance", inf, pointer),
    )
    return DistanceQuery(center, unit, least, most)


def _parse_non_negative(members: dict[str, Value], name: str, default: float, pointer: str) -> float:
    if name not in members:
        return default
    value = None if members[name] is MISSING else members[name]
    amount = try_as_float(value)
    if amount is None or not amount >= 0:
        code = TYPE_MISMATCH if amount is None else BAD_VALUE
        raise wrong_value_error(name, "a number of at least 0", value, f"{pointer}/{name}", code)
    return amount


def _parse_key_path(spec: Value, pointer: str) -> Path:
    if "key" not in spec:
        return ()
    if not isinstance(key := spec["key"], str) or not key:
        code = BAD_VALUE if key == "" else TYPE_MISMATCH
        raise wrong_value_error("the key of $geoNear", "a path", key, pointer, code)
    return parse_path(key, pointer)


def _build_output_stages(spec: Value, pointer: str) -> list[SetStage]:
    multiplier = _parse_non_negative(spec, "distanceMultiplier", 1.0, pointer)

    def get_distance(frame: Frame) -> Value:
        return double_value(frame[ROOT_SLOT][METADATA_FIELD][GEO_DISTANCE] * multiplier)

    def get_point(frame: Frame) -> Value:
        return frame[ROOT_SLOT][METADATA_FIELD][GEO_POINT]

    stages = []
    for (name, code), run in zip(_OUTPUT_FIELD_CODES.items(), (get_distance, get_point), strict=True):
        if name in spec:
            at = f"{pointer}/{name}"
            if not isinstance(spec[name], str):
                raise wrong_type_error(name, "a path", spec[name], at, code)
            path = parse_path(spec[name], at)
            stages.append(
                SetStage([(path[0], Expression(partial(_build_top_level_field, path, run), NOT_CONSTANT, []))])
            )
    return stages


def _build_top_level_field(path: Path, run: Callable[[Frame], Value], frame: Frame) -> Value:
    """Return the path's top-level field with a new value at the end of the path. Unlike `$set`, this replaces arrays on
    the path.
    """

    def set_nested(outer: Value, rest: Path) -> Value:
        members = outer if is_object(outer) else {}
        return {**members, rest[0]: set_nested(members.get(rest[0]), rest[1:])} if rest else run(frame)

    return set_nested(frame[ROOT_SLOT].get(path[0]), path[1:])
