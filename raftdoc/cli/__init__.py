"""The `raftdoc` command: it reads arguments, calls `raftdoc.tools` or the server, and prints the result.

    main               the table of subcommands, and the exit code for each error
    commands           helpers for argparse
    parser             the argument parser, which suggests corrections
    connection         the connection options, and the clients built from them
    access             `login`, `logout`, `user`, `role`, `token`, and credential selection
    copy_database      `raftdoc copy`
    import_documents   `raftdoc import`
    from_mongodb       `copy` and `import` from a MongoDB server or dump
    export_documents   `raftdoc export`
    undo               `raftdoc undo`
    migrate            `raftdoc migrate`
    stored_files       `raftdoc files`
    placement          `raftdoc cluster placement`, and the option `--placement`
    recover            `raftdoc cluster recover`

`backup`, `bench`, `cert`, `cluster`, `completion`, `dev`, `diagnostics`, `init`, `inspect`, `quota`, `serve`, `shell`,
`simulate`, `status`, `top` and `watch` are named after their subcommands. Each subcommand has an `add_parser`. Its
module imports the server, the client and the larger tools only when it runs, so that `--help` is fast.

A subcommand returns the exit code. 0: success. 1: the command ran but found a problem (a group without a leader, a
state mismatch). 2: invalid arguments. 65 to 78 follow sysexits.h: 65 damaged data, 69 no node responds, 70 a bug, 74 a
disk failure, 78 wrong settings or identity. Results go to standard output, everything else to standard error.

Where to find the logic for:

- the exit code for an error: `main.main`, unless the subcommand handles the error
- which credentials a command sends: `choice.select_credentials` in `access`
"""
