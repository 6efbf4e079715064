"""Serves `raftdoc.database` over MongoDB's wire protocol, for MongoDB drivers, shells and tools.

    server = GatewayServer(database, GatewaySettings(), registry, random, on_fatal=crash)
    await server.start("127.0.0.1", 27017)
    ...
    await server.close(drain_s=10)

The modules, from the top layer down. A command passes through them in this order:

    server              accepts connections, and drains them at shutdown
    in_flight           tracks running and slow commands, for diagnostics
    connection          splits bytes into messages; runs the commands of one client in order
    dispatcher          looks the command up, and checks its fields
    transaction_runner  begins, continues and aborts the command's transaction
    admission           checks the client's privileges, and waits until quotas and load let the command start
    auditing            writes the audit log
    quotas              delays commands that are over a rate quota
    commands            the handlers; they call the same `Database` as the HTTP API
    monitoring          serverStatus, $collStats and the profiler
    accounts            users and roles
    writes              inserts, updates and deletes
    change_streams      change streams
    topology            describes the cluster's nodes to drivers
    reads               cursors
    transactions        the open transactions, by session
    request             the command object, hints and retryable writes
    options             parses and translates command options
    protocol            messages and error codes
    codec               converts between BSON and JSON
    settings            the gateway's settings

BSON is encoded and decoded by PyMongo's `bson` package, which is installed with the extra `raftdoc[mongo]`. A node
imports the gateway only if the setting `mongo` is set. `tools.mongodb` reuses the gateway's conversions.

Where to find the logic for:

- whether a client may run a command: `check_rights` in `admission`
- whether a command continues when its connection closes: `GatewayServer.serve_message`,
  `CommandDispatcher.is_read_only`
- whether a command can be cancelled: `cancel` in `in_flight`, `_select_steps` in `dispatcher`
- whether a failed or cancelled command aborts its transaction: `_run_statement` in `transaction_runner`
"""
