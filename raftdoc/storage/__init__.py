"""Bytes on disk: the Raft log that all groups share (`log`), the engine of the state (`engine`, `rocksdb`, `memory`),
its keys (`keyspace`), and the data directory that contains them (`data_directory`).

The caller's duties:

1. Open the data directory first and close it last: its lock keeps a second process out.
2. Write a persist task to the log before the node sends anything that depends on it. Apply to the engine only what is
   durable in the log, because the engine has no log of its own.
3. Truncate the log only below the index that `Engine.flush` has made durable.
4. Call blocking methods (`SharedLog.write`, `release`, `Engine.flush`) in a thread, all others on the loop. The loop
   may write a small frame itself if the disk is quick (`node.log_writer`).
5. Let an OSError of the log stop the node. Nothing here tries again.

This package does not decide what to write, when to flush or truncate, or which groups the node has.
"""
