"""Cluster membership: which nodes belong to the cluster, which replicas they host, and the cluster version.

    membership          operator requests to add, remove or drain a node
    replica_scheduler   carries out those requests, one Raft configuration step at a time
    leader_regions      returns leaders to their `leader_region`
    rebalancing         passes that balance replicas and leaders across the nodes
    status              the cluster as this node sees it
    upgrade             raises the cluster version, once every node runs the new release

Where to find the logic for:

- whether a node may join, or be removed: `membership.Membership.add`, `remove`
- whether a node is ready: `status.StatusReporter.not_ready_reasons`
- whether a node counts as alive when replicas are moved: `replica_scheduler.ReplicaScheduler._is_alive`
- whether an upgrade may be finished: `upgrade.ClusterUpgrader.finish`
"""
