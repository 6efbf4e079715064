"""The schemas of scheduled backups: a part of `schemas`."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.api.openapi.shapes import TEXT, Schema, array_of, object_of, options_of, ref

_TIME_MS: Final[Schema] = {"type": ["integer", "null"], "minimum": 0}
_SETTINGS: Final[dict[str, Any]] = {
    "to": TEXT
    | {"description": "The URL of an object store, such as `s3://bucket/backups`, or a folder in `backup_folder`."},
    "every": TEXT | {"description": "How soon a change is in a backup: `10s` by default."},
    "base": TEXT | {"description": "How often all documents are written again: `7d` by default."},
    "keep": TEXT
    | {
        "description": "How far back one can go: by default as before, or `30d` for a new schedule. "
        "Backups that were in the place before the schedule stay until it is named."
    },
    "verify": TEXT | {"description": "How often the newest base and what follows it are checked: `1d` by default."},
    "drill": {
        "type": ["string", "null"],
        "description": "How often the newest backup is restored to a database that is then deleted; null: never.",
    },
}

BACKUP_SCHEMAS: Final[dict[str, Schema]] = {
    "BackupSettings": options_of(_SETTINGS, required=("to",)),
    "Backup": object_of(
        {
            "database": TEXT,
            **_SETTINGS,
            "node": {"type": ["string", "null"], "description": "The node that writes the backups."},
            "until_ms": _TIME_MS | {"description": "The backups have all changes up to then; null: no backup yet."},
            "verified_until_ms": _TIME_MS | {"description": "The same, of what was read and compared."},
            "drilled_ms": _TIME_MS | {"description": "When a restore was tried last."},
            "fault": {"type": ["string", "null"], "description": "Why the last backup failed; null: it did not."},
        }
    ),
    "Backups": object_of({"backups": array_of(ref("Backup"))}),
}
