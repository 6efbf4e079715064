"""Reads the documents that match a filter with `$text`, in id order or by descending score.

The segments give ids and scores. So a document is fetched only if it is in the result, or if a phrase or another
condition has to be tested.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterator
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias, cast

from raftdoc.document import JsonValue, decode_key
from raftdoc.document.key import BYTE_INVERSION_TABLE
from raftdoc.document.path import Path
from raftdoc.errors import InvalidQuery
from raftdoc.errors.mongo_codes import BAD_VALUE, NO_TEXT_INDEX
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters.ast import Always, And, Compare, FilterNode, In, Or, TextCondition, find_text_node
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.text import TEXT_METADATA, TextSearch
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.text import TEXT_KIND, prefix_paths
from raftdoc.query.metadata import METADATA_FIELD, with_metadata
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.entries import EntryChunks
from raftdoc.query.plans.execute import MatchedRow, Rows, run_plan
from raftdoc.query.plans.implication import ImplicationChecker
from raftdoc.query.plans.orders import ID_PATH
from raftdoc.query.plans.plan import Plan, SortKind
from raftdoc.query.plans.planner import NO_PLAN, find_best_plans
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.plans.sorted_ids import IDS_PER_PASS_MAX, sort_entries_by_id
from raftdoc.query.reader import DocumentReader, IndexEntry
from raftdoc.query.reads.search_index_reads import SearchHit, delta_documents, fetch_hits
from raftdoc.query.search_indexes.rows import SegmentRows
from raftdoc.query.search_indexes.text import ScoredRows, TextLibrary, TextQuery
from raftdoc.query.sort import Sort, SortField
from raftdoc.query.values.literals import invalid_query_error

INLINE_POSTINGS_MAX: Final = 20_000
"""A search with more postings than this moves off the event loop."""
_ID_SORT_FIELD: Final = SortField(ID_PATH, is_descending=False)
_SCORE_SORT_FIELDS: Final = frozenset([SortField((METADATA_FIELD, name), is_descending=True) for name in TEXT_METADATA])

ScoredSegments: TypeAlias = list[tuple[SegmentRows, ScoredRows]]
DeltaMatches: TypeAlias = list[tuple[bytes, float]]
"""The id key and the score of each match outside the segments, in the order of the ids."""


class _TextMatches(NamedTuple):
    query: TextQuery
    segments: ScoredSegments
    delta: DeltaMatches


@dataclass(frozen=True, slots=True)
class TextRead:
    """See `SearchIndexRead`."""

    index: IndexDefinition
    filter: Filter
    text: TextCondition
    prefix: tuple[JsonValue, ...]
    branches: tuple[Plan, ...]
    """If `$text` is in an `$or`: the plans of the other branches."""
    is_by_score: bool

    def rows(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters, after: CursorPosition | None
    ) -> Rows:
        found = yield from self._find_matches(reader, counters.budget)
        if self.branches:
            yield from self._union_with_or_branches(found, reader, context, counters, after)
            return
        scored = (iter_matches_by_score if self.is_by_score else iter_matches_by_id)(found.segments, found.delta, after)
        is_scored, confirm = self.text.is_scored, found.query.recheck_predicate
        hits = (
            SearchHit(id_key, dict.fromkeys(TEXT_METADATA, score) if is_scored else None) for id_key, score in scored
        )
        rest = self.filter.with_text_node(Always(True) if confirm is None else replace(self.text, test=confirm))
        yield from fetch_hits(hits, reader, rest.bind(context) if any(iter_conjuncts(rest.root)) else None, counters)

    def count(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
    ) -> Generator[None, None, int | None]:
        if [*iter_conjuncts(self.filter.root)] != [self.text]:
            return None
        if (yield from self._prepare_query(reader, counters.budget)).recheck_predicate is not None:
            return None
        found = yield from self._find_matches(reader, counters.budget)
        count = len(found.delta) + sum([len(scored) for _, scored in found.segments])
        counters.keys_examined += count
        return count

    def _prepare_query(self, reader: DocumentReader, budget: QueryBudget) -> Generator[None, None, TextQuery]:
        library = cast(TextLibrary, (yield from reader.search_index_view(self.index).wait_for_library(budget)))
        return library.create_query(self.index, _get_text_search(self.filter), self.prefix)

    def _find_matches(self, reader: DocumentReader, budget: QueryBudget) -> Generator[None, None, _TextMatches]:
        split = yield from reader.search_index_view(self.index).partition_snapshot(budget)
        query = yield from self._prepare_query(reader, budget)
        found = _TextMatches(query, [], [])
        for each in delta_documents(split, reader, budget):
            if each is None:
                yield None
            elif (score := query.score(each[1])) is not None:
                found.delta.append((each[0], score))
        for segment in split.segments:
            if budget.on_loop and query.estimate_postings(segment) > INLINE_POSTINGS_MAX:
                yield from budget.leave_event_loop()
            found.segments.append((segment.segment.rows, query.find_candidates(segment)))
            yield None
        return found

    def _union_with_or_branches(
        self,
        found: _TextMatches,
        reader: DocumentReader,
        context: EvaluationContext,
        counters: QueryCounters,
        after: CursorPosition | None,
    ) -> Rows:
        def iter_entries() -> EntryChunks:
            for id_key, _ in iter_matches_by_id(found.segments, found.delta, None):
                yield [IndexEntry(b"", id_key, b"")]
            for plan in self.branches:
                for row in run_plan(plan, reader, None, counters):
                    yield [] if row is None else [IndexEntry(b"", row.position.id_key, b"")]

        chunks = sort_entries_by_id(
            iter_entries,
            b"",
            None if after is None else after.id_key,
            IDS_PER_PASS_MAX,
            IDS_PER_PASS_MAX,
            descending=False,
        )
        hits = (hit for chunk in chunks for hit in (*[SearchHit(entry.id_key) for entry in chunk], None))
        for row in fetch_hits(hits, reader, _attach_text_test(self.filter, found.query).bind(context), counters):
            if row is not None and self.text.is_scored:
                score = found.query.score(row.decode_document())
                metadata = {} if score is None else dict.fromkeys(TEXT_METADATA, score)
                yield MatchedRow(row.position, None, with_metadata(row.decode_document(), metadata))
            else:
                yield row


def iter_matches_by_id(
    segments: ScoredSegments, delta: DeltaMatches, position: CursorPosition | None
) -> Iterator[tuple[bytes, float]]:
    """Iterate over (id key, score) after a position."""
    after = b"" if position is None else position.id_key

    def iter_segment(rows: SegmentRows, scored: ScoredRows) -> Iterator[tuple[bytes, float]]:
        return ((rows.id_key(row), score) for row, score in scored.iter_by_row(rows.row_after(after) if after else 0))

    return heapq.merge([each for each in delta if each[0] > after], *[iter_segment(*each) for each in segments])


def iter_matches_by_score(
    segments: ScoredSegments, delta: DeltaMatches, after: CursorPosition | None
) -> Iterator[tuple[bytes, float]]:
    """Iterate over (id key, score) after a position, by descending score."""
    last: Any = inf if after is None else decode_key(after.first.translate(BYTE_INVERSION_TABLE))[0]
    start = -last, b"" if after is None else after.id_key

    def iter_segment(rows: SegmentRows, scored: ScoredRows) -> Iterator[tuple[float, bytes]]:
        return ((-score, rows.id_key(row)) for row, score in scored.iter_by_score(last))

    merged = heapq.merge(
        sorted([(-score, id_key) for id_key, score in delta]), *[iter_segment(*each) for each in segments]
    )
    return ((each[1], -each[0]) for each in merged if each > start)


def prepare_text_filter(filter: Filter, reader: DocumentReader, budget: QueryBudget) -> Generator[None, None, Filter]:
    """Return a filter with `$text` that can test any document of a collection. Raises as `plan_text_search` does."""
    index = _require_text_index(reader)
    library = cast(TextLibrary, (yield from reader.search_index_view(index).wait_for_library(budget)))
    return _attach_text_test(filter, library.create_query(index, _get_text_search(filter)))


def _get_text_search(filter: Filter) -> TextSearch:
    search = None if filter.text is None else filter.text.search
    assert isinstance(search, TextSearch), filter.root
    return search


def _attach_text_test(filter: Filter, query: TextQuery) -> Filter:
    assert filter.text is not None, filter.root
    return filter.with_text_node(replace(filter.text, test=lambda document: query.score(document) is not None))


def plan_text_search(wanted: PlanRequirements, reader: DocumentReader) -> tuple[Plan, TextRead]:
    """Return the plan of a filter with `$text`, and its search.

    Raises:
        InvalidQuery: no text index can answer it.
    """
    filter, sort = wanted.filter, wanted.sort
    assert filter.text is not None, filter.root
    if wanted.hint is not None:
        raise invalid_query_error("a query with $text cannot have a hint: it reads the text index", "/hint", BAD_VALUE)
    if sort is not None and sort.is_natural:
        raise invalid_query_error("a query with $text cannot be sorted by $natural", "/sort", BAD_VALUE)
    index = _require_text_index(reader)
    others, beside = _split_around_text_node(filter.root)
    if index.partial_root is not None and not ImplicationChecker(And(tuple(beside))).implies_filter(index.partial_root):
        raise _build_no_plan_error(f"the text index {index.name} is partial: the filter must have its condition too")
    prefix = tuple([_require_equality_value(path, beside, index) for path in prefix_paths(index)])
    branches = tuple([_plan_or_branch(branch, wanted, reader) for branch in others])
    plan = build_scored_plan(index, wanted, knows_scores=not branches)
    return plan, TextRead(index, filter, filter.text, prefix, branches, plan.presorted is not None)


def build_scored_plan(index: IndexDefinition, wanted: PlanRequirements, *, knows_scores: bool = True) -> Plan:
    """Return the plan of a search. Its rows come in id order, or by descending score if `presorted` is set."""
    sort = wanted.sort
    fields = () if sort is None or not wanted.is_ordered else sort.fields
    is_by_score = bool(fields) and fields[0] in _SCORE_SORT_FIELDS and knows_scores
    left = fields[is_by_score:]
    is_sorted = not left or (left[0] == _ID_SORT_FIELD and sort is not None and sort.collation is None)
    kind: SortKind = "none" if not fields else "index" if is_sorted else "memory"
    presorted = Sort(fields[:1]) if is_by_score else None
    return Plan(index, (), True, False, kind, is_covered=False, is_exact=False, presorted=presorted)


def _require_text_index(reader: DocumentReader) -> IndexDefinition:
    for index in reader.indexes:
        if index.kind is TEXT_KIND:
            return index
    # Client programs match on the start of this message.
    detail = 'text index required for $text query: create one with fields such as {"title": "text"}'
    raise invalid_query_error(detail, "/filter", NO_TEXT_INDEX)


def _split_around_text_node(node: FilterNode) -> tuple[list[FilterNode], list[FilterNode]]:
    """Return the `$or` branches that are alternatives to the `$text` in a node, and the conditions that must hold along
    with it.
    """
    if not isinstance(node, And | Or):
        return [], []
    inner = next(child for child in node.children if find_text_node(child) is not None)
    others, beside = _split_around_text_node(inner)
    siblings = [child for child in node.children if child is not inner]
    if isinstance(node, Or):
        return others + siblings, beside
    return others, beside + [each for sibling in siblings for each in iter_conjuncts(sibling)]


def _require_equality_value(path: Path, conditions: list[FilterNode], index: IndexDefinition) -> JsonValue:
    for node in conditions:
        if isinstance(node, Compare) and (node.path, node.op) == (path, "$eq"):
            return node.value
        if isinstance(node, In) and node.path == path and len(node.values) == 1:
            return node.values[0]
    raise _build_no_plan_error(
        f"the text index {index.name} begins with {'.'.join(path)}: the filter must have an equality on it"
    )


def _plan_or_branch(branch: FilterNode, wanted: PlanRequirements, reader: DocumentReader) -> Plan:
    plan = find_best_plans(
        PlanRequirements(Filter(branch), paths=(), is_ordered=False, context=wanted.context), reader
    )[0]
    if not plan.is_bounded:
        raise _build_no_plan_error("if $text is in an $or, each other branch needs an index")
    return plan


def _build_no_plan_error(detail: str) -> InvalidQuery:
    return invalid_query_error(detail, "/filter", NO_PLAN)
