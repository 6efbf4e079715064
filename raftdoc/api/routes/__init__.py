"""The routes of the HTTP API. Each resource has one module with its declarations, schemas and handlers.

To add a route, write its handler as a method of the resource's class, and decorate it with an `Operation`, such as
`@GET(...)`. Put new schemas into the module's SCHEMAS, and new query parameters into its PARAMETERS. The router, the
header and privilege checks, and `/openapi.json` are derived from these. A new resource also needs a line in
`table.RESOURCES`. If the restore or copy tool will call a new write route, add the route's operation id to
`request_fields.FENCED_OPERATIONS`, which lists the routes that accept the id of a restore attempt.

The resources:

    node              `/`, liveness, readiness, metrics and the OpenAPI description
    databases         databases, their change logs and their restores
    collections       collections and their options
    documents         GET, PUT and DELETE of one document: the hot path
    bulk              POST of one or many new documents
    patches           PATCH of one document
    updates           update, delete and find-and-modify by filter
    bulk_writes       mixed writes by id, one per line
    imports           a file in any format of `raftdoc import`, which a child process parses
    batch             independent reads and writes, one per line
    sequences         writes that are applied in order, each as a request of its own
    transactions      checks and writes that commit together
    request_statuses  the outcome of a write, by its idempotency key
    queries           lists, queries and pipelines
    dry_runs          computes a write by filter for a transaction, without writing
    indexes           indexes and the progress of their builds
    feeds             change feeds
    history           the versions of a document
    live              live queries
    files             uploads and downloads
    cluster           status, groups, leader transfer and upgrade
    members           joining, draining, removing and rebalancing
    access            users, roles, tokens and sessions
    issuers           identity providers, whose tokens the cluster accepts
    backups           scheduled backups
    diagnostics       health, history, in-flight and slow requests
    page              the files of the admin page

Shared modules:

    table             the list of resources
    dependencies      what the server gives to each resource
    openapi_schemas   building blocks of schemas
    ndjson            reads the lines of a bulk or a batch
    bulk_lines        parses one write of a bulk, a batch or a transaction
    generated_ids     ids for documents that have none
    arrow_streams     a result as Arrow
    page_cursors      the contents of a cursor
    read_snapshots    whether a read agrees with the snapshot of a transaction
    query_parameters  a query in the parameters of a URL

Where to find the logic for:

- the id generated for a document that has none: `generated_ids`
- which lines of a batch share a command: `batch.BatchRoutes._group_puts`
- how an NDJSON list fetches its next page, and how it ends: `queries.QueryRoutes._stream_find_ndjson`
- how many rows a find sorts in advance for its later pages: `page_cursors.estimate_rows_to_sort`
- how often an idle feed sends a token: `feeds.IDLE_TOKEN_INTERVAL_MS`
- whether a browser shows or saves a file: `files._format_display_headers`
"""
