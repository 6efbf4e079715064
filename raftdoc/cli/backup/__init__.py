"""`raftdoc backup` and its subcommands."""
