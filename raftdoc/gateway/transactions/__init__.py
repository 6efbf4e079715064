"""Interactive transactions. They are optimistic: the node buffers the writes, and the commit validates the reads.

    open_transactions  the open transactions of this node, with their reads and writes
    held_writes        finds a write's documents, checks that it is valid, and buffers it
    changes            computes the new documents and the results of updates and deletes
    write_set          the documents that a transaction has written, before and after
    unique_values      the unique index values that these writes take or release
    other_shards       finds duplicates of these values in the shards that a trial run does not cover
    pending            lets the reads of a transaction see its buffered writes
    snapshot_isolation the snapshot that a transaction reads under snapshot isolation
    first_committer    detects the write conflicts of snapshot isolation
    write_conflicts    reports a conflict at the write, as MongoDB does
    reruns             queues the next run after a conflict

The commit itself is in `gateway.commands.commits`.
"""
