"""Applies transactions: optimistic checks in one group, and two-phase commit with locks across shards.

A transaction in one group is one command, TRANSACTION, and takes no locks. Across shards, each participant validates
and locks its part (PREPARE). The primary shard records the decision (DECIDE). Then the participants commit or abort
(FINISH). `database.transactions` has the coordinator that sends these commands.

    checks               the kinds of checks
    handlers             TRANSACTION
    prepare              PREPARE, MOVE and FINISH, in a participant
    moves                the documents that a transaction moves to other shards
    decide               DECIDE and RESOLVE, in the primary shard
    group_commits        DECIDE_GROUP, which only release 0.5.0 proposes
    locks                the stored locks, and how other commands respect them
    open_transactions    a view of the prepared and decided transactions
    transaction_limits   how large a transaction may be

Where to find the logic for:

- whether the checks of a transaction pass: `handlers.validate_checks`
- whether a cross-shard transaction commits: `decide.decide`
- whether a write has to wait for a lock: `locks.write_unless_locked`
"""
