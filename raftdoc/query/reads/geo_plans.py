"""Chooses the `2dsphere` or `2d` index for a filter. `$near` requires one; for a region query it is optional."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftdoc.document.path import Path
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.ast import And, Compare, FilterNode, GeoNear, In, InRegion
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.geo import PLANE_KIND, SPHERE_KIND, geo_field_positions, hash_value, plane_bounds
from raftdoc.query.plans.costs import LARGE_RANGE_KEYS, estimate_key_count
from raftdoc.query.plans.implication import ImplicationChecker
from raftdoc.query.plans.orders import ID_PATH
from raftdoc.query.plans.plan import Plan, SortKind
from raftdoc.query.plans.planner import NO_PLAN, find_best_plans
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.geo_search import NearRead, RegionRead
from raftdoc.query.search_indexes.geospatial import EqualityHashes
from raftdoc.query.sort import SORT_BY_DISTANCE, SortField
from raftdoc.query.values.literals import invalid_query_error

NO_SINGLE_GEO_INDEX: Final = 27
POINT_OUTSIDE_INDEX_BOUNDS: Final = 16433
"""The constants above are MongoDB's error codes."""
SELECTIVE_INDEX_DIVISOR: Final = 100
"""A non-geospatial index is preferred if it selects less than 1/SELECTIVE_INDEX_DIVISOR of the documents, or only a
few.
"""
EQUALITY_HASHES_MAX: Final = 64
_INDEX_KINDS_BY_UNIT: Final = {"metres": (SPHERE_KIND,), "radians": (SPHERE_KIND, PLANE_KIND), "flat": (PLANE_KIND,)}


def plan_geo_read(wanted: PlanRequirements, reader: DocumentReader) -> tuple[Plan, NearRead | RegionRead] | None:
    """Return the plan that reads a geospatial index, and its search. Return None if the request is better off without
    one.

    Raises:
        InvalidQuery: the filter has `$near`, and no index can answer it.
    """
    allowed = [
        index
        for index in reader.indexes
        if index.kind in (SPHERE_KIND, PLANE_KIND) and wanted.hint in (None, index.name)
    ]
    if not allowed and wanted.filter.near_node is None:
        return None
    nodes = [*iter_conjuncts(wanted.filter.root)]
    indexes = [index for index in allowed if _index_has_all_matches(index, nodes)]
    # The more equalities an index decides, the fewer documents are fetched.
    indexes.sort(key=lambda index: -len(_collect_equality_hashes(index, nodes)))
    if wanted.filter.near_node is not None:
        return _plan_near_read(wanted.filter.near_node, nodes, indexes, wanted, reader)
    regions = [node for node in nodes if isinstance(node, InRegion)]
    choices = [(index, node) for index in indexes for node in regions if node.path in geo_field_positions(index)]
    if not indexes or (wanted.hint is None and (not choices or _has_better_plan(wanted, reader))):
        return None
    index, node = choices[0] if choices else (indexes[0], None)
    fields = () if wanted.sort is None or not wanted.is_ordered else wanted.sort.fields
    is_by_id = fields[:1] == (SortField(ID_PATH, False),) and wanted.sort is not None and wanted.sort.collation is None
    search = RegionRead(
        index, node, tuple([each for each in nodes if each is not node]), _collect_equality_hashes(index, nodes)
    )
    return _build_geo_plan(index, "none" if not fields else "index" if is_by_id else "memory"), search


def _plan_near_read(
    near: GeoNear,
    nodes: list[FilterNode],
    indexes: list[IndexDefinition],
    wanted: PlanRequirements,
    reader: DocumentReader,
) -> tuple[Plan, NearRead]:
    nearness = near.resolve_distance_query(wanted.context or EvaluationContext())
    path, kinds = near.path or _default_geo_near_path(reader.indexes), _INDEX_KINDS_BY_UNIT[nearness.unit]
    index = next((index for index in indexes if index.kind in kinds and path in geo_field_positions(index)), None)
    if index is None:
        if wanted.hint is not None:
            detail = "the hint of a query by distance must name the index of its shapes"
            raise invalid_query_error(detail, "/hint", BAD_VALUE if wanted.hint == "_id_" else NO_PLAN)
        # Client programs match on the start of this message.
        detail = f'unable to find index for $geoNear query: create one with {{"{".".join(path)}": "{kinds[0].word}"}}'
        raise invalid_query_error(detail, "/filter", NO_PLAN)
    low, high = plane_bounds(index.options)
    if nearness.unit == "flat" and (min(nearness.center) < low or max(nearness.center) > high):
        detail = f"the index {index.name} has coordinates from {low} to {high}, but not {list(nearness.center)}"
        raise invalid_query_error(detail, "/filter", POINT_OUTSIDE_INDEX_BOUNDS)
    sort = wanted.sort if wanted.is_ordered else None
    others = tuple([node for node in nodes if node is not near])
    search = NearRead(index, path, nearness, near.is_measured, others, _collect_equality_hashes(index, nodes))
    return _build_geo_plan(index, "none" if sort is None else "index" if sort == SORT_BY_DISTANCE else "memory"), search


def _build_geo_plan(index: IndexDefinition, sort: SortKind) -> Plan:
    return Plan(index, (), True, False, sort, is_covered=False, is_exact=False)


def _default_geo_near_path(indexes: Sequence[IndexDefinition]) -> Path:
    """Return the path for a `$geoNear` without a key. As in MongoDB, a 2d index comes first."""
    for kind in (PLANE_KIND, SPHERE_KIND):
        paths = {path for index in indexes if index.kind is kind for path in geo_field_positions(index)}
        if len(paths) > 1:
            raise invalid_query_error(
                f"several fields have a {kind.word} index: name one as the key of $geoNear", "", NO_SINGLE_GEO_INDEX
            )
        if paths:
            return paths.pop()
    raise invalid_query_error(
        "$geoNear requires a 2d or 2dsphere index, but the collection has none", "", NO_SINGLE_GEO_INDEX
    )


def _index_has_all_matches(index: IndexDefinition, nodes: list[FilterNode]) -> bool:
    return index.partial_root is None or ImplicationChecker(And(tuple(nodes))).implies_filter(index.partial_root)


def _has_better_plan(wanted: PlanRequirements, reader: DocumentReader) -> bool:
    if reader.insertion_order is not None:
        # Only the ordinary plans give the insertion order.
        return True
    plan = find_best_plans(wanted, reader)[0]
    if not plan.is_bounded:
        return False
    key_count = plan.estimated_keys if plan.branches else estimate_key_count(plan, reader.estimate)
    return key_count < max(LARGE_RANGE_KEYS, reader.document_count // SELECTIVE_INDEX_DIVISOR)


def _collect_equality_hashes(index: IndexDefinition, nodes: list[FilterNode]) -> EqualityHashes:
    fields = {tuple(path.split(".")): at for at, (path, direction) in enumerate(index.fields) if direction in (1, -1)}
    hashes = {}
    for node in nodes if fields else ():
        if (isinstance(node, In) or (isinstance(node, Compare) and node.op == "$eq")) and node.path in fields:
            values = node.values if isinstance(node, In) else (node.value,)
            if len(values) <= EQUALITY_HASHES_MAX:
                hashes[fields[node.path]] = [*map(hash_value, values)]
    return hashes
