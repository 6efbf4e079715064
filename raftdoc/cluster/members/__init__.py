"""The nodes of the cluster: which belong to it, which replicas they have, and the level of the cluster.

membership    what an operator asks for: a node joins, leaves or is drained      status    how this node sees all
replica_scheduler  does it, one step of a Raft group at a time       rebalancing   passes that put replicas in place
upgrade       raises the level, once every node runs the new release
"""
