"""`raftdoc shell`: a prompt for a cluster, and a way to run single commands from scripts."""

from __future__ import annotations

import argparse
import io
import sys
from collections.abc import Iterable

from raftdoc.cli.commands import Subparsers, add_command
from raftdoc.cli.connection import add_connection_options, create_client, get_admin_client
from raftdoc.platform.current import system
from raftdoc.tools.console import EXIT_READER_GONE, CannotRun, discard_output, require_input

DESCRIPTION = """\
A prompt with history (~/.raftdoc_history) that completes the names of commands, databases and collections. `help`
lists the commands. Documents, filters and pipelines are JSON, also in the relaxed form of mongosh. A filter can be a
condition such as `state = paid`. A command can go over several lines until its brackets are closed. Pasted commands run
one after the other, until one fails.

  raftdoc shell shop                                        start in the database shop
  raftdoc shell shop -c 'find orders {"qty": {"$gt": 2}}'   run a command and exit
  echo 'count orders' | raftdoc shell shop                  run the lines of the standard input

Exit code 0: every command succeeded. 1: a command failed; with -c and from a pipe, the commands after it are not run.
141: the reader of a pipe has closed it before the end.
"""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "shell", run, summary="open a prompt for a cluster", description=DESCRIPTION)
    add_connection_options(parser)
    parser.add_argument("database", nargs="?", help="database to use at the start")
    parser.add_argument(
        "-c",
        "--command",
        dest="lines",
        action="append",
        metavar="LINE",
        help="run this command and exit; can be repeated",
    )


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.shell.runner import commands_in, run_all
    from raftdoc.tools.shell.session import ShellSession

    with create_client(arguments) as client:
        session = ShellSession(client, arguments.database, control=lambda: get_admin_client(arguments))
        if not arguments.lines and sys.stdin.isatty():
            from raftdoc.tools.shell.prompt import run_interactive

            return run_interactive(session)
        try:
            return run_all(session, commands_in(*arguments.lines) if arguments.lines else _read_stdin_lines())
        except UnicodeDecodeError as error:
            raise CannotRun(f"the commands are not valid UTF-8: {error.reason}") from None
        except OSError as error:
            if not system.is_broken_pipe(error):
                raise
            # The remaining commands are not run.
            discard_output()
            return EXIT_READER_GONE


def _read_stdin_lines() -> Iterable[str]:
    """Return the lines of the standard input, without the byte order mark that editors on Windows write."""
    require_input()
    if isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(encoding="utf-8-sig")
    return sys.stdin
