"""Consistent snapshots: one point in time over all shards of a database, without clocks. They are not Raft's snapshots.

    snapshot = await snapshots.take(request, "shop")    `snapshot.pinned` has the last entry of each group before it
    await snapshots.read(request, "shop", act)          `act` reads all groups as of one snapshot

    coordinator   runs the steps over all groups, on the leader of the primary shard; other nodes ask it by RPC
    holds         what the leader of each group does: it holds the writes, and pins the state
    pins          the states that are kept for requests, on the nodes that led their groups

A snapshot contains every write that was acknowledged before it was requested. If it contains a write, it contains every
write that was acknowledged before that one began, in any group. It contains a cross-shard transaction completely, or
not at all.

How it is taken:

1. Each leader holds its writes: they wait in its queue. It responds when all of its log is applied, and no cross-shard
   transaction has locks there. Meanwhile such transactions can end, but not begin.
2. When *all* have responded, the primary shard pins its state, and releases its writes. Then the others do the same. A
   leader refuses if its hold has ended meanwhile, or if it may not be the leader any more. Then there is no snapshot,
   and the next attempt begins after a pause.

The reasons, with a planted fault for each in the tests:

- The primary shard comes first, because it decides transactions also during a hold. A group that is released earlier
  could prepare a transaction that is decided before the state of the primary shard is pinned.
- Nothing is written to a log. A group's state as of an index never changes, so the indexes of a snapshot are enough to
  find the same point in time again: in any replica, in the change log (the changes up to `end_of(index)` of each
  group), in a backup. The header `Raftdoc-Index` of a snapshot read carries them.

Requests that wait at the same time share a snapshot. After each one, writes have 100 ms. An unsharded database needs
none of this: each of its states is consistent.
"""
