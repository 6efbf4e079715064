"""The implementations of the `raftdoc` subcommands: programs that use a cluster or its files from outside.

    backup             takes, verifies, compacts and restores backups; copies databases
    transfer           imports and exports documents; uploads and downloads files
    mongodb            migrates a database from a running MongoDB, or from its dump
    undo               reverts selected changes
    recovery           reads and repairs the data directories of stopped nodes
    bench              the load generator
    splits             `raftdoc cluster split`
    shell              the interactive shell
    dev                a cluster on one machine
    init               writes the files of a production cluster
    membership         starts membership changes, and follows their progress
    collations         suspends and rebuilds the indexes that have a collation
    status             formats the status of a cluster
    diagnostics        fetches and formats diagnostics
    batches            the timeout of a batch, and the loop that resends its unresolved lines
    rights             checks whether a row filter restricts the caller
    reporting_client   a client that tells the user why a command is waiting
    failures           explains why a request failed
    progress           a progress line on a terminal
    console            exit codes, messages, tables and the standard streams

Tools may import the client, but not `cli`: they take values, not parsed arguments. They print through `console`.
"""
