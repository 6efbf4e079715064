"""Queries over a sharded database: the work of each shard, and the merge of their responses. Does no I/O.

    spread = split(...)                             # from a parsed read request
    answers = {shard: its response to `spread.first`}
    spread.merge(answers, context)                  # steps: None is a pause; the last is the result, or Again

Documents are distributed by a hash of their ids, so any shard may hold matches. The result is the same as from a single
shard with all documents: the same documents in the same order, the same cursors, the same errors.

    split        from a request to a `ShardedQuery`
    share        the subquery of one shard (its *share*) and its response, as values that an RPC can carry
    rows         the rows of a response, packed, and merged in the order of their merge keys
    finds        pages of documents
    totals       counts and distinct values
    portions     how much of a page is initially requested from each shard
    pipelines    where a pipeline is split; `groups` implements two-phase grouping
    provenance   tracks which document each stage output comes from
    joined       other collections, for the stages that run after the merge
    targets      the shards that can hold the documents of a filter
    lists        documents by their ids, and those that violate the schema

A share reads one snapshot of its shard. The snapshots of two shards need not be consistent with each other.

Where to find the logic for:

- which shards a query is sent to: `targets.target_shards`
- which documents the shards send for a `$lookup`: `joined.ShardedJoinReader`
"""
