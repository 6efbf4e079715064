"""The Python client: `from raftdoc import AsyncClient, Client`. This package imports nothing of the server.

The caller must:

1. Use an `AsyncClient` in a single event loop, and close it in that loop, with `async with` or `aclose`.
2. Check the `outcome` of an exception before repeating a write. If it is `unknown`, call `request_outcome`.

`from raftdoc import Client` loads `blocking_client` and whatever that imports at the top. So those modules import
asyncio and other slow modules inside the functions that need them; `tests/client/test_imports.py` checks this.

Public API:
    client           `AsyncClient`; `cluster_methods` has its methods for databases, members, users and backups
    database         `AsyncDatabase`
    collection       `AsyncCollection`
    cursor           the documents of a query, page by page
    iterators        keeps a failed iterator from looking finished
    tables           query results for Arrow, pandas and Polars
    transaction      optimistic transactions: the commit, and the retries after a conflict
    history          the versions of a document
    watch            change feeds
    live             live queries
    reconnection     when a stream that has ended is opened again
    files            uploads and downloads
    migrations       runs the files of a folder once for each database
    blocking_client  `Client`, for code without asyncio; `blocking_handles` has its databases and collections
    blocking         exports all blocking classes
    portal           the thread that runs the calls of a `Client`; `facades` wraps async methods for it
    opening          `open` and `open_async`; `folders` has their clients; `lease` starts or joins a folder's node
    options          `ClientOptions`, `CallOptions`, `Session`
    operations       the operations of `bulk_write`
    values           documents and results
    errors           all exceptions

Converting method calls to requests, and responses to results:
    exchange         converts arguments to requests, and responses to results
    access           request bodies and results for users, roles and tokens
    typed            encodes values that JSON lacks: dates, decimals, UUIDs
    models           dataclasses and pydantic models as documents; `model_schemas` has their schemas
    collection_schemas  sets or widens a collection's schema before a model's first write
    unknown_fields   lets an object carry the stored fields that its class lacks
    uuids            matches a UUID both as binary data and as a string
    model_types      what a class stores, from pydantic's core schema or from type hints
    model_checks     reads a write back through its class before it is sent
    string_forms     finds durations and UUIDs that are stored as strings
    model_requests   checks filters, updates and documents against a class; `model_fields` finds a path's field
    projections      tells type checkers that a projection returns dicts
    frames           the rows of a DataFrame as documents
    empty_results    the results of a missing collection under `missing_is_empty`
    notebooks        renders documents as a table in a notebook
    copies           copies arguments that are encoded later
    generated_ids    UUIDv7, for idempotency keys and ids
    batches          lets concurrent calls share a request
    bulk             splits a bulk write into requests
    transaction_collection  the methods of a collection inside a transaction
    transaction_reads  sends a read with the buffered writes that it depends on
    transaction_run  the checks and writes of one run of a transaction's function
    transaction_snapshot  keeps the reads of a run in one snapshot until its first write
    statements       has a node compute a write by filter within a transaction; `old_statements` emulates that for 0.6.0
    held_writes      the buffered writes of a transaction
    index_build      waits until an index is ready
    searches         translates a full-text search into a find, and a vector search into a pipeline
    pymongo_names    errors that name the raftdoc equivalent of a pymongo attribute
    caller           the client interface that databases and collections depend on

Sending a request to a node:
    call             the parts of a request that are the same for every attempt
    retry            the retry loop
    backoff          whether to retry, and how long to wait
    bulk_attempts    merges the responses from several attempts of one bulk request
    hedging          sends a request to a second node if the first seems dead
    health_probe     checks whether a slow node is alive
    shard_leaders    which node leads the shard of a document
    topology         the nodes and the leaders; `cluster_view` parses what a node reports
    nodes            the state of each node, and load balancing
    nearest          which node gets a stale read in a cluster with regions
    pool             the connections to one node; `checkout` lends one to an attempt
    connection       one HTTP/1.1 connection
    responses        classifies responses as successes, errors, or not from a raftdoc node
    credentials      the `Authorization` header
    trust            CAs and the client's certificate
    tracing          the spans of calls; `otel` is the adapter of OpenTelemetry
    timeouts         a timeout that works in a cancelled task
    control          single blocking requests without retries, for the CLI; not public API

Where to find the logic for:

- whether a request is retried, and on which node: `backoff.can_retry`; `choose` in `nodes`
- whether a node belongs to this cluster: `_merge_view` in `topology`
- which calls share a request: `get_queue` and `submit` in `batches`
- whether a transaction is retried: `commit` and `has_stale_reads` in `transaction`
- whether a write sets or widens a schema: `collection_schemas`
- whether a watch or a live query resumes: `Reconnection`
- how many documents are requested per page: `pages` in `cursor`
- what a session has seen, and what its reads wait for: `options.Session`
- how a UUID, a decimal or a date is sent: `values.encode`; `typed`
"""
