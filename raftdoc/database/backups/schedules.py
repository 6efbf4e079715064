"""Backup schedules. They are stored in the catalog, together with the progress of their backups."""

from __future__ import annotations

from typing import Any

from raftdoc.cluster.services import NodeServices
from raftdoc.errors import NotFound
from raftdoc.ids import CATALOG_GROUP
from raftdoc.routing.outcomes import check_outcome, mark_errors_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.backup_schedules import BackupSchedule


class BackupSchedules:
    def __init__(self, services: NodeServices) -> None:
        self._directory = services.directory
        self._router = services.router

    async def list(self, request: Request) -> list[BackupSchedule]:
        """Return the schedules that the caller is allowed to see, sorted by database name."""
        await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        found = sorted(self._directory.catalog.backups.values())
        caller = request.caller
        return found if caller is None else [each for each in found if caller.rights.can_see(each.database)]

    async def get(self, request: Request, database: str) -> BackupSchedule:
        """Return the schedule of a database.

        Raises:
            NotFound: the database does not exist or has no schedule.
        """
        await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        if self._directory.database_record(database) is None:
            raise NotFound("database", database)
        found = self._directory.catalog.backups.get(database)
        if found is None:
            raise NotFound("backup", database)
        return found

    async def set(
        self, request: Request, database: str, destination: str, settings: dict[str, Any]
    ) -> tuple[bool, BackupSchedule]:
        """Set the backup schedule of a database. Return whether the schedule is new, and the schedule."""
        command = commands.set_backup(database, destination, settings, idempotency=self._router.catalog_key(request))
        created = await self._write_to_catalog(request, database, command)
        with mark_errors_applied():
            return created, await self.get(request, database)

    async def drop(self, request: Request, database: str) -> None:
        """Remove the backup schedule of a database. Existing backup files are kept."""
        command = commands.set_backup(database, None, idempotency=self._router.catalog_key(request))
        await self._write_to_catalog(request, database, command)

    async def record_progress(self, schedule: BackupSchedule, status: dict[str, Any], deadline_ns: int) -> None:
        """Record the progress of a schedule's backups in the catalog.

        Raises:
            NotFound: the schedule has been replaced or removed.
        """
        command = commands.record_backup_status(schedule.database, schedule.since_ms, status)
        outcome = await self._router.write(CATALOG_GROUP, command, deadline_ns, has_key=True)
        check_outcome(outcome, {"backup": schedule.database})

    async def _write_to_catalog(self, request: Request, database: str, command: bytes) -> bool:
        outcome = await self._router.change_catalog(request, command)
        return check_outcome(outcome, {"database": database, "backup": database}).created
