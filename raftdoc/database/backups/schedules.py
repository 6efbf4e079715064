"""Schedules of backups: changed through the catalog, which also says how far the backups have come."""

from __future__ import annotations

from typing import Any

from raftdoc.errors import NotFound
from raftdoc.ids import CATALOG_GROUP
from raftdoc.routing.directory import Directory
from raftdoc.routing.outcomes import applied, result_of
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.backup_schedules import BackupSchedule


class BackupSchedules:
    def __init__(self, directory: Directory, router: Router) -> None:
        self._directory = directory
        self._router = router

    async def list(self, request: Request) -> list[BackupSchedule]:
        """Return the schedules that the caller may know of, by the names of their databases."""
        await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        found = sorted(self._directory.catalog.backups.values())
        caller = request.caller
        return found if caller is None else [each for each in found if caller.rights.sees(each.database)]

    async def get(self, request: Request, database: str) -> BackupSchedule:
        """Return the schedule of a database.

        Raises:
            NotFound: it has none, or there is no such database.
        """
        await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        if self._directory.database(database) is None:
            raise NotFound("database", database)
        found = self._directory.catalog.backups.get(database)
        if found is None:
            raise NotFound("backup", database)
        return found

    async def set(
        self, request: Request, database: str, destination: str, settings: dict[str, Any]
    ) -> tuple[bool, BackupSchedule]:
        """Have a database backed up; return whether it had no schedule before, and the schedule."""
        # If its outcome is unknown, the command is sent again. Without the key, it would undo a change in between.
        command = commands.set_backup(database, destination, settings, idempotency=self._router.own_key(CATALOG_GROUP))
        created = await self._write(request, database, command, is_repeatable=True)
        with applied():
            return created, await self.get(request, database)

    async def drop(self, request: Request, database: str) -> None:
        """End the backups of a database. Its files stay."""
        # A second time, the answer would be that there was none.
        await self._write(request, database, commands.set_backup(database, None), is_repeatable=False)

    async def note(self, schedule: BackupSchedule, status: dict[str, Any], deadline_ns: int) -> None:
        """Record in the catalog how far the backups of a schedule have come.

        Raises:
            NotFound: there is another schedule now, or none.
        """
        command = commands.note_backup(schedule.database, schedule.since_ms, status)
        outcome = await self._router.write(CATALOG_GROUP, command, deadline_ns, has_key=True)
        result_of(outcome, {"backup": schedule.database})

    async def _write(self, request: Request, database: str, command: bytes, *, is_repeatable: bool) -> bool:
        outcome = await self._router.write(
            CATALOG_GROUP, command, request.deadline_ns, has_key=is_repeatable, request=request
        )
        return result_of(outcome, {"database": database, "backup": database}).created
