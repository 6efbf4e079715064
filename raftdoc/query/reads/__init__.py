"""The read requests find, count, distinct and aggregate: from a request body to a result, in steps.

    requests      parses the request bodies; `frames` prepares the parts that programs repeat
    prepared      a request as plain values, to send to another node
    answers       the work of each request
    selection     the documents that a request selects
    columnar      whether a read that would examine many documents uses columns
    search_index_reads  how a request reads from a derived index; `text_search` implements it for `$text`
    ranked_search   implements it for `$search` and `$searchMeta`; `search_inputs` reads what they need first
    vector_search   implements it for `$vectorSearch`
    vector_pipelines  runs the common pipelines with a `$vectorSearch`
    geo_plans     chooses a geospatial index; `geo_search` reads it
    find          a page of documents; `sorted_rows` and `long_finds` sort if no index provides the order
    count         the number of documents
    distinct      the distinct values at a path
    head          the first stages of a pipeline, as a query; `group_ends` and `sample` are its fast paths
    buffer        passes the head's documents to the later stages in batches
    by_index      the documents that a join needs
    prefixes      the documents that a read with a limit depends on, as a filter
    paging        results that are computed once and read in pages
    viewed        the requests as pipelines, for views
    advice        the index that would help a query

Where to find the logic for:

- which plan a request uses: `find.choose_find_plans`
- which stages of a pipeline are handed to the planner: `head.split_pipeline_head`
- which index `explain` recommends: `advice.recommend_index`
"""
