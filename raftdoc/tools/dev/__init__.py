"""A cluster of processes on one machine, for `raftdoc dev`.

directory   the files of the cluster: its identity, its nodes, their ports
cluster     starts, watches and stops the nodes, and merges their logs
waiting     decides what to say while the nodes start, and when to give up
"""
