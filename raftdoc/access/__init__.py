"""Who may do what, decided without I/O: passwords, tokens, grants and what follows from them.

    passwords   SCRAM-SHA-256 keys of a password, and whether one fits them
    tokens      secrets for programs, and short-lived ones that are signed instead of stored
    grants      (databases, collections, verbs) with an optional filter, as users write them
    roles       grants with a name: those that come with the product, and the cluster's own
    rights      all that one caller may do, computed once per change of access
    staging     the collections that have the grants of another one
    scram       the server's side of a login by SCRAM-SHA-256
    caller      who sends a request

The records are in the catalog (`statemachine.catalog.access_records`). `auth` compares a request with them.
"""
