"""The operations about scheduled backups, as data: a part of the table in `operations`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.operations.operation import ADMIN, DATABASE, MONITOR, Access, Body, Operation, ResponseSpec

BACKUP: Final = DATABASE + "/backup"

BACKUP_OPERATIONS: Final[tuple[Operation, ...]] = (
    Operation(
        id="list_backups",
        method="GET",
        path="/v1/backups",
        summary="List the scheduled backups, by database, and how far they have come.",
        access=Access.READ,
        needs=MONITOR,
        answers=(ResponseSpec(200, "The whole list.", "Backups"),),
    ),
    Operation(
        id="get_backup",
        method="GET",
        path=BACKUP,
        summary="Show the scheduled backups of a database.",
        access=Access.READ,
        needs=MONITOR,
        answers=(ResponseSpec(200, "The schedule, and how far the backups have come.", "Backup"),),
    ),
    Operation(
        id="put_backup",
        method="PUT",
        path=BACKUP,
        summary="Have the cluster back a database up by itself.",
        access=Access.MEMBERSHIP,
        needs=ADMIN,
        body=Body.OPTIONS,
        request="BackupSettings",
        answers=(
            ResponseSpec(201, "The backups begin.", "Backup"),
            ResponseSpec(200, "There was a schedule, and it was changed.", "Backup"),
        ),
        level=2,
        errors=(409,),
    ),
    Operation(
        id="delete_backup",
        method="DELETE",
        path=BACKUP,
        summary="End the scheduled backups of a database. Their files stay.",
        access=Access.MEMBERSHIP,
        needs=ADMIN,
        answers=(ResponseSpec(204, "No more backups are written."),),
        level=2,
    ),
)
