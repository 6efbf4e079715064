"""Status reports from nodes, and the problems that an operator should know about.

    diagnostics   assembles the other modules for `api` and the server, and has the table of topics
    nodes         queries every node of the cluster about a topic, by RPC
    report        the state of one node
    health        collects the reports that `findings` examines
    findings      describes the cluster's problems and their remedies (no I/O)
    locality      compares the groups with the regions, the zones and their placement policies
    activity      the requests that the nodes are working on
    usage         what each database and user has used, summed over the nodes
    contention    the waits and conflicts of transactions, and the hottest documents
    slow          the slow log
    scatter       says which field would have kept a request from asking every shard (no I/O)
    sources       the collections that a request reads, and what a caller may learn about the request
    redaction     removes from a request's record what the viewer may not see (no I/O)
    indexes       all indexes, with their sizes and usage, summed over shards
    index_uses    counts how often queries use each index
    storage       verifies or compacts the replicas of a collection
    tables        whether all nodes have the same collation tables
    libraries     whether all nodes have the library that a derived index needs

Where to find the logic for:

- what the slow log records: `slow.SlowLog.record_slow_request`
- who may see the names, costs and values of a request: `sources.ReadSources.disclosure`
- which parts of a query or a plan are not values: the tables in `redaction`
"""
