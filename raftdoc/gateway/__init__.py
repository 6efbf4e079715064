"""MongoDB's wire protocol over the database of `raftdoc.database`: drivers, shells and tools of MongoDB connect here.

    server = GatewayServer(database, GatewaySettings(), registry, random, on_fatal=crash)
    await server.start("127.0.0.1", 27017)
    ...
    await server.close(drain_s=10)

How a command travels:

    connection   bytes are put together to messages; one command of a client after the other
    framing      message <-> command, answer; the only place that knows the protocol's bytes
    dispatcher   finds the command in the table; checks its fields and the rights of its sender
    commands     one module for each kind; each makes of a command what HTTP clients ask for too
    values       types of BSON <-> tagged scalars of the JSON documents
    failures     class of an error -> number, name and labels, by which drivers act

The other modules, by subject:

- connections: `server`, `settings`, `compression`, `replica_set`, `monitors`, `in_flight`
- options: `command`, `absent`, `harmless`, `collations`, `hints`, `variables`, `index_names`
- BSON: `documents`, `codec_losses`; for answers `converter`, `encoding`, `bson_cache`
- reads: `cursors`, `sizes`, `without_input`
- writes: `inserts`, `statements`, `retries`, `outputs`, `databases`, `sharded_chunks`
- transactions: `transactions`, `held_writes`, `write_set`, `pending`, `write_conflicts`, `unique_values`, `drivers`
- change streams: `change_streams`, `differences`

BSON is encoded and decoded by the package `bson` of PyMongo, which comes with the extra `raftdoc[mongo]`; nothing else
imports it, and nothing but the setting `mongo` loads this package.
"""
