"""Aggregation pipelines: sequences of stages that documents pass through.

    pipeline = parse_pipeline([{"$match": {"open": True}}, {"$count": "n"}], "/pipeline")
    for document in pipeline.run(documents, context):   # None is a pause: see `stages`
        ...

This module evaluates a pipeline without optimization. A read first rewrites the stages (`stages.rewrite`), and hands
the leading ones to the planner (`reads.head`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import dropwhile
from typing import Final

from raftdoc.document.path import is_object
from raftdoc.errors import escape_pointer_token, format_for_message
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.limits import PIPELINE_STAGES_MAX
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.scope import SpecParseState, Value
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.ranked import SEARCH_META_STAGE, SEARCH_META_VARIABLE, SEARCH_STAGE, SYNONYM_SOURCES_STAGE
from raftdoc.query.pipeline_specs import WRITE_STAGES
from raftdoc.query.spec_size import check_spec_size
from raftdoc.query.stages import fields, group, plain
from raftdoc.query.stages.bucket_auto import build_bucket_auto
from raftdoc.query.stages.densify import build_densify
from raftdoc.query.stages.facet import NOT_ALLOWED_IN_FACET_CODE, build_facet
from raftdoc.query.stages.geo_near import build_geo_near
from raftdoc.query.stages.graph_lookup import build_graph_lookup
from raftdoc.query.stages.joins import build_lookup, build_union_with
from raftdoc.query.stages.metadata import METADATA_DROPPING_STAGES, propagate_metadata
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.rank_fusion import RANK_FUSION, RankFusion, build_rank_fusion
from raftdoc.query.stages.ranked_search import build_search, build_search_meta, build_synonym_sources, uses_search_meta
from raftdoc.query.stages.redact import build_redact
from raftdoc.query.stages.rewrite import max_input_needed, optimize_stages, push_limits_into_sorts
from raftdoc.query.stages.sort import SortStage, build_sort
from raftdoc.query.stages.stage import (
    MALFORMED_STAGE_CODE,
    CompositeStage,
    Document,
    DocumentStream,
    Stage,
    StageBuilder,
    StageParseContext,
    pause_before_large,
    with_yield_points,
)
from raftdoc.query.stages.unwind import build_unwind
from raftdoc.query.stages.vector_search import annotate_needed_fields, build_vector_search
from raftdoc.query.stages.windows.fill import build_fill
from raftdoc.query.stages.windows.stage import build_set_window_fields
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error

UNKNOWN_STAGE: Final = 40324

STAGE_BUILDERS: Final[Mapping[str, StageBuilder]] = {
    **plain.BUILDERS,
    **fields.BUILDERS,
    **group.BUILDERS,
    "$sort": build_sort,
    "$geoNear": build_geo_near,
    "$unwind": build_unwind,
    "$redact": build_redact,
    "$facet": build_facet,
    "$lookup": build_lookup,
    "$unionWith": build_union_with,
    "$graphLookup": build_graph_lookup,
    "$bucketAuto": build_bucket_auto,
    "$setWindowFields": build_set_window_fields,
    "$fill": build_fill,
    "$densify": build_densify,
    SEARCH_STAGE: build_search,
    SEARCH_META_STAGE: build_search_meta,
    SYNONYM_SOURCES_STAGE: build_synonym_sources,
    "$vectorSearch": build_vector_search,
    RANK_FUSION: build_rank_fusion,
}

_NESTED_WRITE_ERROR_CODES: Final = {"$lookup": 51047, "$unionWith": 31441}
_UNSUPPORTED_STAGES: Final = frozenset(
    {
        "$changeStream", "$changeStreamSplitLargeEvent", "$collStats", "$currentOp", "$indexStats",
        "$listCatalog", "$listClusterCatalog", "$listLocalSessions", "$listSampledQueries", "$listSearchIndexes",
        "$listSessions", "$planCacheStats", "$querySettings", "$queryStats", "$shardedDataDistribution",
    }
)  # fmt: skip
"""MongoDB stages that pipelines do not support. The error code depends on where such a stage appears."""
SEARCH_STAGES: Final = frozenset({SEARCH_STAGE, SEARCH_META_STAGE, SYNONYM_SOURCES_STAGE, "$vectorSearch", RANK_FUSION})
SPECIAL_STAGES: Final = WRITE_STAGES | _UNSUPPORTED_STAGES | SEARCH_STAGES
"""MongoDB stages that are not ordinary pipeline stages here: write stages, search stages and unsupported stages."""

_SHORT_PIPELINE_STAGES_MAX: Final = 8
"""A pipeline of up to this many stages needs no pauses between stages, whatever the size of a document."""
_STAGES_PER_PAUSE: Final = 4
"""In a longer pipeline, a large document causes a pause after this many stages."""
_STAGES_PER_SECTION_MAX: Final = 16
"""The maximum number of stages in a section. This bounds the stack depth: each stage calls the previous one, and
pipelines nest.
"""


class Pipeline(FrozenRecord, frozen=True):
    stages: tuple[Stage, ...]

    @property
    def has_source_stage(self) -> bool:
        """Whether the first stage produces its own documents: `$documents` or `$rankFusion`."""
        return bool(self.stages) and isinstance(self.stages[0], plain.DocumentsStage | RankFusion)

    @property
    def has_constant_source(self) -> bool:
        """Whether the first stage is a `$documents` that produces the same documents in every run."""
        return any(
            isinstance(stage, plain.DocumentsStage) and stage.expression.is_constant for stage in self.stages[:1]
        )

    @property
    def is_short(self) -> bool:
        """Whether only the stages inspect the documents. A longer pipeline also inspects
        them, to pause at large ones.
        """
        return len(self.stages) <= _SHORT_PIPELINE_STAGES_MAX

    @property
    def filter(self) -> Filter | None:
        """The leading `$match`. The caller may omit documents that do not match it."""
        return self.stages[0].filter if self.stages and isinstance(self.stages[0], Match) else None

    @property
    def needed_row_count(self) -> int | None:
        """The number of documents needed after the leading filters and sort, or None if all are needed."""
        return max_input_needed(dropwhile(lambda stage: isinstance(stage, Match | SortStage), self.stages))

    def split_first_stage(self) -> tuple[Pipeline, Pipeline]:
        """Return the first stage and the others."""
        return Pipeline(self.stages[:1]), Pipeline(self.stages[1:])

    def with_stages(self, stages: Iterable[Stage]) -> Pipeline:
        """Return a new pipeline of `stages`. Stage classes call this, because importing `Pipeline` would be a cycle."""
        return Pipeline(tuple(stages))

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        """Return the output of the last stage. A None item is a pause; pauses in the input are passed through.

        Raises:
            InvalidQuery: a stage or an expression rejects a value, or would use too much memory.
        """
        # Each document is fully processed before the next one is pulled, so the step budget can be checked at the
        # input.
        flowing: Iterator[Document | None] = with_yield_points(documents, context)
        if self.is_short:
            return _chain_stages(self.stages, flowing, context)
        starts = range(0, len(self.stages), _STAGES_PER_SECTION_MAX)
        sections = [self.stages[start : start + _STAGES_PER_SECTION_MAX] for start in starts]
        first, *others = [partial(_chain_stages_with_pauses, section, context) for section in sections]
        return run_sections(first(flowing), others)


def _chain_stages(
    stages: Iterable[Stage], documents: Iterator[Document | None], context: EvaluationContext
) -> DocumentStream:
    for stage in stages:
        documents = stage.run(documents, context)
    return documents


def _chain_stages_with_pauses(
    stages: Sequence[Stage], context: EvaluationContext, documents: Iterator[Document | None]
) -> DocumentStream:
    for start in range(0, len(stages), _STAGES_PER_PAUSE):
        documents = _chain_stages(stages[start : start + _STAGES_PER_PAUSE], pause_before_large(documents), context)
    return documents


def parse_pipeline(
    spec: Value, pointer: str, *, variables: frozenset[str] = frozenset(), collation: Collation | None = None
) -> Pipeline:
    """Parse a pipeline. `pointer` is the location of the specification in the request.

    Raises:
        InvalidQuery: the specification is not a valid pipeline.
    """
    check_spec_size(spec, pointer)
    return _build_pipeline(spec, pointer, StageParseContext(_build_pipeline, variables, SpecParseState(collation)))


def _build_pipeline(spec: Value, pointer: str, setting: StageParseContext) -> Pipeline:
    if not isinstance(spec, list):
        raise wrong_type_error("a pipeline", "an array of stages", spec, pointer, TYPE_MISMATCH)
    if len(spec) > PIPELINE_STAGES_MAX:
        raise invalid_query_error(
            f"a pipeline can have at most {PIPELINE_STAGES_MAX} stages, not {len(spec)}", pointer, 7749501
        )
    if uses_search_meta(spec):
        setting = replace(setting, variables=setting.variables | {SEARCH_META_VARIABLE})
    stages = _parse_stages(spec, pointer, setting)
    if stages and isinstance(stages[0], CompositeStage):
        stages[:1] = stages[0].stages
        if "$vectorSearch" in spec[0]:
            stages[0] = annotate_needed_fields(stages[0], spec[1:])
    # All shards must agree on the order of the top-level stages, so these are rewritten later, by the read.
    return Pipeline(optimize_stages(stages) if setting.inside else push_limits_into_sorts(stages))


def _parse_stages(specs: list[Value], pointer: str, setting: StageParseContext) -> list[Stage]:
    reading, stages, reader_count = setting.reading, [], 0
    outer = reading.metadata, reading.metadata_read_count
    if setting.inside != "$facet":
        reading.metadata = frozenset()
    has_metadata = bool(reading.metadata)
    for position, spec in enumerate(specs):
        before = reading.metadata, reading.metadata_read_count
        stages.append(_parse_stage(spec, f"{pointer}/{position}", replace(setting, is_first=position == 0)))
        if reading.metadata:
            has_metadata = True
            # A `$match` produces metadata only if a later stage reads it.
            is_given = reading.metadata != before[0] and not isinstance(stages[-1], Match)
            if is_given or reading.metadata_read_count > before[1]:
                reader_count = position + 1
            if not METADATA_DROPPING_STAGES.isdisjoint(spec):
                reading.metadata = frozenset()
    reading.metadata = outer[0]
    if setting.inside != "$facet":
        reading.metadata_read_count = outer[1]
    if has_metadata and setting.inside == RANK_FUSION:
        # The fusion reads the metadata after the last stage, and removes it itself.
        return propagate_metadata(stages, specs, len(stages))[:-1]
    return propagate_metadata(stages, specs, reader_count) if has_metadata else stages


def _parse_stage(spec: Value, pointer: str, setting: StageParseContext) -> Stage:
    if not is_object(spec):
        raise wrong_type_error("a stage", "an object", spec, pointer, TYPE_MISMATCH)
    if len(spec) != 1:
        raise invalid_query_error(
            f"a stage must be an object with exactly one member, not {len(spec)}", pointer, MALFORMED_STAGE_CODE
        )
    ((name, value),) = spec.items()
    below = f"{pointer}/{escape_pointer_token(name)}"
    builder = STAGE_BUILDERS.get(name)
    if builder is None:
        detail = f"there is no stage {format_for_message(name)}"
        if name in WRITE_STAGES:
            detail = f"{name} can only be the last stage of a pipeline, and of none inside another"
        raise invalid_query_error(detail, below, _unknown_stage_error_code(name, setting))
    return builder(value, below, setting)


def _unknown_stage_error_code(name: str, setting: StageParseContext) -> int:
    if name in WRITE_STAGES and setting.inside in _NESTED_WRITE_ERROR_CODES:
        return _NESTED_WRITE_ERROR_CODES[setting.inside]
    if name in WRITE_STAGES | _UNSUPPORTED_STAGES and setting.is_in_facet:
        return NOT_ALLOWED_IN_FACET_CODE
    if name in WRITE_STAGES:
        return 40601
    if name.startswith("$changeStream") and setting.inside:
        return 40573
    return 73 if name in _UNSUPPORTED_STAGES and setting.inside else UNKNOWN_STAGE


@dataclass(slots=True)
class _HandoffSlot:
    """The document that one section passes to the next."""

    source: DocumentStream
    document: Document | None = None
    is_asked: bool = False
    """Whether the next section is waiting because the slot is empty."""
    is_at_end: bool = False

    def iter_documents(self) -> DocumentStream:
        """Yield the documents that are put here, and None while there is none."""
        while self.document is not None or not self.is_at_end:
            self.is_asked = self.document is None
            yield self._take()

    def _take(self) -> Document | None:
        # Hold no local reference to the document in the generator, so that it can be freed while later stages run.
        document, self.document = self.document, None
        return document

    def fill(self) -> bool:
        """Pull a document from the previous section. Return False if that section paused instead."""
        try:
            self.document = next(self.source)
        except StopIteration:
            self.is_at_end = True
        self.is_asked = self.document is None and not self.is_at_end
        return not self.is_asked


def run_sections(
    first: DocumentStream, others: Sequence[Callable[[Iterator[Document | None]], DocumentStream]]
) -> DocumentStream:
    """Yield the results of the last section. Each section but the first gets the results of the one before it.

    Each stage pulls documents from the previous one, so a thousand stages would nest a thousand calls deep. Instead,
    two sections are connected by a slot that holds one document. A section that finds its slot empty pauses, and then
    the previous section runs. These internal pauses are hidden from the caller.
    """
    slots: list[_HandoffSlot] = []
    last = first
    for section in others:
        slots.append(_HandoffSlot(last))
        last = section(slots[-1].iter_documents())
    for document in last:
        if document is not None or not _advance(slots):
            yield document


def _advance(slots: Sequence[_HandoffSlot]) -> bool:
    """Move a document one section further. Return False if a section paused for its own
    reasons, not for an empty slot.
    """
    for slot in reversed(slots):
        if not slot.is_asked:
            return False
        if slot.fill():
            return True
    return False
