"""Snapshots of several shards. Unrelated to Raft snapshots. There are two ways to take one.

*By the clock*, for default queries and for the transactions of drivers. It holds back no write:

    by_clock      chooses a time on the cluster clock, and finds each shard's state at that time
    peer_clocks   catches up with the clocks of the shards' leaders when a transaction begins
    retention     bounds how much of their recent past the shards retain for that

*At a standstill*, where all shards must be at exactly one instant, or the snapshot must be plain log indexes:

    standstill    notices that the shards stand still, or else has `coordinator` stop them
    coordinator   runs the protocol below on the leader of the primary shard; other nodes call it by RPC
    holds         the part of each group's leader: it holds back writes, and pins the state
    pins          the pinned states, retained for requests on the nodes that led the groups

The rest of this text describes the coordinator's protocol, which holds back writes.

    snapshot = await snapshots.take(request, "shop")          `snapshot.pinned` has each group's last included entry
    await snapshots.run_with_snapshot(request, "shop", act)   `act` reads all groups as of one snapshot

A snapshot contains every write that was acknowledged before the snapshot was requested. If it contains a write, it also
contains every write, in any group, that was acknowledged before that write began. It contains a cross-shard transaction
completely or not at all.

The protocol:

1. Each leader holds back new writes in its queue. It responds once its whole log is applied and no cross-shard
   transaction has locks in its group. During the hold, such transactions can finish but not start.
2. When *all* leaders have responded, the primary shard pins its state and releases its writes. Then the other shards do
   the same. A leader rejects this step if its hold has expired or if it may no longer be the leader. In that case the
   attempt fails, and the next one starts after a backoff.

Design notes, each backed by a test that injects the corresponding bug:

- The primary shard is pinned first, because it keeps deciding transactions during a hold. If another group were
  released earlier, it could prepare a transaction that is decided before the primary shard's state is pinned.
- Nothing is written to a log. A group's state at a given index never changes, so a snapshot's indexes are enough to
  find the same point in time again: in any replica, in the change log (the changes up to `end_of(index)` of each
  group), or in a backup. A snapshot read returns them in the `Raftdoc-Index` header.

Requests that wait at the same time share one snapshot. After each snapshot, writes get 100 ms before the next one
starts. A transaction that needs longer than that to prepare keeps its locks through a hold once it has lost an attempt
(`transactions.coordinator`), and the snapshot fails and is retried instead. Only a transaction that began before the
snapshot was first requested may keep its locks in this way. An unsharded database needs none of this, because each of
its states is consistent.
"""
