"""Transactions: checks and writes over several collections of one database, in one request.

    transactions   in one group: one command, one entry
    cross_shard    finds the group of each check and write
    coordinator    prepares a transaction in each group, then has the home group decide
    intent_resolver  ends what a lost coordinator has left        keeper           does that in the background
    reading        reads beside open transactions               shared_reading   one question for many readers
    found          updates of one document that a filter finds  bulks            bulks that belong together
    spec           the checks and writes of a request
    intents        which open transaction writes a document     early_checks     what the commit would refuse

What they do at apply is in `statemachine`: `prepare_commands`, `decide_commands` and `locks`.
"""
