"""Who gets in, and who lets them in.

gate       a credential -> a caller with rights, or a refusal
slowdown   failed logins wait longer each time
accounts   users, roles and tokens: changed through the catalog, and answered when every node knows of it
permits    what a caller may see and change of the documents
audit      who did what, in a file of this node
"""
