"""Reads on this node's replicas.

    documents        read barriers and consistency levels; reads of documents by id
    queries          runs a query in time slices, on the event loop or in a thread
    sole_shard       whether one shard can run a whole query
    earlier_states   caches recent states, so that snapshot reads have few changes to undo
    pinned_snapshots pins states of the local replicas for the reads of a snapshot
    past             overlays a state with its documents of a past time, also from before a split
    views            reads a view by running a pipeline over its source collection
    results          retains a computed result until the client has fetched all pages
    columns          loads the columnar library once the node has a large collection
    cursors          encrypts and decrypts the cursors that clients receive
    memory_breaker   aborts large queries when the process is running out of memory

Where to find the logic for:

- whether this node may serve a read from its own state: `documents.DocumentReads.read_barrier`;
  `_confirm_lease_read` for the fast paths `get`, `get_by_unique` and `try_get_leader_machine`
- whether a find needs no query plan: `DocumentStore.find_by_key`
- what the reads of a session wait for: `documents.DocumentReads._wait_for_consistency`
- whether this node's state is too old for a `stale` read: `documents.DocumentReads._check_staleness`
- where a cancelled query stops: `queries.QueryRunner._run_remaining_slices`
- how long a node retains a result: `results.QueryResultStore.evict_if_full`, `_record_read`
"""
