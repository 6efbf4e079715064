"""Documents as Arrow columns, and back. The HTTP API, the client and the Parquet files share this mapping of types.

A column has one type, but a field can have another type in each document. So the documents are read twice:

    kind = merged(kind, common_kind(page))      for each page: a later one may change the type
    batch_of(page, kind)                        for each page again

The caller checks that pyarrow is there, with `library.is_installed`. Importing this package does not load it.

    kinds      the type that holds all values without a loss; needs no library
    dates      dates as numbers, with all their digits
    schemas    that type as an Arrow schema, and back
    batches    documents as record batches, and as a stream of them
    rows       record batches as documents
    library    whether pyarrow is installed
"""
