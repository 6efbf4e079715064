"""`raftdoc undo`: reverts selected changes of a database with history."""

from __future__ import annotations

import argparse
import sys
from contextlib import closing
from typing import TYPE_CHECKING, Final

from raftdoc.cli.commands import (
    Subparsers,
    add_command,
    parse_database_argument,
    parse_filter_argument,
    parse_timestamp_ms,
)
from raftdoc.cli.connection import add_connection_options, create_client
from raftdoc.errors import InvalidQuery
from raftdoc.tools.console import CannotRun, CommandFailed, format_count, format_table, json_line
from raftdoc.tools.progress import Progress, clear_line

if TYPE_CHECKING:
    from raftdoc.tools.undo.runner import UndoReport

DESCRIPTION = """\
Reverts the changes that meet all given conditions: inserted documents go, deleted ones return, and changed fields get
their old values. Other and later writes stay. The database must keep history.

  raftdoc undo shop --label 'spring prices'
  raftdoc undo shop --by ada --since 2026-12-19T22:15Z --filter '{"tenant": "acme"}'

It shows what it would do, and asks first. If there are conflicts, it writes nothing without --wins. After any failure,
the same command continues, and repeats no write.

Exit code 1: there are conflicts, the answer was no, or the cluster refused. 2: the selection cannot be undone.
"""
OPERATIONS: Final = ("insert", "update", "delete")


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "undo", run, summary="revert selected changes", description=DESCRIPTION)
    add_connection_options(parser)
    parser.add_argument("database", type=parse_database_argument, metavar="DATABASE")
    parser.add_argument("--label", metavar="TEXT", help="only changes with this label")
    parser.add_argument("--by", metavar="USER", help="only changes by this user")
    # --since takes no relative time such as 2h. The start would move when an undo is resumed, so the undo would miss
    # the oldest changes, which it reverts last.
    parser.add_argument("--since", metavar="TIME", type=parse_timestamp_ms, help="only changes from this time on")
    parser.add_argument("--until", metavar="TIME", type=parse_timestamp_ms, help="only changes up to this time")
    parser.add_argument("--collection", metavar="NAME", help="only changes in this collection")
    parser.add_argument(
        "--filter", metavar="JSON", type=parse_filter_argument, help="only documents that match before or after"
    )
    add_wins_option(parser)
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--dry-run", action="store_true", help="show what it would do, and write nothing")
    only.add_argument("--yes", action="store_true", help="do not ask")


def add_wins_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--wins", choices=("later", "undo"), help="in a conflict: keep the later write, or overwrite it"
    )


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.client.errors import InvalidUse, UndoConflicts
    from raftdoc.tools.undo.runner import Undo
    from raftdoc.tools.undo.selection import Selection

    selection = Selection(
        arguments.label, arguments.by, arguments.since, arguments.until, arguments.collection, arguments.filter
    )
    with create_client(arguments) as client, Progress("writes examined") as progress:

        def show(done: int, total: int) -> None:
            progress.show(done, done / total)

        try:
            with closing(Undo(client[arguments.database], selection, arguments.wins)) as undo:
                progress.show_status("reading the history")
                print_report(plan := undo.plan(show), "TO UNDO")
                if plan.conflict_count and arguments.wins is None:
                    raise CommandFailed("nothing is written: decide the conflicts with --wins later or --wins undo")
                if plan.counts and not arguments.dry_run:
                    confirm(arguments)
                    progress.begin("writes undone")
                    print_report(done := undo.apply(show), "UNDONE")
                    print(f"to undo this in turn: raftdoc undo {arguments.database} --label '{done.label}'")
        except UndoConflicts as error:
            raise CommandFailed(f"stopped at a new conflict ({error.conflicts[0].reason}): run it again") from None
        except (InvalidUse, InvalidQuery) as error:
            raise CannotRun(error.detail) from None
    return 0


def confirm(arguments: argparse.Namespace) -> None:
    if not arguments.yes and not (sys.stdin and sys.stdin.isatty()):
        raise CommandFailed("nothing is written: there is no terminal to ask, so add --yes")
    if not arguments.yes:
        print("Undo these changes? [y/N] ", end="", flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise CommandFailed("nothing is written")


def print_report(report: UndoReport, title: str) -> None:
    clear_line()
    names = sorted({name for name, _ in report.counts})
    rows = [(name, *[report.counts[name, operation] for operation in OPERATIONS]) for name in names]
    nothing = "nothing can be undone because of conflicts" if report.conflicts else "there is nothing to undo"
    print(format_table((title, "REMOVE INSERTED", "REVERT UPDATED", "RESTORE DELETED"), rows) if rows else nothing)
    if report.kept_count:
        print(f"not undone: {format_count(report.kept_count, 'change')} of transactions that a conflict keeps whole")
    if report.conflict_count:
        print(f"{format_count(report.conflict_count, 'conflict')}:")
    for collection, id, reason in report.conflicts:
        # Escape the reason: it can quote a field name, which could contain terminal control characters.
        print(f"  {collection} {json_line(id)}: {json_line(reason)[1:-1]}")
