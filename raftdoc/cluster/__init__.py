"""Manages the cluster's nodes and their replicas, as recorded in the catalog.

    reconcile      creates and removes this node's replicas after every change of the catalog
    factory        builds a replica: a new one, or one that is recovered from disk
    admission      prevents a node that lost its data from voting twice
    releases       which release each node runs
    view           the view of the cluster that `placement` bases its decisions on
    group_calls    requests a membership change or a leadership transfer from a group's leader
    members        nodes join and leave, replicas move, the cluster version is raised
    diagnostics    health, running requests, the slow log
    services       the objects of the lower layers that a component is constructed with
    descriptions   values that describe the cluster to `api` and `gateway`

Where to find the logic for:

- which data directory may use the id of a node: `admission.PeerAdmission.admit`
"""
