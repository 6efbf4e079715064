"""Caches the parsing of the parts of a request that stay the same when a program repeats it with other values.

For a find, these are the sort and the projection. For a pipeline, they are all stages except the filters of the
top-level `$match` stages (see `filters.shapes`), and the vector and the filter of a `$vectorSearch`. Each function
returns None if the request needs the full parser, which also reports every error. None applies to a collation.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, NamedTuple, cast

import orjson

from raftdoc.document.json_writer import encode_json_trimmed
from raftdoc.errors import InvalidQuery
from raftdoc.query.aggregate import Pipeline, parse_pipeline
from raftdoc.query.expressions.scope import SpecParseState, Value
from raftdoc.query.filters.ast import And, VectorSearchMatch, find_vector_search_node
from raftdoc.query.filters.filter import MATCH_ALL
from raftdoc.query.filters.nearest import VectorSearch, parse_query_vector
from raftdoc.query.filters.shapes import try_parse_by_shape
from raftdoc.query.plans.inline_cost import INLINE_OPERATORS, can_run_inline, has_short_vector
from raftdoc.query.projections.projection import Projection, parse_projection
from raftdoc.query.sort import Sort, parse_sort
from raftdoc.query.spec_size import check_spec_size
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.stage import Stage
from raftdoc.query.stages.vector_search import build_vector_match

PIPELINE_POINTER: Final = "/pipeline"
CACHED_TEMPLATES_MAX: Final = 256
TEMPLATE_BYTES_MAX: Final = 1024
MATCH_STAGES_MAX: Final = 4
"""More cached filters could exceed the size limits together."""
VECTOR_STAGE: Final = "$vectorSearch"
_CACHEABLE_OPERATORS: Final = (INLINE_OPERATORS - {"$text", "$geoNear"}) | {
    VECTOR_STAGE, "$lookup", "$unwind", "$replaceRoot", "$replaceWith", "$sortByCount",
    "$expr", "$cond", "$ifNull", "$add", "$subtract", "$multiply", "$divide", "$arrayElemAt", "$push", "$addToSet",
}  # fmt: skip
"""The operators whose parsed form is small. Others may hold compiled regexes, or a large constant that they compute."""
_OPERATOR_NAME: Final = re.compile(rb'"(\$[^"]*)":')


class OutputOptions(NamedTuple):
    sort: Sort | None
    projection: Projection | None


class _PipelineTemplate(NamedTuple):
    stages: tuple[Stage, ...]
    match_positions: tuple[int, ...]
    """The positions of the `$match` stages, whose filters are empty."""
    search: VectorSearch | None
    """The search of the first stage, with an empty vector and no filter."""
    is_brief: bool


def try_parse_output_options(sort: Value, projection: Value) -> OutputOptions | None:
    """Parse the sort and the projection of a find whose filter yields no metadata. Either may be None."""
    text = _encode_key([sort, projection])
    return None if text is None else _parse_output_options(text)


@lru_cache(CACHED_TEMPLATES_MAX)
def _parse_output_options(text: bytes) -> OutputOptions | None:
    if not _has_only_cacheable_operators(text):
        return None
    (sort_spec, projection_spec), reading = orjson.loads(text), SpecParseState()
    try:
        projection = (
            None if projection_spec is None else parse_projection(projection_spec, "/projection", reading=reading)
        )
        sort = None if sort_spec is None else parse_sort(sort_spec, "/sort", None, reading)
    except InvalidQuery:
        return None
    return None if reading.metadata_read_count else OutputOptions(sort if sort and sort.fields else None, projection)


def try_parse_pipeline(specs: Value) -> tuple[Pipeline, bool] | None:
    """Parse a pipeline. Also return whether it is already known to be brief.

    Raises:
        InvalidQuery: as `parse_pipeline` does.
    """
    text = _encode_key([*map(_remove_values, specs)]) if type(specs) is list else None
    if text is None or (template := _parse_pipeline_template(text)) is None:
        return None
    if template.search is not None:
        return _bind_vector_search(template, template.search, specs)
    stages = list(template.stages)
    for position in template.match_positions:
        spec = specs[position]["$match"]
        if (filter := try_parse_by_shape(spec)) is None:
            return None
        stages[position] = Match(filter, spec, cast(Match, stages[position]).pointer, filter.fields)
    return Pipeline(tuple(stages)), False


def _remove_values(stage: Value) -> Value:
    """Return a stage without the parts that differ between requests."""
    if type(stage) is not dict or len(stage) != 1:
        return stage
    if "$match" in stage:
        return {"$match": {}}
    if type(search := stage.get(VECTOR_STAGE)) is dict and "queryVector" in search:
        emptied = {**search, "queryVector": []}
        emptied.pop("filter", None)
        return {VECTOR_STAGE: emptied}
    return stage


@lru_cache(CACHED_TEMPLATES_MAX)
def _parse_pipeline_template(text: bytes) -> _PipelineTemplate | None:
    if not _has_only_cacheable_operators(text):
        return None
    specs = orjson.loads(text)
    try:
        stages = parse_pipeline(specs, PIPELINE_POINTER).stages
    except InvalidQuery:
        # Leave the error to the full parse, which may find an earlier one in a vector or a filter.
        return None
    matches = tuple([position for position, spec in enumerate(specs) if "$match" in spec])
    if not specs or VECTOR_STAGE not in specs[0]:
        # Stages that pass metadata on are added by the parser, and would shift the positions.
        is_cacheable = len(stages) == len(specs) and len(matches) <= MATCH_STAGES_MAX
        return _PipelineTemplate(stages, matches, None, False) if is_cacheable else None
    if matches:
        # The search decodes only the fields that the later stages read, and these are unknown without their filters.
        return None
    node = cast(VectorSearchMatch, find_vector_search_node(cast(Match, stages[0]).filter.root))
    return _PipelineTemplate(stages, (), node.search, can_run_inline(specs))


def _bind_vector_search(template: _PipelineTemplate, shape: VectorSearch, specs: Value) -> tuple[Pipeline, bool]:
    members = specs[0][VECTOR_STAGE]
    # A cacheable pipeline with a short vector is far below the size limits.
    is_small = "filter" not in members and has_short_vector(members)
    if not is_small:
        check_spec_size(specs, PIPELINE_POINTER)
    index_name, path, _, limit, candidate_count, _, pointer, needs = shape
    vector = parse_query_vector(members, pointer)
    search = VectorSearch(index_name, path, vector, limit, candidate_count, members, pointer, needs)
    first, *later = template.stages
    if is_small:
        filter = cast(Match, first).filter.with_values(And((VectorSearchMatch(search), MATCH_ALL.root)))
        match = Match(filter, {}, pointer, None)
    else:
        match = build_vector_match(search, frozenset(), SpecParseState())
    return Pipeline((match, *later)), is_small and template.is_brief


def _encode_key(spec: Value) -> bytes | None:
    try:
        text = encode_json_trimmed(spec)
    except orjson.JSONEncodeError:
        return None
    return text if len(text) <= TEMPLATE_BYTES_MAX else None


def _has_only_cacheable_operators(text: bytes) -> bool:
    return _CACHEABLE_OPERATORS.issuperset(map(bytes.decode, _OPERATOR_NAME.findall(text)))
