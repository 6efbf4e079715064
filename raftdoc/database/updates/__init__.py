"""Updates, deletions and find-and-modify by filter.

updates          the operations        plan          what is to be done: pure
search           finds the documents   task          sends the commands, and searches again what has changed
progress         what each chunk records for a retry
contention       writers that want the same document take turns
reservation      has the other writes of a busy document held back        holds   the leader's side of that
long_changes     what would hold up apply is worked out before
statement_batch  several statements of one document each, in one command: pure

`hold_rpcs` takes a reservation to the leader.
"""
