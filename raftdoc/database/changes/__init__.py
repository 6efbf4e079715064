"""Change feeds: what changes in a database, read from any node.

    scope       what a feed covers: a collection or all of them, and a filter
    token       the resume token: the position of a feed, which its reader keeps
    head_start  what an initial snapshot had reported before a split
    batches     reads the next events from the change log and the documents of one state
    tail        the readers that wait for the next change of a group
    audience    finds the waiting readers that a change concerns
    feeds       serves feeds from this node's replica
    joining     merges the feeds of all shards into one
    settings    shows and changes how long the change log is kept
    rpcs        the RPC that reads a batch from another node

Rules, each with a test:

1. A feed has no state on a server. Its token holds its position, and any replica continues from there.
2. A batch is one or more whole entries of the log, however large one is: never half a transaction.
3. A replica that is behind a token waits until it has caught up. A feed never goes back.
4. Whether the position is still in the change log is checked in the snapshot that the batch is read from. If it is not,
   the reader gets an error.
5. A snapshot of the documents pins nothing. It has a watermark in the order of collections and ids. Each batch reports,
   from one state, the changes at or below the watermark, then the next documents above it. So each document comes once,
   then all its later changes. Removals are also reported above it: a reader that goes back to an older token has
   documents there.
6. Nothing is queued for a reader. A waiting reader is woken with what came. A stalled reader holds at most one batch.
7. New entries are read once for all waiting readers, and each filter is evaluated once, however many readers have it.
8. A token has the time of the last change up to its position. If all disks are restored from images, no node knows that
   other changes have got the same positions. That time shows it, and the token is refused.

Where it is decided:

- what a resume token holds, and which feeds accept it: `token.encode_token`, `_decode`, `Holder`
- when a token is too old: `ChangeView.read` in `statemachine.changes.log`; `statemachine.changes.retention.forget`
- where a batch ends: `is_full` in `batches`, and in `audience` for a feed that waits
- when the drop of a sharded collection is reported: `joining`
"""
