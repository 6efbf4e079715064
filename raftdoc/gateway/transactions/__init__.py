"""Maps the sessions and commands of drivers to the transactions of `database.interactive`.

    open_transactions  the open transactions of this node, by session

`gateway.transaction_runner` begins a transaction, and `gateway.commands.commits` commits it.
"""
