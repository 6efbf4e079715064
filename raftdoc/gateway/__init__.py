"""MongoDB's wire protocol over the database of `raftdoc.database`: drivers, shells and tools of MongoDB connect here.

    server = GatewayServer(database, GatewaySettings(), registry, random, on_fatal=crash)
    await server.start("127.0.0.1", 27017)
    ...
    await server.close(drain_s=10)

From the top down, which is also the path of a command:

    server          accepts connections, and drains them
    in_flight       the running and the slow commands, for diagnostics
    connection      splits bytes into messages; runs the commands of one client in order
    dispatcher      looks the command up; checks its fields and the client's privileges
    commands        the handlers; they call the same `Database` as the HTTP API
    monitoring      serverStatus, $collStats and the profiler
    accounts        users and roles
    writes          inserts, updates and deletes
    change_streams  change streams
    topology        what drivers learn about the nodes
    reads           cursors
    transactions    interactive transactions
    request         the command object, hints and retryable writes
    options         the meaning of command options
    protocol        messages and error codes
    codec           BSON to JSON, and back
    settings        the settings

BSON is encoded and decoded by the package `bson` of PyMongo, which comes with the extra `raftdoc[mongo]`. A node loads
this package only for the setting `mongo`. `tools.mongodb` uses its translations.

Where it is decided:

- whether a client may run a command: `_check_rights` in `dispatcher`
- whether a command continues when its connection closes: `GatewayServer.serve`, `Dispatcher.is_read`
- whether a command can be cancelled: `cancel` in `in_flight`, `_do_now` in `dispatcher`
- whether a failed or cancelled command aborts its transaction: `_do_or_end` and `_ending_if_cancelled` in `dispatcher`
"""
