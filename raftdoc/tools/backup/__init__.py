"""Full and incremental backups of a database. Reading a backup does not need a cluster.

Storage and file formats:
    target          where the files are: a folder, or anything else that stores files by name
    stores          object stores as targets
    encryption      an encrypted target
    destinations    opens the target that a path or a URL names
    manifest        the description of one backup
    layouts         positions in a database whose shards are split while it is backed up
    records         the content of a file: change feed records, one per line
    writer          writes the files of one backup
    chains          finds the sequences of backups that follow each other without a gap
    archive         the backups of one database in a target, and the times that they can restore
    contents        replays records, and compares the resulting digests with the cluster's
    latest          reads records backwards, so that a restore sends each document once
    renames         the names of collections before and after a rename
    definitions     the options and indexes of the collections at a restore point
    expiry          the TTL rules of a collection
    compaction      merges small backups, and prunes old ones
    access          copies of a cluster's users, roles, tokens and schedules

Reading from and writing to a cluster:
    take            reads the change feed of a database, and writes a backup
    continuous      backs a database up continuously, and verifies and prunes its backups
    new_database    a staging database, which gets its final name when it is complete
    restore         fills a staging database from a backup
    copy_database   fills one from the feed of another database: `take` and `restore` without the files
    restore_collections
                    restores chosen collections into a live database
    restore_selection
                    restores the documents that match a filter, and files, into a live database
    migrations      stops a restore into a live database that has run other migrations than the backup
    restore_users   restores users, roles, tokens and schedules

The subcommands of `raftdoc backup`:
    manual          create, restore
    maintenance     list, show, verify, prune
    schedules       schedule
    foreground      keep
    worker          attend: the process that a node starts for a schedule

    TARGET/shop/20261219T224000123Z-0f3a9c-base/     000001.ndjson.zst ... manifest.json
    TARGET/shop/20261219T230000456Z-77b01e-more/     the changes since

A backup of a sharded database ends at a consistent snapshot, which is one position in each shard. It contains the
records between the end of the previous backup and that snapshot.

The manifest is written last, and a backup without a manifest does not count. The manifest lists each file with its
checksum, records where in the database's history the backup begins and ends, and has the state digest of each
collection at the end of the backup.

Where to find the logic for:

- when a schedule writes a backup, and which old ones it deletes: `continuous`; `compaction.prune`
- which node a backup reads: `take.follower_of`
- the end time of a backup, and the time that its schedule reports: `_read` and `take_if_changed` in `take`
- whether a verification or a restore matches the cluster's digests: `contents.describe_digest_mismatch`
- whether the response of an object store is trusted: `files`, `write` and `delete` in `stores`
- which point in time is restored, and which backups are the newest: `find_restore_point` in `archive`;
  `chains.newest_chain`
- where an interrupted restore resumes, and when the database gets its name: `restore.restore`; `left` and `publish`
  in `new_database`
- whether a copy resumes or starts again: `copy_database._make_initial_copy`
- which copy of the users is restored, and what is left unchanged: `read_access_at` in `access`;
  `restore_users.restore_users`
"""
