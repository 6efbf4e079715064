"""`raftdoc shell`: a prompt for a cluster, and a way to run single commands from scripts."""

from __future__ import annotations

import argparse
import io
import json
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftdoc.cli.commands import (
    EXIT_BAD_NEWS,
    EXIT_READER_GONE,
    CannotRun,
    Subparsers,
    add_command,
    complain,
    give_up_output,
    require_input,
)
from raftdoc.cli.connection import add_connection, client_of, control_of, unavailable
from raftdoc.tools.shell.foreign_commands import hint, misread
from raftdoc.tools.shell.words import BadLine, cut, is_open

if TYPE_CHECKING:
    from prompt_toolkit import PromptSession
    from prompt_toolkit.history import History

    from raftdoc.client.errors import BulkWriteError, RaftdocError
    from raftdoc.tools.shell.session import ShellSession

DESCRIPTION = """\
A prompt with history (~/.raftdoc_history) that completes the names of commands, databases and collections. `help`
lists the commands. Documents, filters and pipelines are JSON; a command can go over several lines until its brackets
are closed. Pasted commands run one after the other, until one fails.

  raftdoc shell shop                                        start in the database shop
  raftdoc shell shop -c 'find orders {"qty": {"$gt": 2}}'   run a command and exit
  echo 'count orders' | raftdoc shell shop                  run the lines of the standard input

Exit code 0: every command succeeded. 1: a command failed; with -c and from a pipe, the commands after it are not run.
141: the reader of a pipe has closed it before the end.
"""
HISTORY: Final = ".raftdoc_history"
PRIVATE: Final = 0o600
FAILURES_SHOWN: Final = 10


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "shell", run, summary="open a prompt for a cluster", description=DESCRIPTION)
    add_connection(parser)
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
    from raftdoc.tools.shell.session import ShellSession

    with client_of(arguments) as client:
        session = ShellSession(client, arguments.database, control=lambda: control_of(arguments))
        if not arguments.lines and sys.stdin.isatty():
            return _converse(session)
        try:
            return _run_all(session, _commands_in(*arguments.lines) if arguments.lines else _sent())
        except UnicodeDecodeError as error:
            raise CannotRun(f"the commands are not valid UTF-8: {error.reason}") from None
        except BrokenPipeError:
            # The commands that follow are not run.
            give_up_output()
            return EXIT_READER_GONE


def _sent() -> Iterable[str]:
    """Return the lines of the standard input, without the byte order mark that editors on Windows write."""
    require_input()
    if isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(encoding="utf-8-sig")
    return sys.stdin


def _run_all(session: ShellSession, lines: Iterable[str]) -> int:
    from raftdoc.tools.shell.session import ENDS

    # The next line of a pipe can come much later, so only a command that is unsafe without it waits.
    for command in _commands(lines, may_go_on=_lacks_checks):
        if command.strip() in ENDS:
            break
        if not _run(session, command):
            return EXIT_BAD_NEWS
    return 0


def _lacks_checks(command: str) -> bool:
    """Return whether a command is a transaction whose checks may still follow."""
    try:
        return command.split(maxsplit=1)[0] == "txn" and not cut(command)[2:]
    except BadLine:
        return False


def _commands_in(*texts: str) -> list[str]:
    """Return the commands of pastes or options. Each text has come as a whole, so any command in it may go on."""
    return [command for text in texts for command in _commands(text.split("\n"), may_go_on=lambda _: True)]


def _commands(lines: Iterable[str], *, may_go_on: Callable[[str], bool]) -> Iterator[str]:
    """Yield the commands in some lines. One that may go on takes the following lines that begin with no command."""
    from raftdoc.tools.shell.session import COMMANDS, ENDS

    pending = ""
    for piece in _pieces(lines):
        words = piece.split(maxsplit=1)
        if not words or words[0].startswith("#"):
            continue
        if pending and (words[0] in COMMANDS or words[0] in ENDS):
            yield pending
            pending = ""
        # Safety: a transaction must not run without the checks on its next line.
        pending = f"{pending}\n{piece}" if pending else piece
        if not may_go_on(pending):
            yield pending
            pending = ""
    if pending:
        yield pending


def _pieces(lines: Iterable[str]) -> Iterator[str]:
    """Yield the lines, joined while a bracket is open. Only the last piece can have an open bracket."""
    pending = ""
    for line in lines:
        pending += line.rstrip("\n")
        if is_open(pending):
            # Within a text it is a fault, and no blank.
            pending += "\n"
        else:
            yield pending
            pending = ""
    if pending:
        yield pending


def _run(session: ShellSession, line: str) -> bool:
    """Run a line and print its result; return whether it succeeded.

    Raises:
        LoginRequired: no other line would succeed either.
    """
    from raftdoc.client.errors import LoginRequired, RaftdocError, Unreachable
    from raftdoc.tools.shell.session import run_line

    try:
        # Before the line is cut: what other shells take is no JSON.
        if answer := hint(line):
            raise BadLine(answer)
        if parts := cut(line):
            print(run_line(session, parts))
            complain(*misread(parts))
    except BadLine as error:
        complain(str(error))
        return False
    except Unreachable as error:
        unavailable(error)
        return False
    except LoginRequired:
        raise
    except RaftdocError as error:
        complain(f"{error.code}: {error.detail}", *_places(error))
        if error.outcome != "not_applied" and error.idempotency_key is not None:
            complain("check the data before you repeat this line: the shell gives it a new key, so it can write twice")
        return False
    return True


def _places(error: RaftdocError) -> list[str]:
    """Return where in the request the faults are, and what each is where the error does not say so itself."""
    from raftdoc.client.errors import BulkWriteError

    if isinstance(error, BulkWriteError) and error.results:
        return _failures(error)
    places = [place for place in (error.problem or {}).get("errors", ()) if "pointer" in place]
    return [
        f"  at {place['pointer']}" + (f": {place['detail']}" if place["detail"] != error.detail else "")
        for place in places
    ]


def _failures(error: BulkWriteError) -> list[str]:
    """Return which of many writes failed, and why."""
    failed = [(result.id, result.error) for result in error.results if result.error is not None]
    lines = [
        f"  {json.dumps(id)}: {fault.get('detail') or fault.get('title')}" for id, fault in failed[:FAILURES_SHOWN]
    ]
    return lines + ([f"  and {len(failed) - len(lines)} more"] if len(failed) > len(lines) else [])


def _converse(session: ShellSession) -> int:
    from raftdoc.tools.shell.session import ENDS

    cluster = session.client.cluster()
    print(f"raftdoc shell, {len(cluster['members'])} nodes; `help` lists the commands, Tab completes, Ctrl-D ends")
    if session.database_name is not None and not _run(session, f"use {session.database_name}"):
        session.database_name = None
    prompt = _prompt(session)
    while True:
        try:
            text = prompt.prompt(f"{session.database_name or ''}> ")
            # A terminal hands over pasted lines as one text (bracketed paste).
            commands = _commands_in(text)
        except KeyboardInterrupt:
            continue
        except EOFError:
            return 0
        done = 0
        try:
            for command in commands:
                if command.strip() in ENDS:
                    return 0
                if not _run(session, command):
                    break
                done += 1
        except KeyboardInterrupt:
            complain("interrupted; a write may still have been done")
        if done < len(commands) and "\n" in text:
            shown = " ".join(commands[done].split())
            complain(f"stopped at command {done + 1} of {len(commands)}, and ran none after it: {shown:.120}")


def _prompt(session: ShellSession) -> PromptSession[str]:
    from prompt_toolkit import PromptSession
    from prompt_toolkit.auto_suggest import AutoSuggestFromHistory
    from prompt_toolkit.filters import Condition

    from raftdoc.tools.shell.completion import ShellCompleter

    prompt: PromptSession[str] = PromptSession(
        history=history(),
        auto_suggest=AutoSuggestFromHistory(),
        completer=ShellCompleter(session),
        complete_while_typing=False,
        multiline=Condition(lambda: any(map(is_open, _pieces(prompt.default_buffer.text.split("\n"))))),
    )
    return prompt


def history() -> History:
    """Return the history of all prompts, which only its user can read; of this one, if he has no folder of his own."""
    from prompt_toolkit.history import FileHistory, InMemoryHistory

    class TolerantHistory(FileHistory):
        def store_string(self, string: str) -> None:
            # On a full disk, the prompt would show a traceback before each command.
            with suppress(OSError):
                super().store_string(string)

    try:
        file = Path.home() / HISTORY
        file.touch(mode=PRIVATE)
        # Earlier releases let others read it.
        file.chmod(PRIVATE)
    except (OSError, RuntimeError):
        return InMemoryHistory()
    return TolerantHistory(str(file))
