"""What apply does to documents: puts, deletes, updates in place, and their checks.

    handlers         PUT, PUT_IF, CREATE, CREATE_MANY, DELETE and GUARDED
    shared_puts      PUT_MANY
    updates          MODIFY and WRITE_MANY
    update_steps     the steps of these two and of transactions, and their results
    update_changes   one update or patch of one stored document
    writes           stores or removes a document, with its indexes, revision and logged change
    batches          the same bytes for many documents, faster
    validation       the schema of a collection
    guards           the row filters of the sender
    atomic_limit     how much an atomic command may change
    depth            how deeply filters and updates may be nested
    results          the stored form of a bulk's outcome

Where it is decided:
- whether a document fits the schema of its collection: `validation.check_document`
- whether the `If-Match` of a write holds: `handlers`, and `updates` for patches and bulks
"""
