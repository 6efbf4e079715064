"""What every command handler needs from its request.

    command    the command, its session and its deadline, with typed readers for its options
    field_checks  rejects unknown fields and invalid options
    hints      resolves an index hint
    listed_indexes  the indexes visible to drivers, and their lookup by name or key pattern
    retries    derives the idempotency key of a retryable write
    new_ids    generates ObjectIds for documents without an id
    databases  looks collections up, and creates a database on its first write
    operation_times  the `operationTime` of responses

See `retries` for how a retried write is applied only once, and `command` for command timeouts.
"""
