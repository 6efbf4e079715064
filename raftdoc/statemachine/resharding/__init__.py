"""The state machine's side of a database split. `database.resharding` describes the protocol.

    state      the stored record of a group's role in a split
    export     reads the next step of the copy from an old group
    filling    FILL, COPY_IN and OPEN_SHARD, in a new shard
    shaping    SHAPE and RESHAPE, which give a new shard its collections and indexes
    retiring   PLACE_KEYS, FREEZE, THAW and RETIRE, in an old group
    inventory  a stored list of a group's collections at the end of a layout
    reads      the coordinator's read interface to a group: `DatabaseMachine.splits`
    survey     a summary of one group's state, for the coordinator
    schema     the collections that the coordinator has yet to send to the new shards
    comparison compares the surveys of the old groups with those of the new shards

Where to find the logic for:

- which collections stay in the primary shard: `state.stays_in_primary`
- which copy steps a new shard accepts: `filling.store_copied_documents`
"""
