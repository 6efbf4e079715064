"""What the write commands share.

    empty_timestamps  `Timestamp(0, 0)` becomes the time
    inserts           inserts one document or a batch
    statements        runs the statements of an update or delete command
    outputs           $out and $merge
    sharded_chunks    replaces the unique index of GridFS chunks in a sharded database

Which statements are batched into one proposal: `statements`.
"""
