"""Calls: operations of a database that one node asks another to do, because the data are there.

    GET /v1/dbs/shop/...  ->  Database  ->  dispatcher  ->  a replica here, or a peer that has one
                              a gateway, a feed, a transaction  ^  come the same way

    errors      errors that stay what they are across the hop
    attempts    which node to ask next, and what the end of an attempt means
    pieces      long answers in pieces, with flow control
    client      the asking side          server    the side that has the data

`placement` and `dispatcher`, beside this package, are what the rest of the server uses: `placement` says which group
has a document, `dispatcher` does an operation there. Beside calls there are commands: a write of documents by their ids
is encoded where it came in and goes to the leader of the group, as a follower's does (`router`, `node.forwarding`).
That is the shorter way, and its retries are safe under a key. Whatever has to look before it writes is a call.

Rules, each with a test:

1. A call is an operation, not a request: filter, projection, sort and limit travel as they were asked, with the
   consistency, the session token, the idempotency key and what is left of the time. Nothing of HTTP does.
2. One hop. A call that was sent on is done there or refused (`not_hosted`); so two nodes that each take the other for a
   host never send a call round. The caller asks the catalog anew, and tries again until its deadline.
3. A read goes on to another node where a link breaks. A write is sent once: if its answer is lost, it is
   `outcome_unknown`, and only its caller may send it again, under its key. One that was refused before it began
   (`not_hosted`, `draining`) was not done, and goes on.
4. An error keeps its class, code, `outcome`, `retryable` and data. What must stop a node stops that node alone.
5. If a caller gives up a read, the read ends on the other node too. A write continues: its outcome is decided anyway.
6. Long answers come in pieces, a few at a time, so that the log, which shares the link, is never held up. Both sides
   bound what they hold of them (`limits`): above that a read is refused with `over_budget`, a write's answer never.
7. The answer says which state it is of, as one from here does: group, index, leader, staleness.
8. A group that moves while it is asked refuses with `not_hosted`, and the call follows it.

Calls exist from level 2 of the cluster on (`raftdoc.levels`). Below it `api.forwarding` hands on the HTTP request.

In a database of many groups, a document's id decides which one has it (`placement`). A query over all of them is one
call for each node, and its answers are merged where the request came in (`parts.queries`).
"""
