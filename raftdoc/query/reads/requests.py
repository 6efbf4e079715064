"""Parses the bodies of read requests. Every field is validated, and unknown fields are rejected with their pointer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftdoc.document import DocumentId, check_id, id_key
from raftdoc.document.path import Path, split_path
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidId, check_known_fields
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.ids import GroupId, Index
from raftdoc.limits import (
    GET_MANY_IDS_MAX,
    LIST_BYTES_MAX,
    LIST_LIMIT_DEFAULT,
    LIST_LIMIT_MAX,
    REQUEST_TIMEOUT_MS_MAX,
    SKIP_MAX,
)
from raftdoc.primitives.records import Record, factory
from raftdoc.query.aggregate import Pipeline
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.filter import MATCH_ALL, Filter, parse_filter
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.filters.shapes import prepare_filter
from raftdoc.query.filters.text import TEXT_METADATA
from raftdoc.query.metadata import GEO_METADATA
from raftdoc.query.pipeline_specs import split_write_stage
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.projections.projection import METADATA_REMOVING_PROJECTION, Projection, parse_projection
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.frames import PreparedPipeline, find_frame_slot, prepare_pipeline
from raftdoc.query.reads.head import PipelineHead
from raftdoc.query.reads.selection import Selection
from raftdoc.query.sort import SORT_BY_DISTANCE, Sort, exact_id_first_sort, parse_sort
from raftdoc.query.values.collation import Collation, parse_collation
from raftdoc.query.values.literals import invalid_query_error, wrong_value_error

Body = dict[str, Any]
Query = TypeVar("Query")

COMMON_OPTION_FIELDS: Final = ("collation", "hint", "max_time_ms", "max_docs_examined", "require_index")
FIND_FIELDS: Final = (
    "filter",
    "exact_filter",
    "sort",
    "projection",
    "limit",
    "skip",
    "cursor",
    "tail",
    *COMMON_OPTION_FIELDS,
)
COUNT_FIELDS: Final = ("filter", *COMMON_OPTION_FIELDS)
DISTINCT_FIELDS: Final = ("field", "filter", *COMMON_OPTION_FIELDS)
AGGREGATE_FIELDS: Final = ("pipeline", *COMMON_OPTION_FIELDS)
PAGE_FIELDS: Final = ("limit", "cursor")
EXPLAIN_FIELDS: Final = ("filter", "sort", "projection", "limit", "skip", "pipeline", *COMMON_OPTION_FIELDS)
GET_MANY_FIELDS: Final = ("ids", "projection", "max_time_ms")
_UNFRAMED_FIELDS: Final = dict.fromkeys(("filter", "exact_filter", "limit", "skip", "cursor", "max_time_ms"))
"""The fields of a find that are not part of its frame: see `frames`."""


class ReadRequest(Record, Generic[Query]):
    """A query together with the request's time limit, cursor and other options."""

    query: Query
    max_time_ms: int | None = None
    cursor: str | None = None
    kind: str = ""
    """The kind of request: see `prepared.READ_KINDS`."""
    body: Body = factory(dict)
    """The body from which it was parsed."""
    pending: bytes | None = None
    """Uncommitted writes that the result should reflect: a command from `statemachine.commands`, opaque here."""
    at: tuple[tuple[GroupId, Index], ...] | int = ()
    """The snapshot specified in the body, which is passed on to the database."""


@dataclass(frozen=True, slots=True)
class DistinctQuery:
    selection: Selection
    path: Path
    collation: Collation | None = None


class ViolationsQuery(NamedTuple):
    limit: int
    after: CursorPosition | None
    """The last examined document."""


class AggregateQuery(Record):
    selection: Selection
    """The selection of the pipeline's input: with a leading `$match`, only the documents that match it."""
    pipeline: Pipeline
    head: PipelineHead | None = None
    """The rewritten pipeline, if it was prepared."""
    joined: tuple[str, ...] = ()
    """The other collections that it reads, if it is brief."""

    def __post_init__(self) -> None:
        # Safety: the leading `$match` is applied only through the selection.
        assert self.pipeline.filter in (None, self.selection.filter)


@dataclass(frozen=True, slots=True)
class GetManyQuery:
    ids: tuple[DocumentId, ...]
    keys: tuple[bytes, ...]
    projection: Projection | None


class _FindFrame(NamedTuple):
    collation: Collation | None
    sort: Sort | None
    projection: Projection | None
    hint: str | None
    require_index: bool
    documents_max: int | None
    is_tailing: bool
    is_brief: bool


def parse_find(
    body: Body,
    limit: int = LIST_LIMIT_DEFAULT,
    bytes_max: int = LIST_BYTES_MAX,
    *,
    is_last_page: bool = False,
    filter: Filter | None = None,
) -> ReadRequest[FindQuery]:
    """Parse a `C/query` request. `limit` is the default if the body has none; `bytes_max` is the page size.

    `filter` is the body's filter, if the caller has already prepared it.

    Raises:
        UnknownOption, InvalidQuery: with a pointer into the body.
    """
    check_known_fields(body, FIND_FIELDS)
    cursor = _parse_cursor(body) if "cursor" in body else None
    slot = find_frame_slot(body | _UNFRAMED_FIELDS)
    frame: _FindFrame | None = None if slot is None else slot.entry
    collation = parse_body_collation(body) if frame is None else frame.collation
    filter = filter or _parse_filter_field(body, collation)
    if (exact := body.get("exact_filter")) is not None:
        filter = filter.restrict_to(parse_filter(exact, "/exact_filter").validate_for_request())
    is_brief = filter.is_brief or (exact is None and can_run_inline(filter.spec))
    is_independent = is_independent_of_frame(filter)
    if frame is None or not is_independent:
        filter, frame = _parse_find_frame(body, filter, collation)
        if slot is not None and is_independent:
            slot.entry = frame
    sort = frame.sort
    if collation is not None and sort is None and not frame.is_tailing:
        sort = exact_id_first_sort(normalize_filter(body.get("filter")), collation)
    query = FindQuery(
        filter=filter,
        hint=frame.hint,
        require_index=frame.require_index,
        documents_max=frame.documents_max,
        is_known_brief=is_brief and frame.is_brief,
        sort=sort,
        is_tailing=frame.is_tailing,
        is_last_page=is_last_page,
        projection=frame.projection,
        limit=("limit" in body and _parse_integer(body, "limit", 1, LIST_LIMIT_MAX)) or limit,
        skip=("skip" in body and _parse_integer(body, "skip", 0, SKIP_MAX)) or 0,
        bytes_max=bytes_max,
    )
    return ReadRequest(query, _parse_max_time_ms(body) if "max_time_ms" in body else None, cursor, "find", body)


def is_independent_of_frame(filter: Filter) -> bool:
    """Return whether the sort and the projection of a find are parsed in the same way with and without its filter."""
    # A text or geospatial search provides metadata that the sort and the projection may refer to. A filter with an
    # expression rules out a positional projection.
    return filter.text is None and filter.spatial is None and not filter.uses_expressions


def _parse_find_frame(body: Body, filter: Filter, collation: Collation | None) -> tuple[Filter, _FindFrame]:
    """Parse the frame of a find. Also return the filter, changed to yield the metadata that the frame reads."""
    selection = _parse_selection(body, filter)
    filter, sort, projection = _parse_output_options(body, filter, collation)
    is_tailing = _parse_flag(body, "tail")
    if is_tailing and filter.text is not None:
        raise invalid_query_error("the tail of a collection cannot be searched with $text", "/tail")
    if is_tailing and sort is not None and (not sort.is_natural or sort.fields[0].is_descending):
        raise invalid_query_error(
            "the tail of a collection is read in the order of the inserts, so it cannot be sorted", "/sort"
        )
    limits = selection.hint, selection.require_index, selection.documents_max
    is_brief = can_run_inline(body | _UNFRAMED_FIELDS)
    return filter, _FindFrame(collation, sort, projection, *limits, is_tailing, is_brief)


def _parse_output_options(
    body: Body, filter: Filter, collation: Collation | None
) -> tuple[Filter, Sort | None, Projection | None]:
    """Parse the sort and the projection. Also return the filter, changed to yield the metadata that they read."""
    reading = SpecParseState(collation)
    if filter.text is not None:
        reading.metadata = TEXT_METADATA
    elif filter.near_node is not None:
        reading.metadata = GEO_METADATA
    projection: Projection | None = None
    if body.get("projection") is not None:
        projection = parse_projection(body["projection"], "/projection", reading=reading)
        projection.check_filter(filter)
    sort = _parse_sort_field(body, reading)
    if filter.near_node is not None and sort is None:
        sort = SORT_BY_DISTANCE
    if reading.metadata_read_count or sort is SORT_BY_DISTANCE:
        filter = filter.with_score_output() if filter.near_node is None else filter.with_distance_output()
        projection = METADATA_REMOVING_PROJECTION if projection is None else projection.without_metadata()
    return filter, sort, projection


def resume_query_after(query: FindQuery, after: CursorPosition, *, limit: int | None = None) -> FindQuery:
    """Return the query that continues after a position. If `limit` is None, the limit is unchanged."""
    return query._replace(after=after, limit=query.limit if limit is None else limit, is_last_page=False)


def with_page_bytes(query: FindQuery, bytes_max: int) -> FindQuery:
    """Return the query with pages of about this size."""
    return query._replace(bytes_max=bytes_max)


def parse_count(body: Body) -> ReadRequest[Selection]:
    """Return the request of `C/count`. Raises the same errors as `parse_find`."""
    check_known_fields(body, COUNT_FIELDS)
    filter = _parse_filter_field(body, parse_body_collation(body))
    # `filter.is_brief` says that the filter is cheap enough for the event loop. That covers the whole request only if
    # the body has no other field, because any other field may be long.
    selection = _parse_selection(body, filter, filter.is_brief and len(body) == 1)
    return ReadRequest(selection, _parse_max_time_ms(body), None, "count", body)


def parse_violations(body: Body) -> ReadRequest[ViolationsQuery]:
    """Return the request of `C/violations`. Raises the same errors as `parse_find`."""
    check_known_fields(body, ("limit", "cursor"))
    limit = _parse_integer(body, "limit", 1, LIST_LIMIT_MAX) or LIST_LIMIT_DEFAULT
    return ReadRequest(ViolationsQuery(limit, None), None, body.get("cursor"), "violations", body)


def parse_distinct(body: Body) -> ReadRequest[DistinctQuery]:
    """Return the request of `C/distinct`. Raises the same errors as `parse_find`."""
    check_known_fields(body, DISTINCT_FIELDS)
    field = body.get("field")
    if not isinstance(field, str) or not field:
        raise wrong_value_error("field", "a path", field, "/field", TYPE_MISMATCH)
    path = split_path(field, "/field")
    collation = parse_body_collation(body)
    query = DistinctQuery(_parse_selection(body, _parse_filter_field(body, collation)), path, collation)
    return ReadRequest(query, _parse_max_time_ms(body), None, "distinct", body)


def parse_aggregate(body: Body) -> ReadRequest[AggregateQuery]:
    """Return the request of `C/aggregate`. Raises the same errors as `parse_find`."""
    check_known_fields(body, AGGREGATE_FIELDS)
    if "pipeline" not in body:
        raise invalid_query_error("the member pipeline is missing", "/pipeline", TYPE_MISMATCH)
    has_options = len(body) > 1
    collation = parse_body_collation(body) if has_options else None
    query = build_aggregate_query(prepare_pipeline(body["pipeline"], collation, body.get("collation")))
    if has_options:
        query.selection = _parse_selection(body, query.selection.filter, query.selection.is_known_brief)
    return ReadRequest(query, _parse_max_time_ms(body) if has_options else None, None, "aggregate", body)


def build_aggregate_query(prepared: PreparedPipeline) -> AggregateQuery:
    """Return the query of a pipeline without options."""
    selection = Selection(filter=prepared.pipeline.filter or MATCH_ALL, is_known_brief=prepared.is_brief)
    return AggregateQuery(selection, prepared.pipeline, prepared.head, prepared.joined)


def split_paging_fields(body: Body) -> tuple[Body, int | None, str | None]:
    """Return the body of `C/aggregate` without its paging fields, followed by the page limit and the cursor.

    Raises as `parse_find` does.
    """
    check_known_fields(body, (*AGGREGATE_FIELDS, *PAGE_FIELDS, "pending", "at"))
    if body.keys().isdisjoint(PAGE_FIELDS):
        return body, None, None
    limit, cursor = _parse_integer(body, "limit", 1, LIST_LIMIT_MAX), _parse_cursor(body)
    rest = {name: value for name, value in body.items() if name not in PAGE_FIELDS}
    return rest, limit or (None if cursor is None else LIST_LIMIT_DEFAULT), cursor


def parse_explain(body: Body) -> ReadRequest[FindQuery | AggregateQuery]:
    """Return the request of `C/explain`: for an aggregation if it has a pipeline, otherwise for a query.

    A last stage that writes is left out.
    """
    check_known_fields(body, EXPLAIN_FIELDS)
    if "pipeline" in body:
        check_known_fields(body, AGGREGATE_FIELDS)
        aggregation = parse_aggregate({**body, "pipeline": split_write_stage(body["pipeline"])[0]})
        return ReadRequest(aggregation.query, aggregation.max_time_ms, None, "explain", body)
    find = parse_find(body)
    return ReadRequest(find.query, find.max_time_ms, None, "explain", body)


def parse_get_many(body: Body) -> ReadRequest[GetManyQuery]:
    """Return the request of `C/get-many`. Raises the same errors as `parse_find`, and InvalidId."""
    check_known_fields(body, GET_MANY_FIELDS)
    ids = body.get("ids")
    if not isinstance(ids, list) or len(ids) > GET_MANY_IDS_MAX:
        raise invalid_query_error(f"ids must be an array of at most {GET_MANY_IDS_MAX} ids", "/ids", TYPE_MISMATCH)
    projection = parse_projection(body["projection"], "/projection") if body.get("projection") is not None else None
    if projection is not None:
        projection.check_filter(parse_filter({}))
    known = tuple([_parse_id(value, f"/ids/{position}") for position, value in enumerate(ids)])
    query = GetManyQuery(known, tuple([id_key(id) for id in known]), projection)
    return ReadRequest(query, _parse_max_time_ms(body), None, "get_many", body)


def _parse_id(value: JsonValue, pointer: str) -> DocumentId:
    try:
        return check_id(value)
    except InvalidId as error:
        error.pointer = pointer
        raise


def _parse_selection(body: Body, filter: Filter, is_brief: bool = False) -> Selection:
    return Selection(
        filter=filter,
        hint=_parse_hint(body.get("hint")),
        require_index=_parse_flag(body, "require_index"),
        documents_max=_parse_integer(body, "max_docs_examined", 1, (1 << 63) - 1),
        is_known_brief=is_brief,
    )


def parse_body_collation(body: Body) -> Collation | None:
    """Return the collation of a body, or None if it is absent or the simple collation. Raises as `parse_find` does."""
    spec = body.get("collation")
    return None if spec is None else parse_collation(spec, "/collation")


def _parse_filter_field(body: Body, collation: Collation | None) -> Filter:
    spec = body.get("filter")
    return MATCH_ALL if spec is None else prepare_filter(spec, collation)


def _parse_sort_field(body: Body, reading: SpecParseState) -> Sort | None:
    spec = body.get("sort")
    if spec is None:
        return None
    sort = parse_sort(spec, "/sort", reading.collation, reading)
    return sort if sort.fields else None


def _parse_cursor(body: Body) -> str | None:
    cursor = body.get("cursor")
    if cursor is not None and not isinstance(cursor, str):
        raise wrong_value_error("cursor", "a string", cursor, "/cursor")
    return cursor


def _parse_hint(value: object) -> str | None:
    if value is not None and not isinstance(value, str):
        raise wrong_value_error("hint", "the name of an index", value, "/hint")
    return value


def _parse_flag(body: Body, name: str) -> bool:
    value = body.get(name, False)
    if not isinstance(value, bool):
        raise wrong_value_error(name, "true or false", value, f"/{name}", TYPE_MISMATCH)
    return value


def _parse_max_time_ms(body: Body) -> int | None:
    return _parse_integer(body, "max_time_ms", 1, REQUEST_TIMEOUT_MS_MAX)


def _parse_integer(body: Body, name: str, least: int, most: int) -> int | None:
    value = body.get(name)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
        raise wrong_value_error(name, f"an integer from {least} to {most}", value, f"/{name}")
    return value
