"""Writes whose commands can be encoded without a read: a document by id, and whole collections.

    writes           sends one command to its group, and converts the outcome to a result or an error
    collections      commands that affect a whole collection
    primary_shard    what the primary shard decides: collections, and which request owns an idempotency key
    owners           follows the redirects of a step, and finds the group of a single-document write
    locator          finds the shard of an id in a collection with a shard key
    predecessors     looks up an idempotency key in the groups from before a split
    bulk             the sizes and idempotency keys of the chunks of a bulk
    shared_puts      combines independent puts of one batch in one command

Where to find the logic for:

- which group receives a command: `writes.CommandWriter.write`
- the result of a retry after a sharded collection was dropped or replaced: `owners.OwnerSearch.find`;
  `primary_shard.PrimaryShard.register_key_for_shares`, `prepare_bulk`, `prepare_transaction`
"""
