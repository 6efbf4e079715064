"""The life cycle of databases: they are created, renamed and dropped through the catalog, group 0."""
