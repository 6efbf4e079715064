"""Filters: compiled from the caller's specification to one function of a document.

    filter         `parse_filter` and `Filter`: the entry point
    parser         from a specification to nodes; `operators` does the operators of one field
    ast            the nodes
    collated       the nodes under a collation
    matcher        from nodes to a closure; `predicates` has the test of each operator
    schema         parses `$jsonSchema`; `schema_match` evaluates it
    text           parses `$text`
    nearest      reads the operand of `$vectorSearch`
    spatial        parses and tests the operators for shapes
    ranked         parses the operand of `$search`
    position       the array element that the positional `$` means
    allowance      limits the work for one document
    portable       which conditions may run at apply
    equalities     the plain conditions that follow from a `$expr`
    fields         the members of a document that a filter reads
    named          the id that a filter names, before it is parsed

With which values a filter cannot compare is decided in `values.literals.check_literal`. For requests, but not for
stored filters, `operators._why_incomparable` refuses more.
"""
