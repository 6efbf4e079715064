"""Programs that work on a cluster or its files from outside. They may import the client; `cli` runs them.

backup             takes, verifies, compacts and restores backups
transfer           imports and exports files of documents
recovery           reads and repairs the data directories of stopped nodes
bench              generates load
shell              the commands of the interactive shell
dev                a cluster on one machine
progress           a progress line on a terminal
reporting_client   a client that tells the user why a command waits
"""
