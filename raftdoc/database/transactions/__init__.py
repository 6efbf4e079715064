"""Optimistic transactions: checks and writes over several collections of one database, in one request.

A transaction within one group is a single entry of that group's log. A transaction across shards uses two-phase commit,
and the primary shard records the decision. How the commands are applied is in `statemachine.transactions`: `prepare`,
`decide`, `locks`.

    transactions      commits in one group, or delegates to `cross_shard`
    cross_shard       finds the shard of each check and write
    coordinator       two-phase commit: prepares in each shard, then has the primary shard decide
    moves             takes the documents that a transaction moves to their new shards
    permits           claims the keys of unique indexes for all shards of a two-phase commit
    key_history       tracks which document of a transaction has a unique key after each write
    intent_resolver   finishes the transactions that a failed coordinator has left behind
    janitor           runs the intent resolver in the background, and for reads that encounter a lock
    reading           how reads handle prepared transactions
    precommit_checks  detects early what the commit would reject

Where to find the logic for:

- whether a transaction is one entry or a two-phase commit: `transactions.TransactionCommitter.commit`
"""
