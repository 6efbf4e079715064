"""Conversion between BSON and the JSON documents that the database stores.

    values        maps BSON types to tagged scalars, and back
    references    keeps the decoder from rewriting a DBRef
    documents     converts whole documents, and their `_id`
    losses        finds BSON that the decoder would silently change
    repeats       rewrites filters and updates that have a name twice
    pieces        encodes and decodes large BSON without holding the GIL for long
    layouts       replaces tagged scalars without walking the documents
    encoding      encodes many JSON documents as BSON in one call
    buckets       packs the measurements of a time series into MongoDB's buckets, and unpacks them
    cache         retains the BSON of frequently returned documents
    converter     builds a response batch: from the cache, on the event loop, or in a thread

See `values` for the supported BSON types and how each is stored.
"""
