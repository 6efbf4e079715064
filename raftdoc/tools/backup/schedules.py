"""Sets and shows the schedules by which a cluster writes its own backups."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any, Final

from raftdoc.client.blocking import Client
from raftdoc.client.errors import RaftdocError
from raftdoc.tools.backup.manifest import format_time
from raftdoc.tools.console import EXIT_FAILURE, CommandFailed, format_table, print_error, show

POLL_INTERVAL_S: Final = 0.2
POLLS_MAX: Final = 50
"""Enough polls for a node to try the destination, which takes seconds. A full backup may take hours."""


def set_schedule(client: Client, database: str, destination: str, periods: dict[str, str]) -> int:
    """Set a schedule, report whether its backups work, and return the exit code."""
    begun = client.schedule_backup(database, destination, **periods)
    return _report_start(_wait_for_first_status(client, begun), destination)


def show_schedules(client: Client, database: str | None) -> int:
    """Print the schedule of a database, or those of all databases, and return the exit code."""
    found = [each for each in client.backups() if database in (None, each["database"])]
    if not found and database is not None and database not in client.list_database_names():
        raise CommandFailed(f"there is no database {database!r} that you may see")
    if not found and database is None:
        print_error("no database that you may see has a schedule")
    show(format_table(("database", "to", "keep", "up to", "verified up to", "node"), [_row(each) for each in found]))
    faults = [f"{each['database']}: {each['fault']}" for each in found if each["fault"]]
    print_error(*faults)
    return EXIT_FAILURE if faults else 0


def _wait_for_first_status(client: Client, begun: dict[str, Any]) -> dict[str, Any]:
    """Poll a new schedule until its backups succeed or fail, for a few seconds at most, and return it.

    Only the nodes can test the destination.
    """
    backup = begun
    # The schedule has been set, even if these status requests fail.
    with suppress(RaftdocError):
        for _ in range(POLLS_MAX):
            works = backup["until_ms"] and not backup["fault"]
            # Ignore an error from before the schedule was set, because its cause may be gone by now.
            if works or backup["fault"] not in (None, begun["fault"]):
                break
            time.sleep(POLL_INTERVAL_S)
            backup = next((each for each in client.backups() if each["database"] == begun["database"]), backup)
    return backup


def _report_start(backup: dict[str, Any], destination: str) -> int:
    database = backup["database"]
    if backup["fault"]:
        raise CommandFailed(
            f"{database}: the schedule is set, but its backups fail: {backup['fault']}",
            "the cluster tries again by itself: `raftdoc backup schedule` shows when they work",
        )
    show(f"{database}: the cluster writes backups to {destination}")
    if not backup["until_ms"]:
        show("the first one is not complete yet: `raftdoc backup schedule` shows how far they have come")
    return 0


def _row(backup: dict[str, Any]) -> tuple[object, ...]:
    moments = [format_time(ms) if (ms := backup[name]) else "-" for name in ("until_ms", "verified_until_ms")]
    return backup["database"], backup["to"], backup["keep"], *moments, backup["node"] or "-"
