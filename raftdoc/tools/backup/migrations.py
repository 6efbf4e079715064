"""Stops a restore into a live database if the backup and the database have not run the same migrations.

A migration runs once, so documents restored from before it would stay unconverted, and documents restored from after it
would be converted twice. A migration's record does not say which collections it depends on, so every difference counts.
"""

from __future__ import annotations

import orjson

from raftdoc.client.database import AsyncDatabase
from raftdoc.client.migrations.lease import RECORDS_COLLECTION
from raftdoc.client.values import Document
from raftdoc.tools.backup.manifest import ArchiveError
from raftdoc.tools.backup.records import Record
from raftdoc.tools.console import print_error


class MigrationGuard:
    def __init__(self, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._backed_up: list[Document] = []

    def add(self, record: Record, body: bytes) -> None:
        """Collect a backed-up document if it is a migration record, and ignore it otherwise."""
        if record.collection == RECORDS_COLLECTION:
            self._backed_up.append(orjson.loads(body))

    async def find_differences(self, database: AsyncDatabase) -> list[str]:
        """Describe each migration that is unfinished, or that has run in only one of the backup and the database."""
        if not self._is_enabled:
            return []
        live = await database[RECORDS_COLLECTION].with_options(missing_is_empty=True, exact=True).find().to_list()
        backed_up = list(self._backed_up)
        # Match the backup's records with the live ones: first by `seed`, which identifies one run of a migration, and
        # then by `checksum`, which identifies its file even after a rename. Records from other tools have neither
        # field, so fall back to `_id`.
        for field in ("seed", "checksum"):
            for record in [*filter(_is_done, live)]:
                key = record.get(field, record["_id"])
                if same := [each for each in filter(_is_done, backed_up) if each.get(field, each["_id"]) == key]:
                    live.remove(record)
                    backed_up.remove(same[0])
        return [
            f"the migration {record['_id']} "
            + (f"has run in {here}, but not in {there}" if _is_done(record) else f"is unfinished in {here}")
            for records, here, there in ((live, database.name, "the backup"), (backed_up, "the backup", database.name))
            for record in records
        ]

    async def check(self, database: AsyncDatabase, *, is_copy: bool = False) -> None:
        """Raise ArchiveError if the migrations differ. With `is_copy` (restoring under new names), only warn."""
        differences = await self.find_differences(database)
        if is_copy:
            print_error(*differences)
        elif differences:
            raise ArchiveError(
                *differences,
                "Nothing was written, because the documents may not fit the live ones. Restore the whole backup under "
                "another name, migrate both databases to the same file, back the copy up, and restore from that with "
                f"--as {database.name}. If these migrations do not affect the documents, add --ignore-migrations",
            )


def _is_done(record: Document) -> bool:
    return "finished_ms" in record or "started_ms" not in record
