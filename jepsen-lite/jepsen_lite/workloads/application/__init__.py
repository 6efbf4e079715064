"""An application that uses raftdoc through the Python client and through pymongo, with a bounded amount of live data.

    workload   the mix of operations, and the final reads
    drivers    the same operations in both libraries, and the classification of their errors
    content    the names of collections, and the documents and files that are written
    feeds      one change feed in each library
    backups    takes a backup, restores it, and reads the copy
    visitors   users, tokens, sessions, databases and collections that come and go, for `jepsen_lite.month`
    checks     the checkers, which need only the history

Every write stores a new version number, so each value that is read identifies the write that it came from.
"""
