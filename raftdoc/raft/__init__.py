"""The consensus core: pure and synchronous. It uses no clock, random numbers, I/O or callbacks.

The caller's duties:

1. Create one core per group and node. Read the clock for `now_ns` after the event that you report (a frame was
   received, a round is about to be sent), never before. `now_ns` must never decrease. If the clock jumps in either
   direction, call `on_clock_suspect` before any other method.
2. After any number of calls, check `has_ready()`, take `ready()`, and carry out everything in it.
3. Send `messages` immediately. Make `persist` durable as one atomic record, keeping the tasks in order. Then call
   `on_persisted(mark)` and send `messages_after`, never earlier (P1-P3). If the write fails, call `on_persist_failed`
   and stop the node: a failed write is never retried (P9).
4. Apply `entries` in order, each once, and report the progress with `on_applied`. The state on disk must never be ahead
   of the applied index that is stored with it (P8).
5. Serve a read in `reads` when the state machine has applied its index. Serve a lease read if `is_lease_valid` is true
   for a clock reading taken *after* the data was read, and everything committed is applied.
6. Call `tick` at least twice per heartbeat interval. Report when the disk stalls for W / 2, when it is full, and when
   it has space again. Call `on_vote_promise` if a peer has, or may have, a shorter W than this node.
7. Call `compact` only for entries that are durably applied, and not while `is_installing`. The record that makes the
   compaction durable contains `configuration_at` that index. A peer that still lacks these entries needs a snapshot.
8. For each peer in `snapshots`, stream the state at an applied index that is not below the log's compaction point, with
   its (index, term) and its `configuration_at`. Then call `on_snapshot_status` once, whatever the result.
9. When a leader offers a snapshot, call `on_snapshot_offer`. Write the snapshot into a new incarnation, next to the one
   in use. When all of it is verified and durable, call `install_snapshot`. The record of that task contains the whole
   `reset`, and must be synced. When `installed` is set, switch to that incarnation before anything else in that Ready:
   entries that were handed out earlier must not be applied, and proposals up to that index have an unknown outcome.
10. Pass the complete target membership to `change_membership`. New voters must be learners first (`catch_up`).
    `membership` reports the configuration in force, and whether it is committed. Never reuse a node id.
11. At startup, read the CONFIGURATION entries after the compaction point from the log
    (`RestoredRaftState.configurations`). A replica that is created after its group starts with an empty configuration.
12. A host of many groups may skip idle groups. No tick is needed before `next_tick_due_ns`; read it again after any
    other call. Report clock jumps, a full disk and stalls to all groups together. `Raft.try_fast_heartbeat` and
    `Raft.try_fast_heartbeat_response` are fast paths for a heartbeat or heartbeat response without news, and leave
    Ready empty. If they return False, pass the message to `step`.
13. Quiescence is optional. Call `quiesce` before each tick of an idle group. Report the live peers with `on_liveness`
    and restarts with `on_peer_restart`, also to quiescent groups, and call `wake` if `should_wake` is true. A node
    whose disk is stalled must not count as live.

    core.step(sender, message, now_ns)              # and tick, propose, read, on_persisted, on_applied ...
    if core.has_ready():
        ready = core.ready()
        send(ready.messages)
        disk.append(ready.persist)                  # later: core.on_persisted(mark), send(messages_after)
        machine.apply(ready.entries)                # later: core.on_applied(index)

The core does not apply entries, measure time or retry proposals. Commands and snapshots are opaque to it.

Reading order: `state` (shared by all roles, with the persistence rules), `election`, `follower`, `leader` with
`replication`, `progress`, `reads`, `lease` and `transfer`; then `membership` (the list of configurations),
`reconfiguration` and `catch_up` (how a leader changes them), and `installation` (how a follower installs a snapshot).
`core` is the one object that callers use; `messages`, `ready`, `settings`, `snapshots` and `log` define its inputs and
outputs. `quorum` counts votes, `quorum_first` chooses the followers that get entries first, `quiescence` stops the
heartbeats of an idle group, and `invariants` checks simulated clusters.

Where to find the logic for:

- when a write is committed: `leader`
- when a replica begins an election: `election` (`tick`, `campaign`)
- whether the leader may serve a read without a heartbeat round: `lease`
- when a follower gets a snapshot instead of entries: `replication` (`send_missing_entries`)
- the target of a leadership transfer, if the caller names none: `transfer` (`_choose_target`)
"""

from raftdoc.raft.core import NEVER_DUE_NS, Raft
from raftdoc.raft.log import EntryReader, LogView
from raftdoc.raft.membership import CatchUpStatus, MembershipChange, decode_configuration, encode_configuration
from raftdoc.raft.ready import (
    LogMark,
    MembershipEvent,
    PersistTask,
    Ready,
    Rejection,
    RejectReason,
    Role,
    RoleChange,
)
from raftdoc.raft.settings import Configuration, RaftSettings, RestoredRaftState
from raftdoc.raft.snapshots import LogReset, SnapshotMeta, SnapshotOffer, SnapshotVerdict
