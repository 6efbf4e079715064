"""The replicated state machines: deterministic code that applies committed entries to an Engine.

The same entries produce the same bytes on every replica.

    machine = DatabaseMachine(engine, GroupKeys(group, incarnation))     # or CatalogMachine for group 0
    payload = batch([put("orders", "42", document), ...])                # encoded once, at the edge
    outcomes = machine.apply(entries)                                    # one engine batch
    document = machine.get("orders", id_key("42"))

Each call of `apply` works on a *slice*: a write overlay on the engine, plus copies of the machine's in-memory state.
Each command is dispatched to the *handler* for its op, which modifies the slice and returns an outcome. Modules, in
reading order:

    commands            the table of ops, their encoders, and how to add an op
    handlers            maps each op to its handler
    dispatch            the loop over the commands of an entry
    pieces              reassembles a large command that spans several entries
    database_machine    the state machine of one database group, including document and collection reads
    database_state      the in-memory state of a database group
    applier             applies entries to that state
    command_costs       estimates the cost of a command before it is proposed
    database_slice      the working copy that database handlers modify
    staging             the write overlay and the counters of a slice
    database_handlers   creating, changing and dropping collections; restores and epochs
    replacement         replacing all documents of a collection at once, for `$out`
    collection          the stored form of a collection and of a document
    summary             which collections have work for the periodic tasks
    outcome             the results of commands and reads
    refusal             how a handler rejects a command
    size_limit          a group's copy of the size quota, and what counts towards it
    growth              rejects the commands that would exceed that quota
    effort              decides whether an entry is applied on the event loop or in a thread
    disk_reads          which keys to prefetch for an entry, and how apply reads from a slow disk
    reader              a snapshot of a database, for queries
    draft               a snapshot with uncommitted writes, for the reads of a transaction
    digest              the state hashes that replicas compare
    operation_time      the timestamp of an entry, as MongoDB clients see it
    checksum            the checksum used to compare copies of a collection

Each feature has a folder: `documents`, `indexes`, `capped`, `transactions`, `shards`, `claims`, `changes`,
`resharding`, `idempotency` and `fencing`. `catalog` is the state machine of group 0.

The caller must follow these rules:
1. Apply every committed entry once and in order, whatever its kind, starting at applied_index + 1.
2. After EngineBusy, call `apply` again later with the same entries, or more. Any other exception must stop the node.
3. Make every choice (ids, keys, placement, retention) before proposing. Apply uses no clock except log time, no
   random numbers and no settings.
4. Pass the read barrier before a read. Reads see the last applied state, never part of a batch.
5. Never propose a command for which `is_supported` is false: it would stop every replica that does not support it.
6. Propose `sweep` periodically while `needs_sweep` is true and there are no other writes.
7. Propose `build_index` for each of the `index_builds`, from its position to `find_step_end`. Propose `expire` for the
   indexes that `find_expired_indexes` returns. Both commands are safe to propose twice, and from any leader.

Error messages that apply returns are stored under the idempotency key, and a failed index stores its failure reason.
These messages are part of the replicated state, so changing one requires a new cluster version (`raftdoc.levels`).

Where to find the logic for:

- which commands share a log entry: `command_costs.estimate_weight`
- when the documents of a dropped collection are deleted from disk: `DatabaseSlice.sweep`

The state machine does no routing, replication, waiting or logging. Each instance covers a single group.
"""
