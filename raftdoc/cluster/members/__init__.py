"""The nodes of the cluster: which belong to it, which replicas they have, and the cluster version.

    membership          what an operator asks for: a node joins, leaves or is drained
    replica_scheduler   carries that out, one step of a Raft group at a time
    rebalancing         passes that even out replicas and leaderships
    planner             computes the plans of a large cluster in a thread
    status              the cluster as this node sees it
    upgrade             raises the cluster version, once every node runs the new release

Where it is decided:

- whether a node may join, or be removed: `membership.Membership.add`, `remove`
- whether a node is ready: `status.Status.readiness`
- whether a node counts as alive for moves of replicas: `replica_scheduler.ReplicaScheduler._is_alive`
- whether an upgrade may be finished: `upgrade.Upgrade.finish`
"""
