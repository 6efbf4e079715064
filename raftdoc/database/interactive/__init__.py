"""Interactive transactions. A driver's transaction stays open on one node from its first command to its commit.

They are optimistic: nothing is written before the commit. The node buffers the writes, and the transaction's later
reads see them as if they had been applied. The commit is one request to `database.transactions`, which applies all the
writes if its checks hold, and none of them otherwise. Most conflicts are detected earlier.

Under snapshot isolation, the commit checks only that the written documents are unchanged. A serializable transaction
also checks every read. A transaction that only reads needs no commit (`database.transaction_snapshots`).

    held_writes         runs a write statement: finds its documents, and buffers its effects
    changes             computes the new documents and the results of updates and deletes
    write_checks        checks that writes are valid before they are buffered
    write_conflicts     reserves the written documents, and reports a conflict at the write that causes it
    pending             lets the reads of a transaction see its buffered writes
    pending_values      finds the duplicates across shards among the pending writes that a client sends with a read
    runs                begins a transaction, and queues its next run after a conflict
    transaction         the reads and writes of one transaction
    snapshot_isolation  the snapshot that a transaction reads under snapshot isolation
    write_set           the documents that a transaction has written, before and after
    unique_values       the unique index values that these writes take or release
    aborts              the errors that end a transaction

The caller runs the commands of a transaction one at a time, and calls `write_conflicts.check_conflicts` after each that
has written.
"""
