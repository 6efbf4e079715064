"""Updates, deletions and find-and-modify by filter. They are optimistic: search, write if unchanged, else search again.

    updates           the operations
    plan              what is to be done with a document: pure
    search            finds the documents
    task              sends the commands, and searches again for what has changed
    results           the result of an update, and how it is read from outcomes
    progress          what each chunk records for a retry
    contention        writers that want the same document take turns
    reservation       has the leader hold back the other writes of a busy document
    holds             the leader's side of a reservation
    long_changes      computes a change before it is proposed, if it would hold up apply
    statement_batch   several statements of one document each, in one command: pure
    rpcs              the RPCs of updates and reservations

Where it is decided:

- whether an update is computed at apply, or before its entry is proposed: `plan.Plan.runs_at_apply`, `step`
- which writer gets a document that several want: `task.UpdateTask._step`, `reservation.Reservation.take_if_busy`
- whether an upsert tries again after a duplicate key: `task.UpdateTask._is_in_the_way`
- which chunks a retry does not send again: `task.UpdateTask._send_chunk`
- which statements of a driver's bulk share a command: `statement_batch.decide`
"""
