"""The query language: filters, projections, sorts, expressions, pipelines, updates and query plans. Does no I/O.

    filter = parse_filter({"qty": {"$gte": 5}}, "/filter")      # an error has a pointer and MongoDB's error code
    filter.matches(document)                                    # compiled once, called for every document

Modules, from the highest layer to the lowest. Each module imports only those listed below it:

    sharded         a read over many shards: scatter and merge
    reads           find, count, distinct and aggregate: from a request body to a result
    updates         computes the next version of a document
    plans           access paths, plan selection and plan execution
    collections     collection options and views
    aggregate       parses and runs a pipeline
    stages          pipeline stages
    projections     selects the fields of a document that are returned
    external_sort   sorts that do not fit in memory
    sorter          incremental in-memory sorts
    spool           rows in a temporary file
    reader          the interface through which documents and index entries are read
    search_indexes  indexes that each node builds locally with a library, and reads that stay consistent with them
    sort            the sort key of a document
    indexes         index kinds, index definitions, and the index entries of a document
    validation      document validation: JSON Schema and validators
    filters         decides which documents match
    geometry        points, lines and polygons, on the sphere and in the plane
    expressions     the operators that compute values
    accumulators    the per-group state of `$group` and similar stages
    prepared_cache  the cache of parsed statements and their plans
    spec_size       the size limits of a specification
    context         the time, the variables and the budget of a request
    metadata        per-document search metadata, such as the score
    pipeline_specs  inspects the JSON of a pipeline without parsing it
    joined_reads    the documents on which the joins of a request depend
    spill           the interface of temporary files
    values          numbers, order, type names, languages and regular expressions

Rules for callers:
1. Pass only specifications and documents that `document.parse_json` accepts: no NaN, no integer outside int64, no depth
   over the limit.
2. Parsed filters, projections and sorts may be cached and shared: they are stateless and not tied to a collection.
3. Pass everything that differs between requests (`$$NOW`, let-variables) in a Context. This package never reads a
   clock.
4. Yield to the event loop between two slices of an executor. This package never awaits.

The package does not depend on storage: documents come through `reader.DocumentReader`. It does not depend on HTTP
either: an error carries a JSON Pointer, which the API layer puts into the response.

Where to find the logic for:

- whether a filter, an update or a pipeline is too large: `spec_size.check_spec_size`
- when a sort or a group spills to disk, and when it is rejected: `add` in `external_sort`; `stages.group_table`

Each subpackage has its own list.
"""
