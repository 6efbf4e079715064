"""Documents by their ids, and documents that violate the schema of their collection."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import Final

from raftdoc.document import id_key
from raftdoc.document.pieces import decode_json
from raftdoc.query.context import EvaluationContext
from raftdoc.query.plans.position_token import CursorPosition, decode_position
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import (
    FindResult,
    ReadStats,
    ReadSteps,
    check_response_size,
    collect_found,
    iter_documents_by_id,
    make_violations_work,
)
from raftdoc.query.reads.requests import GetManyQuery, ViolationsQuery
from raftdoc.query.sharded.rows import ShardRowPacker, merge_shard_rows, unpack_rows
from raftdoc.query.sharded.share import (
    CollectionShards,
    ShardedQuery,
    ShardResponse,
    ShardResponses,
    ShardWork,
    sum_stats,
)

EXHAUSTED_ID_KEY: Final = b"\x00"
"""A placeholder id key for a shard that has no more documents. Its response still reports the collection's epoch."""


def split_get_many(query: GetManyQuery, shards: CollectionShards) -> ShardedQuery[FindResult]:
    """Return the sharded query for documents by id. Without a shard key, each shard receives only its own ids."""
    positions = defaultdict[int, list[int]](list)
    for position, key in enumerate(query.keys):
        for shard in [shards.shard_of(key)] if shards.shard_key is None else range(shards.count):
            positions[shard].append(position)
    # Even without ids, query one shard to find out whether the collection exists.
    return ShardedQuery({shard: (own,) for shard, own in positions.items()} or {0: ([],)}, _merge_get_many)


def build_get_many_work(query: GetManyQuery, positions: list[int]) -> ShardWork:
    """Return the work of one shard. `positions` are those of its ids in the list."""
    own = replace(query, keys=tuple([query.keys[position] for position in positions]))

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ShardResponse]:
        packer, count = ShardRowPacker("/ids"), 0
        for found in iter_documents_by_id(own, reader, context):
            if found is None:
                yield None
                continue
            position, document = found
            # One document alone may be larger than the limit.
            if context.gathered.byte_count:
                check_response_size(context.gathered.byte_count + len(document), "/ids")
            context.gathered.byte_count += len(document)
            packer.add((positions[position].to_bytes(4, "big"), document))
            count += 1
        yield ShardResponse(packer.chunks(), ReadStats(count, 0, None))

    return work


def _merge_get_many(answers: ShardResponses, context: EvaluationContext) -> ReadSteps[FindResult]:
    documents = yield from collect_found(merge_shard_rows(map(unpack_rows, answers.values())))
    yield FindResult(documents, None, sum_stats(answers.values()))


def split_violations(query: ViolationsQuery, shards: CollectionShards) -> ShardedQuery[FindResult]:
    """Return a page of documents that violate the schema."""
    after = None if query.after is None else query.after.encode()
    first = dict.fromkeys(range(shards.count), (query.limit, after))
    return ShardedQuery(first, partial(_merge_violations, query.limit))


def build_violations_work(_: ViolationsQuery, limit: int, after: bytes | None) -> ShardWork:
    """Return the work of one shard. Its response includes the position that it reached."""
    run = make_violations_work(ViolationsQuery(limit, None if after is None else decode_position(after)))

    def work(reader: DocumentReader, context: EvaluationContext) -> ReadSteps[ShardResponse]:
        for page in run(reader, context):
            if page is None:
                yield None
                continue
            packer = ShardRowPacker("/limit")
            for document in page.documents:
                packer.add((id_key(decode_json(document)["_id"]), document))
            reached = page.after or CursorPosition("p", reader.epoch, b"", EXHAUSTED_ID_KEY)
            yield ShardResponse(packer.chunks(), page.stats, page.after is None, reached.encode())

    return work


def _merge_violations(limit: int, answers: ShardResponses, context: EvaluationContext) -> ReadSteps[FindResult]:
    # Beyond the id that the slowest shard has reached, documents may be missing.
    positions = [(decode_position(answer.rest), answer.is_end) for answer in answers.values()]
    reached = min((position.id_key for position, is_end in positions if not is_end), default=None)
    documents: list[bytes] = []
    after = reached
    for row in merge_shard_rows(map(unpack_rows, answers.values())):
        if row is None:
            yield None
            continue
        id_key, document = row
        if len(documents) >= limit or (reached is not None and id_key > reached):
            break
        documents.append(document)
        if len(documents) == limit:
            after = id_key
    epoch = positions[0][0].origin
    yield FindResult(
        documents, None if after is None else CursorPosition("p", epoch, b"", after), sum_stats(answers.values())
    )
