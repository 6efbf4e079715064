"""Who gets in, and who lets them in.

authenticator  a credential -> a caller with rights, or a refusal
login_backoff  failed logins wait longer each time
accounts   users, roles and tokens: changed through the catalog, and answered when every node knows of it
permissions  what a caller may see and change of the documents
audit      who did what, in a file of this node
"""
