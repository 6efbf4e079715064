"""Interactive transactions. They are optimistic: the node buffers the writes, and the commit validates the reads.

    open_transactions   the open transactions of this node, by session
    held_writes         finds a write's documents, and buffers its effects
    write_checks        checks that writes are valid before they are buffered
    write_conflicts     reports a conflict at the write, as MongoDB does
    changes             computes the new documents and the results of updates and deletes
    pending             lets the reads of a transaction see its buffered writes
    runs                begins a transaction, and queues its next run after a conflict
    transaction         the reads and writes of one transaction
    snapshot_isolation  the snapshot that a transaction reads under snapshot isolation
    write_set           the documents that a transaction has written, before and after
    unique_values       the unique index values that these writes take or release

The commit itself is in `gateway.commands.commits`.
"""
