"""Reads the data directory of a stopped node, and recovers a cluster that has lost its quorum."""
