"""Orders the writers that compete for a document. All of it is advisory: losing it never changes a result.

    contention       queues the updates that compete for the same document
    reservation      has the leader hold back other writes to a contended document or collection
    holds            the leader's side of a reservation
    turns            queues the transactions that have lost a conflict, oldest first
    intents          tracks which open driver transaction is writing a document
    shared_searches  lets concurrent updates with the same filter share their search
    rpcs             the RPCs of reservations

Where to find the logic for:

- whether a write in a driver's transaction fails with a conflict: `intents`
- which transaction gets a contended document next: `turns.TransactionTurns.take_here`
"""
