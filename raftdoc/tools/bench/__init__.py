"""The load generator of `raftdoc bench`. It takes a whole core, so run it in a process of its own."""
