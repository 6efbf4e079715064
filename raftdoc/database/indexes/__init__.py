"""Secondary indexes: created, dropped, and built while clients write.

    indexes      create, list, drop, and the progress of a build
    changes      create several at once; change the options of one
    collations   the library, the collation and the tables of a new one
    driver       background work of a leader: proposes the steps of builds, and deletes expired documents (TTL)
    claims       the same for unique indexes over shards: builds, failures, and the removal of old claims
    build_pace   how fast a build may go beside the writes of clients: pure
    readiness    whether an index is ready in all shards

Where it is decided:

- when expired documents are deleted: `driver.IndexDriver._expired`, `_expire`
"""
