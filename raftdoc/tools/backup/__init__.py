"""Backups as files: what a database had at a moment, and what changed since. No cluster is needed to read them.

    target      where the files lie: a folder; whatever stores files by name will do
    destinations  opens a target: a folder, or an object store (`stores`), perhaps encrypted (`encryption`)
    manifest    what a backup says of itself     writer    writes one
    field_types checks the members of a manifest against their annotations
    chains      which backups join without a gap
    archive     the files of one database in a target, and which moments they can bring back
    compaction  short backups become one, old ones go
    records     what a file says: changes as a feed tells them, one a line
    contents    the documents that records come to, with the digests that the cluster had
    latest      the same, read backwards: each document once, for a restore
    verify      reads everything, and compares
    renames     the names of collections before and after a rename
    access      the users, roles, tokens and schedules of a cluster
    continuous  follows a database, and verifies and prunes its backups; `report` tells how that goes

`tools.backup.take` reads a feed of the cluster and writes these files, and `tools.backup.restore` goes the way back,
into a `new_database`.

    TARGET/shop/20261219T224000123Z-0f3a9c-base/     000001.ndjson.zst ... manifest.json
    TARGET/shop/20261219T230000456Z-77b01e-more/     what changed since

A backup of a database with parts ends at a cut: a position in each part, all of one moment. It has the records up to
there, behind those of the backup before it.

A manifest is written last: without one there is no backup. It names each file with its checksum, says where in the
history of the database the backup begins and ends, and has the state digests of all collections at its end.
"""
