"""The query language: filters, projections, sorts, expressions, pipelines, updates, and the plans that run them. Pure.

    filter = parse_filter({"qty": {"$gte": 5}}, "/filter")      # refuses with a pointer and the dialect's number
    filter.matches(document)                                    # compiled once, called for every document

    filters  projections  updates  expressions  accumulators      from a specification to functions of values
    aggregate, stages    pipelines                                sort, sorter         orders
    indexes              definitions, and the entries of a document
    plans                the ways to read, the choice between them, and their execution
    reads                find, count, distinct and aggregate: from a body to an answer
    sharded              the same over many parts                 validation                JSON Schema for collections
    values               numbers, order, types and patterns       context              the time, variables and limits
    spec_size            the size of a specification              external_sort        sorts that exceed memory
    spill, spool         temporary files, and rows in them

The caller's duties:
1. Pass only specifications and documents that `document.parse_json` accepts: no NaN, no integer outside int64, no depth
   over the limit.
2. Keep and share parsed filters, projections and sorts as you like: they belong to no collection and have no state.
3. Pass everything that depends on the moment (`$$NOW`, let-variables) in a Context. Nothing here knows a clock.
4. Give the loop back between two slices of an executor. Nothing here waits.

The package does not know storage: documents come through the DocumentReader Protocol (`reader`). It does not know HTTP:
faults have a JSON Pointer, and the api puts it into the answer.
"""
