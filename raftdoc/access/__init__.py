"""Authorization without I/O: passwords, tokens, grants, and the rights that follow from them.

    passwords   derives the SCRAM-SHA-256 keys of a password, and verifies a password against them
    tokens      bearer tokens for programs, and short-lived tokens that are signed instead of stored
    issuers     the identity providers whose tokens are accepted, and the names of their users
    web_tokens  the checks of a JWT, except for its signature
    claims      the claims of a JWT as variables of row filters
    lookups     conditions of row filters whose values come from another collection
    grants      (databases, collections, verbs) with an optional row filter, as users write them
    roles       named sets of grants, both built-in and user-defined
    rights      everything that one caller may do, computed once per access change
    staging     staging collections, which inherit the grants of their target collection
    buckets     the collections of GridFS, whose chunks inherit the rights of their file
    scram       the server side of a SCRAM-SHA-256 login
    caller      the authenticated sender of a request
    quotas      the limits of a database or a user, as an administrator writes them

The records are stored in the catalog (`statemachine.catalog.access_records`). `auth` checks requests against them.

Where to find the logic for:

- which rights and roles exist: `grants.Verb`, `roles.BUILT_IN_ROLES`
- which passwords count as equal: `passwords.normalize_password`
"""
