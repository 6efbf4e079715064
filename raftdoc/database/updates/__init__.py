"""Updates, deletions and find-and-modify by filter. They are optimistic: search, write if unchanged, or search again.

    loop            the one loop: reserve, search, compute, commit, and repeat after a lost race
    interrupted     the entry point; continues an update that the switch of a split has interrupted
    targets         the keys with which an update by filter in a sharded collection continues by id
    cross_shard     changes the first match, in whichever shard it is
    shard_search    searches all shards for that match
    sharded         sends any other update of a sharded database to its shards, and combines their results
    all_shards      changes many documents in several shards in id order, if that order or atomicity matters
    keyed           the value of a shard key to which an update is confined; no I/O
    updates         runs in one group; chooses among a change by id, of the first match, and of all matches
    search          finds the documents in one group
    one_document    changes the first match
    many_documents  changes all matches, in chunks or atomically
    task            the steps that these two share
    long_changes    computes an expensive change before proposing it, so that it does not block the state machine
    rpcs            the RPCs of updates

`database.statements` decides what an update does to the documents that it finds. The implementations of
`loop.UpdateMethod` differ in how they search and commit:

    one_document.FirstMatchUpdate      one query                    a MODIFY command
    cross_shard.CrossShardUpdate       one query in each shard      a transaction that the primary shard decides
    many_documents.MultiUpdate         the next matches by id       one command for each chunk
    many_documents.AtomicUpdate        all matches                  one command
    updates._StatementBatch            several statements' matches  one command
    long_changes._PrecomputedChange    a read by id                 a MODIFY command

Where to find the logic for:

- which writer gets a contended document: `one_document.FirstMatchUpdate._build_step`,
  `waits.reservation.DocumentReservation.reserve_after_loss`
- whether a search is still valid when its write is applied: `statemachine.documents.searches.is_search_valid`
- whether an upsert retries after a duplicate key: `task.UpdateTask.is_blocked_by_match`
- which chunks a retry does not send again: `many_documents.MultiUpdate._send_chunk`
"""
