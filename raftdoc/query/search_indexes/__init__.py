"""Derived indexes: search indexes that each node builds locally, and that lag behind the writes. This package lets a
read get current results from them. It does no I/O.

The files of a search library differ between versions and processors, so they are not replicated. Each node builds
immutable *segments* from its own documents. Apply only records which ids it has written. A read queries the segments
for the documents that are unchanged in its snapshot, and evaluates the others, the *delta*, directly:

    view = reader.search_index_view(index)
    split = yield from view.partition_snapshot(budget)  # pauses while the index is far behind
    for segment, live in split.segments: ...        # a row counts only if `live[row]`
    for id_key in split.delta: ...                  # `reader.get(id_key)`; None: it was deleted

    view         `LocalSearchIndex`, and one snapshot's view of it
    merging      which segments are merged
    generation   the segments of an index at one mark
    marks        the log of ids that apply has written
    columns      the marks for columns, which have no definition and no segments
    rows         the id and the revision of each row of a segment
    library      the interface of the libraries; `text` adds what `$text` needs
    ranked       the library interface for `$search`
    vectors      the library interface for `$vectorSearch`
    geospatial   the library interface for the geospatial operators

`statemachine.indexes.search_changes` records the ids, and `database.search_indexes` builds the segments.

Where to find the logic for:

- which documents a read evaluates directly: `view.SearchIndexView._build_partition`
- whether a read waits: `view.SearchIndexView._should_wait_for_builder`
- which rows are still valid after a restart: `generation.rebuild_generation`
"""
