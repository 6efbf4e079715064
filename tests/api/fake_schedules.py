"""Schedules of backups in a dictionary."""

from __future__ import annotations

from typing import Any

from raftdoc.document import encode_json
from raftdoc.errors import NotFound
from raftdoc.routing.requests import Request
from raftdoc.statemachine.backup_schedules import BackupSchedule, settings_after


class FakeSchedules:
    def __init__(self) -> None:
        self.written: dict[str, BackupSchedule] = {}

    async def list(self, request: Request) -> list[BackupSchedule]:
        return sorted(self.written.values())

    async def get(self, request: Request, database: str) -> BackupSchedule:
        if database not in self.written:
            raise NotFound("backup", database)
        return self.written[database]

    async def set(
        self, request: Request, database: str, place: str, settings: dict[str, Any]
    ) -> tuple[bool, BackupSchedule]:
        created = database not in self.written
        settings_json = settings_after(self.written.get(database), place, encode_json(settings))
        self.written[database] = BackupSchedule(database, place, settings_json, 0)
        return created, self.written[database]

    async def drop(self, request: Request, database: str) -> None:
        await self.get(request, database)
        del self.written[database]
