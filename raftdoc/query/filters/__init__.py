"""Filters: compiled from the caller's specification to one function of a document.

    filter         `parse_filter` and `Filter`: the entry point
    normal         rewrites equivalent filters into one normal form
    parser         from a specification to nodes; `operators` parses the operators of one field
    shapes         `prepare_filter`, for requests: parses a filter once for all the values that it is sent with
    spellings      generates functions that extract the values from filters whose structure has been seen before
    ast            the nodes
    collated       the nodes under a collation
    matcher        from nodes to a closure; `predicates` has the test of each operator
    selector       from nodes to a generated loop over a batch of documents
    schema         parses `$jsonSchema`; `schema_match` evaluates it
    text           parses `$text`
    nearest        parses the operand of `$vectorSearch`
    spatial        parses and evaluates the geospatial operators
    ranked         parses the operand of `$search`
    position       finds the array element that the positional `$` refers to
    allowance      limits the work for one document
    portable       which conditions may run at apply time
    unknown        treats some conditions as neither true nor false
    equalities     the plain conditions implied by a `$expr`
    fields         the document fields that a filter reads
    named          extracts the `_id` from an unparsed filter

`values.literals.check_literal` decides which values a filter cannot compare with. `operators._incomparable_reason`
rejects further values in requests, but not in stored filters.
"""
