"""MongoDB's wire protocol, without I/O.

    framing      decodes messages and encodes responses; no other module knows the bytes
    compression  the compressors of OP_COMPRESSED
    failures     maps errors to MongoDB's codes, names and labels
    versions     the version of MongoDB that the gateway presents

Whether a driver may retry after an error: the labels in `failures`.
"""
