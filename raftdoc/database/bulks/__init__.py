"""Bulks: inserts, replacements, updates and deletions by id, many in one request.

A bulk passes through these modules in order:

    kinds           the two kinds of bulk: inserts, and mixed operations
    interrupted     continues a bulk on the new shards if the database was resharded in the middle of it
    sharded         sends each shard its documents
    cross_shard     commits an atomic or ordered bulk across shards in transactions
    sizes           estimates the size of the documents that such a transaction changes
    one_group       sends a bulk to one group, in chunks
    chunks_ahead    sends the next chunks without waiting, to hide the latency between regions
    earlier_chunks  finds the chunks that an earlier attempt has applied

Where to find the logic for:

- whether a bulk needs transactions: `sharded.ShardedBulks._write_shares`
- where an ordered bulk across shards stops: `cross_shard.CrossShardBulks._write_chunk`
- which chunks a retry does not send again: `earlier_chunks`
"""
