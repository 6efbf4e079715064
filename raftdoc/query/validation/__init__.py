"""Validates documents against the JSON Schema of their collection, with the same result on every replica and release.

    rules         all that a collection demands of a document: the entry point
    validator     a filter that documents have to match; it decides what such a filter may have
    schema        a whole schema, compiled
    keywords      the keywords about one value
    applicators   the keywords that contain schemas
    patterns      `pattern`; it decides which regular expressions a schema may have
    formats       `format`
    fault         a violation, and the limit for the work of finding it

The checks run inside apply. So nothing here depends on a library that could decide differently in another version: no
tables of Unicode, and no regular expressions except those that every engine understands alike. The meaning of a schema,
and the number of steps of a check, only change with the cluster version (`raftdoc.levels`).
"""
