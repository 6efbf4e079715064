"""The `nodes` simulation level: whole nodes, as the server builds them, on an event loop with virtual time.

    event_loop   asyncio without sockets, threads or real waiting: one seed decides what runs next, and when
    clock        the clocks of a machine
    disk         a machine's log files and engine, the log's writer, and what survives a power cut
    network      the links between nodes, below MemoryHub
    process      one boot of one node
    gateway      how clients connect to a process, and lose that connection
    actors       the interface of the world for clients, readers and operators
    clients      coroutines that use the Database of any node, and record the history
    plan         the random parameters of a seed
    nemesis      the faults
    members      nodes that join and leave
    operator     upgrades the nodes
    placement_operator  changes the placements of databases, and drains nodes
    world        ties everything together: a fault phase, then a calm phase
    lists        clients that append to lists and read them in transactions
    interactive_lists  such clients with projected reads and read-only transactions
    driver_lists such clients with the commands of a MongoDB driver
    duty         clients that maintain an invariant across many documents, using transactions with query checks
    outputs      clients that replace the documents of one collection with `$out`
    merges       clients that add to the same documents with `$merge` and with updates
    swaps        databases that take turns holding one name, and the clients of that name
    splits       a database that is split, and its clients
    split_features  clients of that database that use indexes, TTL, drops and shared puts
    shard_keys   gives that database's collections a shard key; clients that name documents by id or by value
    turns        clients of that database whose transactions queue for one counter
    searches     clients that compare a search index with its documents; `copies` is that index's implementation
    overload     writes that arrive faster than a node can serve them
    floods       clients that flood one database, and a quiet client of another
    readers      change feed readers, and the operator that changes the retention of the change log
    shards       clients of a sharded database
    unique       clients that compete for the values of a unique index across shards
    filtered_writes   clients that compete with upserts and sorted updates
    shard_readers  feed readers of a sharded database
    probes       clients that measure whether a node stays available during faults
    ledger       all changes in order, as the reference for checking feeds
    acknowledged checks the staleness that stale reads report
    watch        checks every node after each cycle
    placement_monitor  checks the replicas of each database against its placement policy
    liveness     checks that background operations finish under load
    judge        checks the clients' history and the final state
    run          runs one seed

Everything above the simulated interfaces is production code: node, cluster and database, with their tasks, timers and
locks. HTTP, sockets, RocksDB and threads are not simulated.
"""
