"""`raftdoc import`: imports a file into a collection, or a mongodump folder into a new database."""

from __future__ import annotations

import argparse
import json
import re
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftdoc.cli import from_mongodb
from raftdoc.cli.commands import Subparsers, add_command, integer_in_range
from raftdoc.cli.connection import add_connection_options, build_client_options, format_client_error, resolve_urls
from raftdoc.errors import format_for_message
from raftdoc.platform.current import system
from raftdoc.tools.transfer.files.names import FORMATS, SYSTEMS, TYPES

if TYPE_CHECKING:
    from raftdoc.tools.transfer.files.reading import ReadOptions

DESCRIPTION = """\
Creates the documents that a file holds: NDJSON, JSON (an array, or objects one after the other, also as mongoexport
writes them), CSV and similar tables, Excel, Parquet. Compression, encodings, and the JSON exports of Elasticsearch,
DynamoDB, Firestore, Firebase and ArangoDB are recognised automatically.

  raftdoc import shop orders orders.ndjson.zst
  raftdoc import shop orders orders.csv --infer
  raftdoc import shop orders orders.csv --type price:decimal,at:date --upsert
  zcat dump.gz | raftdoc import shop orders -
  raftdoc import shop dump/shop

The columns address.city and address.zip become one object `address`. Cells are text, unless --infer or --type asks
for other types; cells of Excel keep their types. A table is looked over before anything is created: if it can be read
in two ways, you get all questions at once, each with the options that answer it.

After an interruption, or after you have corrected a line that cannot be read, run the same command again: it continues
where it stopped, and creates nothing twice. Documents that the database has refused do not stop it: correct them in a
file of their own. Until the import is complete, the database has a collection NAME.importing-... that marks it. After
that, the same command starts a new import. The database is created if it does not exist.

Without a collection, it reads a folder of mongodump into a new database, with indexes, views and validators. It first
reports what raftdoc cannot hold. The database gets its final name once it is complete and verified.

Exit code 0: every document is there. 1: some are not (standard error lists them), or the cluster could not be
reached. 2: the file cannot be read. 69: no node answers.
"""
TYPE_HELP = f"types of columns: {', '.join(TYPES)}"
HEADER_LINES_MAX: Final = 10
"""A header must fit into the sample of rows that is read first."""
FILE_ONLY_OPTIONS: Final = (
    *("upsert", "drop", "restart", "keep", "skip", "format", "id", "member", "encoding", "infer", "type", "decimal"),
    *("dates", "delimiter", "header", "columns", "ignore_blanks", "verbatim", "sheet", "from"),
    *("quotes", "short_rows", "totals", "missing"),
)
"""The options that apply only to file imports, and are rejected for a mongodump folder."""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "import", run, summary="create documents from a file", description=DESCRIPTION)
    add_connection_options(parser)
    parser.add_argument("database")
    parser.add_argument("collection", help="the collection; or a folder of mongodump, and then no file")
    file = parser.add_argument("file", help="the file to read, a folder of such files, or - for the standard input")
    # With nargs="?", argparse would not find a file that comes after an option.
    file.required = False
    parser.add_argument("--upsert", action="store_true", help="replace documents whose _id already exists")
    parser.add_argument("--drop", action="store_true", help="first drop the collection with its indexes and its schema")
    parser.add_argument(
        "--restart",
        action="store_true",
        help="start from the beginning, although an import of this file was interrupted; its documents stay",
    )
    parser.add_argument(
        "--keep", action="store_true", help="continue, although the file has changed since the interruption"
    )
    parser.add_argument(
        "--skip",
        type=integer_in_range(0, 10**12),
        default=0,
        metavar="COUNT",
        help="skip this many documents at the start",
    )
    parser.add_argument(
        "--dry-run",
        action="store_true",
        help="print the documents that would be created, or the parts of a dump that do not fit; create nothing",
    )
    # Only a node gives this option, to parse a file that was uploaded to it.
    parser.add_argument("--for-node", action="store_true", help=argparse.SUPPRESS)
    _add_reading_options(parser)
    from_mongodb.add_skip_incompatible_option(parser.add_argument_group("dumps"))


def _add_reading_options(parser: argparse.ArgumentParser) -> None:
    """Safety: a request to a node can set these options, so none of them may name a path or a URL."""
    reading = parser.add_argument_group("how the file is read")
    reading.add_argument(
        "--format",
        choices=FORMATS,
        help="format of the file (default: what the name ends in, or what the file contains)",
    )
    reading.add_argument(
        "--id",
        metavar="NAME",
        help="the column or member whose value becomes the _id, as text (default: each gets a new one)",
    )
    reading.add_argument(
        "--member", metavar="NAME", help="the name or dotted path of the documents in a JSON file that is one object"
    )
    reading.add_argument(
        "--from",
        choices=SYSTEMS,
        help="the system that exported a JSON file; plain imports it unchanged (default: what the file contains)",
    )
    reading.add_argument(
        "--encoding",
        type=_parse_encoding,
        metavar="NAME",
        help="encoding of a text that is not UTF-8: cp1252, gbk, ...",
    )
    tables = parser.add_argument_group("tables")
    tables.add_argument(
        "--infer",
        action="store_true",
        help="turn cells that look like numbers, true, dates, objects, ... into such values",
    )
    tables.add_argument(
        "--type", type=_parse_column_types, action="append", default=[], metavar="NAME:TYPE,...", help=TYPE_HELP
    )
    tables.add_argument(
        "--decimal", choices=(".", ","), metavar="MARK", help="the character before the fraction of a number: . or ,"
    )
    tables.add_argument(
        "--dates", choices=("dmy", "mdy"), help="whether dates such as 05/03/2024 begin with the day or the month"
    )
    tables.add_argument(
        "--delimiter", type=_parse_delimiter, metavar="CHARACTER", help="the character between columns, or `tab`"
    )
    tables.add_argument(
        "--header",
        type=_parse_lines,
        metavar="LINE",
        help="number of the line with the names of the columns; 1-2 joins the names of two lines",
    )
    tables.add_argument(
        "--quotes", choices=("csv", "literal"), help="whether quotes enclose cells, or are ordinary characters"
    )
    tables.add_argument("--short-rows", action="store_true", help="accept rows with too few cells that look damaged")
    tables.add_argument("--totals", choices=("skip", "keep"), help="what to do with a last row that looks like totals")
    tables.add_argument(
        "--columns", type=_parse_names, metavar="NAME,...", help="the names of the columns, if no line has them"
    )
    tables.add_argument(
        "--missing", type=_parse_names, metavar="MARK,...", help="cells that count as empty, such as x or -999"
    )
    tables.add_argument("--ignore-blanks", action="store_true", help="leave out the field of an empty cell")
    tables.add_argument("--verbatim", action="store_true", help="keep the apostrophe of cells such as '=1+1")
    tables.add_argument("--sheet", metavar="NAME", help="name of the sheet, if a spreadsheet has several")


def run(arguments: argparse.Namespace) -> int:
    if arguments.for_node:
        return _parse_upload()

    from raftdoc.tools.reporting_client import ReportingClient
    from raftdoc.tools.transfer.import_command import ImportJob, run_import

    if arguments.file is None:
        return _import_dump(arguments)
    if arguments.skip_misfits:
        arguments.command_parser.error("--skip-misfits is only for a folder of mongodump")
    if arguments.keep and (arguments.drop or arguments.restart):
        other = "--drop" if arguments.drop else "--restart"
        arguments.command_parser.error(f"--keep continues an import, and {other} starts again: give only one of them")
    job = ImportJob(
        arguments.database,
        arguments.collection,
        arguments.file,
        replace(
            _build_read_options(arguments),
            checks_all_first=arguments.drop,
            unique_ids_start=None if arguments.upsert else arguments.skip,
        ),
        skip=arguments.skip,
        upsert=arguments.upsert,
        drop=arguments.drop,
        restart=arguments.restart,
        keep=arguments.keep,
        dry_run=arguments.dry_run,
        connect=lambda options: ReportingClient(resolve_urls(arguments), build_client_options(arguments), options),
        explain=partial(format_client_error, arguments),
    )
    return run_import(job)


def _parse_upload() -> int:
    from raftdoc.tools.transfer.import_upload import Upload, parse_upload

    system.exit_with_parent()
    task = json.load(sys.stdin.buffer)
    parser = argparse.ArgumentParser(exit_on_error=False)
    _add_reading_options(parser)
    try:
        options = _build_read_options(parser.parse_args(task.pop("options")))
    except argparse.ArgumentError as error:
        lines = [json.dumps({"error": str(error)}).encode()]
    else:
        lines = parse_upload(Upload(**task), options)
    sys.stdout.buffer.writelines(line + b"\n" for line in lines)
    return 0


def _import_dump(arguments: argparse.Namespace) -> int:
    folder = Path(arguments.collection)
    if not folder.is_dir():
        arguments.command_parser.error("give a collection and a file, or a folder of mongodump")
    for name in FILE_ONLY_OPTIONS:
        if getattr(arguments, name):
            arguments.command_parser.error(f"--{name.replace('_', '-')} has no meaning for a folder of mongodump")
    return from_mongodb.import_folder(arguments, arguments.database, folder)


def _build_read_options(arguments: argparse.Namespace) -> ReadOptions:
    from raftdoc.tools.transfer.files.reading import ReadOptions
    from raftdoc.tools.transfer.files.tables import TableOptions

    header, header_last = arguments.header or (None, None)
    table = TableOptions(
        infer=arguments.infer,
        types={name: kind for types in arguments.type for name, kind in types.items()},
        delimiter=arguments.delimiter,
        decimal=arguments.decimal,
        dates=arguments.dates,
        header=header,
        header_last=header_last,
        quotes=arguments.quotes,
        short_rows=arguments.short_rows,
        totals=arguments.totals,
        columns=arguments.columns,
        missing=arguments.missing or (),
        ignore_blanks=arguments.ignore_blanks,
        verbatim=arguments.verbatim,
    )
    return ReadOptions(
        kind=arguments.format,
        encoding=arguments.encoding,
        sheet=arguments.sheet,
        member=arguments.member,
        system=getattr(arguments, "from"),
        id=arguments.id,
        table=table,
    )


# Arguments ----------------------------------------------------------------------------------------


def _parse_encoding(text: str) -> str:
    try:
        "".encode(text)
    except LookupError:
        raise argparse.ArgumentTypeError(
            f"there is no encoding {format_for_message(text)}; use for example cp1252, utf-16 or shift_jis"
        ) from None
    return text


def _parse_delimiter(text: str) -> str:
    character = {"tab": "\t", "\\t": "\t"}.get(text, text)
    if len(character) != 1 or character in '"\r\n':
        raise argparse.ArgumentTypeError(f"a delimiter must be one character, or `tab`, not {format_for_message(text)}")
    return character


def _parse_lines(text: str) -> tuple[int, int]:
    """Parse a line number, or a range such as 1-2, into its first and last line."""
    start, dash, end = text.partition("-")
    first = integer_in_range(1, 10**9)(start)
    return first, integer_in_range(first, first + HEADER_LINES_MAX - 1)(end) if dash else first


def _parse_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",")]


def _parse_column_types(text: str) -> dict[str, str]:
    types = {}
    # Only a comma after a colon separates, because the name of a column may have commas.
    for part in map(str.strip, re.findall(r"([^:]*:[^,]*|.+),?", text)):
        name, _, kind = part.rpartition(":")
        if not name or kind not in TYPES:
            raise argparse.ArgumentTypeError(
                f"{format_for_message(part)} must be NAME:TYPE with a type of {', '.join(TYPES)}"
            )
        types[name] = kind
    return types
