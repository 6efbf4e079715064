"""Queries over a sharded database: what each shard does, and how the responses are merged. Pure.

    spread = split(...)                             # from a parsed read request
    answers = {shard: its response to `spread.first`}
    spread.merge(answers, context)                  # steps: None is a pause; the last is the result, or Again

Documents are spread by a hash of their ids, so every shard has some of everything. The result is the one that a single
shard with all documents would give: the same documents in the same order, the same cursors, the same errors.

    split        from a request to a Spread
    share        the subquery of one shard (its *share*) and its response, as values that an RPC can carry
    rows         the rows of a response, packed, and merged in the order of their merge keys
    finds        pages of documents
    totals       counts and distinct values
    portions     how much of a page each shard is first asked for
    pipelines    where a pipeline is split; `groups` does groups in two halves
    provenance   the document from which a result of a stage comes
    joined       other collections, for the stages that run after the merge
    targets      the shards that can have the documents of a filter
    plans        the plans of one request for several shards
    lists        documents by their ids, and those that violate the schema

A share reads one snapshot of its shard. The snapshots of two shards need not be consistent with each other.

Where it is decided:
- which shards a query asks: `targets.shards_for`
- which documents the shards send for a `$lookup`: `joined.Joins`
"""
