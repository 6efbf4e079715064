"""Operations that span several groups of a sharded database. The option `parts` is the number of shards.

    operations      looks up a document, or the status of a request, in the groups that may have it
    queries         scatter and gather: each shard runs its share of a query, and the results are merged
    pending         divides a read's uncommitted writes among the shards
    sweeper         removes the bindings of ids that have no document
    capping         converts a sharded collection to a capped one

The primary shard's coordination is in `database.writes.primary_shard`, because every write may need it.

Where to find the logic for:

- which documents the shards send for a `$lookup`: `queries.ShardedQueries._supply_join_documents`
"""
