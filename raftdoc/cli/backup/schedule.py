"""`raftdoc backup schedule`: backups that the cluster writes by itself."""

from __future__ import annotations

import argparse
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from raftdoc.cli.commands import EXIT_BAD_NEWS, complain, not_empty, table
from raftdoc.cli.connection import client_of

if TYPE_CHECKING:
    from raftdoc.client.blocking import Client

LOOK_S: Final = 0.2
LOOKS_MAX: Final = 50
"""A node tries a place within seconds. All documents may take hours."""
PERIODS = {
    "every": "how much may be lost (default: 10s)",
    "base": "write all documents so often (default: 7d)",
    "keep": "how far back one wants to go; older backups are deleted (default: as before, else 30d for its own)",
    "verify": "read and compare everything so often (default: 1d)",
    "drill": "try to restore so often (default: never)",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("database", nargs="?", help="default: show all schedules")
    parser.add_argument("place", nargs="?", type=not_empty, help="s3://BUCKET/PREFIX, or a folder that all nodes have")
    parser.add_argument("--off", action="store_true", help="end the backups; their files stay")
    for name, text in PERIODS.items():
        parser.add_argument(f"--{name}", metavar="TIME", help=text)


def schedule(arguments: argparse.Namespace) -> int:
    """Set, end or show schedules."""
    periods = {name: period for name in PERIODS if (period := getattr(arguments, name)) is not None}
    if (arguments.off or periods) and (arguments.off == bool(arguments.place) or not arguments.database):
        arguments.command_parser.error("name the database, and either a place or --off")
    if arguments.off and periods:
        arguments.command_parser.error(
            f"--off ends all backups of the database, so it cannot have --{next(iter(periods))}. "
            "To change a time or to end the drills, set the schedule again with its place"
        )
    with client_of(arguments) as client:
        if arguments.off:
            is_ended = client.end_backup(arguments.database)
            print(f"{arguments.database}: no more backups" if is_ended else f"{arguments.database} had no schedule")
            return 0
        if arguments.place:
            begun = client.schedule_backup(arguments.database, arguments.place, **periods)
            return _tell_start(_first_news(client, begun), arguments.place)
        found = [each for each in client.backups() if arguments.database in (None, each["database"])]
        if not found and arguments.database is not None and arguments.database not in client.list_database_names():
            complain(f"there is no database {arguments.database!r} that you may see")
            return EXIT_BAD_NEWS
    if not found and arguments.database is None:
        complain("no database that you may see has a schedule")
    print(table(("database", "to", "keep", "up to", "verified up to", "node"), [_row(each) for each in found]))
    faults = [f"{each['database']}: {each['fault']}" for each in found if each["fault"]]
    complain(*faults)
    return EXIT_BAD_NEWS if faults else 0


def _first_news(client: Client, begun: dict[str, Any]) -> dict[str, Any]:
    """Return a schedule when its backups work or fail, or after some seconds. Only the nodes can try the place."""
    from raftdoc.client.errors import RaftdocError

    backup = begun
    # The schedule is set, also if the cluster does not say more.
    with suppress(RaftdocError):
        for _ in range(LOOKS_MAX):
            works = backup["until_ms"] and not backup["fault"]
            # The cause of a fault from before may be gone by now.
            if works or backup["fault"] not in (None, begun["fault"]):
                break
            time.sleep(LOOK_S)
            backup = next((each for each in client.backups() if each["database"] == begun["database"]), backup)
    return backup


def _tell_start(backup: dict[str, Any], place: str) -> int:
    database = backup["database"]
    if backup["fault"]:
        complain(
            f"{database}: the schedule is set, but its backups fail: {backup['fault']}",
            "the cluster tries again by itself: `raftdoc backup schedule` shows when they work",
        )
        return EXIT_BAD_NEWS
    print(f"{database}: the cluster writes backups to {place}")
    if not backup["until_ms"]:
        print("the first one is not complete yet: `raftdoc backup schedule` shows how far they have come")
    return 0


def _row(backup: dict[str, Any]) -> tuple[object, ...]:
    from raftdoc.tools.backup.manifest import shown_time

    moments = [shown_time(ms) if (ms := backup[name]) else "-" for name in ("until_ms", "verified_until_ms")]
    return backup["database"], backup["to"], backup["keep"], *moments, backup["node"] or "-"
