"""`raftdoc files`: manages the files that a database stores in addition to its documents."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import asdict
from typing import TYPE_CHECKING

from raftdoc.cli.access.grants import warn_if_reads_filtered
from raftdoc.cli.commands import Subparsers, add_command, add_group
from raftdoc.cli.connection import add_connection_options, create_client
from raftdoc.platform.current import system
from raftdoc.tools.batches import BATCH_TIMEOUT_S
from raftdoc.tools.console import EXIT_READER_GONE, CannotRun, format_table, format_utc_time, json_line
from raftdoc.tools.transfer.files.names import normalize_output_name

if TYPE_CHECKING:
    from raftdoc.client.blocking import Database


DESCRIPTION = """\
  raftdoc files put shop ink.png pictures/ink.png
  raftdoc files put shop pictures --recursive       all files of a folder, as pictures/...
  raftdoc files get shop pictures/ink.png           to the current folder
  raftdoc files ls shop pictures/
  raftdoc files rm shop pictures/ink.png
"""
PUT_DESCRIPTION = """\
Stores a file under NAME, or under its own name. SOURCE - is the standard input: what arrives there replaces the stored
file, also if the program before the pipe has failed.

With --recursive, SOURCE is a folder, and NAME stands for it in the names of its files. Files that are stored already,
and are the same, are not sent again: so the same command resumes after an interruption. Links to folders are not
followed; they are named. With the NAME /, the files are stored without a folder before their names.

Exit code 1: a file was left out because of its name, or the cluster refused or was lost. 2: a file cannot be read. 77:
a login or a right is missing.
"""
GET_DESCRIPTION = """\
Writes a file to TARGET, or to its own name in the current folder. TARGET - is the standard output. A TARGET that ends
with / is a folder, and is created if it is missing. The file is there when it is complete; the same command resumes
after an interruption.

With --recursive, NAME is a folder, and TARGET is the folder for its files. Files that are there already, and are the
same, are not fetched again. NAME / stands for all files of the database.

Exit code 1: there is no such file, one was left out because of its name, or the cluster refused or was lost. 2: TARGET
cannot be written. 77: a login or a right is missing.
"""


def add_parser(commands: Subparsers) -> None:
    group = add_group(commands, "files", summary="store, fetch, list and delete files", description=DESCRIPTION)
    put = _add_subcommand(group, "put", _put, "store a file, or a folder", PUT_DESCRIPTION)
    put.add_argument("source", metavar="SOURCE", help="a file, a folder with --recursive, or -")
    put.add_argument("name", metavar="NAME", nargs="?", help="in the database (default: the name of SOURCE)")
    put.add_argument("--content-type", metavar="TYPE", help="default: what the ending of the name says")
    put.add_argument("-r", "--recursive", action="store_true", help="all files of a folder")
    get = _add_subcommand(group, "get", _get, "fetch a file, or a folder", GET_DESCRIPTION)
    get.add_argument("name", metavar="NAME")
    get.add_argument(
        "target",
        metavar="TARGET",
        nargs="?",
        type=normalize_output_name,
        help="default: the last part of NAME",
    )
    get.add_argument("-r", "--recursive", action="store_true", help="all files whose names begin with NAME/")
    ls = _add_subcommand(
        group, "ls", _ls, "list files by name", "Prints the length, the time and the name of each file."
    )
    ls.add_argument("prefix", metavar="PREFIX", nargs="?", default="", help="how the names begin")
    ls.add_argument("--json", action="store_true", help="print an object for each file")
    rm = _add_subcommand(group, "rm", _rm, "delete files", "Exit code 1: one of them did not exist, or was left out.")
    rm.add_argument("names", metavar="NAME", nargs="+")
    rm.add_argument("-r", "--recursive", action="store_true", help="all files whose names begin with NAME/")


def _add_subcommand(
    group: Subparsers, name: str, run: Callable[[Database, argparse.Namespace], int], summary: str, description: str
) -> argparse.ArgumentParser:
    def start(arguments: argparse.Namespace) -> int:
        from raftdoc.client.options import CallOptions

        warning = warn_if_reads_filtered(arguments, "fs.files", "files", "any others were left out")
        with create_client(arguments, CallOptions(timeout_s=BATCH_TIMEOUT_S)) as client:
            try:
                with warning if name in ("get", "rm") and arguments.recursive else nullcontext():
                    return run(client.database(arguments.database), arguments)
            except OSError as error:
                if system.is_broken_pipe(error):
                    return EXIT_READER_GONE
                raise CannotRun(
                    f"{error.filename or 'the standard input or output'}: {error.strerror or error}"
                ) from None

    parser = add_command(group, name, start, summary=summary, description=description)
    add_connection_options(parser)
    parser.add_argument("database", metavar="DATABASE")
    return parser


def _put(database: Database, arguments: argparse.Namespace) -> int:
    from raftdoc.tools.transfer.stored_files import put_files

    return put_files(
        database,
        arguments.source,
        arguments.name,
        content_type=arguments.content_type,
        is_recursive=arguments.recursive,
    )


def _get(database: Database, arguments: argparse.Namespace) -> int:
    from raftdoc.tools.transfer.stored_files import get_files

    return get_files(database, arguments.name, arguments.target, is_recursive=arguments.recursive)


def _rm(database: Database, arguments: argparse.Namespace) -> int:
    from raftdoc.tools.transfer.stored_files import delete_files

    return delete_files(database, arguments.names, is_recursive=arguments.recursive)


def _ls(database: Database, arguments: argparse.Namespace) -> int:
    infos = database.files(arguments.prefix)
    if arguments.json:
        for info in infos:
            print(json_line(asdict(info)))
        return 0
    rows = [(info.length, format_utc_time(info.uploaded_ms), info.name) for info in infos]
    if rows:
        print(format_table(("BYTES", "STORED", "NAME"), rows))
    return 0
