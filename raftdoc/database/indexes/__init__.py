"""Secondary indexes: creation, removal, and online builds that run concurrently with writes.

    indexes      creates, lists and drops indexes, and reports the progress of a build
    changes      creates several indexes atomically; changes the options of an index
    collations   determines the library, the collation and the collation tables of a new index
    segmentation  determines whether a new text or search index finds words in scripts without spaces
    driver       a leader's background work: proposes build steps, and deletes expired documents (TTL)
    claims       background work for unique indexes across shards: builds, failures, and removal of old claims
    build_pace   limits the rate of a build while clients are writing; no I/O
    expiry_pace  sizes the steps of expiry, so that it outpaces inserts; no I/O
    readiness    checks whether an index is ready in all shards

Where to find the logic for:

- when expired documents are deleted: `driver.IndexDriver._find_due_ttl_indexes`, `_delete_expired`
"""
