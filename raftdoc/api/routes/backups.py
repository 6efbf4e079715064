"""The routes for backup schedules, by which the cluster writes its own backups."""

from __future__ import annotations

from typing import Any, Final

import orjson

from raftdoc.api.operation import (
    ADMIN,
    DATABASE_PATH,
    DELETE,
    GET,
    MONITOR,
    PUT,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_body_fields
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.names import validate_database_name
from raftdoc.api.protocol.responses import format_catalog_replay_headers, json_response
from raftdoc.api.routes.dependencies import RouteDependencies
from raftdoc.api.routes.openapi_schemas import STRING_SCHEMA, Schema, array_of, object_of, optional_object_of, ref
from raftdoc.database.backups.options import DAY_MS, SECOND_MS, ScheduleSettings, check_destination
from raftdoc.errors import InvalidRequest, format_for_message
from raftdoc.primitives.durations import format_duration, parse_duration
from raftdoc.statemachine.catalog.backup_schedules import BackupSchedule

DURATION_LIMITS_MS: Final = {
    "every": (SECOND_MS, DAY_MS),
    "base": (3600 * SECOND_MS, 365 * DAY_MS),
    "keep": (3600 * SECOND_MS, 3650 * DAY_MS),
    "verify": (60 * SECOND_MS, 365 * DAY_MS),
    "drill": (60 * SECOND_MS, 365 * DAY_MS),
}
"""The minimum and maximum of each period, in milliseconds."""
STATUS_FIELDS: Final = ("node", "until_ms", "verified_until_ms", "drilled_ms", "fault")


BACKUP_PATH: Final = DATABASE_PATH + "/backup"
_TIME_MS_SCHEMA: Final[Schema] = {"type": ["integer", "null"], "minimum": 0}
_SETTING_SCHEMAS: Final[dict[str, Any]] = {
    "to": STRING_SCHEMA
    | {"description": "The URL of an object store, such as `s3://bucket/backups`, or a folder in `backup_folder`."},
    "every": STRING_SCHEMA | {"description": "How soon a change is in a backup: `10s` by default."},
    "base": STRING_SCHEMA | {"description": "How often all documents are written again: `7d` by default."},
    "keep": STRING_SCHEMA
    | {
        "description": "How far back one can go: by default as before, or `30d` for a new schedule. "
        "Backups that were at the destination before the schedule stay until it is named."
    },
    "verify": STRING_SCHEMA
    | {"description": "How often the newest base and what follows it are checked: `1d` by default."},
    "drill": {
        "type": ["string", "null"],
        "description": "How often the newest backup is restored to a database that is then deleted; null: never.",
    },
}

SCHEMAS: Final[dict[str, Schema]] = {
    "BackupSettings": optional_object_of(_SETTING_SCHEMAS, required=("to",)),
    "Backup": object_of(
        {
            "database": STRING_SCHEMA,
            **_SETTING_SCHEMAS,
            "node": {"type": ["string", "null"], "description": "The node that writes the backups."},
            "until_ms": _TIME_MS_SCHEMA
            | {"description": "The backups have all changes up to then; null: no backup yet."},
            "verified_until_ms": _TIME_MS_SCHEMA | {"description": "The same, of what was read and compared."},
            "drilled_ms": _TIME_MS_SCHEMA | {"description": "When a restore was tried last."},
            "fault": {"type": ["string", "null"], "description": "Why the last backup failed; null: it did not."},
        }
    ),
    "Backups": object_of({"backups": array_of(ref("Backup"))}),
}


class BackupRoutes:
    def __init__(self, dependencies: RouteDependencies) -> None:
        self._schedules = dependencies.database.backups
        self._folder = dependencies.settings.backup_folder

    @GET(
        path="/v1/backups",
        summary="List the scheduled backups, by database, and how far they have come.",
        needs=MONITOR,
        responses=(ResponseSpec(200, "The whole list.", "Backups"),),
    )
    async def list_backups(self, call: Call) -> Response:
        return json_response(
            {"backups": [_describe_schedule(each) for each in await self._schedules.list(call.request)]}
        )

    @GET(
        path=BACKUP_PATH,
        summary="Show the scheduled backups of a database.",
        needs=MONITOR,
        responses=(ResponseSpec(200, "The schedule, and how far the backups have come.", "Backup"),),
    )
    async def get_backup(self, call: Call) -> Response:
        return json_response(
            _describe_schedule(await self._schedules.get(call.request, validate_database_name(call.parameters[0])))
        )

    @PUT(
        path=BACKUP_PATH,
        summary="Have the cluster back a database up by itself.",
        needs=ADMIN,
        body=BodyKind.OPTIONS,
        request="BackupSettings",
        responses=(
            ResponseSpec(201, "The backups begin.", "Backup"),
            ResponseSpec(200, "There was a schedule, and it was changed.", "Backup"),
        ),
    )
    async def put_backup(self, call: Call) -> Response:
        """Set a backup schedule. Example body: `{"to": "s3://bucket/backups", "base": "7d", "keep": "30d"}`."""
        name, body = validate_database_name(call.parameters[0]), parse_body_fields(call)
        destination = body.pop("to", None)
        if not isinstance(destination, str):
            raise InvalidRequest(
                f"to must say where the backups go (a string), not {format_for_message(destination)}", pointer="/to"
            )
        check_destination(destination, self._folder)
        if body.get("drill", "") is None:
            del body["drill"]
        given = {
            f"{member}_ms": parse_duration(
                value, f"/{member}", least_ms=DURATION_LIMITS_MS[member][0], most_ms=DURATION_LIMITS_MS[member][1]
            )
            for member, value in body.items()
        }
        settings = ScheduleSettings(spares_earlier="keep_ms" not in given)._asdict() | given
        created, schedule = await self._schedules.set(call.request, name, destination, settings)
        return json_response(_describe_schedule(schedule), 201 if created else 200, format_catalog_replay_headers(call))

    @DELETE(
        path=BACKUP_PATH,
        summary="End the scheduled backups of a database. Their files stay.",
        needs=ADMIN,
        responses=(ResponseSpec(204, "No more backups are written."),),
    )
    async def delete_backup(self, call: Call) -> Response:
        await self._schedules.drop(call.request, validate_database_name(call.parameters[0]))
        return Response(204, format_catalog_replay_headers(call), b"")


def _describe_schedule(schedule: BackupSchedule) -> dict[str, Any]:
    settings, status = orjson.loads(schedule.settings_json), orjson.loads(schedule.status_json)
    periods = {name: format_duration(ms) if (ms := settings[f"{name}_ms"]) else None for name in DURATION_LIMITS_MS}
    return {
        "database": schedule.database,
        "to": schedule.place,
        **periods,
        **{name: status.get(name) for name in STATUS_FIELDS},
    }
