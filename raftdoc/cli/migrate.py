"""`raftdoc migrate`: runs the migrations of a folder that a database still lacks."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from raftdoc.cli.commands import Subparsers, add_command, parse_database_argument, parse_path_argument
from raftdoc.cli.connection import add_connection_options, create_client
from raftdoc.cli.undo import add_wins_option, confirm, print_report
from raftdoc.tools.console import CannotRun, CommandFailed, format_table, format_utc_time
from raftdoc.tools.progress import Progress, clear_line

if TYPE_CHECKING:
    from raftdoc.client.blocking import Database

DESCRIPTION = """\
Runs the function up(db) of each file such as 0001_name.py, in the order of the numbers, unless the database has
recorded it as done. Several commands can start at once: one runs the files, and the others wait. If a run stops for
any reason, the next one resumes it, and applies no write twice.

For a week, --undo reverts the last migration with its indexes and schemas, and marks it as not run. It shows what it
would do, and asks first. Other and later writes stay. After any failure, the same command continues.
"""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "migrate", run, summary="run a database's migrations", description=DESCRIPTION)
    add_connection_options(parser)
    parser.add_argument("database", type=parse_database_argument, metavar="DATABASE")
    parser.add_argument("folder", type=parse_path_argument, metavar="FOLDER", help="the folder with the migrations")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--status", action="store_true", help="show the state of each migration, and run none")
    only.add_argument("--dry-run", action="store_true", help="name the migrations that are due, and run none")
    only.add_argument(
        "--mark", metavar="NAME=done|due", type=_parse_mark, help="record a migration as run or as not run"
    )
    parser.add_argument("--undo", action="store_true", help="revert the last migration, or with --dry-run show how")
    add_wins_option(parser)
    parser.add_argument("--yes", action="store_true", help="undo without asking")


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.client.errors import MigrationFailed
    from raftdoc.client.migrations.runner import list_due, list_migrations, mark_migration, migrate

    if (arguments.status or arguments.mark) if arguments.undo else (arguments.wins or arguments.yes):
        raise CannotRun("--wins and --yes need --undo, which excludes --status and --mark")
    _make_project_importable(arguments.folder)
    with create_client(arguments) as client, Progress("") as progress:
        database, folder = client[arguments.database], arguments.folder
        try:
            if arguments.undo:
                _undo(arguments, database, progress)
            elif arguments.status:
                statuses = list_migrations(database, folder)
                rows = [
                    (each.name, each.state, "" if each.finished_ms is None else format_utc_time(each.finished_ms))
                    for each in statuses
                ]
                print(
                    format_table(("MIGRATION", "STATE", "FINISHED"), rows),
                    *[each.error for each in statuses if each.error],
                    sep="\n",
                )
            elif arguments.mark:
                name, state = arguments.mark
                mark_migration(database, folder, name, state)
                print(f"{name}: marked as {state}")
            elif arguments.dry_run:
                print("\n".join(list_due(database, folder)) or "no migration is due")
            elif not migrate(database, folder, report=lambda text: _report(progress, text)):
                _report(progress, "no migration is due")
        except MigrationFailed as error:
            clear_line()
            raise CommandFailed(error.detail) from None
    return 0


def _undo(arguments: argparse.Namespace, database: Database, progress: Progress) -> None:
    from raftdoc.client.errors import InvalidUse, UndoConflicts
    from raftdoc.tools.undo.migration import undo_migration

    def show(done: int, total: int) -> None:
        progress.show_status(f"{done:,} of {total:,} writes")

    try:
        plan = undo_migration(database, wins=arguments.wins, dry_run=True, show=show)
        clear_line()
        print(f"{plan.name}: its old documents come from the change log")
        if plan.documents.counts or plan.documents.conflicts:
            print_report(plan.documents, "TO UNDO")
        if rows := [each[:3] for each in plan.restorations]:
            print(format_table(("TO REVERT IN", "KIND", "NAME"), rows))
        if plan.documents.conflict_count and arguments.wins is None:
            raise CommandFailed("nothing is written: decide the conflicts with --wins later or --wins undo")
        if not arguments.dry_run:
            confirm(arguments)
            done = undo_migration(database, plan.name, wins=arguments.wins, report=progress.show_status, show=show)
            if done.documents.counts or done.documents.conflicts:
                print_report(done.documents, "UNDONE")
            clear_line()
            print(f"{plan.name}: undone, and due again unless you remove its file")
    except UndoConflicts as error:
        raise CommandFailed(f"stopped at a new conflict ({error.conflicts[0].reason}): run it again") from None
    except InvalidUse as error:
        raise CannotRun(error.detail) from None


def _parse_mark(text: str) -> tuple[str, str]:
    name, _, state = text.rpartition("=")
    if state not in ("done", "due"):
        raise argparse.ArgumentTypeError(f"it must be like 0002_cents=done or 0002_cents=due, not {text!r}")
    return name, state


def _make_project_importable(folder: Path) -> None:
    """Add the current folder to `sys.path`, as `python -m` does, and also the root of the package around `folder`."""
    sys.path.insert(0, "")
    sys.path += [str(each) for each in folder.resolve().parents if not (each / "__init__.py").exists()][:1]


def _report(progress: Progress, text: str) -> None:
    if text.endswith((": done", " is due", " for --undo")):
        clear_line()
        print(text, flush=True)
    else:
        progress.show_status(text)
