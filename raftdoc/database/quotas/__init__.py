"""Enforces the quotas of databases and users (`access.quotas`).

    changes   changes the quota of a database in the catalog
    sizes     copies the size quota to the groups of a database, whose state machines enforce it
    traffic   limits request rates and connections on this node, and shares their use with the other nodes
    rpcs      the RPCs of `sizes` and `traffic`

The quota of a user is a field of its record, which `auth.accounts` changes.

Where to find the logic for:

- what counts towards the size: `statemachine.size_limit.count_bytes`
- whether a write is rejected for its size: `statemachine.growth`
- what a drop or a rename does to a quota: `statemachine.catalog.quotas`
- which requests are exempt from a rate: `api.quotas` and `gateway.quotas`
"""
