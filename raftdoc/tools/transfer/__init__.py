"""Moves data between local files and a database: `raftdoc import`, `export` and `files`.

    files                  reads and writes the file formats
    import_command         runs one import from start to end, and advises the user
    import_sending         sends the batches, and never creates a document twice
    import_runs            recognises an interrupted import
    import_ids             detects documents that already exist under ids of another type
    import_upload          parses a file that was uploaded to a node, in a child process of that node
    export_file            exports to one file
    export_changes         exports the changes since an earlier export
    export_folder          exports to a folder of Parquet files, with several processes
    export_selection       exports the matching documents of all collections, and files, from one snapshot
    stored_files           uploads, downloads and deletes the files that a database stores

Where to find the logic for:

- whether an import resumes or starts again: `find_stale_markers` and `find_open_run` in `import_runs`
- whether an error rejects one document or stops the import: `_send` in `import_sending`
- whether an imported id only looks like an existing one: `import_ids.IdCheck`
"""
