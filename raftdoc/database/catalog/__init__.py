"""The life cycle of databases: they are created, renamed and dropped through the catalog, group 0.

    databases   creates, lists and drops databases
    renames     gives a database another name
    janitor     background work: registers this node, and finishes what a lost request has left half done

Where it is decided:

- in which steps a database is dropped: `databases.Catalog.drop`, `finish_drop`
- which node completes the creation of a sharded database: `Catalog.finish_opening`, `janitor.Janitor._finish_databases`
- when the old name of a database is out of use: `renames`
- when the documents of a dropped collection leave the disk: `janitor.Janitor._sweep`
"""
