"""A cluster of processes on one machine, for `raftdoc dev`."""
