"""The commands of `raftdoc shell`: `words` parses a line, and `session` runs it."""
