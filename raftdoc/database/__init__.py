"""Presents the whole cluster as one database, which can be read and written on any node.

`assembly` builds a node, and `api` and `gateway` use the node's `Database`. Each module in this list imports only
modules that are listed below it.

    assembly               builds a whole node, for the server, the simulation and the tests
    erasure                erases deleted data from this node's files
    database               `Database`: a `DocumentStore` plus files, outputs, live queries and cluster administration
    interactive            the transactions of drivers, which stay open on one node until their commit
    live                   live queries
    lookups                runs the lookups in a caller's grants before each request
    files                  files of any size (GridFS)
    outputs                `$out` and `$merge`
    empty_input            runs a pipeline whose collections do not exist
    dominant_values        finds the shard key value that overloads a shard, for the health report
    read_set               the data that a query in a transaction has read, and therefore depends on
    store                  `DocumentStore`: documents, queries, feeds, collections and indexes
    rpc_handlers           the table that maps each kind of RPC to its handler
    components             constructs and wires the objects of the packages below
    backups                backup schedules and restores
    quotas                 limits the size of databases, and the requests and connections of tenants
    resharding             splits a database into new shards while it stays online
    catalog                creates, renames and drops databases
    transaction_snapshots  keeps the reads of an open transaction in one snapshot until its first write
    history                snapshots for repeated reads; maps operation times to log positions
    shards                 queries and lookups that span several shards
    metadata               describes collections, indexes and the change log, combined over all groups
    operations             reports the progress of long-running operations
    updates                writes the documents that match a filter
    changes                change feeds
    bulks                  writes many documents by id
    transactions           atomic checks and writes; two-phase commit across shards
    snapshots              snapshots of several shards: by the cluster clock, or at one instant between commits
    request_status         looks up the outcome of a request by its idempotency key
    waits                  orders the writers that compete for a document
    statements             what a write statement does to the documents that it finds
    indexes                creates, builds and drops indexes
    search_indexes         builds the segments of search indexes on this node
    default_collations     applies a collection's default collation to a request
    writes                 writes a document by id; operations that the primary shard coordinates
    reads                  read barriers, consistency levels, queries and cursors
    chunk_access           gives the chunks of a file the rights of that file
    rpcs                   the kinds of RPC, and how each is encoded
    descriptions           values that describe a database, an index or a past request
    dependencies           the platform that a node runs on, and its settings

A request has a single deadline that covers all of its work, on all nodes. Every error reports accurately whether the
write was applied.

An operation on a collection is one method of `DocumentStore`, which passes its command to `CollectionWrites.write`. An
operation that must run on a node that hosts the data also needs an `RpcKind` in `rpcs` and an entry in
`build_rpc_handlers`.

Where to find the logic for:

- the status that an idempotency key reports for a multi-step request: `request_status.RequestStatusLookup.get`
- which shards receive a query: `query.sharded.targets.target_shards`
"""
