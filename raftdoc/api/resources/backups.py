"""Backups that the cluster writes by itself."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import orjson

from raftdoc.api.protocol.answers import json_response
from raftdoc.api.protocol.exchange import Call, Handler, Response
from raftdoc.api.resources.cluster import members_of
from raftdoc.api.resources.documents import checked_name
from raftdoc.database.backups.options import DAY_MS, SECOND_MS, Schedule, check_place
from raftdoc.database.database import Database
from raftdoc.errors import InvalidRequest, shown
from raftdoc.periods import parse_period, shown_period
from raftdoc.statemachine.backup_schedules import BackupSchedule

PERIODS: Final = {
    "every": (SECOND_MS, DAY_MS),
    "base": (3600 * SECOND_MS, 365 * DAY_MS),
    "keep": (3600 * SECOND_MS, 3650 * DAY_MS),
    "verify": (60 * SECOND_MS, 365 * DAY_MS),
    "drill": (60 * SECOND_MS, 365 * DAY_MS),
}
"""The least and the most of each, in milliseconds."""
TOLD: Final = ("node", "until_ms", "verified_until_ms", "drilled_ms", "fault")


class Backups:
    def __init__(self, database: Database, folder: Path | None) -> None:
        """`folder`: where nodes may write backups, beside object stores."""
        self._schedules = database.backups
        self._folder = folder

    def handlers(self) -> dict[str, Handler]:
        return {
            "list_backups": self.list,
            "get_backup": self.get,
            "put_backup": self.put,
            "delete_backup": self.delete,
        }

    async def list(self, call: Call) -> Response:
        return json_response({"backups": [_shown(each) for each in await self._schedules.list(call.request)]})

    async def get(self, call: Call) -> Response:
        return json_response(_shown(await self._schedules.get(call.request, checked_name(call.parameters[0]))))

    async def put(self, call: Call) -> Response:
        """`{"to": "s3://bucket/backups", "base": "7d", "keep": "30d"}`."""
        name, body = checked_name(call.parameters[0]), members_of(call, ("to", *PERIODS))
        place = body.pop("to", None)
        if not isinstance(place, str):
            raise InvalidRequest(f"to must say where the backups go (a string), not {shown(place)}", pointer="/to")
        check_place(place, self._folder)
        if body.get("drill", "") is None:
            del body["drill"]
        given = {
            f"{member}_ms": parse_period(value, f"/{member}", least_ms=PERIODS[member][0], most_ms=PERIODS[member][1])
            for member, value in body.items()
        }
        settings = Schedule(spares_earlier="keep_ms" not in given)._asdict() | given
        created, schedule = await self._schedules.set(call.request, name, place, settings)
        return json_response(_shown(schedule), 201 if created else 200)

    async def delete(self, call: Call) -> Response:
        await self._schedules.drop(call.request, checked_name(call.parameters[0]))
        return Response(204, "", b"")


def _shown(schedule: BackupSchedule) -> dict[str, Any]:
    settings, status = orjson.loads(schedule.settings_json), orjson.loads(schedule.status_json)
    periods = {name: shown_period(ms) if (ms := settings[f"{name}_ms"]) else None for name in PERIODS}
    return {
        "database": schedule.database,
        "to": schedule.place,
        **periods,
        **{name: status.get(name) for name in TOLD},
    }
