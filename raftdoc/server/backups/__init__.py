"""Runs the scheduled backups of the databases that this node leads, each in a process of its own."""
