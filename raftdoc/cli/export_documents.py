"""`raftdoc export`: writes the documents of a collection to a file, or a selection from all collections to a folder."""

from __future__ import annotations

import argparse
import asyncio
import os
from collections import Counter
from pathlib import Path
from typing import Final

from raftdoc.cli.access.grants import warn_if_reads_filtered, warn_if_row_filtered
from raftdoc.cli.commands import Subparsers, add_command, parse_filter_argument
from raftdoc.cli.connection import (
    add_connection_options,
    build_client_options,
    create_client,
    format_client_error,
    resolve_urls,
)
from raftdoc.client.errors import RaftdocError
from raftdoc.errors import InvalidDocument, format_for_message
from raftdoc.platform.current import system
from raftdoc.tools.batches import BATCH_TIMEOUT_S
from raftdoc.tools.console import EXIT_READER_GONE, CannotRun, CommandFailed, format_count, format_table, print_error
from raftdoc.tools.progress import Progress
from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.names import SEPARATORS, STDIO_NAME, format_of, is_device, normalize_output_name

FORMATS: Final = ("ndjson", "json", "csv", "tsv", "parquet")
DESCRIPTION = """\
Writes NDJSON, a JSON array, CSV, TSV or Parquet, as the name of the file says. All but Parquet can be compressed
(.gz, .zst, .bz2, .xz). A name that ends in a slash is a folder of Parquet files, which several processes write at once.

  raftdoc export shop orders orders.ndjson.zst
  raftdoc export shop orders - --format ndjson --filter '{"state": "open"}'
  raftdoc export shop orders orders.csv
  raftdoc export shop orders orders.csv --fields _id,customer,address.city
  raftdoc export shop orders orders/
  raftdoc export shop acme/ --filter '{"tenant": "acme"}' --files acme/     from all collections, in one snapshot
  raftdoc export shop orders changes.ndjson --since=TOKEN                   only what has changed

With --filter, the documents are read from one snapshot. That turns the change log on, and fails if writers get too far
ahead. A whole collection is read page by page, in the order of its ids: each page shows the moment at which it was
read. The file has the name NAME.part until it is complete; if the export fails, NAME.part is deleted. A table
has a column for each of --fields, or for each field that a document has; the fields of objects have columns of their
own. Lists are written as JSON, and so are dates and decimals: {"$date": "2024-03-05T10:00:00Z"}. With --plain, they are
text for other programs: 2024-03-05T10:00:00Z. `raftdoc import` can read these files: NDJSON and JSON give the same
documents; a table needs --infer or --type, and an empty cell may have been null or missing. A column with several types
needs --type NAME:auto.

With --since, the file has a row {"_id": ..., "document": ...} for each document that has changed since an earlier
export, and `document` is null if it was deleted or no longer matches --filter. The standard output gets only the token
for the next export. The first export takes --since=empty, and has all documents.

In a table, a text that begins like a formula (= + - @) gets an apostrophe in front, so that no spreadsheet runs it.
`raftdoc import` takes it away again. For other programs, --verbatim writes texts as they are.

In --fields, a number after a list is a position: items.0.price. Only CSV and TSV pick that value. The other formats
have the whole list, so that each element keeps its position.

A new file or folder can be read only by you. A file that is replaced keeps its permissions.

An export that is killed, also by SIGTERM, leaves NAME.part. The next export to the same file replaces it.

Exit code 0: all documents that the user may read are written. 1: the cluster refused or could not be reached.
2: the file cannot be written. 141: the reader of a pipe has closed it before the end.
"""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "export", run, summary="write documents to a file", description=DESCRIPTION)
    add_connection_options(parser)
    parser.add_argument("database")
    parser.add_argument("collection", help="a collection, or a new folder (acme/) for a selection from all collections")
    # With nargs="?", argparse would not accept an option before this argument.
    parser.add_argument(
        "file",
        type=normalize_output_name,
        help="after a collection: the file to write, a folder (orders/), or - for the standard output",
    ).required = False
    parser.add_argument("--format", choices=FORMATS, help="format of the file (default: what the name ends in)")
    parser.add_argument(
        "--filter", metavar="JSON", type=parse_filter_argument, help="only documents that match this filter (JSON)"
    )
    parser.add_argument(
        "--collection", dest="chosen", metavar="NAME", action="append", help="limit a selection to this collection"
    )
    parser.add_argument("--files", metavar="PREFIX", help="add the files whose names begin like this to a selection")
    parser.add_argument("--since", metavar="TOKEN", help="only the changes after an earlier export, with deletes")
    parser.add_argument("--at", metavar="TIME", help="a collection as it was at a time such as 2026-12-19T22:15:00Z")
    parser.add_argument("--fields", metavar="NAME,NAME", help="only these fields (default: all)")
    parser.add_argument("--plain", action="store_true", help="dates, decimals and ObjectIds in a table are plain text")
    parser.add_argument("--verbatim", action="store_true", help="write no apostrophe before texts like =1+1 in a table")


def run(arguments: argparse.Namespace) -> int:
    if arguments.file is None:
        return _export_selection(arguments)
    if arguments.chosen or arguments.files:
        raise CannotRun("--collection and --files are for a selection: name only the database and a folder")
    # Unlike Path.is_dir, os.path.isdir never raises. Any error is reported when the file is written.
    is_folder = arguments.file.endswith("/") or os.path.isdir(arguments.file)
    kind = arguments.format or ("parquet" if is_folder else format_of(arguments.file))
    fields = [name.strip() for name in arguments.fields.split(",")] if arguments.fields else None
    fault = _find_argument_error(arguments, kind, fields, is_folder=is_folder)
    if fault is not None:
        raise CannotRun(fault)
    assert kind is not None
    try:
        with warn_if_reads_filtered(arguments, arguments.collection, "documents", "the export has no others"):
            if arguments.since is not None:
                return _export_changes(arguments, kind)
            at = arguments.at if arguments.at is not None or arguments.filter is None else _take_snapshot(arguments)
            if is_folder:
                count = _export_to_folder(arguments, fields, at)
            else:
                count = _export_to_file(arguments, kind, fields, at)
    except BadFile as error:
        raise CannotRun(str(error)) from None
    except OSError as error:
        if system.is_broken_pipe(error):
            return EXIT_READER_GONE
        raise CannotRun(f"{arguments.file} cannot be written: {error}") from None
    except RaftdocError as error:
        raise CommandFailed(format_client_error(arguments, error)) from None
    if arguments.file != STDIO_NAME and not is_device(Path(arguments.file)):
        print(f"{format_count(count, 'document')} written to {arguments.file}")
    return 0


def _export_selection(arguments: argparse.Namespace) -> int:
    from raftdoc.client.client import AsyncClient
    from raftdoc.tools.transfer.export_selection import SelectionExport
    from raftdoc.tools.transfer.files.outputs import open_folder

    name = normalize_output_name(arguments.collection)
    if not name.endswith("/") or (arguments.filter is None and (arguments.files is None or arguments.chosen)):
        raise CannotRun("name a collection and a file, or a folder such as acme/ with --filter or --files")
    if arguments.since is not None or arguments.at is not None:
        raise CannotRun(f"{'--since' if arguments.at is None else '--at'} is for one collection: name it, and a file")
    if arguments.format not in (None, "ndjson") or arguments.fields or arguments.plain or arguments.verbatim:
        raise CannotRun("a selection is written as whole documents in NDJSON: export one collection for other forms")

    async def export(folder: Path) -> Counter[str]:
        async with AsyncClient(resolve_urls(arguments), build_client_options(arguments)) as client:
            selection = SelectionExport(client, arguments.database, folder)
            return await selection.run(arguments.filter, arguments.chosen or (), arguments.files)

    try:
        with open_folder(name) as folder:
            if not (counts := asyncio.run(export(folder))):
                raise CommandFailed(f"nothing in {arguments.database} matches")
    except (BadFile, OSError) as error:
        raise CannotRun(f"{name} cannot be written: {error}") from None
    except InvalidDocument as error:
        raise CommandFailed(error.detail) from None
    except RaftdocError as error:
        raise CommandFailed(format_client_error(arguments, error)) from None
    print(format_table(("COLLECTION", "WRITTEN"), list(counts.items())))
    for collection in counts:
        warn_if_row_filtered(arguments, collection, "documents", "the export has no others")
    return 0


def _export_changes(arguments: argparse.Namespace, kind: str) -> int:
    from raftdoc.client.options import CallOptions
    from raftdoc.tools.transfer.export_changes import RESTART_ADVICE, ChangeExport

    with create_client(arguments, CallOptions(timeout_s=BATCH_TIMEOUT_S, exact=True)) as client:
        database = client.database(arguments.database)
        export = ChangeExport(database, arguments.collection, arguments.filter, arguments.since)
        try:
            count = export.write(arguments.file, kind)
        except RaftdocError as error:
            if error.code not in ("compacted", "database_replaced"):
                raise
            raise CommandFailed(f"the changes since that token are no longer kept: {RESTART_ADVICE}") from None
    print_error(f"{format_count(count, 'changed document')} written to {arguments.file}")
    print(export.token)
    return 0


def _take_snapshot(arguments: argparse.Namespace) -> str:
    from raftdoc.client.options import CallOptions

    with create_client(arguments, CallOptions(timeout_s=BATCH_TIMEOUT_S)) as client:
        return client.database(arguments.database).snapshot()


def _export_to_file(arguments: argparse.Namespace, kind: str, fields: list[str] | None, at: str | None) -> int:
    from raftdoc.client.options import CallOptions
    from raftdoc.tools.transfer.export_file import export_file

    forms = {"plain": arguments.plain, "verbatim": arguments.verbatim}
    with create_client(arguments, CallOptions(timeout_s=BATCH_TIMEOUT_S, exact=not arguments.plain)) as client:
        collection = client.database(arguments.database).collection(arguments.collection)
        return export_file(collection, arguments.file, kind, arguments.filter, fields, at=at, **forms)


def _export_to_folder(arguments: argparse.Namespace, fields: list[str] | None, at: str | None) -> int:
    from raftdoc.client.options import CallOptions
    from raftdoc.tools.transfer.export_folder import Selection, export_folder
    from raftdoc.tools.transfer.files.outputs import open_folder

    selection = Selection(
        urls=resolve_urls(arguments),
        options=build_client_options(arguments),
        call_options=CallOptions(timeout_s=BATCH_TIMEOUT_S, exact=True),
        database=arguments.database,
        collection=arguments.collection,
        filter=arguments.filter or {},
        fields=tuple(fields or ()),
        at=at,
    )
    with open_folder(arguments.file) as folder, Progress("documents") as shown:
        return export_folder(selection, folder, shown)


def _find_argument_error(
    arguments: argparse.Namespace, kind: str | None, fields: list[str] | None, *, is_folder: bool
) -> str | None:
    """Return an error message if the arguments are invalid, else None."""
    if is_folder and kind != "parquet":
        return f"{arguments.file} is a folder, which takes Parquet only: name a file for {kind}"
    if kind is None:
        return f"the format cannot be seen from the name {arguments.file}: use --format"
    if kind not in FORMATS:
        return f"{arguments.file} cannot be written as {kind}: use --format {', '.join(FORMATS[:-1])} or {FORMATS[-1]}"
    if arguments.since is not None and arguments.at is not None:
        return "--since exports the changes up to now, and cannot be used with --at"
    if arguments.since is not None and (kind not in ("ndjson", "json") or fields or arguments.file == STDIO_NAME):
        return "--since writes whole documents to a file of NDJSON or JSON, and the next token to the standard output"
    if (arguments.plain or arguments.verbatim) and kind not in SEPARATORS:
        return f"{'--plain' if arguments.plain else '--verbatim'} is for tables of text (CSV, TSV), not for {kind}"
    if fields is not None and not all(fields):
        return f"--fields must be names with commas between them, not {format_for_message(arguments.fields)}"
    return None
