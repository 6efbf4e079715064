"""A cluster of processes on one machine, for `raftdoc dev`.

directory   the files of the cluster: its identity, its nodes, their ports
cluster     starts, monitors and stops the nodes, and merges their logs
"""
