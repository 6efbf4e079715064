"""The Raft log of a node, shared by all its groups: segmented, checksummed, written once per turn.

The caller's duties:

1. Call `append`, `durable` and the readers on one loop thread. One thread at a time calls `write`, with the frames in
   the order of the appends; it may be the loop's. `release` may run in another thread.
2. Send nothing that depends on a frame before `write` has returned for it (P1-P3). Then call `durable`.
3. Write `compacted` in a record only up to the index that the state has durably (P8). `release` deletes nothing before
   that record is durable.
4. Stop the node after an OSError of `write` (P9). Nothing is retried here.

The loop:

    pending = log.append([log_record(group, hard_state=..., entries=...), ...])     # one turn, all groups
    log.write([pending, ...])                                                       # in the writer's thread
    log.durable(pending)                                                            # back on the loop

The log does not look into entries or decide what is committed. It does not keep entries in memory: the cores do.
"""
