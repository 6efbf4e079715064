"""Sharded `count` and `distinct`."""

from __future__ import annotations

from functools import partial

from raftdoc.query.context import EvaluationContext
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import ReadStats, ReadSteps, ValuesResult
from raftdoc.query.reads.count import execute_count
from raftdoc.query.reads.distinct import DistinctValues, collect_distinct_values
from raftdoc.query.reads.requests import DistinctQuery
from raftdoc.query.reads.selection import Selection, apply_row_filter
from raftdoc.query.sharded.rows import ROWS_PER_PAUSE, ShardRowPacker, merge_shard_rows, unpack_rows
from raftdoc.query.sharded.share import (
    CollectionShards,
    ShardedQuery,
    ShardResponse,
    ShardResponses,
    ShardWork,
    check_examined_limit,
    sum_stats,
)
from raftdoc.query.sharded.targets import target_shards


def split_count(query: Selection, shards: CollectionShards) -> ShardedQuery[ValuesResult]:
    """Return the sharded query for a count, which sums the counts of the shards."""
    return ShardedQuery(dict.fromkeys(target_shards(query.filter, shards), ()), partial(_merge_count, query))


def build_count_work(query: Selection) -> ShardWork:
    """Return the work of one shard."""

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ShardResponse]:
        for step in execute_count(apply_row_filter(query, reader), reader, context):
            yield None if step is None else ShardResponse([], ReadStats.from_counters(step[1], step[2]), rest=step[0])

    return work


def _merge_count(query: Selection, answers: ShardResponses, context: EvaluationContext) -> ReadSteps[ValuesResult]:
    stats = sum_stats(answers.values())
    check_examined_limit(stats.documents_examined, query.documents_max)
    yield ValuesResult({"count": sum(answer.rest for answer in answers.values())}, stats)


def split_distinct(query: DistinctQuery, shards: CollectionShards) -> ShardedQuery[ValuesResult]:
    """Return the sharded query for `distinct`, which unites the values of the shards."""
    targets = target_shards(query.selection.filter, shards)
    return ShardedQuery(dict.fromkeys(targets, ()), partial(_merge_distinct, query))


def build_distinct_work(query: DistinctQuery) -> ShardWork:
    """Return the work of one shard. A row has one value, and no merge key: the merge puts them in order.

    Under a collation, a string also comes with the id key of its document.
    """

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ShardResponse]:
        values, packer = DistinctValues(query.collation), ShardRowPacker("/field")
        plan, counters = yield from collect_distinct_values(
            values, apply_row_filter(query.selection, reader), query.path, reader, context
        )
        for row_count, (value, origin) in enumerate(values.iter_with_origins(), 1):
            packer.add((b"", value, origin) if origin else (b"", value))
            if not row_count % ROWS_PER_PAUSE:
                yield None
        yield ShardResponse(packer.chunks(), ReadStats.from_counters(plan, counters))

    return work


def _merge_distinct(
    query: DistinctQuery, answers: ShardResponses, context: EvaluationContext
) -> ReadSteps[ValuesResult]:
    stats = sum_stats(answers.values())
    check_examined_limit(stats.documents_examined, query.selection.documents_max)
    values = DistinctValues(query.collation)
    for row in merge_shard_rows(map(unpack_rows, answers.values())):
        if row is None:
            yield None
            continue
        values.add_all([row[1]], *row[2:])
    for found in values.sort_values():
        yield None if found is None else ValuesResult({"values": found}, stats)
