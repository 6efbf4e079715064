"""Console helpers for all commands: exit codes, messages, tables and the standard streams."""

from __future__ import annotations

import codecs
import errno
import json
import os
import shutil
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, TextIO

from raftdoc.platform.current import system

PROGRAM = "raftdoc"
EXIT_FAILURE = 1
EXIT_USAGE = 2
# These four follow sysexits(3).
EXIT_UNAVAILABLE: Final = 69
EXIT_IO_ERROR: Final = 74
EXIT_NO_PERMISSION: Final = 77
EXIT_CONFIGURATION: Final = 78
EXIT_READER_GONE: Final = 141
"""The exit code if the reader closed the output pipe early. Shells report it for any program killed by SIGPIPE."""
DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})
"""The errno values from a disk that accepts no more data."""


class CannotRun(RuntimeError):
    """The command cannot run as it was invoked. The message says why, and how to fix it."""


class CommandFailed(RuntimeError):
    """The command could not do its work. Each argument is a line that says why. `raftdoc` exits with EXIT_FAILURE."""


def program_command() -> str:
    """Return the shell command that starts this program the way it was started now, since it may not be on PATH."""
    started = Path(sys.argv[0])
    if started.name != PROGRAM:
        return system.quote_command([sys.executable, "-m", PROGRAM])
    found = shutil.which(PROGRAM)
    return PROGRAM if found is not None and Path(found).samefile(started) else system.quote_command([str(started)])


def show(text: str, *, flush: bool = False) -> None:
    """Print text unchanged.

    Use `flush` only for progress output. If the output is a closed pipe, flushing raises an error, and the command
    never returns its own exit code.
    """
    print(text, flush=flush)


def print_error(*lines: str) -> None:
    """Write lines to standard error, each prefixed with the name of the program."""
    try:
        if lines:
            print(*(f"raftdoc: {line}" for line in lines), sep="\n", file=sys.stderr, flush=True)
    except OSError as error:
        if not system.is_broken_pipe(error):
            raise
        # Let the command continue, because its exit code is now the only way to signal a failure.
        discard_output(sys.stderr)


def print_best_effort(line: str) -> None:
    """Print a line, without failing the command if the output's disk is full or its reader is gone."""
    try:
        print(line, flush=True)
    except OSError as error:
        if system.is_broken_pipe(error):
            # Ctrl-C also kills a `tee` that the command is piped into, while the command still has work to finish.
            discard_output()
        elif error.errno not in DISK_FULL_ERRNOS:
            raise


def require_input() -> None:
    """Check that standard input is usable. Call this before reading data from it.

    Raises:
        CannotRun: it was closed at startup. `main` opened /dev/null in its place, which would look like empty input.
    """
    if sys.__stdin__ is None:
        raise CannotRun("the standard input is closed, and this command has to read it: nothing was done")
    # An earlier program may have left a pipe in non-blocking mode, where the first pause would look like EOF.
    system.make_blocking(sys.__stdin__.fileno())


def require_output() -> None:
    """Check that standard output is usable. Call this before work whose only result goes there.

    Raises:
        CannotRun: it was closed at startup. `main` opened /dev/null in its place, which would discard the result.
    """
    if sys.__stdout__ is None:
        raise CannotRun("the standard output is closed, and this command has to write to it: nothing was done")
    # An earlier program may have left a pipe in non-blocking mode, where a slow reader would make the command fail.
    system.make_blocking(sys.__stdout__.fileno())


def discard_output(stream: TextIO | None = None) -> None:
    """Redirect a stream (by default stdout) to /dev/null, so that flushing its buffer at exit does not fail again."""
    with open(os.devnull, "wb") as nothing:
        os.dup2(nothing.fileno(), (stream or sys.stdout).fileno())


def json_line(value: object) -> str:
    """Format JSON for a program that reads stdout. It expects UTF-8, so emit only ASCII under any other encoding."""
    return json.dumps(value, ensure_ascii=codecs.lookup(sys.stdout.encoding or "utf-8").name != "utf-8")


def format_count(count: int, what: str) -> str:
    """Format a count with a singular or plural noun: "1 file" or "2 files"."""
    return f"{count} {what}" if count == 1 else f"{count} {what}s"


def format_table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format a table with a header row and auto-sized columns. None is shown as `-`."""
    lines = [tuple(head), *(tuple("-" if cell is None else str(cell) for cell in row) for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(head))]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)


def reject_duplicate_keys(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict for user-supplied JSON, rejecting duplicate names. Use it as an `object_pairs_hook`.

    Raises:
        ValueError: a name occurs twice. Python would keep only the last value, and a filter would match too much.
    """
    members: dict[str, Any] = {}
    for name, value in pairs:
        if name in members:
            raise ValueError(f'the name "{name}" stands twice in one object')
        members[name] = value
    return members


def format_utc_time(ms: int) -> str:
    try:
        return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    except ValueError:
        # A MongoDB driver can store a date with any year, even one that Python cannot represent.
        return f"{ms} ms"
