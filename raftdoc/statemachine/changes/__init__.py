"""A group's change log, which change feeds read and optimistic transactions are validated against.

    log            writes and reads change records
    reads          opens the log and reports its settings: `DatabaseMachine.changes`
    retention      the log's settings, and the trimming of old changes
    hold           retains the changes of migrations, whatever those settings are
    former_names   marks the changes from before a rename of the database, which not every reader may see
    handlers       SET_CHANGES
    replacements   logs the switch of a large `$out` for the feeds of its target
    since          checks whether later changes have invalidated a query's result
    undo           the old versions of a shard's recent changes, in memory
    rewind         undoes changes, from either log, for snapshot reads
    past           finds what documents held at a past time, in a log with history
    times          maps an operation time to a position in the log
    filter_index   narrows many filters down to those that a document may match

Where to find the logic for:

- how long changes are retained: `retention.trim_expired`
- when a feed's resume token is too old: `ChangeView.read` raises Compacted
"""
