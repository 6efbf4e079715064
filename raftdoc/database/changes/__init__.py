"""Change feeds: streams of the changes in a database, which can be read from any node.

    scope            what a feed covers: one collection or all of them, and a filter
    token            the resume token: the position of a feed, which the client stores
    head_start       tracks what an initial snapshot had already reported before a shard split
    batches          reads the next events from the change log and the documents, from one consistent state
    tail             manages the readers that wait for the next change in a group
    audience         finds the waiting readers that a change is relevant to
    feeds            serves feeds from this node's replica
    sharded          reads the feeds of all shards
    joining          merges those feeds into one
    keyed            reads only one shard for a feed that names a value of the shard key
    earlier_layouts  reads the feeds of the groups that a split has retired
    versions         the history of one document
    settings         reads and sets the retention of the change log
    rpcs             the RPCs that read a batch from another node

Invariants, each covered by a test:

1. A feed has no server-side state. Its token holds its position, and any replica can resume from there.
2. A batch consists of one or more whole log entries, however large they are, so it never splits a transaction.
3. A replica that is behind a token's position waits until it has caught up. A feed never moves backwards.
4. A batch is read from the same snapshot that is used to check that its position is still in the change log. If the
   position has expired, the reader gets an error.
5. The initial snapshot of the documents pins no state. Instead it keeps a watermark, ordered by collection and id. Each
   batch reads one state and reports the changes at or below the watermark, then the next documents above it. So each
   document is reported once, followed by all of its later changes. Deletions above the watermark are also reported,
   because a reader that resumes from an older token may already have those documents. A document that moves here from
   another shard is reported as a `leave` for the same reason. Collections are ordered by their ids, so a rename moves
   no document across the watermark (`token.rank_collection`).
6. No events are queued for a reader. A waiting reader receives the new events when it is woken. A stalled reader holds
   at most one batch.
7. New entries are read once for all waiting readers, and each filter is evaluated once, however many readers use it.
8. A token contains the time of the last change up to its position. If all disks are restored from images, different
   changes can reuse the same positions without any node knowing. The time then differs, and the token is rejected.

Where to find the logic for:

- the contents of a resume token, and which feeds accept it: `token.encode_token`, `_decode_and_validate`, `TokenHolder`
- when a token is too old: `ChangeView.read` in `statemachine.changes.log`;
  `statemachine.changes.retention.trim_expired`
- where a batch ends: `is_full` in `batches`, and in `audience` for a waiting feed
- when the drop of a sharded collection is reported: `joining`
"""
