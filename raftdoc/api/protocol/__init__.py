"""The parts of HTTP that all routes share: headers, bodies, conditions and errors.

    exchange        `Call`, `Response` and `Route`: a request and its response, as handlers see them
    targets         splits and decodes the path and the query
    names           checks the names of databases and collections
    request_fields  parses request headers
    known_header    caches the parsed header of a connection
    credentials     reads `Authorization`
    sessions        the cookie of the admin page
    signed_urls     signs and verifies the URL of one file
    origin_checks   Host and Origin checks, and CORS
    rights          compares the caller's privileges with what a route needs
    preconditions   entity tags, `If-Match` and `If-None-Match`
    idempotency     the fingerprint of a request with an idempotency key
    file_headers    `Range`, `If-Range`, `Content-Digest` and `Repr-Digest`
    bodies          reads a body within its limit and deadline
    parsing         parses a large body in a thread
    responses       builds header lines and JSON responses
    errors          turns an error into a status and problem details
    refusals        logs rejected requests
    representations  exact longs, indented JSON and compression, as the client prefers
    outbox          writes the responses of one event loop iteration together

Where to find the logic for:

- the HTTP status of an error: `status_of` in `errors`
- whether a caller may use a route: `rights.check_rights`
- whether a cross-origin request is allowed: `origin_checks.OriginChecks.check_origin`
- whether a request with a reused idempotency key is the same request: `idempotency.begin_fingerprint`
- how a revision becomes an ETag: `preconditions.format_etag`
- which bytes of a file a `Range` selects: `file_headers.parse_range` and `file_headers.is_if_range_satisfied`
- what `Raftdoc-Index` contains: `responses.format_state_headers`
"""
