"""The client library, and other programs that use a cluster by HTTP. This package imports nothing of the server.

`client` and `blocking` are the client library (`from raftdoc import AsyncClient, Client`). From the top down:
`collection` and `database` make calls, `retry` repeats them, `hedging` watches calls that wait long, `topology` and
`nodes` choose a node, and `checkout`, `pool` and `connection` send the request. `load` generates the load of `raftdoc
bench`; `control` has simple calls for it and for `raftdoc status`.

The duties of the caller of a client:

1. Use it in one event loop, and close it there: `async with`, or `aclose`.
2. Read the `outcome` of an exception before you repeat a write. After `unknown`, ask `request_outcome`.

The duties of the caller of `load.run_load`: run it in its own process, because it uses a whole core, and name the file
system of the nodes' data next to every figure (`LoadReport` has it if the nodes report it).
"""
