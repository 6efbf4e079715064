"""Applies document writes: puts, deletes, in-place updates, and their checks.

    handlers         PUT, PUT_IF, CREATE, CREATE_MANY, DELETE and GUARDED
    shared_puts      PUT_MANY
    updates          MODIFY and WRITE_MANY
    chained_chunks   FOLLOWING, which applies a chunk of a bulk write only after the previous chunk
    update_steps     the steps of MODIFY, WRITE_MANY and transactions, and their results
    searches         validates the search of an upsert or a sorted write
    update_changes   applies one update or patch to one stored document
    writes           stores or removes a document, with its indexes, revision and logged change
    batches          fast paths that insert, update or delete many documents together
    validation       checks documents against a collection's schema
    time_series      sorts the subfields of a time series' meta field
    shard_keys       checks the value of a shard key
    guards           the row filters that restrict which documents the sender may write
    atomic_limit     how much an atomic command may change
    depth            how deeply filters and updates may be nested
    results          the stored form of a bulk write's outcome
    written          how many documents a command has changed, for usage reports

Where to find the logic for:

- whether a document satisfies the schema of its collection: `validation.check_document`
- whether the `If-Match` of a write holds: `handlers`, and `updates` for patches and bulks
"""
