"""What every command handler needs from its request.

    command    the command, its session and its deadline, with typed readers for its options
    hints      resolves an index hint
    listed_indexes  the indexes that drivers see, and the one that a name or a key means
    retries    derives the idempotency key of a retryable write
    new_ids    makes ObjectIds for documents without an id
    databases  creates a database on its first write
    operation_times  the `operationTime` of responses

Whether a retried write is applied once: `retries`. When a command times out: `command`.
"""
