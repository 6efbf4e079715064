"""Operations that span several groups of a sharded database. The option `parts` is the number of shards.

    operations      chooses the groups that execute an operation, and combines their results
    queries         scatter and gather: each shard runs its share of a query, and the results are merged
    pending         divides a read's uncommitted writes among the shards
    bulks           sends each shard its documents of a bulk write
    capping         converts a sharded collection to a capped one
    feeds           merges the change feeds of all shards
    keyed_feeds     reads only one shard for a feed that names a value of the shard key
    earlier_feeds   reads the feeds of the groups that a split has retired
    sizes           estimates the size of documents

The primary shard's coordination is in `database.writes.primary_shard`, because every write may need it.

Where to find the logic for:

- which documents the shards send for a `$lookup`: `queries.ShardedQueries._supply_join_documents`
- whether a bulk needs transactions: `bulks.ShardedBulks._write_shares`
- how much work one request does at a time: `sizes`; for feeds, `feeds.ShardedFeeds._wait_for_slot`
"""
