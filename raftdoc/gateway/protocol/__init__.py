"""MongoDB's wire protocol, without I/O.

    framing      decodes messages and encodes responses; the only module that handles the wire format
    compression  the compressors of OP_COMPRESSED
    failures     maps errors to MongoDB's codes, names and labels
    versions     the MongoDB version that the gateway reports

The error labels in `failures` determine whether a driver may retry after an error.
"""
