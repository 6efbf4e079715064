"""Routes a request to a node that can execute it.

    requests       the immutable context of a request (caller, deadline, options), and its report
    directory      this node's view of the catalog: which groups a database has, and where their replicas are
    leaders        finds the leader of a group, and the replicas that are nearer
    placement      decides which shard has a document
    retries        starts an operation again after a routing error
    router         sends a command to the leader of its group; read barriers
    authors        adds the author to a command, if its group keeps history
    claims         reserves the keys that a write needs in unique indexes that span shards
    bindings       records which shard stores each id, in a collection with a shard key
    bind_batches   combines the commands that write those records (BINDs) for concurrent requests
    key_search     looks an idempotency key up in all groups, after a collection was recreated with another distribution
    dispatcher     runs an operation on a node that has the group: this one, or a peer
    rpc            the RPCs between nodes: encoding, client and server
    callers        the current rights of an authenticated caller
    cancellation   how a cancelled request ends
    fingerprints   the hash that identifies a retry as the same request
    outcomes       converts a command's failed outcome into an exception
    fan_out        runs work in several groups concurrently
    fast_path      runs a request without a task until it has to wait
    pacing         yield points in long loops

Where to find the logic for:

- whether a retry is safe, and whether an error reports `unknown`: `router.Router.write`
- whether the error of a later step reports `applied`: `outcomes.mark_errors_applied`, `mark_errors_not_applied`
- whether a request is repeated after a split, or in a database that was dropped and recreated: `retries`
- when a request with many short reads yields to others: `router.Router._admit_read`
- where a cancelled request stops: each caller of `requests.Request.check_not_cancelled`
- what happens to a running request when its caller loses a permission: `callers.CallerResolver.check_rights_unchanged`
"""
