"""Reads the data directory of a stopped node, and recovers a cluster that has lost its quorum.

    stopped_node   the directory, open for reading
    inspection     what `raftdoc inspect` finds in it
    recover        the steps of `raftdoc cluster recover`
    checks         the reasons to refuse a recovery
    reports        what each survivor tells the others
    agreement      one plan from all reports
    rewrite        changes the log and the state of one survivor

Where it is decided:
- with whose log a group continues: `agreement.agree`; `rewrite.rewrite` writes the result
- whether a recovery may run: `checks`
"""
