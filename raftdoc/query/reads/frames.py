"""Prepares the *frame* of a read request: everything except its filters, its page and its time limit.

For a find, that is the sort, the projection, the collation and the other options. For a pipeline, it is all stages
except the top-level filters that have a shape (see `filters.shapes`), and the vector and the filter of a
`$vectorSearch`. The key of a frame is its JSON. The ordinary parsers parse it, and report every error.
"""

from __future__ import annotations

from typing import Final, NamedTuple, cast

import orjson

from raftdoc.document.json_writer import encode_json_trimmed
from raftdoc.errors import InvalidQuery
from raftdoc.query.aggregate import Pipeline, parse_pipeline
from raftdoc.query.expressions.scope import SpecParseState, Value
from raftdoc.query.filters.ast import And, VectorSearchMatch, find_vector_search_node
from raftdoc.query.filters.filter import MATCH_ALL, Filter
from raftdoc.query.filters.nearest import VectorSearch, parse_query_vector
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.filters.shapes import try_parse_by_shape
from raftdoc.query.plans.inline_cost import INLINE_STAGE_OPERATORS, can_run_inline, has_short_vector
from raftdoc.query.prepared_cache import SHAPE_BYTES_MAX, CacheSlot, get_slot, is_small_when_parsed
from raftdoc.query.reads.head import PipelineHead, split_pipeline_head
from raftdoc.query.spec_size import check_spec_size
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.rewrite import optimize_stages
from raftdoc.query.stages.vector_search import build_vector_match
from raftdoc.query.values.collation import Collation
from raftdoc.read_sets.dependencies import joined_collections

PIPELINE_POINTER: Final = "/pipeline"
FRAME_STAGES_MAX: Final = 64
MATCH_STAGES_MAX: Final = 4
"""More filters with a shape could exceed the size limits together."""
VECTOR_STAGE: Final = "$vectorSearch"
_CACHEABLE_OPERATORS: Final = (INLINE_STAGE_OPERATORS - {"$text", "$geoNear"}) | {
    VECTOR_STAGE, "$replaceRoot", "$replaceWith", "$sortByCount",
    "$add", "$subtract", "$multiply", "$divide", "$push", "$addToSet",
}  # fmt: skip
"""The operators whose parsed form is small."""


class PreparedPipeline(NamedTuple):
    pipeline: Pipeline
    is_brief: bool = False
    """Whether it is known to be brief: see `plans.inline_cost`."""
    head: PipelineHead | None = None
    """The rewritten pipeline, if it is known."""
    joined: tuple[str, ...] = ()
    """The other collections that it reads, if it is brief."""


_UNUSABLE_FRAME: Final = PreparedPipeline(Pipeline(()))


def find_frame_slot(*frame: object) -> CacheSlot | None:
    """Return the slot for a frame of JSON values, or None if its parsed form must not be retained."""
    try:
        text = encode_json_trimmed(frame)
    except orjson.JSONEncodeError:
        return None
    if len(text) > SHAPE_BYTES_MAX:
        return None
    slot = get_slot("frame", text)
    return slot if slot.entry is not None or is_small_when_parsed(text, _CACHEABLE_OPERATORS) else None


def prepare_pipeline(specs: Value, collation: Collation | None, collation_spec: Value) -> PreparedPipeline:
    """Parse a pipeline under a collation, which is given both parsed and as it is written.

    Raises:
        InvalidQuery: as `parse_pipeline` does.
    """
    filters: dict[int, Filter] = {}
    template = _UNUSABLE_FRAME
    if type(specs) is list and len(specs) <= FRAME_STAGES_MAX:
        frame = [_remove_values(stage, position, collation, filters) for position, stage in enumerate(specs)]
        if (slot := find_frame_slot(frame, collation_spec, [*filters])) is not None:
            template = slot.entry = slot.entry or _parse_frame(frame, collation, [*filters])
    if template is _UNUSABLE_FRAME:
        return PreparedPipeline(parse_pipeline(specs, PIPELINE_POINTER, collation=collation))
    if specs and VECTOR_STAGE in specs[0]:
        return _bind_vector_search(template, specs)
    stages, is_brief, head = list(template.pipeline.stages), template.is_brief, template.head
    for position, filter in filters.items():
        stages[position] = Match(filter, filter.spec, f"{PIPELINE_POINTER}/{position}/$match", filter.fields)
        is_brief = is_brief and (filter.is_brief or can_run_inline(filter.spec, INLINE_STAGE_OPERATORS))
    head = head.with_first_filters([*filters.values()]) if head is not None and filters else head
    return PreparedPipeline(Pipeline(tuple(stages)), is_brief, head, template.joined)


def _remove_values(stage: Value, position: int, collation: Collation | None, filters: dict[int, Filter]) -> Value:
    """Return a stage without the parts that differ between requests. Add its filter to `filters`."""
    if type(stage) is not dict or len(stage) != 1:
        return stage
    if "$match" in stage and len(filters) < MATCH_STAGES_MAX:
        normal = normalize_filter(stage["$match"], is_stored=position == 0)
        filter = try_parse_by_shape(normal, collation, f"{PIPELINE_POINTER}/{position}/$match")
        if filter is not None and not (position and filter.uses_expressions):
            filters[position] = filter
            # Where a later filter can move depends only on its fields.
            return {"$match": dict.fromkeys(sorted(filter.fields or ())) if position else {}}
    elif type(search := stage.get(VECTOR_STAGE)) is dict and "queryVector" in search:
        emptied = {**search, "queryVector": []}
        emptied.pop("filter", None)
        return {VECTOR_STAGE: emptied}
    return stage


def _parse_frame(specs: list[Value], collation: Collation | None, positions: list[int]) -> PreparedPipeline:
    """Parse a frame, whose stages at `positions` stand for the filters of a request."""
    try:
        pipeline = parse_pipeline(specs, PIPELINE_POINTER, collation=collation)
    except InvalidQuery:
        # Leave the error to the full parse, which may find an earlier one in a vector or a filter.
        return _UNUSABLE_FRAME
    is_brief, joined = can_run_inline(specs, INLINE_STAGE_OPERATORS), tuple(joined_collections(specs))
    if specs and VECTOR_STAGE in specs[0]:
        # The search decodes only the fields that the later stages read, and these are unknown without their filters.
        is_usable = collation is None and not any("$match" in spec for spec in specs)
        return PreparedPipeline(pipeline, is_brief and not joined) if is_usable else _UNUSABLE_FRAME
    if len(pipeline.stages) != len(specs):
        # The parser has added stages that pass metadata on, which shifts the positions of the filters.
        return _UNUSABLE_FRAME
    stages = optimize_stages(pipeline.stages)
    are_first = all(stage is pipeline.stages[at] for stage, at in zip(stages, positions, strict=False))
    return PreparedPipeline(
        pipeline, is_brief, split_pipeline_head(stages[len(positions) :]) if are_first else None, joined
    )


def _bind_vector_search(template: PreparedPipeline, specs: Value) -> PreparedPipeline:
    members = specs[0][VECTOR_STAGE]
    # A cacheable pipeline with a short vector is far below the size limits.
    is_small = "filter" not in members and has_short_vector(members)
    if not is_small:
        check_spec_size(specs, PIPELINE_POINTER)
    first, *later = template.pipeline.stages
    shape = cast(VectorSearchMatch, find_vector_search_node(cast(Match, first).filter.root)).search
    index_name, path, _, limit, candidate_count, _, pointer, needs = shape
    vector = parse_query_vector(members, pointer)
    search = VectorSearch(index_name, path, vector, limit, candidate_count, members, pointer, needs)
    if is_small:
        filter = cast(Match, first).filter.with_values(And((VectorSearchMatch(search), MATCH_ALL.root)))
        match = Match(filter, {}, pointer, None)
    else:
        match = build_vector_match(search, frozenset(), SpecParseState())
    return PreparedPipeline(Pipeline((match, *later)), is_small and template.is_brief)
