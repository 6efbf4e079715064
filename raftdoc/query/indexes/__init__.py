"""Index kinds, index definitions, and the index entries of a document.

    definition       `IndexDefinition`, and the interface `IndexKind`
    entries          the entries of a document, and the interface `KeyMaker`
    kinds            the table of kinds, and the parser of specifications; start here to add a kind
    ordered          the ordered kind, with the options unique, sparse, partial and time-to-live
    hashed           the kind that stores the hash of one field
    wildcard         the kind that stores all values under their paths; `coverage` selects the paths
    text             the kind for `$text`, and the extraction of a document's indexed strings
    vector           the kind for `$vectorSearch`, with vector fields and filter fields
    geo              the kinds 2dsphere and 2d, and the validation of indexed shapes
    ranked           the kind for `$search`
    searches         the interface between the planner and the hashed and wildcard kinds
    partial_filters  parses the filter of a partial index
    membership       applies the partial filter, and rejects arrays where a kind forbids them
    collated         the entries of an index of any kind that has a collation
    keys             the format of an entry
    work             limits the work and the entries of one document in all its indexes

The state machine stores and maintains the entries, and `plans` reads them. Both use a kind only through its interface.

Where to find the logic for:

- which kind of index a specification describes, and whether it is valid: `kinds.parse_index_definition`
- which entries a document has, and whether an index rejects it: `ordered.OrderedKeyMaker.build_entries`
"""
