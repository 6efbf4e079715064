"""The state machine of group 0, the catalog: nodes, databases, placement, users and backup schedules.

    machine            the state: apply, and reads
    slice              what the handlers change
    records            the stored records of the cluster, nodes, databases and shards
    handlers           the commands about the cluster, databases and rebalancing
    membership         the commands about nodes and the placement of groups
    layouts            what is stored of the splits of a database
    splits             the commands about them
    access_records     the stored users, roles and tokens
    access_handlers    the commands about them
    backup_schedules   the stored schedules of backups
    backup_handlers    the commands about them

Where it is decided:
- when a new database is refused: `handlers.create_database`
- what a renamed database takes along: `handlers.rename_database`
- whether a node must wait for another one that joins or leaves: `membership._pending`
- when an expired token is deleted: `access_handlers.add_token`
- what stays when a schedule of backups is set again: `backup_handlers.set_backup`
"""
