"""Authentication, accounts and the audit log, on a running node. The pure rules are in `access`.

    authenticator   turns a credential into a caller with rights, or refuses it
    login_backoff   failed logins wait longer each time
    accounts        changes users, roles and tokens through the catalog, and responds when every node knows of it
    permissions     row filters: which documents a caller may see and change
    audit           records each user's actions in a file of this node

Where it is decided:

- which user sends a request: `authenticator.Authenticator.admit`; for the secret of the cluster, `_by_signature`
- how long a session lasts: `authenticator.Authenticator.open_session`
- which nodes are `pending` after a change of access: `accounts.Accounts._change`
- when a node is too far behind to admit anybody: `authenticator.Authenticator.is_informed`
- how long a login waits after wrong passwords: `failed` and `check` in `login_backoff`
- which documents a grant hides: `permissions.row_filter_of` for reads, `guarded` for writes
- what the audit log records: `has` in `audit`
"""
