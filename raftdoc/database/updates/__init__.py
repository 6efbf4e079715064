"""Updates, deletions and find-and-modify by filter. They are optimistic: search, write if unchanged, or search again.

    interrupted     the entry point; continues an update that the switch of a split has interrupted
    targets         turns an update by filter in a sharded collection into an update by id
    cross_shard     changes the first match, in whichever shard it is
    shard_search    searches all shards for that match
    sharded         sends any other update of a sharded database to its shards, and combines their results
    keyed           the value of a shard key to which an update is confined; no I/O
    updates         runs in one group; chooses among a change by id, of the first match, and of all matches
    search          finds the documents in one group
    one_document    changes the first match, and searches again after a lost race
    many_documents  changes all matches, in chunks or atomically
    task            the state and the steps that these two share
    long_changes    computes an expensive change before proposing it, so that it does not block the state machine
    rpcs            the RPCs of updates

`database.statements` decides what an update does to the documents that it finds.

Where to find the logic for:

- which writer gets a contended document: `one_document.FirstMatchUpdate._build_step`,
  `waits.reservation.DocumentReservation.reserve_after_loss`
- whether a search is still valid when its write is applied: `statemachine.documents.searches.is_search_valid`
- whether an upsert retries after a duplicate key: `task.UpdateTask.is_blocked_by_match`
- which chunks a retry does not send again: `many_documents.MultiUpdate._send_chunk`
"""
