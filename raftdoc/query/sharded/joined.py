"""Joins in a sharded database: the stages after the merge read other collections by querying their shards.

A stage that needs documents queues a request here and pauses. The pause propagates to the merge, which yields the
request as a `JoinFetchRequest`, and resumes once the shards have responded. So a join reads the same way as in a single
group: in batches, or per document with its variables substituted.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Final

import orjson

from raftdoc.document.path import Path
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.limits import INTEGER_MAX, KIB, MIB
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.ast import FilterNode, find_vector_search_node
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.ranked import SEARCH_STAGE, RankedSearch
from raftdoc.query.filters.text import TEXT_METADATA
from raftdoc.query.metadata import with_metadata
from raftdoc.query.plans.insertion_order import has_id_condition
from raftdoc.query.plans.orders import ID_PATH
from raftdoc.query.reads.head import PipelineHead, split_pipeline_head
from raftdoc.query.reads.search_inputs import get_leading_search, needs_search_inputs, run_with_search_inputs
from raftdoc.query.sharded.rows import check_memory, merge_shard_rows, unpack_rows
from raftdoc.query.sharded.share import JoinFetchRequest, ShardResponse, sum_stats
from raftdoc.query.sort import NATURAL, SORT_BY_DISTANCE, SORT_FIELDS_MAX
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS, is_within_size_limits
from raftdoc.query.stages.bound_filters import bind_filter_variables
from raftdoc.query.stages.facet import Facet
from raftdoc.query.stages.geo_near import to_geo_near_spec
from raftdoc.query.stages.graph_lookup import GraphLookup
from raftdoc.query.stages.join_source import TABLE_BYTES_MAX
from raftdoc.query.stages.join_table import filter_by_values, sort_by_id
from raftdoc.query.stages.joins import Lookup, UnionWith
from raftdoc.query.stages.plain import Match, Project
from raftdoc.query.stages.rank_fusion import RankFusion
from raftdoc.query.stages.rewrite import max_input_needed
from raftdoc.query.stages.stage import (
    Document,
    DocumentStream,
    JoinEquality,
    RunnablePipeline,
    Stage,
    with_periodic_pauses,
)
from raftdoc.query.values.extent import encode_result
from raftdoc.query.values.regex import PATTERN_TAG

BATCH_VALUES_MAX: Final = 2000
"""The maximum number of values in a batch. Nodes of every version accept a list of this length."""
FILTER_BYTES_MAX: Final = 4 * MIB
"""The maximum size of the values or variables that are sent to the shards."""
COST_OF_REQUEST: Final = 100
"""The latency of one request to the shards, expressed as a number of documents sent."""
REQUESTS_BEFORE_FULL_READ: Final = 16
SMALL_COLLECTION_DOCUMENTS: Final = 1000
"""After REQUESTS_BEFORE_FULL_READ requests, a collection of up to this many documents is read whole, once."""
SMALL_COLLECTION_BYTES: Final = 4 * MIB
"""The maximum size of such a collection, estimated from the documents received so far."""
DOCUMENT_BYTES_GUESS: Final = KIB

_MATCH_ALL_STAGE: Final[JsonValue] = {"$match": {}}
NATURAL_SORT_STAGE: Final[JsonValue] = {"$sort": {NATURAL: 1}}
_COUNT_STAGE: Final[JsonValue] = {"$count": "n"}
_SORT_LIMIT_PLACEHOLDER: Final[JsonValue] = [{} for _ in range(SORT_FIELDS_MAX + 4)]
"""A placeholder for size checks, as large as the stages that may follow the `$match` of a request."""


class ShardedJoinReader:
    """The other collections, for the stages of one merge. See `context.CollectionReader`."""

    def __init__(self) -> None:
        self._requests: list[JoinFetchRequest] = []
        self._finders: dict[str, _ShardedFinder] = {}

    def pending_requests(self) -> Iterator[JoinFetchRequest]:
        """Yield the requests that the stages are waiting for. Call this at every pause."""
        while self._requests:
            yield self._requests.pop()

    def documents(self, collection: str) -> DocumentStream:
        return self.get_finder(collection).documents([_MATCH_ALL_STAGE])

    def get_finder(self, collection: str) -> _ShardedFinder:
        if collection not in self._finders:
            self._finders[collection] = _ShardedFinder(collection, self._requests)
        return self._finders[collection]


class _ShardedFinder:
    """The `stage.JoinFinder` of one sharded collection. The shards may send more documents than were requested."""

    values_max: Final = BATCH_VALUES_MAX

    def __init__(self, collection: str, requests: list[JoinFetchRequest]) -> None:
        self._collection = collection
        self._requests = requests
        self._request_count = self._scan_count = 0
        self._last: tuple[bytes, Sequence[ShardResponse]] = b"", ()
        """The last request and its responses."""
        self._whole: Sequence[ShardResponse] | None = None
        self._document_count: int | None = None
        """The size of the collection. It is fetched once the shards have done two full scans."""
        self._sent_count, self._sent_bytes = 1, DOCUMENT_BYTES_GUESS

    @property
    def prefers_full_scan(self) -> bool:
        # Check the size first: the shards would send all of a large collection before the hash table is seen to
        # overflow.
        count = self._document_count
        return self._whole is not None or (count is not None and count < self._estimate_document_count(TABLE_BYTES_MAX))

    def lookup_cost(self, path: Path) -> int | None:
        return None if self._scan_count else COST_OF_REQUEST

    def needs_id_sort(self, conditions: FilterNode) -> bool:
        return has_id_condition(conditions)

    def run(
        self, pipeline: RunnablePipeline, context: EvaluationContext, equality: JoinEquality | None = None
    ) -> DocumentStream:
        if needs_search_inputs(pipeline):
            return run_with_search_inputs(pipeline, self, context)
        head = split_pipeline_head(pipeline.stages)
        if (found := self._try_run_search(pipeline, head, equality, context)) is not None:
            found = self._count_joined_documents(found, context)
            found = found if equality is None else filter_by_values(found, *equality)
            return pipeline.split_first_stage()[1].run(found, context)
        specs = [each.spec for each in pipeline.stages[: head.filter_count] if isinstance(each, Match)]
        stages, is_whole = _build_match_stage(
            [*_equality_filters(equality), *[bind_filter_variables(spec, context) for spec in specs]]
        )
        if is_whole and head.limit is not None:
            if head.sort is not None:
                # The merge sorts again, but that sort is stable, so it preserves the shards' order.
                stages.append({"$sort": {".".join(path): -1 if is_down else 1 for path, is_down in head.sort.fields}})
            stages.append({"$limit": min(head.skip + head.limit, INTEGER_MAX)})
        documents = self._count_joined_documents(self.documents(stages), context)
        return pipeline.run(self._select_in_order(documents, head, equality, context), context)

    def prepare_seek(
        self, pipeline: RunnablePipeline, context: EvaluationContext, path: Path, value: JsonValue
    ) -> None:
        """Return None: a join cannot reuse one plan for all its values here, because the shards plan each request."""

    def _select_in_order(
        self, documents: DocumentStream, head: PipelineHead, equality: JoinEquality | None, context: EvaluationContext
    ) -> Iterable[Document | None]:
        """Apply the equality. If the documents may come from the cached collection, order them as the shards would."""
        documents = documents if equality is None else filter_by_values(documents, *equality)
        is_by_id = (equality is not None and equality.path == ID_PATH) or has_id_condition(head.filter.root)
        may_be_cached = self._whole is not None or self._request_count + 1 == REQUESTS_BEFORE_FULL_READ
        return sort_by_id(documents, context) if is_by_id and may_be_cached else documents

    def _try_run_search(
        self, pipeline: RunnablePipeline, head: PipelineHead, equality: JoinEquality | None, context: EvaluationContext
    ) -> DocumentStream | None:
        """Return the output of the first stage if it is a search, which only the shards can run. Otherwise None."""
        if (search := get_leading_search(pipeline)) is not None:
            return self._run_ranked_search(search, head)
        first = next(iter(pipeline.stages), None)
        if not isinstance(first, Match):
            return None
        if (nearest := find_vector_search_node(first.filter.root)) is not None:
            # A shard sends the input of the sort, so its documents still have their scores.
            spec = {**nearest.search.spec, "filter": bind_filter_variables(first.spec, context)}
            return self._fetch_documents([{"$vectorSearch": spec}])
        if first.filter.text is not None:
            return self._run_text_search(first, equality, context)
        return None if first.filter.near_node is None else self._run_geo_near(first, head, equality, context)

    def _run_ranked_search(self, search: RankedSearch, head: PipelineHead) -> DocumentStream:
        """Yield the output of the `$match` that a `$search` or a `$searchMeta` expands to, or as much as is needed."""
        stages: list[JsonValue] = [{search.stage: search.spec}]
        if search.stage == SEARCH_STAGE and head.filter_count == 1 and (limit := _rows_needed(head)) is not None:
            stages.append({"$limit": min(head.skip + limit, INTEGER_MAX)})
        # A shard sends the input of the second stage: documents with their metadata, or partial counts.
        yield from self._fetch_documents(stages)

    def _run_text_search(
        self, match: Match, equality: JoinEquality | None, context: EvaluationContext
    ) -> DocumentStream:
        """Yield the documents of a `$match` with `$text`. Only the shards can evaluate it."""
        assert match.filter.text is not None, match.pointer
        specs = _select_sendable(_equality_filters(equality))
        wrapped: JsonValue = {"document": "$$ROOT", "values": {name: {"$meta": name} for name in sorted(TEXT_METADATA)}}
        query: JsonValue = {"$and": [*specs, bind_filter_variables(match.spec, context)]}
        for found in self._fetch_documents([{"$match": query}, {"$replaceWith": wrapped}]):
            if found is None:
                yield None
                continue
            document, values = found.values()
            yield with_metadata(document, values) if match.filter.text.is_scored else document

    def _run_geo_near(
        self, match: Match, head: PipelineHead, equality: JoinEquality | None, context: EvaluationContext
    ) -> DocumentStream:
        """Yield the documents of a `$geoNear` with their metadata: at least those that the head needs."""
        assert match.filter.near_node is not None, match.pointer
        specs = _equality_filters(equality)
        taken = _select_sendable(specs)
        query: JsonValue = {"$and": [*taken, bind_filter_variables(match.spec, context)]}
        stages: list[JsonValue] = [{"$geoNear": to_geo_near_spec(match.filter.near_node, query, context)}]
        if head.limit is not None and head.sort == SORT_BY_DISTANCE and head.filter_count == 1 and taken == specs:
            stages.append({"$limit": min(head.skip + head.limit, INTEGER_MAX)})
        # A shard sends the input of the sort by distance, so its documents still have their metadata.
        yield from self._fetch_documents(stages)

    def find_equal(
        self,
        equality: JoinEquality,
        context: EvaluationContext,
        pipeline: RunnablePipeline | None = None,
        count_max: int | None = None,
        is_natural: bool = False,
    ) -> DocumentStream:
        first = None if pipeline is None else next(iter(pipeline.stages), None)
        # The equality comes first, because an expression may raise an error for a document that is not joined.
        stages, _ = _build_match_stage([*_equality_filters(equality), first.spec if isinstance(first, Match) else {}])
        limit: list[JsonValue] = [] if count_max is None else [{"$limit": count_max + 1}]
        order = [NATURAL_SORT_STAGE] if is_natural else []
        return self._count_joined_documents(self.documents([*order, *stages, *limit]), context)

    def documents(self, stages: list[JsonValue]) -> DocumentStream:
        """Yield the output of `stages` on the shards, or all documents if the whole collection is cached."""
        self._request_count += 1
        if self._request_count == REQUESTS_BEFORE_FULL_READ:
            count_max = min(SMALL_COLLECTION_DOCUMENTS, self._estimate_document_count(SMALL_COLLECTION_BYTES))
            # For a `$count` after a `$limit`, the shards send empty rows.
            first = yield from self._query_shards([_MATCH_ALL_STAGE, {"$limit": count_max}, _COUNT_STAGE])
            if sum([each.rest[0] for each in first]) < count_max:
                self._whole = yield from self._query_shards([_MATCH_ALL_STAGE])
        answers = self._whole if self._whole is not None else (yield from self._query_shards(stages))
        if self._scan_count > 1 and self._document_count is None:
            counts = yield from self._query_shards([_MATCH_ALL_STAGE, _COUNT_STAGE])
            self._document_count = sum([row[1] for each in counts for row in unpack_rows(each)])
        for row in merge_shard_rows(map(unpack_rows, answers)):
            if row is not None:
                self._sent_count, self._sent_bytes = self._sent_count + 1, self._sent_bytes + len(row[1])
            yield None if row is None else orjson.loads(row[1])

    def _estimate_document_count(self, byte_count: int) -> int:
        """Estimate how many documents fit in `byte_count` bytes. The result is at least 1."""
        return 1 + byte_count * self._sent_count // self._sent_bytes

    def _fetch_documents(self, stages: list[JsonValue]) -> DocumentStream:
        for row in merge_shard_rows(map(unpack_rows, (yield from self._query_shards(stages)))):
            yield None if row is None else orjson.loads(row[1])

    def _query_shards(self, stages: list[JsonValue]) -> Generator[None, None, Sequence[ShardResponse]]:
        asked = encode_result(stages)
        if asked != self._last[0]:
            taken: list[Sequence[ShardResponse]] = []

            def on_responses(answers: Sequence[ShardResponse]) -> None:
                check_memory(answers, "/pipeline")
                taken.append(answers)

            self._requests.append(JoinFetchRequest(self._collection, stages, on_responses))
            while not taken:
                yield
            (answers,) = taken
            sent = sum([each.rest[0] for each in answers])
            self._scan_count += sum_stats(answers).documents_examined > 2 * sent + SMALL_COLLECTION_DOCUMENTS
            self._last = asked, answers
        return self._last[1]

    @staticmethod
    def _count_joined_documents(documents: DocumentStream, context: EvaluationContext) -> DocumentStream:
        for document in with_periodic_pauses(documents, context):
            context.budget.joined_count += document is not None
            yield document


def _rows_needed(head: PipelineHead) -> int | None:
    """Return how many documents a pipeline needs after the skip of its head, or None if it needs all."""
    pivot = next((stage for stage in head.rest.stages if not isinstance(stage, Project)), None)
    if head.limit is not None or not isinstance(pivot, Facet):
        return head.limit
    # The usual way to get a page together with `$$SEARCH_META` is a `$facet` whose pipelines all have a limit.
    counts = [max_input_needed(pipeline.stages) for _, pipeline in pivot.pipelines]
    return None if None in counts else max(filter(None, counts))


def _equality_filters(equality: JoinEquality | None) -> list[JsonValue]:
    """Return a list with the filter for an equality, or an empty list if there is none. The filter is None if the
    equality cannot be expressed.
    """
    if equality is None:
        return []
    path, values, _ = equality
    # A computed value may look like a regex, which has a different meaning in a filter.
    is_plain = not any(isinstance(value, dict) and PATTERN_TAG in value for value in values)
    return [{".".join(path): {"$in": [*values]}} if is_plain else None]


def _select_sendable(specs: list[JsonValue]) -> list[JsonValue]:
    return [spec for spec in specs if spec is not None and is_within_size_limits(spec, SHORT_QUERY_LIMITS)]


def _build_match_stage(specs: list[JsonValue]) -> tuple[list[JsonValue], bool]:
    """Return a `$match` with as many of the filters as the shards can accept, and whether it includes all of them."""
    taken: list[JsonValue] = []
    is_whole = True
    for spec in specs:
        if (
            spec != {}
            and _can_push_down(spec)
            and is_within_size_limits(
                [{"$match": {"$and": [*taken, spec]}}, _SORT_LIMIT_PLACEHOLDER], SHORT_QUERY_LIMITS
            )
        ):
            taken.append(spec)
        else:
            is_whole &= spec == {}
    return [{"$match": {"$and": taken} if len(taken) > 1 else next(iter(taken), {})}], is_whole


def _can_push_down(filter: JsonValue) -> bool:
    """Return whether a filter is valid on its own, small enough, and not random. The merge
    evaluates it a second time.
    """
    reading = SpecParseState()
    try:
        parse_filter(filter, reading=reading).validate_for_request()
    except InvalidQuery:
        return False
    return not reading.draw_count and len(encode_result(filter)) <= FILTER_BYTES_MAX


def joined_collections(stages: Sequence[Stage]) -> tuple[str, ...]:
    """Return the other collections that stages may read, also in pipelines inside them."""
    names: list[str | None] = []
    left = list(stages)
    for stage in left:
        pipelines: Sequence[RunnablePipeline | None] = ()
        if isinstance(stage, Lookup | UnionWith):
            join = stage.join if isinstance(stage, Lookup) else stage
            names.append(join.collection)
            pipelines = [join.pipeline, stage.join.own if isinstance(stage, Lookup) else None]
        elif isinstance(stage, GraphLookup):
            names.append(stage.collection)
            pipelines = [stage.source]
        elif isinstance(stage, RankFusion):
            names.append(stage.collection)
        elif isinstance(stage, Facet):
            pipelines = [pipeline for _, pipeline in stage.pipelines]
        left += [inner for pipeline in pipelines if pipeline is not None for inner in pipeline.stages]
    return tuple(dict.fromkeys([name for name in names if name is not None]))
