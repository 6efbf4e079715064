"""Brings a request to the node that can do it.

directory     this node's view of the catalog: which groups a database has, and where their replicas are
leaders       finds the leader of a group
placement     decides which group has a document
router        sends a command to the leader of its group, and decides when a retry is safe
dispatcher    runs an operation on a node that has the group: this one, or a peer by `rpc`
requests      the context of a request: deadline, consistency, caller, idempotency key
callers       the rights of an authenticated caller, as they change
cancellation  how a cancelled request ends
fingerprints  decides whether a retry is the same request
outcomes      turns a refusal of apply into an error
fan_out       works in several groups at once
pacing        yield points in long loops
"""
