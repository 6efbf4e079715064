"""The rules for documents of a collection: JSON Schema, with the same result on every replica, whatever release it
runs.

    patterns · formats      of strings
    keywords · applicators  the check of each keyword
    schema                  a whole schema, compiled
    rules                   the options of a collection
    fault                   a fault of a value, and the limit for the work of finding it

The checks run inside apply. So nothing here depends on a library that could decide differently in another version: no
tables of Unicode, and no regular expressions except those that every engine understands alike. The meaning of a schema,
and the number of steps of a check, only change with a level (`raftdoc.levels`).
"""
