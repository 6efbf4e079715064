"""HTTP: requests in, answers out, over a `Database`.

    server = HttpServer(database, HttpSettings(), registry, on_fatal=crash)
    await server.start("127.0.0.1", 8101)
    ...
    await server.close(drain_s=10)

How a request travels:

    connection   requests of one client in order; one write for an answer
    dispatcher   the checks that all operations share; deadline and level of consistency; the edge where errors end
    router       raw path -> operation, of the one table in `routes`, each an `operation`
    protocol     header fields, bodies, conditions, answers; class of an error -> status, problem+json
    routes       one module for each resource: documents, queries, updates, indexes, databases, the cluster
    openapi      the description, made from the same table

`server` accepts the connections, within its `settings`. `audit`, `http_metrics`, `slow` and `in_flight` record the
requests. `other_nodes` asks other nodes by HTTP. At level 1, `forwarding` hands a request on to a
node that has the database.

The caller's duties:

1. One HttpServer per node, made and used on the loop's thread; `start` once, `close` once. Its own thread touches
   nothing but bytes.
2. The database enforces the deadline in each Request: nothing here waits for a database with a timer of its own. What
   waits for a body, or for the thread that parses it, is timed here.
3. `on_fatal` ends the process: it is called with a Fatal, after the answer was prepared.
4. Drain the database before `close`: requests that wait are answered, new ones on open connections as well.

It knows no node, no group and no disk, retries nothing, and keeps no state between requests.
"""
