"""On-disk storage: the Raft log, the state engine, and the data directory that contains them.

    log              the Raft log that all groups share
    engine           the interface of the ordered key-value store
    rocksdb          the engine on disk
    memory           the engine in memory, for tests and simulation
    overlay          an engine's snapshot with unwritten changes on top
    keyspace         the layout of all keys
    estimate         estimates the number of keys in a range
    shrunk_ranges    tracks the key ranges whose disk space a compaction would return
    misses           decides which reads would wait for a slow disk
    snapshot         a group's state as chunks, for another node
    spill            temporary files of large queries
    segments         the files of derived indexes
    data_directory   a node's files, identity and format
    directory_overlay  a writable stand-in for a data directory that must not change
    folders          makes directory entries durable
    folder_lock      lets one command at a time change a folder

The caller must follow these rules:

1. Open the data directory first and close it last, because its lock keeps out a second process.
2. Write a persist task to the log before the node sends anything that depends on it. Apply to the engine only what is
   durable in the log, because the engine has no write-ahead log of its own.
3. Truncate the log only below the index that `Engine.flush` has made durable.
4. Call blocking methods (`SharedLog.write`, `release_segments`, `Engine.flush`) in a thread, and all others on the
   event loop. The loop may write a small frame inline if the disk is fast (`node.log_writer`).
5. Stop the node on any OSError from the log. Nothing here retries.

Where to find the logic for:

- the storage key of a document or an index entry: `keyspace`; the keys of values are in `document.key`
- whether a bad log frame is truncated as a torn write, or stops the node: `log.recovery` (`_measure_torn_bytes`)
- when a disk is full: `log.space` (`is_full`)
- when a query that spills is rejected: `spill` (`reserve_disk`)

This package does not decide what to write, when to flush or truncate, or which groups the node has.
"""
