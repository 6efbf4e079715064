"""Caches the parsed *frame* of a read request: the part that stays the same when an application repeats a query.

For a find, the frame is the sort, the projection, the collation and the other options, but not the filter, the paging
or the time limit. For a pipeline, it is all stages, with these parts taken out:

- the top-level `$match` filters that `filters.shapes` caches separately
- the vector and the filter of a `$vectorSearch`
- the *constants*: the counts of `$skip` and `$limit`, and the literals in the `let` of a `$lookup`

A frame's JSON is its cache key. The ordinary parsers parse it, and report every error.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import islice
from typing import Final, TypeAlias, cast

import orjson

from raftdoc.document.json_writer import encode_json_trimmed
from raftdoc.errors import InvalidQuery
from raftdoc.limits import INTEGER_MAX
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.aggregate import SEARCH_STAGES, Pipeline, parse_pipeline
from raftdoc.query.expressions.expression import parse_expression
from raftdoc.query.expressions.scope import SpecParseState, Value
from raftdoc.query.filters.ast import And, VectorSearchMatch, find_vector_search_node
from raftdoc.query.filters.filter import MATCH_ALL, Filter
from raftdoc.query.filters.nearest import VectorSearch, parse_query_vector
from raftdoc.query.filters.normal import is_ordinary_scalar
from raftdoc.query.filters.shapes import try_prepare_by_shape
from raftdoc.query.plans.inline_cost import INLINE_STAGE_OPERATORS, can_run_inline, has_short_vector
from raftdoc.query.prepared_cache import SHAPE_BYTES_MAX, CacheSlot, get_slot, is_small_when_parsed
from raftdoc.query.reads.head import PipelineHead, split_pipeline_head
from raftdoc.query.reads.search_inputs import needs_search_inputs
from raftdoc.query.spec_size import check_spec_size
from raftdoc.query.stages.joins import Lookup
from raftdoc.query.stages.plain import Limit, Match, Skip
from raftdoc.query.stages.rewrite import optimize_stages, push_limits_into_sorts
from raftdoc.query.stages.vector_search import build_vector_match
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.extent import estimate_json_bytes
from raftdoc.query.values.literals import child_pointer
from raftdoc.read_sets.dependencies import joined_collections

PIPELINE_POINTER: Final = "/pipeline"
FRAME_STAGES_MAX: Final = 64
MATCH_STAGES_MAX: Final = 4
"""More filters with a shape could exceed the size limits together."""
LITERALS_MAX: Final = 8
LITERAL_BYTES_MAX: Final = 100
"""Limits on the number and the size of a `let`'s literals that are left out of a pipeline's cache key.

Other literals stay in the key, so that the limit on the key's size applies to them.
"""
VECTOR_STAGE: Final = "$vectorSearch"
_COUNT_MIN: Final = {"$skip": 0, "$limit": 1}
_CACHEABLE_OPERATORS: Final = (INLINE_STAGE_OPERATORS - {"$text", "$geoNear"}) | {
    VECTOR_STAGE, "$replaceRoot", "$replaceWith", "$sortByCount",
    "$add", "$subtract", "$multiply", "$divide", "$push", "$addToSet",
}  # fmt: skip
"""The operators whose parsed form is small."""


class PreparedPipeline(FrozenRecord, frozen=True):
    pipeline: Pipeline
    is_brief: bool = False
    """Whether it is known to be brief: see `plans.inline_cost`."""
    head: PipelineHead | None = None
    """The optimized pipeline, split into its leading query and the remaining stages, or None if not yet computed.

    It is set only if the pipeline reads its collection with an ordinary query.
    """
    joined: tuple[str, ...] = ()
    """The other collections that it reads, if it is brief."""


_UNUSABLE_FRAME: Final = PreparedPipeline(Pipeline(()))
_Constants: TypeAlias = list[tuple[int, str | None, Value]]
"""The values left out of a pipeline's cache key, each as (stage position, `let` variable or None, value)."""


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


def is_small_frame(frame: object) -> bool:
    """Return whether the cacheable part of a request (`frame`, as JSON values) is small enough to cache once parsed."""
    return find_frame_slot(frame) is not None


@lru_cache(FRAME_STAGES_MAX)
def match_pointer(position: int) -> str:
    return f"{PIPELINE_POINTER}/{position}/$match"


def prepare_pipeline(specs: Value, collation: Collation | None, collation_spec: Value) -> PreparedPipeline:
    """Parse a pipeline under a collation, which is given both parsed and as it is written.

    Raises:
        InvalidQuery: as `parse_pipeline` does.
    """
    template, filters = find_pipeline_frame(specs, collation, collation_spec)
    if template is None:
        return PreparedPipeline(parse_pipeline(specs, PIPELINE_POINTER, collation=collation))
    if specs and VECTOR_STAGE in specs[0]:
        return _bind_vector_search(template, specs)
    return bind_filters(template, filters)


def find_pipeline_frame(
    specs: Value, collation: Collation | None, collation_spec: Value
) -> tuple[PreparedPipeline | None, dict[int, Filter]]:
    """Return `(template, filters)` for a pipeline, and take the template from the cache if possible.

    The template is the parsed pipeline with this request's `$skip`, `$limit` and `let` constants, and with placeholders
    for the `$match` stages in `filters`. It is None if the pipeline cannot be cached. `filters` has the prepared
    filters, keyed by stage position.
    """
    filters: dict[int, Filter] = {}
    constants: _Constants = []
    template = _UNUSABLE_FRAME
    if type(specs) is list and len(specs) <= FRAME_STAGES_MAX:
        frame = [_remove_values(stage, at, collation, filters, constants) for at, stage in enumerate(specs)]
        if constants and type(specs[0]) is dict and not SEARCH_STAGES.isdisjoint(specs[0]):
            # Constants are substituted later by stage position, but parsing expands a search into several stages and
            # shifts the positions. So leave the constants in place.
            while constants:
                position = constants.pop()[0]
                frame[position] = specs[position]
        if (slot := find_frame_slot(frame, collation_spec, [*filters])) is not None:
            # Requests often repeat their constants, so cache the pipeline with the latest constants filled in. Compare
            # the constants by repr, because 1 == 1.0 == True.
            bound, template = slot.entry = slot.entry or ("[]", _parse_frame(frame, collation, [*filters]))
            if (text := repr(constants)) != bound and template is not _UNUSABLE_FRAME:
                template = _add_head(_bind_constants(template, constants, collation), [*filters])
                slot.entry = text, template
    return None if template is _UNUSABLE_FRAME else template, filters


def bind_filters(template: PreparedPipeline, filters: dict[int, Filter]) -> PreparedPipeline:
    """Return a copy of a cached pipeline with one request's `$match` filters inserted at their stage positions.

    `template` must not have a `$vectorSearch`.
    """
    stages, is_brief, head = list(template.pipeline.stages), template.is_brief, template.head
    for position, filter in filters.items():
        stages[position] = Match(filter, filter.spec, match_pointer(position), filter.fields)
        is_brief = is_brief and (filter.is_brief or can_run_inline(filter.spec, INLINE_STAGE_OPERATORS))
    head = head.with_first_filters([*filters.values()]) if head is not None and filters else head
    return PreparedPipeline(Pipeline(tuple(stages)), is_brief, head, template.joined)


def _remove_values(
    stage: Value, position: int, collation: Collation | None, filters: dict[int, Filter], constants: _Constants
) -> Value:
    """Return a stage with placeholders for its request-specific values, which are added to `filters` or `constants`."""
    if type(stage) is not dict or len(stage) != 1:
        return stage
    ((name, operand),) = stage.items()
    if name == "$match" and len(filters) < MATCH_STAGES_MAX:
        filter = try_prepare_by_shape(operand, collation, match_pointer(position), is_stored=position == 0)
        if filter is not None and not (position and filter.uses_expressions):
            filters[position] = filter
            # Where a later filter can move depends only on its fields.
            return {"$match": dict.fromkeys(sorted(filter.fields or ())) if position else {}}
    elif name in _COUNT_MIN and type(operand) is int and _COUNT_MIN[name] <= operand <= INTEGER_MAX:
        constants.append((position, None, operand))
        return {name: 1}
    elif name == "$lookup" and type(operand) is dict and type(let := operand.get("let")) is dict:
        literals = [variable for variable in islice(let, LITERALS_MAX) if _is_short_literal(let[variable])]
        constants += [(position, variable, let[variable]) for variable in literals]
        return {name: operand | {"let": let | dict.fromkeys(literals, 0)}} if literals else stage
    elif name == VECTOR_STAGE and type(operand) is dict and "queryVector" in operand:
        emptied = {**operand, "queryVector": []}
        emptied.pop("filter", None)
        return {VECTOR_STAGE: emptied}
    return stage


def _is_short_literal(spec: Value) -> bool:
    """Return whether an expression is a scalar literal of at most LITERAL_BYTES_MAX bytes.

    Return False for null, NaN and regexes.
    """
    if type(spec) is str and spec[:1] == "$":
        return False
    value = spec["$literal"] if type(spec) is dict and spec.keys() == {"$literal"} else spec
    return is_ordinary_scalar(value) and estimate_json_bytes(value) <= LITERAL_BYTES_MAX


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
    if needs_search_inputs(pipeline):
        return _UNUSABLE_FRAME
    return _add_head(PreparedPipeline(pipeline, is_brief, None, joined), positions)


def _add_head(template: PreparedPipeline, positions: list[int]) -> PreparedPipeline:
    """Return the template with `head` set to its optimized stages, split into the leading query and the rest.

    `head` omits the `$match` stages at `positions`, which each request supplies. `head` is None unless the optimizer
    moves those stages to the front.
    """
    pipeline = template.pipeline
    stages = optimize_stages(pipeline.stages)
    are_first = all(stage is pipeline.stages[at] for stage, at in zip(stages, positions, strict=False))
    return template._replace(head=split_pipeline_head(stages[len(positions) :]) if are_first else None)


def _bind_constants(template: PreparedPipeline, constants: _Constants, collation: Collation | None) -> PreparedPipeline:
    stages = [*template.pipeline.stages]
    for position, name, value in constants:
        stage = stages[position]
        if isinstance(stage, Lookup) and name is not None:
            pointer = child_pointer(f"{stage.join.pointer}/let", name)
            let = dict(stage.join.let) | {name: parse_expression(value, pointer, reading=SpecParseState(collation))}
            stages[position] = Lookup(stage.target, stage.join._replace(let=tuple(let.items())))
        else:
            assert isinstance(stage, Skip | Limit), stage
            stages[position] = type(stage)(value)
    return template._replace(pipeline=Pipeline(push_limits_into_sorts(stages)))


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
