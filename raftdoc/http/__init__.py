"""HTTP/1.1 without I/O: bytes in, values out. The server (`api`) and the Python client share it.

    requests    finds the requests in the bytes of a connection
    responses   finds the responses
    fields      the header of a message
    bodies      the framing of a body, and flow control while it arrives
    lines       cuts a body into lines
    codings     gzip and zstd
    urls        the URL of a node

Where it is decided: whether a request is valid, in `requests`; where a body ends, in `fields` and `bodies`. The tests
compare this parser with that of aiohttp.
"""
