"""Parse the command line and run the subcommand it names."""

from __future__ import annotations

import argparse
import codecs
import io
import json
import os
import re
import sys
from collections.abc import Iterable, Sequence
from importlib import import_module
from typing import Final

import raftdoc
from raftdoc.cli.connection import format_client_error
from raftdoc.cli.parser import SuggestingParser
from raftdoc.client.errors import AccessDenied, InvalidAnswer, LoginRequired, RaftdocError, Unreachable
from raftdoc.platform.current import system
from raftdoc.tools.console import (
    DISK_FULL_ERRNOS,
    EXIT_FAILURE,
    EXIT_IO_ERROR,
    EXIT_NO_PERMISSION,
    EXIT_READER_GONE,
    EXIT_USAGE,
    CannotRun,
    CommandFailed,
    discard_output,
    print_error,
    require_output,
)
from raftdoc.tools.failures import outcome_lines, report_unavailable

COMMANDS: Final = {
    "dev": "dev",
    "init": "init",
    "serve": "serve",
    "status": "status",
    "top": "top",
    "cluster": "cluster",
    "diagnostics": "diagnostics",
    "login": "access.login",
    "logout": "access.logout",
    "user": "access.user",
    "role": "access.role",
    "token": "access.token",
    "issuer": "access.issuer",
    "quota": "quota",
    "cert": "cert",
    "shell": "shell",
    "watch": "watch",
    "import": "import_documents",
    "export": "export_documents",
    "migrate": "migrate",
    "undo": "undo",
    "files": "stored_files",
    "backup": "backup",
    "copy": "copy_database",
    "bench": "bench",
    "inspect": "inspect",
    "simulate": "simulate",
    "completion": "completion",
}
"""Maps each command to its module in this package. Only the module of the command being run is imported."""
DESCRIPTION = """\
raftdoc: a JSON document database that replicates every write with Raft.

  raftdoc dev                    run three nodes on this machine, ready for curl
  raftdoc import shop orders orders.csv --infer
                                 create documents from a file; `export` writes one
  raftdoc init db1 db2 db3       write the files that a production cluster on these machines needs
  raftdoc status                 show which node leads which group, and how far each replica is
  raftdoc top                    show which databases and users load the cluster
  raftdoc diagnostics health     say what is wrong in the cluster, and what helps
  raftdoc cluster                add, replace, remove and drain nodes
  raftdoc user add ada --role root
                                 lock the cluster: from then on it needs a login
  raftdoc bench --workload put   measure how much load the cluster can take
"""
EXIT_INTERRUPTED = 130
DISPLAY_ONLY_COMMANDS: Final = frozenset({"inspect", "shell", "status", "top", "watch"})
"""Commands that only display data, so a closed output pipe is not a failure.

Other commands may still have had work to do or a result to report.
"""


class _WideHelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Reserves enough width for the longest command name: argparse ignores that subcommands are indented twice."""

    def add_argument(self, action: argparse.Action) -> None:
        super().add_argument(action)
        if action.choices is not None:
            self._action_max_length = max(self._action_max_length, 2 * self._indent_increment + max(map(len, COMMANDS)))


def build_parser(names: Iterable[str] = COMMANDS) -> argparse.ArgumentParser:
    """Build an argument parser with the named commands."""
    parser = SuggestingParser(
        prog="raftdoc",
        description=DESCRIPTION,
        formatter_class=_WideHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--version", action="version", version=f"raftdoc {raftdoc.__version__}")
    parser.set_defaults(build_full_parser=build_parser)
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", dest="command")
    for name in names:
        import_module(f"raftdoc.cli.{COMMANDS[name]}").add_parser(commands)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run `raftdoc` with these arguments (default: those of the process) and return the exit code."""
    _open_closed_streams()
    _buffer_output()
    codecs.register_error("raftdoc.json", _escape_unencodable)
    for stream in (sys.stdout, sys.stderr):
        # Escape characters that the terminal's encoding lacks, instead of failing in the middle of a document.
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="raftdoc.json")
    argv = sys.argv[1:] if argv is None else argv
    parser = build_parser(argv[:1] if argv and argv[0] in COMMANDS else COMMANDS)
    arguments = parser.parse_args(_join_since_token(argv))
    if arguments.command is None:
        parser.print_help()
        return 0
    code: int = 0 if arguments.command in DISPLAY_ONLY_COMMANDS else EXIT_READER_GONE
    try:
        code = _run_and_report(arguments, argv)
        sys.stdout.flush()
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except Unreachable as error:
        return report_unavailable(error)
    except RaftdocError as error:
        # An invalid response has the outcome "unknown" even if the request was a read.
        print_error(
            format_client_error(arguments, error),
            *outcome_lines(None if isinstance(error, InvalidAnswer) else error.outcome),
        )
        return EXIT_NO_PERMISSION if isinstance(error, LoginRequired | AccessDenied) else EXIT_FAILURE
    except OSError as error:
        if system.is_broken_pipe(error):
            # The reader of the output (a pager, head) closed the pipe. The command's exit code is still valid.
            discard_output()
            return code
        if isinstance(error, ConnectionError):
            return report_unavailable(error)
        if error.errno not in DISK_FULL_ERRNOS or error.filename is not None:
            raise
        discard_output()
        print_error(f"the output cannot be written: {error.strerror}")
        return EXIT_IO_ERROR
    return code


def _run_and_report(arguments: argparse.Namespace, argv: Sequence[str]) -> int:
    """Run a command, and print why it failed. The caller flushes the output, which a failed command may have too."""
    try:
        return _run(arguments, argv)
    except CannotRun as error:
        print_error(str(error))
        return EXIT_USAGE
    except CommandFailed as error:
        print_error(*map(str, error.args))
        return EXIT_FAILURE


def _run(arguments: argparse.Namespace, argv: Sequence[str]) -> int:
    if arguments.command != "serve" and sys.__stdout__ is not None:
        # Commands block on a slow reader of their output. `serve` must not block, and its log may share the pipe.
        require_output()
    try:
        code: int = arguments.run(arguments)
    except UnicodeEncodeError as error:
        if "utf-8" not in (error.encoding, sys.getfilesystemencoding()):
            raise CannotRun(f"the encoding of the locale cannot spell {error.object!r}: set PYTHONUTF8=1") from None
        # An argument that is not UTF-8 is valid as a file name, but not as the name of anything in a cluster.
        given = next((argument for argument in argv if argument.encode(errors="ignore").decode() != argument), None)
        if given is None:
            raise
        raise CannotRun(f"{given!a} is not valid UTF-8") from None
    return code


def _escape_unencodable(error: UnicodeError) -> tuple[str, int]:
    """Replace unencodable characters with JSON escapes (a codec error handler). Python's escapes are not valid JSON."""
    assert isinstance(error, UnicodeEncodeError), error
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


def _open_closed_streams() -> None:
    """Open /dev/null for each standard stream that was closed at startup, as it is under some supervisors.

    Otherwise a database file could get the stream's file descriptor, and libraries would write their fatal error
    messages into it. A command that needs a closed stream fails instead: see `require_input` and `require_output`.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            # `open` uses the lowest free file descriptor, which is the one of the closed stream.
            stream = open(os.devnull, mode, encoding="utf-8")  # noqa: SIM115  # until the process ends
            os.set_inheritable(stream.fileno(), True)
            setattr(sys, name, stream)


def _buffer_output() -> None:
    """Make standard output line-buffered if PYTHONUNBUFFERED has left it unbuffered.

    Without a buffer, Python silently drops the rest of a partial write: on a full disk, or to a pipe after Ctrl-Z.
    """
    stream = sys.__stdout__
    if stream is not None and stream is sys.stdout and isinstance(stream.buffer, io.RawIOBase):
        sys.stdout = os.fdopen(stream.fileno(), "w", buffering=1, encoding=stream.encoding, closefd=False)


def _join_since_token(argv: Sequence[str]) -> list[str]:
    """Rewrite `--since TOKEN` as `--since=TOKEN` if the token begins with a dash.

    One token in 64 begins with a dash, and argparse would treat it as an option. This is unambiguous because no option
    of `watch` is as long as a token.
    """
    joined: list[str] = []
    for argument in argv:
        if joined[-1:] == ["--since"] and re.fullmatch(r"-[\w-]{20,}", argument):
            joined[-1] += f"={argument}"
        else:
            joined.append(argument)
    return joined


if __name__ == "__main__":
    sys.exit(main())
