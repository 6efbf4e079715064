"""Columnar execution of analytical queries, with numpy and pyarrow. The `raftdoc[search]` extra installs them.

A query that would examine many documents reads the paths that it needs into columns, which are cached for later
queries. A later query first brings the columns up to its own snapshot, using the changed ids that were recorded during
apply (`query.search_indexes.columns`). So a query sees one row for each document in its snapshot, in id order, and the
stages need not know about writes.

The *row engine* is `raftdoc.query`, which processes one document at a time. A vectorised operator computes a whole
column, but may leave some rows *open*, meaning unresolved: the row engine computes those. Three rules ensure that both
engines return the same results:

1. A column preserves each value exactly as it was written, including its type and the format of a date.
2. A vectorised operator handles only the values for which it is exact. The row engine evaluates the others, once per
   distinct value. An operator with no vectorised implementation is run the same way.
3. This package never reports query errors. If the row engine raises one, or `ColumnarUnsupported` is raised, the
   current stage and all later ones run in the row engine, which raises the error again if the query really hits it.

Only `installed` is imported at node startup. All other code runs in query threads.

    installed     whether the node has the libraries
    engine        the `ColumnEngine` of a node: the entry point for reads
    stages        the columnar implementation of each stage
    groups        `$group`, `$sortByCount` and `$bucket`; `accumulators` and `sums` compute their fields
    filters       the rows that match a filter
    expressions   evaluates an expression for each row
    operations    the operator interface, for `arithmetic`, `arrays`, `conversions`, `dates`, `loops` and `strings`
    decimals      short decimals as scaled integers
    order         comparisons, sorts and top-k
    numbering     factorisation: assigns equal values the same number
    store         the node's column cache and its memory budget
    extraction    reads columns from documents, and applies deltas; wraps msgspec
    needs         determines the paths that stages read
    encoding      converts values to a column
    column        the column type: one value for each row
    texts         the string dictionary of a column
    steps         yield points, and `ColumnarUnsupported`

Where to find the logic for:

- whether a read should use columns: `query.reads.columnar.choose_columnar_scan`, `store.ColumnStore.should_use_columns`
- which columns are evicted: `store.ColumnStore._evict`, `query.search_indexes.columns.ColumnChangeTracker.record_batch`
- which stages run on columns: `needs.find_needed_paths`, `stages.ColumnPipelineRunner.run`
"""
