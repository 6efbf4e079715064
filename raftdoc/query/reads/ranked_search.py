"""Reads the documents that `$search` finds, and the counts of `$searchMeta`.

A BM25 score depends on all documents. So the delta is built into an in-memory segment, and all segments are scored
together. For the same reason, the documents that pass the row filter are listed first: a hidden document must not
affect any score or count.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final, cast

import orjson

from raftdoc.errors import Unavailable, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, NO_TEXT_INDEX
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.ast import Always
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.ranked import (
    HIGHLIGHTS,
    SEARCH_META_STAGE,
    SEARCH_SCORE,
    SYNONYM_SOURCES_STAGE,
    RankedSearch,
)
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.ranked import RANKED_KIND, synonym_sources
from raftdoc.query.metadata import METADATA_FIELD, SCORE, without_metadata
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import MatchedRow, Rows, run_plan
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.planner import find_best_plans
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.search_index_reads import SearchHit, fetch_hits
from raftdoc.query.reads.text_search import build_scored_plan, iter_matches_by_id, iter_matches_by_score
from raftdoc.query.search_indexes.ranked import RankedLibrary, RankedQuery
from raftdoc.query.search_indexes.rows import SegmentRows
from raftdoc.query.search_indexes.view import DELTA_DOCUMENTS_MAX
from raftdoc.query.stages.ranked_search import iter_partial_counts
from raftdoc.query.values.literals import invalid_query_error

DEFAULT_SEARCH_INDEX_NAME: Final = "default"
_NO_POSITION: Final = CursorPosition("p", 0, b"", b"")


@dataclass(frozen=True, slots=True)
class RankedRead:
    """See `SearchIndexRead`."""

    index: IndexDefinition
    search: RankedSearch
    rest: Filter
    is_by_score: bool

    def rows(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters, after: CursorPosition | None
    ) -> Rows:
        if self.search.stage == SYNONYM_SOURCES_STAGE:
            yield MatchedRow(
                _NO_POSITION, None, {"index": self.index.name, "synonyms": {**synonym_sources(self.index)}}
            )
            return
        query, all_rows = yield from self._prepare_query(reader, context, counters)
        if self.search.stage == SEARCH_META_STAGE:
            for partial in iter_partial_counts(*(yield from query.count_matches())):
                yield MatchedRow(_NO_POSITION, None, partial)
                yield None
            return
        segments = [*zip(all_rows, (yield from query.score_segments()), strict=True)]
        scored = (
            iter_matches_by_score(segments, [], after) if self.is_by_score else iter_matches_by_id(segments, [], after)
        )
        hits = (SearchHit(id_key, {SCORE: score, SEARCH_SCORE: score}) for id_key, score in scored)
        for row in fetch_hits(hits, reader, self.rest.bind(context), counters):
            if row is not None and self.search.highlight is not None:
                document: dict[str, Any] = row.decode_document()
                document[METADATA_FIELD][HIGHLIGHTS] = query.highlights(without_metadata(document))
            yield row

    def count(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
    ) -> Generator[None, None, int | None]:
        if not self.rest.is_match_all:
            return None
        query, _ = yield from self._prepare_query(reader, context, counters)
        return sum(map(len, (yield from query.score_segments())))

    def _prepare_query(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
    ) -> Generator[None, None, tuple[RankedQuery, list[SegmentRows]]]:
        view, budget = reader.search_index_view(self.index), counters.budget
        yield from budget.leave_event_loop()
        split = yield from view.partition_snapshot(budget)
        if len(split.delta) > DELTA_DOCUMENTS_MAX and view.shared.failure:
            # If the index cannot be built, its delta grows without bound.
            raise Unavailable(view.shared.failure)
        library = cast(RankedLibrary, (yield from view.wait_for_library(budget)))
        id_keys: list[bytes] = []

        def iter_delta_documents() -> Generator[dict[str, Any], None, None]:
            for id_key in split.delta:
                if (body := reader.get(id_key)) is not None:
                    id_keys.append(id_key)
                    yield orjson.loads(body)

        searchers = [
            *[each.segment.searcher for each in split.segments],
            library.build_in_memory_searcher(self.index, iter_delta_documents()),
        ]
        all_rows = [*[each.segment.rows for each in split.segments], SegmentRows.from_ids(id_keys, [0] * len(id_keys))]
        lives = [*[each.live for each in split.segments], b"\1" * len(id_keys)]
        if reader.row_filter is not None:
            lives = yield from _build_visibility_masks(
                all_rows, lives, _find_matching_rows(reader.row_filter, reader, context)
            )
        return library.create_query(self.index, self.search, [*zip(searchers, lives, strict=True)]), all_rows


def _build_visibility_masks(
    all_rows: list[SegmentRows], lives: list[bytes], found: Rows
) -> Generator[None, None, list[bytes]]:
    """Return, for each segment, the mask of live rows whose documents are in `found`."""
    visible = [bytearray(len(live)) for live in lives]
    id_keys: list[bytes] = []
    for each in chain(found, [None]):
        if each is not None:
            id_keys.append(each.position.id_key)
            continue
        id_keys.sort()
        for rows, live, marks in zip(all_rows, lives, visible, strict=True):
            for row in rows.find_rows(id_keys):
                marks[row] = live[row]
        id_keys.clear()
        yield None
    return [*map(bytes, visible)]


def _find_matching_rows(filter: Filter, reader: DocumentReader, context: EvaluationContext) -> Rows:
    """Return the matches, using an index if one helps. They are not counted in the statistics of the search."""
    plan = find_best_plans(PlanRequirements(filter, paths=(), is_ordered=False, context=context), reader)[0]
    predicate = filter.bind_stored(context) if plan.needs_predicate else None
    return run_plan(plan, reader, predicate, QueryCounters(budget=context.budget))


def plan_ranked_search(
    search: RankedSearch, wanted: PlanRequirements, reader: DocumentReader
) -> tuple[Plan, RankedRead]:
    """Return the plan of a `$search`, and the search that executes it.

    Raises:
        InvalidQuery: there is no such index, or the request has a hint.
    """
    if wanted.hint is not None:
        raise invalid_query_error(f"a pipeline with {search.stage} cannot have a hint", "/hint", BAD_VALUE)
    indexes = {index.name: index for index in reader.indexes if index.kind is RANKED_KIND}
    name = search.index_name or (next(iter(indexes)) if len(indexes) == 1 else DEFAULT_SEARCH_INDEX_NAME)
    if name not in indexes:
        detail = (
            f'there is no search index {format_for_message(name)}: create one with fields such as {{"title": "search"}}'
        )
        raise invalid_query_error(detail, f"/pipeline/0/{search.stage}", NO_TEXT_INDEX)
    plan = build_scored_plan(indexes[name], wanted)
    return plan, RankedRead(
        indexes[name], search, wanted.filter.with_text_node(Always(True)), plan.presorted is not None
    )
