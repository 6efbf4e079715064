"""HTTP/1.1 without I/O: bytes in, values out. The server (`api`) and the Python client share it.

    requests    parses requests from the bytes of a connection
    responses   parses responses
    fields      the header fields of a message
    bodies      body framing, and flow control while a body arrives
    lines       splits a body into lines
    codings     gzip and zstd
    urls        the URL of a node
    proxies     the address of a client behind trusted proxies
    traceparent  the header that continues a trace

Where to find the logic for:

- whether a request is valid: `requests`
- where a body ends: `fields` and `bodies`

The tests compare this parser with aiohttp's.
"""
