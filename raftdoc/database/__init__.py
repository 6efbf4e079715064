"""The whole cluster as one database: route, write and read, on any node.

`assembly` puts a node together, and `api` and `gateway` use its `database`. From the bottom up:

    places        which group has a document
    router        brings a command to the leader of its group, and tries again where that is safe
    road          does an operation on a node that has the group: this one, or another one (`calls`)
    reads         read barriers, and levels of consistency      queries       work over one state, in slices
    writes        documents by their ids                        updates       documents by a filter
    transactions  checks and writes together                    parts         the same over several groups
    cuts          one moment over all groups                    feeds         what changes
    store         all of that, for what is built on it: `files`, and `outputs` of pipelines
    catalog       creates, lists and drops databases            indexes       creates, builds and drops indexes
    access        who gets in, and which documents he may see or write
    members       the nodes, their replicas, and maintenance in the background
    diagnostics   what nodes tell about themselves              chores        errors in the background

The other modules, by subject:

- a request: `requests`, `callers`, `cancellation`, `outcomes`, `pacing`
- retries: `fingerprints`, `request_fates`
- busy documents: `hold_calls`
- queries: `cursors`, `index_uses`, `memory_breaker`, `output_lease`, `results`
- administration: `backup_schedules`, `change_settings`, `operations`, `renames`, `restores`
- work in several groups at once: `together`
- what the database needs of its process: `dependencies`

Each call has one deadline for everything that it does, on all nodes. Every error says correctly whether a write was
done.
"""
