"""The node runs many replicas on one event loop, with one fsync per cycle. It executes what the Raft cores decide.

    node       the hosted replicas, and the queues through which events and requests reach them
    cycle      one pass of the main loop, which drives all replicas; `cycle_scheduler` decides when
    replica    one group's Raft core, state machine and waiting requests

The other modules, by subject:

- overload: `admission`, `lanes`
- writes: `proposals`, `large_commands`, `wait_table`, `forwarding`, `log_writer`, `waiters`
- reads: `reads`, `staleness`
- peers: `peer_messages`, `outbox`, `heartbeats`, `unknown_groups`, `applying`, `loads`, `digests`, `round_trips`
- cut links: `relays`, `detours`
- idle groups: `quiescent_groups`, `patrol`
- snapshots: `snapshots`, `snapshot_stream`, `snapshot_sender`, `snapshot_receiver`, `incarnations`
- time and disk: `clock`, `cluster_clock`, `ticker`, `campaigns`, `health`, `disk_reserve`, `maintenance`
- sharing between databases: `tenants`, `fairness`, `usage`
- work off the cycle: `executors`, `prefetching`, `parser`, `background_tasks`
- metrics: `metrics`, `gauges`, `snapshot_metrics`

The code that hosts a Node must follow these rules:

1. Use one event loop, and call every method on it. Call `start` before the first cycle.
2. Call `on_frames_persisted` with the tickets in the order of `submit`. Call `on_log_write_failed` at most once, and
   nothing after it (P9).
3. Call `tick` every TICK_INTERVAL_MS: deadlines, elections, heartbeats and leases depend on it.
4. `on_fatal` must end the process: a replica in an unknown state must not continue.

    node = Node(...); node.start(LogWriter(...), snapshots, CycleRunner(node, ...).run)
    node.add_replica(replica, record)
    outcome = await node.propose_locally(replica, command, deadline_ns)  # or `propose`, with the caller's own waiter
    await node.read_barrier(replica, deadline_ns)            # then read replica.machine before the next await

The node does not route, retry or parse, and does not know what a database is.

Where to find the logic for:

- when a client learns the outcome of its write, and whether that is `unknown`: `proposals`
- when a request waits or is rejected under overload: `lanes`; for a command, `admission.check_admission`
- which database has to wait for the others: `FairScheduler._classify`
- how old the state of a `stale` read is, and when a peer counts as hung: `staleness`
- the timestamp of a new entry when a clock is wrong: `StalenessTracker.entry_time_ms`
- whether a peer counts as alive: `Node.is_peer_responsive`, `Node.is_peer_lost`
- when a link counts as cut, and which node relays for it: `Detour.choose_hop`
- when a group becomes quiescent, and how fast groups wake: `quiescent_groups`
- whether a node is fit to lead: `Node.can_lead`; for one group, `PeerApplyTracker.find_lagging_voters`
- which writes a group accepts when its disks are full: `disk_reserve`
- which peer takes over from a leader with a full disk: `peer_messages._transfer_leadership_if_full`
- whether a peer that missed the rename of a database is rejected: `peer_messages._may_have_missed_rename`
- whether a learner has applied enough to vote: `PeerApplyTracker.catch_up_status`
- when the state is flushed and the log is truncated: `StorageMaintenance.tick`
- what a node does about a full or stalled disk: `health`
- which replica stops if digests differ: `digests`
"""
