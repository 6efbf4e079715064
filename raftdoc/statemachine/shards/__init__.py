"""The roles of the groups in a sharded database, and how shards are aligned with the primary shard.

    service         the stored record of a group's role; its docstring describes the protocol
    alignment       what the primary shard still has to send to the shards
    redistribution  keeps retries idempotent after a collection name starts mapping ids to other shards
    bindings        how an id finds its document in a collection with a shard key; its docstring has the rules
    binding_handlers  BIND, REVOKE_IDS and REBIND, the commands that record which shard has an id
    routes          ROUTED, and the check that a command has reached the right shard for its shard key
    handlers        ALIGN, SETTLE and REGISTER_KEY, and the wrappers for other handlers in a sharded database

Where to find the logic for:

- whether a group serves a document: `ShardRole.serves_document`; with a shard key, `routes.check_bindings`
- whether a shard builds a failed index again: `handlers._align_indexes`
"""
