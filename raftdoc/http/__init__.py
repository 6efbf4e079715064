"""HTTP/1.1 without I/O: bytes in, values out. The server (`api`) and the Python client share it.

    requests    finds the requests in the bytes of a connection
    responses   finds the responses
    fields      the header of a message
    bodies      where a body ends, and flow control while it arrives
    codings     gzip and zstd
    urls        the URL of a node

aiohttp's parser is the judge of this one in the tests.
"""
