"""The kinds of indexes, the definition of an index, and the entries that a document has in it.

    definition       `IndexDefinition`, and the interface `IndexKind`
    entries          the entries of a document, and the interface `KeyMaker`
    kinds            the table of kinds, and the parser of specifications; start here to add a kind
    ordered          the ordered kind, with the options unique, sparse, partial and time-to-live
    columns          its fast path for many documents
    hashed           the kind that stores the hash of one field
    wildcard         the kind that stores all values under their paths; `coverage` says which
    text             the kind that has the words of strings, and which strings of a document these are
    vector           the kind that has vectors, and the fields that filter them
    geo              the kinds 2dsphere and 2d, and which shapes they refuse
    ranked           the kind for `$search`
    searches         what the planner and these two tell each other
    partial_filters  reads the filter of a partial index
    membership       the partial filter, and fields that cannot have arrays
    collated         the entries of an index with a collation, whatever its kind
    keys             the format of an entry
    work             limits the work and the entries of one document in all its indexes

The state machine stores and maintains the entries, and `plans` reads them. Both know a kind only by its interface.

Where it is decided:
- which kind a specification means, and whether it is valid: `kinds.parse_index_definition`
- which entries a document has, and whether an index refuses it: `ordered.OrderedKeyMaker.entries`
"""
