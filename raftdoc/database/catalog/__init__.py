"""The life cycle of databases: they are created, renamed and dropped through the catalog, group 0.

    databases   creates, lists and drops databases
    policies    changes the placement policy of a database, or the cluster's default
    renames     renames a database
    janitor     background work: registers this node, and finishes operations that were interrupted

Where to find the logic for:

- the steps of dropping a database: `databases.DatabaseCatalog.drop`, `finish_drop`
- which node completes the creation of a sharded database: `DatabaseCatalog.finish_opening`,
  `janitor.Janitor._finish_databases`
- when the old name of a renamed database is no longer served: `renames`
- when the documents of a dropped collection are deleted from disk: `janitor.Janitor._sweep`
"""
