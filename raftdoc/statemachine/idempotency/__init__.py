"""Exactly-once writes: stores outcomes by idempotency key, and evicts them later.

    records   the stored outcome of each key; its docstring has the rules
    sessions  the record that the writes of a driver's session share
    queues    the order in which records are evicted
    archive   the primary shard's copy of the records of retired shards

Where to find the logic for:

- what a retry returns: `IdempotencyRecords.run_once`
- how long a key is retained: `IdempotencyRecords.evict`
"""
