"""How drivers discover the nodes and their roles.

    replica_set  presents the nodes as members of a replica set
    monitors     the awaitable hello, which reports a change of role or a shutdown at once

Which node a driver sees as the primary: `replica_set`.
"""
