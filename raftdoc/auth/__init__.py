"""Authentication, accounts and the audit log, on a running node. The pure rules are in `access`.

    authenticator   turns a credential into a caller with rights, or rejects it
    token_verifier  turns the JWT of an issuer into a caller, and caches it
    signatures      public keys and the signatures of JWTs: the adapter for PyJWT
    issuer_keys     fetches the keys of issuers, and stores them in the catalog
    login_backoff   increases the delay after each failed login
    accounts        changes users, roles, tokens and issuers, and responds once every node has the change
    permissions     row filters: which documents a caller may see and change
    audit           records each user's actions in a file on this node

Where to find the logic for:

- which user sent a request: `authenticator.Authenticator.authenticate`; for the cluster secret,
  `_identify_signed_token`
- why a JWT is rejected: `access.web_tokens.parse_web_token`, then `token_verifier.TokenVerifier`
- how long a session lasts: `authenticator.Authenticator.open_session`
- which nodes are `pending` after an access change: `accounts.Accounts._commit_change`
- when a node is too stale to authenticate anyone: `authenticator.Authenticator.is_access_state_fresh`
- how long a login is delayed after wrong passwords: `record_failure` and `check` in `login_backoff`
- which documents a grant hides: `permissions.row_filter_of` for reads, `add_write_guards` for writes
- what the audit log records: `should_audit` in `audit`
"""
