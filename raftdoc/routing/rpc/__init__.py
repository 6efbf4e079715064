"""RPCs: operations of a database that one node asks another to do, because the data is there.

    encoding    `Kind`, and the bytes of an RPC and of its response
    errors      errors that keep their class and data across the hop
    attempts    which node to ask next, and whether to ask another after an error
    pieces      long responses in pieces, with flow control
    client      the side that asks
    server      the side that has the data

This package is only the mechanism. The rest of the server uses it through `routing.dispatcher`. The kinds are declared
in `database.rpcs`, and `database.rpc_handlers` says which code does each.

A write of documents by their ids is no RPC. Its command is encoded where it came in, and goes to the leader of the
group (`routing.router`, `node.forwarding`). That is the shorter way, and its retries are safe under a key. An operation
that has to read before it writes is an RPC.

Rules, each with a test:

1. An RPC carries an operation, not an HTTP request: filter, projection, sort and limit travel as the client sent them,
   with the consistency, the session token, the idempotency key and the time that is left.
2. One hop. A node does an RPC itself or refuses it (`not_hosted`). So two nodes that each take the other for a host
   never send an RPC in a circle. The caller asks the catalog again, and retries until its deadline.
3. A read moves on to another node if a link breaks. A write is sent once: if its response is lost, it is
   `outcome_unknown`, and only its caller may send it again, under its key. A write that was refused before it began
   (`not_hosted`, `draining`) was not done, and moves on.
4. An error keeps its class, code, `outcome`, `retryable` and data. A fatal error stops only the node that raised it.
5. If a caller gives up a read, the read ends on the other node too. A write continues: its outcome is decided anyway.
6. Long responses come in pieces, a few at a time, so that the log, which shares the link, is never held up. Both sides
   bound what they hold of them (`limits`). Above that, a read is refused with `over_budget`; a write never is.
7. A response names the state that it was read from, as a local one does: group, index, leader, staleness.
8. A group that moves meanwhile refuses with `not_hosted`, and the RPC follows it.

RPCs exist from cluster version 2 on (`raftdoc.levels`). Below it, `api` forwards the HTTP request.

A query over all shards is one RPC for each node. The node that has the request merges the responses
(`database.shards.queries`).
"""
