"""Bulks: inserts, replacements, updates and deletions by id, many in one request. A bulk passes these modules in order.

    kinds           the two kinds of bulk: inserts, and mixed operations
    interrupted     continues a bulk that the switch of a split has interrupted
    sharded         sends each shard its documents
    cross_shard     commits an atomic or ordered bulk across shards in transactions
    sizes           estimates the size of the documents that such a transaction changes
    one_group       sends a bulk to one group, in chunks
    chunks_ahead    sends chunks early, if writes cross regions
    earlier_chunks  finds the chunks that an earlier attempt has applied

Where to find the logic for:

- whether a bulk needs transactions: `sharded.ShardedBulks._write_shares`
- where an ordered bulk across shards stops: `cross_shard.CrossShardBulks._write_chunk`
- which chunks a retry does not send again: `earlier_chunks`
"""
