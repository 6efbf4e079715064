"""Plans and runs `$vectorSearch`: it finds the nearest documents among those that match the rest of the filter."""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any, Final, cast

import orjson

from raftdoc.document.json_writer import encode_json
from raftdoc.document.key import decode_key
from raftdoc.errors import format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.filters.ast import And, FilterNode, VectorSearchMatch
from raftdoc.query.filters.fields import iter_conjuncts
from raftdoc.query.filters.filter import MATCH_ALL, Filter
from raftdoc.query.filters.nearest import VECTOR_METADATA, VectorSearch
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.vector import VECTOR_KIND, VectorField, vector_field, vector_fields
from raftdoc.query.metadata import METADATA_FIELD
from raftdoc.query.plans.counters import QueryCounters
from raftdoc.query.plans.execute import ROWS_PER_PAUSE, Document, MatchedRow, Predicate, Rows
from raftdoc.query.plans.plan import Plan
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.plans.requirements import PlanRequirements
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.search_index_reads import SearchHit, delta_documents, fetch_hits
from raftdoc.query.search_indexes.vectors import Neighbour, VectorLibrary, VectorQuery
from raftdoc.query.search_indexes.view import SnapshotPartition
from raftdoc.query.values.literals import invalid_query_error, wrong_value_error

INDEX_NOT_FOUND: Final = 27
"""MongoDB's error code."""
INLINE_LIMIT_MAX: Final = 100
DELTA_BATCH_SIZE: Final = 32
"""The number of delta documents that are scored in one batch."""


@dataclass(frozen=True, slots=True)
class VectorRead:
    """See `SearchIndexRead`. Only a pipeline has such a read, so it never continues after a position."""

    index: IndexDefinition
    field: VectorField
    search: VectorSearch
    filter: Filter
    """The other conditions, with the row filter of the caller."""

    def rows(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters, after: CursorPosition | None
    ) -> Rows:
        assert after is None, after
        return self.iter_nearest_rows(reader, context, counters, has_scores=True)

    def iter_nearest_rows(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters, *, has_scores: bool
    ) -> Rows:
        """Yield the rows, nearest first. If `has_scores` is set, the documents carry their scores as metadata.

        If the search needs only ids, the documents have no other member.
        """
        view, budget = reader.search_index_view(self.index), counters.budget
        predicate = None if self.filter.is_match_all else self.filter.bind(context)
        split = yield from view.partition_snapshot(budget)
        if split.delta or self.search.limit > INLINE_LIMIT_MAX:
            yield from budget.leave_event_loop()
        query = cast(VectorLibrary, (yield from view.wait_for_library(budget))).create_query(self.field, self.search)
        sources: list[Iterable[Neighbour]] = []
        if split.delta:
            sources.append((yield from self._score_delta(query, split, reader, predicate, budget)))
        for segment in split.segments:
            if sources:
                yield None
            sources.append(
                (yield from self._prefetch_neighbours(query.iter_neighbours(segment, self.filter.root), budget))
            )
        merged = sources[0] if len(sources) == 1 else heapq.merge(*sources)
        nearest = sorted((yield from self._take_first_matches(merged, reader, predicate, counters)))
        needs = self.search.needs if predicate is None else "all"
        if needs == "id" and all(each.shows_id for each in nearest):
            yield from _iter_id_only_rows(nearest, counters, has_scores=has_scores)
            return
        hits = [SearchHit(each.id_key, _metadata_of(each) if has_scores else None) for each in nearest]
        is_read = needs == "all" or "." in self.field.path
        decode = None if is_read else partial(decode_without_vector, self.field.path)
        rows = fetch_hits(hits, reader, predicate, counters, decode)
        yield from map(_with_only_id, rows) if self.search.needs == "id" else rows

    def count(
        self, reader: DocumentReader, context: EvaluationContext, counters: QueryCounters
    ) -> Generator[None, None, int | None]:
        yield from ()
        return None

    def _score_delta(
        self,
        query: VectorQuery,
        split: SnapshotPartition,
        reader: DocumentReader,
        predicate: Predicate | None,
        budget: QueryBudget,
    ) -> Generator[None, None, list[Neighbour]]:
        found: list[Neighbour] = []
        documents = filter(None, delta_documents(split, reader, budget))
        while step := list(islice(documents, DELTA_BATCH_SIZE)):
            matches = {}
            for id_key, document in step:
                budget.start_next_document()
                if predicate is None or predicate(document):
                    matches[id_key] = document
            scored = zip(query.score_documents([*matches.values()]), matches, strict=True)
            found += [Neighbour(-score, id_key, is_match=True) for score, id_key in scored if score is not None]
            yield None
        return heapq.nsmallest(self.search.limit, found)

    def _prefetch_neighbours(
        self, neighbours: Iterator[Neighbour | None], budget: QueryBudget
    ) -> Generator[None, None, Iterator[Neighbour]]:
        """Return the neighbours. On the event loop, prefetch the first `limit` of them."""
        first: list[Neighbour] = []
        for each in neighbours if budget.on_loop else ():
            if each is None:
                yield from budget.leave_event_loop()
                break
            first.append(each)
            if len(first) == self.search.limit:
                break
        return chain(first, filter(None, neighbours))

    def _take_first_matches(
        self,
        neighbours: Iterable[Neighbour],
        reader: DocumentReader,
        predicate: Predicate | None,
        counters: QueryCounters,
    ) -> Generator[None, None, list[Neighbour]]:
        found: list[Neighbour] = []
        for each in neighbours:
            if predicate is not None and not each.is_match:
                yield from counters.budget.leave_event_loop()
                body = reader.get(each.id_key)
                assert body is not None, each.id_key
                counters.count_document()
                counters.budget.start_next_document()
                yield None
                if not predicate(orjson.loads(body)):
                    continue
            found.append(each)
            if len(found) == self.search.limit:
                break
        return found


def _metadata_of(neighbour: Neighbour) -> dict[str, Any]:
    return dict.fromkeys(VECTOR_METADATA, -neighbour.negated_score)


def _with_only_id(row: MatchedRow | None) -> MatchedRow | None:
    if row is None:
        return None
    return MatchedRow(
        row.position,
        None,
        {name: value for name, value in row.decode_document().items() if name in ("_id", METADATA_FIELD)},
    )


def _iter_id_only_rows(nearest: list[Neighbour], counters: QueryCounters, *, has_scores: bool) -> Rows:
    """Yield rows that have only the id, and perhaps the score. No document is read."""
    counters.keys_examined += len(nearest)
    for number, each in enumerate(nearest, 1):
        document: Document = {"_id": decode_key(each.id_key)[0]}
        if has_scores:
            document[METADATA_FIELD] = _metadata_of(each)
        yield MatchedRow(CursorPosition("p", 0, b"", each.id_key), None, document)
        if not number % ROWS_PER_PAUSE:
            yield None


def decode_without_vector(name: str, body: bytes) -> Document:
    """Decode a document without the vector in field `name`, which is much faster. The field may come back as an empty
    array.
    """
    opening = encode_json(name) + b":["
    if (start := body.find(opening)) >= 0:
        start += len(opening)
        # The first field with this name may be a nested one. In that case the result is invalid JSON, or still has the
        # vector.
        with suppress(orjson.JSONDecodeError):
            document: Document = orjson.loads(body[:start] + body[body.find(b"]", start) :])
            if document.get(name) == []:
                return document
    return cast(Document, orjson.loads(body))


def plan_vector_search(wanted: PlanRequirements, reader: DocumentReader) -> tuple[Plan, VectorRead]:
    """Return the plan of a filter with a Nearest, and its search. The rows come by their scores.

    Raises:
        InvalidQuery: no index has the path, or the vector does not fit it.
    """
    search, others = _split_search_and_conditions(wanted.filter.root)
    if wanted.hint is not None:
        raise invalid_query_error("a pipeline with $vectorSearch cannot have a hint", "/hint", BAD_VALUE)
    index, field = _find_vector_index(search, reader)
    if len(search.vector) != field.dimensions:
        detail = f"queryVector must have {field.dimensions} elements, as the index says, not {len(search.vector)}"
        raise invalid_query_error(detail, f"{search.pointer}/queryVector", BAD_VALUE)
    if field.similarity == "cosine" and not any(search.vector):
        detail = "queryVector has only zeros, so it has no cosine with another vector"
        raise invalid_query_error(detail, f"{search.pointer}/queryVector", BAD_VALUE)
    is_covered = search.needs == "id" and not others
    plan = Plan(index, (), True, False, "none" if wanted.sort is None else "index", is_covered, is_exact=False)
    return plan, VectorRead(index, field, search, Filter(And(others)) if others else MATCH_ALL)


def _split_search_and_conditions(root: FilterNode) -> tuple[VectorSearch, tuple[FilterNode, ...]]:
    """Return the search of a filter, and its other conditions."""
    first, rest = root.children if type(root) is And and len(root.children) == 2 else (None, None)
    if type(first) is VectorSearchMatch and rest is MATCH_ALL.root:
        return first.search, ()
    conditions = [*iter_conjuncts(root)]
    (search,) = [each.search for each in conditions if isinstance(each, VectorSearchMatch)]
    return search, tuple([each for each in conditions if not isinstance(each, VectorSearchMatch)])


def _find_vector_index(search: VectorSearch, reader: DocumentReader) -> tuple[IndexDefinition, VectorField]:
    indexes, found = [], []
    for index in reader.indexes:
        if index.kind is VECTOR_KIND and search.index_name in (None, index.name):
            indexes.append(index)
            if (field := vector_field(index, search.path)) is not None:
                found.append((index, field))
    if len(found) == 1:
        return found[0]
    if not indexes:
        named = "" if search.index_name is None else f" named {format_for_message(search.index_name)}"
        raise invalid_query_error(
            f"the collection has no vector index{named}", f"{search.pointer}/index", INDEX_NOT_FOUND
        )
    if not found:
        paths = ", ".join([each.path for index in indexes for each in vector_fields(index)])
        raise wrong_value_error(
            "path", f"a field that is indexed as a vector ({paths})", search.path, f"{search.pointer}/path", BAD_VALUE
        )
    detail = f"the indexes {', '.join([index.name for index, _ in found])} have this path: name one of them"
    raise invalid_query_error(detail, f"{search.pointer}/index", BAD_VALUE)
