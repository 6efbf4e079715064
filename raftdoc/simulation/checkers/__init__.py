"""Checkers of histories: pure functions, the same for simulated and for real clusters.

operations = history.operations(events)
report = check_linearizability(operations, REGISTER)
if report.verdict is not Verdict.OK: ...                 # UNKNOWN is a failure, too

linearizability   checks any history without other information, within limits of memory and steps
witness           checks in one pass, with the raft index in every answer
resolution        finds out from the committed log which writes without an answer took effect
sets, sessions    sets and counters; and what one client may expect after its own operations
list_append       transactions, by the lists that they append to and read; cycles finds contradictions in their
                  order
feeds             checks readers of changes, by the list of all changes
unique            the values of a unique index
outputs, merges   collections whose documents `$out` replaces, or to which `$merge` adds
swaps             requests under a name that goes from one database to another
sanity            whether enough happened for the other verdicts to mean something
load              and whether it happened during faults
models            what a key may do if its operations happen one after another
"""
