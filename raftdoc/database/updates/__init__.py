"""Updates, deletions and find-and-modify by filter. They are optimistic: search, write if unchanged, or search again.

    updates           the operations; chooses among a change by id, of the first match, and of all matches
    plan              decides what to do with a document; no I/O
    search            finds the documents
    first_match       the search for one document in one snapshot, and its read set; no I/O
    shard_search      that search in all shards of a collection
    targets           turns an update by filter in a sharded collection into an update by id
    keyed             the value of a shard key to which an update is confined; no I/O
    shared_searches   lets concurrent updates with the same filter share their search
    one_document      changes the first match, and searches again after a lost race
    many_documents    changes all matches, in chunks or atomically
    task              the state and the steps that these two share
    results           the result of an update, and how it is derived from outcomes
    progress          the progress that each chunk records for a retry
    contention        queues the writers that compete for the same document
    reservation       has the leader hold back other writes to a contended document or collection
    holds             the leader's side of a reservation
    long_changes      computes an expensive change before proposing it, so that it does not block the state machine
    statement_batch   combines several single-document statements in one command; no I/O
    rpcs              the RPCs of updates and reservations

Where to find the logic for:

- whether an update is computed by the state machine or before it is proposed:
  `plan.UpdatePlan.runs_in_state_machine`, `build_step`
- which writer gets a contended document: `one_document.FirstMatchUpdate._build_step`,
  `reservation.DocumentReservation.reserve_after_loss`
- whether a search is still valid when its write is applied: `statemachine.documents.searches.is_search_valid`
- whether an upsert retries after a duplicate key: `task.UpdateTask.is_blocked_by_match`
- which chunks a retry does not send again: `many_documents.MultiUpdate._send_chunk`
- which statements of a driver's bulk share a command: `statement_batch.evaluate_batch`
"""
