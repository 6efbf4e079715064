"""One shard's part of a query (its *share*) and its response, as values that an RPC can carry."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from raftdoc.document.value import JsonValue
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.plans.counters import build_documents_max_error
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import ReadStats, ReadSteps
from raftdoc.query.reads.paging import PageBookmark, RemainingRows

ResultT = TypeVar("ResultT")
RequestBody: TypeAlias = dict[str, Any]


class ShardRequestContext(NamedTuple):
    """What the shares of one request have in common."""

    now: JsonValue
    """The value of `$$NOW`."""
    seed: int


ShardParams: TypeAlias = Sequence[Any]
"""The per-shard parameters that accompany a request, as native msgpack types. Their layout depends on the kind of
request.
"""


class WireShardRequest(NamedTuple):
    """The part of a request that is the same for all shards."""

    kind: str
    """One of `split.SHARDING_STRATEGIES`."""
    body: RequestBody
    """The body of the request."""
    moment: ShardRequestContext
    explains: bool = False
    """Whether the response should include the plans."""


class ShardResponse(NamedTuple):
    chunks: list[bytes]
    """The rows: see `rows`."""
    stats: ReadStats
    is_end: bool = True
    """Whether no more rows follow."""
    rest: Any = None
    """Additional response data, specific to the kind of request, as native msgpack types."""
    plans: RequestBody | None = None
    """See `WireShardRequest.explains`."""
    more: RemainingRows | PageBookmark | None = None
    """Further chunks after `chunks`, stored as a paged result. They must be fetched to the merging node."""
    epoch: int = 0
    """Distinguishes the collection from others that have had its name."""


def decode_shard_response(value: Sequence[Any]) -> ShardResponse:
    """Rebuild a ShardResponse from the list that msgpack decoded."""
    chunks, stats, *others = value
    answer = ShardResponse(chunks, ReadStats(*stats), *others)
    return answer if answer.more is None else answer._replace(more=PageBookmark(*others[3]))


ShardWork: TypeAlias = Callable[[DocumentReader, EvaluationContext], ReadSteps[ShardResponse]]


class Scatter(NamedTuple):
    """Records, for diagnostics, that a request was sent to all shards of a collection."""

    collection: str
    shard_count: int
    shard_key: str | None


class RequeryShards(NamedTuple):
    """An intermediate step: the merge needs more rows from some shards, which must be queried again."""

    terms: Mapping[int, ShardParams]


class JoinFetchRequest(NamedTuple):
    """An intermediate step: the merge needs documents from another collection before it can continue."""

    collection: str
    stages: list[JsonValue]
    """A `$match` or a search, and perhaps a `$sort`, a `$limit` and a `$count`."""
    take: Callable[[Sequence[ShardResponse]], None]
    """Call this with the shards' responses to `split.build_join_request`. A missing collection counts as empty."""

    def is_search(self) -> bool:
        """Return whether only the shards can do the first stage. Otherwise the merge tests the documents again."""
        first: Any = self.stages[0]
        return "$match" not in first or parse_filter(first["$match"], may_search=True).text is not None


ShardResponses: TypeAlias = Mapping[int, ShardResponse]
"""The latest response of each shard that was queried."""


@dataclass(frozen=True, slots=True)
class CollectionShards:
    """The shards that have documents of a collection. They are numbered from 0."""

    count: int
    shard_of: Callable[[bytes], int]
    """Returns the shard of a document, by its id key, or with `shard_key` by the key of that field's value."""
    shard_key: str | None = None
    near: str | None = None


@dataclass(frozen=True, slots=True)
class ShardedQuery(Generic[ResultT]):
    """The scatter-gather plan of a request."""

    first: Mapping[int, ShardParams]
    """The shards to query first, each with its parameters."""
    merge: Callable[[ShardResponses, EvaluationContext], ReadSteps[ResultT | RequeryShards | JoinFetchRequest]]
    report: Mapping[str, Any] = field(default_factory=dict)
    """What `explain` shows of the merge."""
    joined: Collection[str] = ()
    """The other collections that the merge may need: see Needed."""


def sum_stats(answers: Iterable[ShardResponse]) -> ReadStats:
    """Return the summed statistics of all shards. The index name is set only if all of them used the same index."""
    stats = [answer.stats for answer in answers]
    names = {each.index_name for each in stats}
    return ReadStats(
        sum(each.documents_examined for each in stats),
        sum(each.keys_examined for each in stats),
        names.pop() if len(names) == 1 else None,
    )


def check_examined_limit(document_count: int, documents_max: int | None) -> None:
    """Check the number of documents that all shards have examined. Each of them has checked its own.

    Raises:
        QueryOverBudget: the request allows fewer.
    """
    if documents_max is not None and document_count > documents_max:
        raise build_documents_max_error(documents_max)
