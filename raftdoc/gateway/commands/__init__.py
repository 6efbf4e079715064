"""The command handlers. Each module's `rows` declares its commands, and `gateway.dispatcher` joins them into one table.

    greetings    hello and the other commands that a client may send before it logs in
    server_info  getParameter, hostInfo, listCommands and the like
    logins       authentication
    reads        find, aggregate, count, distinct, getMore
    batches      the cursor batches of these reads
    tails        the batches of a tailable cursor
    explains     explain
    writes       insert, update, delete, findAndModify
    bulk_writes  bulkWrite
    commits      commitTransaction, abortTransaction
    sessions     killSessions, endSessions and related commands
    catalog      lists and describes databases and collections; dropDatabase
    collections  create, collMod, drop, renameCollection, convertToCapped
    sharding     shardCollection, enableSharding, the balancer
    moves        renameCollection across databases
    indexes      creates, lists and drops indexes
    index_builds   waits for index builds
    index_changes  the `index` option of collMod
    search_indexes createSearchIndexes and related commands
    operations   currentOp, killOp
    maintenance  validate, compact, dataSize, the plan cache
    report_stages  $indexStats, $planCacheStats, $listSessions, $shardedDataDistribution
    computed_collections  reads of system.profile, and of the collections in `config` that describe the cluster
    buckets      system.buckets.*: time series for mongodump and mongorestore
    replica_sets replSetGetStatus and related commands

Where to find the logic for:

- whether a batch is prefetched, and whether it is then used: `_can_prefetch` and `_take_prefetched` in `batches`
- whether a new index conflicts with an existing one: `indexes._check_conflicts`
- in which database a transaction commits, and the result of a repeated commit: `commits`
"""
