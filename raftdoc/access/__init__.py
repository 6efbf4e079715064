"""Authorization without I/O: passwords, tokens, grants, and the rights that follow from them.

    passwords   the SCRAM-SHA-256 keys of a password, and whether a password fits them
    tokens      secrets for programs, and short-lived ones that are signed instead of stored
    grants      (databases, collections, verbs) with an optional row filter, as users write them
    roles       named sets of grants: the built-in ones, and the cluster's own
    rights      all that one caller may do, computed once per change of access
    staging     the collections that have the grants of another one
    scram       the server's side of a login by SCRAM-SHA-256
    caller      the authenticated sender of a request

The records are in the catalog (`statemachine.catalog.access_records`). `auth` compares a request with them.

Where it is decided:

- which rights and roles there are: `grants.Verb`, `roles.BUILT_IN`
- which passwords count as equal: `passwords.prepare`
"""
