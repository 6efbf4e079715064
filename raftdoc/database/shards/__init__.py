"""Operations of a sharded database that need more than one of its groups. The option `parts` is the number of shards.

    operations   which groups do an operation, and how their results are combined
    queries      scatter and gather: each shard runs its share of a query, and the results are merged
    pending      divides the uncommitted writes that a read is to see among the shards
    bulks        sends each shard its documents
    turns        which shard of a bulk goes first, if two of its documents have one unique key
    capping      converts a collection that spans shards to a capped one
    feeds        merges the change feeds of all shards
    earlier_feeds   reads the feeds of the groups that a split has retired
    sizes        estimates the size of documents

What the primary shard decides is in `database.writes.primary_shard`, because every write may need it.

Where it is decided:

- how the sizes of shards are added up, and which state an index shows: `operations._together`, `_built`
- which documents the shards send for a `$lookup`: `queries.ShardedQueries._supply`
- whether a bulk needs transactions: `bulks.ShardedBulks._do`
- how much one request does at once: `sizes`; for feeds, `feeds.ShardedFeeds._wait_for_turn`
"""
