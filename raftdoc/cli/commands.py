"""The common parts of all subcommands: argument parser, error messages and tables."""

from __future__ import annotations

import argparse
import codecs
import errno
import json
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TextIO, TypeAlias

from raftdoc.api.protocol.periods import period_of
from raftdoc.document.document import parse_name
from raftdoc.errors import InvalidName, shown

Subparsers: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"

PROGRAM = "raftdoc"
EXIT_BAD_NEWS = 1
EXIT_USAGE = 2
EXIT_READER_GONE: Final = 128 + signal.SIGPIPE
"""The reader of the output has closed the pipe before the command was done. Shells say so of all programs."""
FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})
"""What a disk that takes no more says."""


class CannotRun(RuntimeError):
    """The command cannot be run as it was called; the message says why, and what helps."""


class Once(argparse.Action):
    """Warns a user who repeats an option to add to it. The last one counts: scripts for 0.1.0 may rely on that."""

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, values: object, option: str | None = None
    ) -> None:
        if getattr(namespace, self.dest) is not None:
            complain(f"WARNING: only the last {option} counts: put everything into one {option} {self.metavar}")
        setattr(namespace, self.dest, values)


def add_command(
    commands: Subparsers, name: str, run: Callable[[argparse.Namespace], int], *, summary: str, description: str
) -> argparse.ArgumentParser:
    """Add a subcommand whose `run` is called with its arguments."""
    parser = commands.add_parser(
        name,
        help=summary,
        description=f"{summary[0].upper()}{summary[1:]}.\n\n{description}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.set_defaults(run=run, command_parser=parser)
    return parser


def add_group(commands: Subparsers, name: str, *, summary: str, description: str) -> Subparsers:
    """Add a command that has commands of its own, and return where to add these."""
    parser = add_command(commands, name, _show_help, summary=summary, description=description)
    return parser.add_subparsers(title="commands", metavar="COMMAND", dest="action")


def _show_help(arguments: argparse.Namespace) -> int:
    arguments.command_parser.print_help()
    return 0


def program() -> str:
    """Return what starts this program in a shell, as it was started now: it may not be on the path."""
    started = Path(sys.argv[0])
    if started.name != PROGRAM:
        return f"{shlex.quote(sys.executable)} -m {PROGRAM}"
    found = shutil.which(PROGRAM)
    return PROGRAM if found is not None and Path(found).samefile(started) else shlex.quote(str(started))


def typed_again(more: Sequence[str], *, without: Sequence[str] = ()) -> str:
    """Return the command as it was typed, with more options, for a shell."""
    kept = [word for word in sys.argv[1:] if word not in without]
    return f"{program()} {shlex.join([*kept, *more])}"


def outcome_lines(outcome: str | None) -> list[str]:
    """Return what to add to an error, so that nobody takes a change for refused that was not."""
    if outcome == "applied":
        return ["the cluster has made the change: only what came after it has failed"]
    if outcome == "unknown":
        return ["the cluster may have made the change, or may still make it: check before you run the command again"]
    return []


def complain(*lines: str) -> None:
    """Write lines to standard error, where there are any."""
    try:
        if lines:
            print(*(f"raftdoc: {line}" for line in lines), sep="\n", file=sys.stderr, flush=True)
    except BrokenPipeError:
        # The command goes on to its own exit code, which is all that still tells of a failure.
        give_up_output(sys.stderr)


def first_fault(problem: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return the first of the `errors` of a problem, such as `{"line": 3, "detail": ...}`; empty if it has none."""
    faults: Sequence[Mapping[str, Any]] = (problem or {}).get("errors") or [{}]
    return faults[0]


def tell(line: str) -> None:
    """Print a line of a command that goes on, also while the disk of its log is full, or its reader has gone."""
    try:
        print(line, flush=True)
    except BrokenPipeError:
        # Ctrl-C also ends the `tee` behind a command that still has work to do then.
        give_up_output()
    except OSError as error:
        if error.errno not in FULL:
            raise


def require_input() -> None:
    """Call this before data is read from the standard input.

    Raises:
        CannotRun: it was closed when the process was started. What `main` has opened in its place looks empty.
    """
    if sys.__stdin__ is None:
        raise CannotRun("the standard input is closed, and this command has to read it: nothing was done")
    # An earlier program may have left a pipe in the other mode: its first pause would be taken for its end.
    os.set_blocking(sys.__stdin__.fileno(), True)


def require_output() -> None:
    """Call this before work whose result is only on the standard output.

    Raises:
        CannotRun: it was closed when the process was started. What `main` has opened in its place keeps nothing.
    """
    if sys.__stdout__ is None:
        raise CannotRun("the standard output is closed, and this command has to write to it: nothing was done")
    # An earlier program may have left a pipe in the other mode: a slow reader would make the command fail.
    os.set_blocking(sys.__stdout__.fileno(), True)


def give_up_output(stream: TextIO | None = None) -> None:
    """Write no more to a stream (None: the standard output): what is left in its buffer would fail again at the end."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), (stream or sys.stdout).fileno())


def json_line(value: object) -> str:
    """Return JSON for a program that reads the standard output. It expects UTF-8, so other encodings get only ASCII."""
    return json.dumps(value, ensure_ascii=codecs.lookup(sys.stdout.encoding or "utf-8").name != "utf-8")


def counted(count: int, what: str) -> str:
    """Return "1 file" or "2 files"."""
    return f"{count} {what}" if count == 1 else f"{count} {what}s"


def table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return a table with a head, whose columns are as wide as needed. None is shown as `-`."""
    lines = [tuple(head), *(tuple("-" if cell is None else str(cell) for cell in row) for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(head))]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)


def not_empty(text: str) -> str:
    """Return a name, for argparse. An unset variable gives an empty one, and `Path("")` is the current folder."""
    if not text:
        raise argparse.ArgumentTypeError("it is empty; is a variable not set?")
    return text


def database_name(text: str) -> str:
    """Return the name of a database, for argparse. It needs no escapes in a URL or as the name of a folder."""
    try:
        return parse_name(not_empty(text))
    except InvalidName as error:
        raise argparse.ArgumentTypeError(error.detail) from None


def named_path(text: str) -> Path:
    """Return a path whose name is not empty, for argparse."""
    return Path(not_empty(text))


def whole_number(least: int, most: int) -> Callable[[str], int]:
    """Return a parser of numbers in a range, for argparse."""

    def parse(text: str) -> int:
        if text.isascii() and text.isdigit() and least <= int(text) <= most:
            return int(text)
        raise argparse.ArgumentTypeError(f"{shown(text)} is not a whole number from {least} to {most}")

    return parse


def period_ms(text: str) -> int:
    """Return a time such as `30d` in milliseconds, for argparse."""
    period = period_of(text)
    if not period:
        raise argparse.ArgumentTypeError(f"it must be a time such as 30d, 12h, 15m or 30s, not {shown(text)}")
    return period


def whole_object(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    """Return an object of JSON that a user has typed, for `object_pairs_hook`.

    Raises:
        ValueError: it has a name twice. Python would keep only the last, and a filter would match too much.
    """
    members: dict[str, Any] = {}
    for name, value in pairs:
        if name in members:
            raise ValueError(f'the name "{name}" stands twice in one object')
        members[name] = value
    return members
