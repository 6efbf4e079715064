"""History checkers: pure functions, shared by simulated and real clusters.

operations = history.operations(events)
report = check_linearizability(operations, REGISTER)
if report.verdict is not Verdict.OK: ...                 # UNKNOWN is a failure, too

linearizability   checks any history without extra information, within limits on memory and steps
witness           a one-pass check that uses the Raft index in every response
resolution        uses the committed log to find out which writes without a response took effect
sets, sessions    sets and counters; and the guarantees that a client has after its own operations
list_append       transactions that append to lists and read them; cycles finds contradictions in their order
feeds             checks change feed readers against the list of all changes
unique            the values of a unique index
filtered_writes   upserts and sorted updates, including their searches
shard_keys        the documents of a collection with a shard key, by id and by value
outputs, merges   collections whose documents `$out` replaces, or to which `$merge` adds
swaps             requests to a name that moves from one database to another
sanity            whether enough happened for the other verdicts to be meaningful
load              whether enough happened during the faults
models            the sequential specification of a key
"""
