"""Online resharding: a *split* changes the number of shards of a database.

A split replaces all groups except the primary shard. It also applies the shard keys that were set since the last split,
and discards the bindings of deleted documents.

    splits                starts and cancels a split, and reports its progress
    disk_space            checks that the nodes have space for the new shards
    coordinator           drives every split, on the node that leads the catalog
    copying               one run of the copy, and the commands to the groups
    backpressure          holds back writes if the copy cannot catch up
    obstacles             what a split is waiting for, and when it counts as stalled
    reports               serves the coordinator's reads of a participating group
    rpcs                  the RPCs for those reads
    retired_shards        archives the idempotency records of retired shards, and later removes these shards
    layouts               describes the state at the end of each earlier layout (set of shards)

How the commands are applied is in `statemachine.resharding` and `statemachine.catalog.splits`. The steps of a split:

1. The new groups are added to the catalog. They are FILLING: no request is routed to them.
2. The coordinator copies the documents as they are stored, with their revisions, and follows the change logs of the old
   groups. Each new shard stores its progress, so any node can continue. If writers outrun the copy, they are slowed
   down.
3. When little is left, the old groups are FROZEN: writes wait, reads continue, and prepared transactions finish. The
   rest is copied, and the digests of the old and new groups are compared. If anything fails or takes too long, writes
   resume, and the split returns to step 2. After several such attempts, it cancels itself.
4. The catalog commits the switch. Before this point the split can be cancelled. After it, the split always completes.
5. The old groups retire, and reject reads and writes from then on. Only then do the new shards open, and the catalog
   routes requests to them. So two groups never serve the same document at the same time.
6. The idempotency records of the retired shards are copied to the primary shard. A retry finds its outcome there
   (`writes.predecessors`), so writes no longer need these shards.

Retired shards remain until their change logs have expired, because feeds read them to their end
(`changes.earlier_layouts`).

Where to find the logic for:

- whether a request restarts in the new shards: `routing.retries`
- whether the switch may happen: `coordinator.SplitCoordinator._verify`
- when a database is split automatically, and whether there is enough disk space: `placement.splitting`
"""
