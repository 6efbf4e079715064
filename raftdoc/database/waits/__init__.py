"""Queues the writers that compete for a document, in a table on the leader of its shard (`node.wait_table`).

A *hold* is an advisory lock on documents. A plain write or a commit takes no hold: its command only waits for existing
holds. The following writers take holds:

- A driver's open transaction holds the documents that it has written, until it ends or its driver is gone.
- A transaction that has lost a conflict holds its documents from before its rerun until its commit.
- A two-phase commit that was blocked by a lock or a hold holds the documents that it changes, until its decision.
- An update that keeps conflicting holds its matches, or the whole collection, until its command is applied.
- If a transaction holds an update's match, the update waits in that document's queue, and then searches again.
- Updates that compete for the first match of a filter take turns, by holding a key that is not a document id.

The table is advisory. It is kept only in memory, and is lost with its leader. Losing it costs retries, but never
changes a result, because the state machine checks whatever a write depends on.

There is one rule of fairness: the oldest writer goes first, and a rerun keeps its age. An open transaction keeps its
documents while it waits for more, so it waits only for younger writers, and aborts if it meets an older writer
(wait-die).

There is one time limit, `leader.LEASE_NS`, from which the others are derived. A hold ends after its lease, unless the
node of an open transaction confirms that it is still writing. A command that has waited for one lease is returned to
its sender, which resends it until its deadline (`routing.router`). A waiter gives up if its queue does not move for two
leases. Only a writer that is known to be slow gets a longer lease.

    leader            grants holds, and ends holds and waits
    writers           takes and releases a writer's holds, on whichever nodes lead its shards
    turns             the holds of transactions that have lost a conflict, and of two-phase commits
    reservation       the holds of an update that is computed outside apply
    lines             orders the writers that compete for whichever document a filter finds
    shared_searches   lets concurrent updates with the same filter search once
    previous_release  serves the RPCs of cluster version 6 from the same table
    rpcs              the RPCs

The main logic is in `leader.WaitTables.take` and `node.wait_table.Hold.find_blockers`.
"""
