"""The implementations of search indexes, which need the `raftdoc[search]` extra. See `query.search_indexes`.

Only `installed` is imported at node startup. It loads a library when the node first has an index of that kind.

    installed     the table of the libraries, and which of them this node has
    text_index    `$text` over the segments of text indexes; `text_segments` writes and merges them
    lexicon       converts many words to terms in bulk
    text_match    `$text` and its score for one document
    ranked_index     `$search`: its operators, BM25 and highlights
    ranked_segments  the segments of its indexes; `ranked_fields` extracts the indexed fields of a document
    analysers        the analysers of its fields; `highlights` finds the passages with a hit
    normalized       the analyser that also finds words without their accents, and compounds by their parts
    sequences        finds phrases in a segment, exactly or with a slop
    synonyms         finds the words of a query that have synonyms
    facets        the counts of `$searchMeta` for each value or range
    words         splits a text into words, and converts them to terms
    unspaced      scripts without spaces: their folding, their grams, and the words of a query
    memo          a cache for functions of characters and words
    stems         stemming and stop words; wraps tantivy
    postings      posting lists: the rows that contain each term
    vector_index  the segments of vector indexes, and `$vectorSearch` over them
    similarity    the vectors of documents, and their scores
    graphs        the HNSW graph of a large segment; wraps usearch
    duplicates    groups the rows that have equal vectors
    filter_columns  evaluates a filter on a segment's rows without reading their documents
    geospatial    the segments of 2dsphere and 2d indexes; `point_arrays` tests many points in bulk
    arrays        a memory-mapped file of named arrays

To add a kind, write a module that implements `query.search_indexes.library.SearchLibrary`, and add its row to
`installed`.

Where to find the logic for:

- how text is split into words: `words.TextAnalyser`
- what is indexed and searched for in Chinese or Thai: `unspaced.all_grams`, `positional_grams`, `find_query_words`
- whether a vector search uses a graph: `vector_index._VectorSegmentQuery._iter_candidate_rounds`
- the score of a word in a string: `text_match.term_score`
"""
