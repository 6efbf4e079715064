"""The node: one loop, many replicas, one fsync per turn. It carries out what the cores decide about consensus.

The node itself decides whether too much waits for another write (`admission`), when it flushes the state and cuts the
log (`maintenance`), and which replica stops if digests differ (`digests`).

The duties of the host of a Node:

1. Use one event loop, and call every method on it. Call `start` with a Persister before the first turn.
2. Call `persisted` with the tickets in the order of `submit`. Call `persist_failed` at most once, and nothing after it
   (P9).
3. Call `tick` every TICK_INTERVAL_MS: deadlines, elections, heartbeats and leases depend on it.
4. `on_fatal` must end the process: a replica in an unknown state must not continue.

    node = Node(...); node.start(LogWriter(...)); node.add_replica(replica, record)
    outcome = await node.propose_here(replica, command, deadline_ns)   # or `propose`, with a waiter of the caller
    await node.read_barrier(replica, deadline_ns)            # then read replica.machine at once, without awaiting

The node does not route, retry or parse, and does not know what a database is.
"""
