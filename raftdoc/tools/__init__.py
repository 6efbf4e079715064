"""The work behind the subcommands of `raftdoc`: programs that use a cluster or its files from outside.

    backup             takes, verifies, compacts and restores backups; copies databases
    transfer           imports and exports documents; uploads and downloads files
    mongodb            moves a database in from a running MongoDB, or from its dump
    recovery           reads and repairs the data directories of stopped nodes
    bench              the load generator
    splits       `raftdoc cluster split`
    shell              the interactive shell
    dev                a cluster on one machine
    init               writes the files of a production cluster
    membership         starts changes to the members of a cluster, and follows them
    collations         suspends the indexes with a collation, and builds them again
    status             formats the status of a cluster
    diagnostics        fetches and formats diagnostics
    batches            the timeout of a batch, and the loop that resends its undecided lines
    rights             whether a row filter limits the caller
    reporting_client   a client that tells the user why a command waits
    failures           explains why a request failed
    progress           a progress line on a terminal
    console            exit codes, messages, tables and the standard streams

Tools may import the client, but nothing of `cli`: they take values, not parsed arguments. They print through `console`.
"""
