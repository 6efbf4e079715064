"""Conversion of documents to Arrow columns and back.

The HTTP API, the client and Parquet import and export all use this type mapping.

A column has one type, but a field can have another type in each document. So the documents are read twice:

    kind = merge_types(kind, infer_common_type(page))   for each page: a later one may change the type
    to_record_batch(page, kind)                         for each page again

Callers check that pyarrow is available with `library.is_installed`. Importing this package does not load pyarrow.

    kinds      infers the column type that holds all values losslessly; does not need pyarrow
    dates      converts dates to integers at full precision
    schemas    converts a column type to an Arrow schema and back
    batches    converts documents to record batches and Arrow stream messages
    rows       converts record batches to documents
    library    checks whether pyarrow is installed
"""
