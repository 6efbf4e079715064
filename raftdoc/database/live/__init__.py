"""Live queries: streams that keep the results of several queries current. Any node serves them.

    streams      one client's queries: follows its rights, and turns results into states
    hubs         chooses a stream's hub: the one of a shard if all its queries name that shard by a shard key
    hub          follows a database or one shard for the streams on this node, and decides which queries run again
    runs         starts the runs of one hub, shares them between streams, and indexes their read sets
    evaluation   runs one query in a snapshot, and reports its read set
    memory       bounds the memory of queries, of results, and of the runs that execute
    queries      parses the queries of a stream

The hub reads one change feed, and matches each change with the read sets of all results. A match invalidates that
result, and its streams request a *round*. In a round, the hub takes a snapshot, reads the feed up to exactly that
snapshot, and gives each waiting stream a *run* for each of its queries: the existing one if it is still valid, or else
a new one in the snapshot. The hub does not wait for a slow run, so a slow query delays only the streams that have it.

Invariants:

1. A valid run has the result that its query has at the feed's position. So all runs of one round have their results in
   that round's snapshot, although most were computed in earlier ones.
2. A run's read set is known only when it has finished. Until then the hub watches its *cover*: a wider read set that is
   derived from the query. If the cover turns out to be wrong, as for a view, the result is discarded.
3. Streams share a run only if their queries and their row filters are identical.
4. Nothing is queued for a stream. It requests a round only after its client has read the previous state.
5. The first snapshot of a stream is taken after the stream has opened, so a client that reconnects never goes back in
   time.
6. A stream shows a round only if its caller's lookups have, in that round's snapshot, the values that its row filters
   were built from. Each lookup is a hidden query of the stream for that.
7. The snapshots of a shard's hub have no other group, so a run that reads one fails. Its stream then moves to the hub
   of the whole database. So a wrong choice of the hub costs a round, and never shows a wrong result.
"""
