"""What all commands share to talk to their user: exit codes, messages, tables and the standard streams."""

from __future__ import annotations

import codecs
import errno
import json
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, TextIO

PROGRAM = "raftdoc"
EXIT_BAD_NEWS = 1
EXIT_USAGE = 2
EXIT_READER_GONE: Final = 128 + signal.SIGPIPE
"""The reader of the output has closed the pipe before the command was done. Shells report this code for any program
that SIGPIPE ends.
"""
FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})
"""The errors of a disk that accepts no more data."""


class CannotRun(RuntimeError):
    """The command cannot be run as it was called; the message says why, and what helps."""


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


def show(text: str, *, to_errors: bool = False, flush: bool = False) -> None:
    """Print text as it is. `to_errors` sends it to the standard error.

    Only progress should `flush`: with a closed pipe that raises, before the command has returned its exit code.
    """
    print(text, file=sys.stderr if to_errors else sys.stdout, flush=flush)


def complain(*lines: str) -> None:
    """Write lines to standard error, each after the name of the program."""
    try:
        if lines:
            print(*(f"raftdoc: {line}" for line in lines), sep="\n", file=sys.stderr, flush=True)
    except BrokenPipeError:
        # The command continues, because its exit code is now the only sign of a failure.
        give_up_output(sys.stderr)


def tell(line: str) -> None:
    """Print a line without failing the command if the disk of its log is full, or its reader has gone."""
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
    # An earlier program may have left a pipe in non-blocking mode: its first pause would be taken for its end.
    os.set_blocking(sys.__stdin__.fileno(), True)


def require_output() -> None:
    """Call this before work whose result is only on the standard output.

    Raises:
        CannotRun: it was closed when the process was started. What `main` has opened in its place keeps nothing.
    """
    if sys.__stdout__ is None:
        raise CannotRun("the standard output is closed, and this command has to write to it: nothing was done")
    # An earlier program may have left a pipe in non-blocking mode: a slow reader would make the command fail.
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
