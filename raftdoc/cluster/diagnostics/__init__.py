"""What nodes report about themselves, and what an operator should know of it.

    diagnostics   puts the rest together for `api` and the server; the table of topics
    nodes         asks every node of the cluster about a topic, by RPC
    report        the state of one node
    health        collects the reports that `findings` examines
    findings      what is wrong in the cluster, in words, and what helps: pure
    activity      the requests that the nodes are working on
    slow          the slow log
    indexes       all indexes, with their sizes and their use, added up over shards
    index_uses    counts how often queries use each index
    tables        whether all nodes have the same tables for collations
    libraries     whether all nodes have the library of a derived index

Where it is decided:

- what the slow log keeps, and which values it hides: `slow.SlowLog.note`, `slow.hidden`
"""
