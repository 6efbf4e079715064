"""The whole cluster as one database: write and read, on any node.

`assembly` puts a node together, and `api` and `gateway` use its `database`.

    reads                  read barriers, consistency levels, queries and cursors
    writes                 documents by their ids
    updates                documents by a filter
    indexes                creates, builds and drops indexes
    transactions           checks and writes together; two-phase commit over shards
    shards                 operations that need several groups
    consistent_snapshots   one point in time over all shards
    changes                change feeds
    store                  all of that, for what is built on it: `files`, and `outputs` of pipelines
    catalog                creates, renames and drops databases
    backups                schedules and restores
    rpcs                   the operations that one node asks another to do
    request_status         what became of the request with an idempotency key
    operations             the progress of long operations
    dependencies           what the database needs of its process

Each call has one deadline for everything that it does, on all nodes. Every error says correctly whether a write was
done.
"""
