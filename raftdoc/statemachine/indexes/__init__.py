"""Secondary indexes: their stored form, their maintenance on every write, builds, and reads.

    records         an index and its stored entries
    summary         what queries and transactions need to know about all indexes of a collection
    handlers        CREATE_INDEX, DROP_INDEX, BUILD_INDEX and EXPIRE
    definitions     CREATE_INDEXES (atomic), SET_INDEX and REBUILD_INDEX
    conflicts       compares a requested index with the existing ones
    maintenance     updates the indexes for one write
    growth          a fast path for a long array that has grown
    holders         finds the document that has a key, also in an index that is not unique yet
    batches         fast paths that index many documents together
    compiled        generates the function that computes an ordered index's entries for such a batch
    long_steps      the build steps whose entries the leader computes for all replicas
    search_changes  tracks the written ids for each node's local search indexes
    room            limits the index entries that one log entry may create from arrays
    reads           scans of entries, and the next steps of builds
    work            the reads needed by background work: builds, expiry and search indexes
    expiry          which TTL indexes have expired documents, and when the others will
    estimate        the number of entries in a range, for the planner
    unique_lookup   finds a document by a unique index, without a query plan

`query.indexes` defines which entries a document has in an index.

Where to find the logic for:

- whether a write violates a unique index: `maintenance._check_unique`
- whether a new index conflicts with an existing one: `handlers.create_index`, `conflicts.describe_conflict`
"""
