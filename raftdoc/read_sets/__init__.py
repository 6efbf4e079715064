"""What a query depends on, derived from its JSON alone. Pure.

Optimistic transactions use this in the client, in the gateway and at apply, so it imports no query engine.

    dependencies   the collections and filters that a read depends on
    collations     the conditions of a filter that hold under every collation
    equalities     the values that a filter asks for, by which queries are paired with writes
    id_lists       divides ids into lists that fit into a filter
"""
