"""Expresses the restrictions of a hint as filter conditions.

A hinted query must skip the documents that its index lacks, and those outside `min` and `max`.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftdoc.document import JsonValue, encode_key
from raftdoc.errors import InvalidQuery
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes.definition import IndexDefinition, IndexFields
from raftdoc.query.indexes.geo import PLANE_KIND, geo_field_positions, plane_bounds
from raftdoc.query.plans.implication import ImplicationChecker
from raftdoc.query.values.collation import Collation, contains_string, with_collation

BOUNDS_MISMATCH_ERROR_CODE: Final = 51174
BOUNDS_ORDER_ERROR_CODE: Final = 51175
BOUNDS_DIFFER_ERROR_CODE: Final = 51176
WHOLE_SPHERE: Final[JsonValue] = {"$centerSphere": [[0, 0], 4]}


def build_membership_condition(index: IndexDefinition, filter_: JsonValue) -> JsonValue:
    """Return the condition that selects the documents in a sparse or partial index.

    Return None if the index contains every document that `filter_` matches.
    """
    if not index.sparse and index.partial is None:
        return None
    # Ignore an invalid filter, which the query itself will report. The command's variables may also not be substituted
    # yet.
    with suppress(InvalidQuery):
        root = parse_filter(filter_ or {}).root
        if ImplicationChecker(root).implies_index_membership(index):
            return None
    present: list[JsonValue] = [{path: {"$exists": True}} for path, _ in index.fields]
    return index.partial or (present[0] if len(present) == 1 else {"$or": present})


def build_geo_condition(index: IndexDefinition) -> JsonValue:
    """Return the condition that selects the documents in a geospatial index, or None for other indexes."""
    low, high = plane_bounds(index.options)
    everywhere: JsonValue = {"$box": [[low, low], [high, high]]} if index.kind is PLANE_KIND else WHOLE_SPHERE
    within: list[JsonValue] = [{".".join(path): {"$geoWithin": everywhere}} for path in geo_field_positions(index)]
    return {"$or": within} if within else None


def add_condition(filter_: JsonValue, condition: JsonValue, operator: str = "$and") -> JsonValue:
    """Add `condition` to a filter as an operand of `$and` or `$nor`.

    The condition is placed first, so that the original filter determines the match for the positional operator `$`.
    """
    filter_ = {} if filter_ is None else filter_
    if condition is None or not isinstance(filter_, dict):
        return filter_
    others = filter_.get(operator)
    if operator in filter_ and not (others and isinstance(others, list)):
        # The filter is invalid. Leave it unchanged, so that the query rejects it.
        return filter_
    operands = [condition, *(others if isinstance(others, list) else [])]
    return {operator: operands, **{name: value for name, value in filter_.items() if name != operator}}


def build_range_condition(
    index: IndexDefinition | None, low: dict[str, Any], high: dict[str, Any], collation: Collation | None
) -> JsonValue:
    """Return the condition that selects the index keys from `low` (inclusive) to `high` (exclusive).

    If `index` is None, the `_id` index is used.

    The query evaluates the condition under its `collation`.

    Raises:
        CommandRefused: the bounds do not match the fields of the index, or are in the wrong order.
    """
    fields = (("_id", 1),) if index is None else index.fields
    if low and high and [*low] != [*high]:
        raise CommandRefused("min and max must have the same fields", BOUNDS_DIFFER_ERROR_CODE)
    if [*(low or high)] != [path for path, _ in fields] or (index is not None and not index.kind.keys_are_values):
        raise CommandRefused(
            "min and max must have the fields of an ordered index, in its order", BOUNDS_MISMATCH_ERROR_CODE
        )
    if index is not None and index.is_multikey:
        detail = f"min and max cannot bound the index {index.name}, which has arrays: use $elemMatch in the filter"
        raise CommandRefused(detail, BOUNDS_MISMATCH_ERROR_CODE)
    if index is not None and index.collation != collation and contains_string([*low.values(), *high.values()]):
        detail = f"min and max have strings, so the query must have the collation of the index {index.name}"
        raise CommandRefused(detail, BOUNDS_MISMATCH_ERROR_CODE)
    key_of = with_collation(collation, partial(_encode_bound_key, fields))
    if low and high and key_of(low) >= key_of(high):
        raise CommandRefused("min must come before max in the index", BOUNDS_ORDER_ERROR_CODE)
    sides = [
        _build_bound_expression(fields, bound, is_low=is_low) for bound, is_low in ((low, True), (high, False)) if bound
    ]
    return {"$expr": {"$and": sides}}


def _encode_bound_key(fields: IndexFields, bound: dict[str, Any]) -> bytes:
    return b"".join([encode_key(bound[path], descending=direction == -1) for path, direction in fields])


def _build_bound_expression(fields: IndexFields, bound: dict[str, Any], *, is_low: bool) -> JsonValue:
    """Return the expression that selects the keys at or after a low bound, or before a high bound.

    The expression compares values across types.
    """
    (path, direction), others = fields[0], fields[1:]
    # An index stores null for a missing field.
    field: JsonValue = {"$ifNull": [f"${path}", None]} if bound[path] is None else f"${path}"
    operands: JsonValue = [field, {"$literal": bound[path]}]
    operator = "$gt" if is_low == (direction == 1) else "$lt"
    if not others:
        return {f"{operator}e" if is_low else operator: operands}
    return {
        "$or": [
            {operator: operands},
            {"$and": [{"$eq": operands}, _build_bound_expression(others, bound, is_low=is_low)]},
        ]
    }
