"""The `raftdoc` command: one module per subcommand, each with `add_parser` and `run`.

`main` has the table of subcommands. They share `commands` for arguments and output, and `connection` to reach a
cluster. A large one has further modules, such as `backup_*`, `import_*` and `shell_*`. The package `files` reads and
writes files of documents; the subcommand `raftdoc files` is in `stored_files`.

`run(arguments)` returns the exit code. 0: done. 1: done, but the answer is bad news (a group without a leader, a state
that differs). 2: wrong arguments. 65 to 78 are those of sysexits.h: 65 damaged data, 69 no node answers, 70 a bug, 74
a disk failed, 78 wrong settings or identity. Results go to standard output, everything else to standard error.

A module imports the server or the client only when its command runs, so that `--help` is fast.
"""
