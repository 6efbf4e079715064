"""Derives what a query depends on (its read set) from its JSON alone. No I/O.

Optimistic transactions use this in the client, in the gateway and at apply, so it imports no query engine.

    dependencies   the collections and filters that a read depends on
    collations     the conditions of a filter that hold under every collation
    equalities     the values that a filter requires, which are used to match queries with writes
    projections    the fields that a read depends on
    refresh_budget how often a transaction may move its snapshot
    id_lists       splits ids into lists that fit into a filter
"""
