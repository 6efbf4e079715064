"""Migrations: the numbered files of a folder, whose functions `up(db)` run once for each database.

`up` gets an ordinary database handle. Each request of that handle is a numbered *step*, whose result is recorded in the
database. A write commits in one transaction with its record. After a crash `up` runs again from its first line, and
the recorded steps only return their results. So the function takes the same path, and no write is applied twice.
Idempotency keys could not promise that, because they expire.

    files    finds and loads the files, matches them with their records, and decides which of them are due
    runner   `migrate`, `migrate_async`, `list_migrations` and `mark_migration`
    lease    chooses one of several runners, and fences the others
    journal  the recorded steps of one migration
    steps    the handle that `up` gets: turns its requests into steps
    writes   performs a write request within a transaction
    undo_data  what the record of a migration stores for its undo
"""
