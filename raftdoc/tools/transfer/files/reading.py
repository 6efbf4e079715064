"""Entry point for reading: picks a reader by file name and content, and concatenates a folder's files."""

from __future__ import annotations

import io
import sqlite3
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from raftdoc.document import format_id, id_key
from raftdoc.tools.transfer.files.bad_file import BadFile, Record
from raftdoc.tools.transfer.files.charsets import detect_encoding
from raftdoc.tools.transfer.files.columnar import read_parquet
from raftdoc.tools.transfer.files.dialects import Dialect, TableRow, sample_of, separators_of
from raftdoc.tools.transfer.files.json_documents import parse_record
from raftdoc.tools.transfer.files.names import FORMATS, SEPARATORS, STDIO_NAME, TABLE_FORMATS, format_of
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.other_systems import read_json_or_export
from raftdoc.tools.transfer.files.sources import (
    OLD_EXCEL_MAGIC,
    PARQUET_MAGIC,
    TAR_HEADER,
    ZIP_MAGIC,
    Input,
    decode_to_utf8,
    open_input,
    peek_text,
    spool_input,
)
from raftdoc.tools.transfer.files.spreadsheets import read_sheet
from raftdoc.tools.transfer.files.tables import ID, Layout, TableOptions, TableSurvey
from raftdoc.tools.transfer.files.text_tables import (
    detect_dialect,
    detect_quoting,
    read_text_rows,
    unescape_formula_rows,
)

ScanProgress = Callable[[int, float | None], None]
"""A callback invoked periodically during a table scan, with the row count and the fraction of the file read."""
PROGRESS_INTERVAL: Final = 1000
EMPTY: Final = "empty"
_SPLITTING_OPTIONS: Final = frozenset({"--delimiter", "--quotes", "--short-rows", "--verbatim"})
_TEXT_TABLE_OPTIONS: Final = _SPLITTING_OPTIONS | {
    "--type",
    "--columns",
    "--header",
    "--totals",
    "--decimal",
    "--dates",
    "--missing",
}
INAPPLICABLE_OPTIONS: Final[Mapping[str, frozenset[str]]] = {
    "json": _TEXT_TABLE_OPTIONS | {"--sheet", "--ignore-blanks"},
    "ndjson": _TEXT_TABLE_OPTIONS | {"--sheet", "--ignore-blanks"},
    "parquet": _TEXT_TABLE_OPTIONS | {"--sheet", "--member", "--from"},
    "excel": _SPLITTING_OPTIONS | {"--member", "--from"},
    **dict.fromkeys(SEPARATORS, frozenset({"--sheet", "--member", "--from"})),
}
"""For each format, the options that are rejected because they would silently have no effect."""
VERSIONED_TABLE_MARKERS: Final = {
    "a Delta table": "_delta_log",
    "an Iceberg table": "metadata/snap-*.avro",
    "a Hudi table": ".hoodie",
}
"""Table formats that retain files from older versions, each with a marker found in its root folder."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOptions:
    """How the user wants a file to be read."""

    kind: str | None = None
    """One of FORMATS, or None to detect the format."""
    encoding: str | None = None
    sheet: str | None = None
    member: str | None = None
    """For a JSON file that is a single object: the dotted path of the field that holds the documents."""
    system: str | None = None
    """One of SYSTEMS, or None to detect whether a JSON file is another system's export."""
    id: str | None = None
    """The field whose value, converted to a string, is also used as the `_id`."""
    table: TableOptions = field(default_factory=TableOptions)
    checks_all_first: bool = False
    """Whether to validate all documents before returning the first, because the caller will delete the old data."""
    unique_ids_start: int | None = None
    """With `checks_all_first`: ids must be unique from this document offset on. None allows duplicates."""


class IdAmbiguity(Enum):
    """The type information that ids may have lost when they were written to a file or read from it."""

    TYPE = auto()
    """Tables and `--id` do not distinguish the number 7 from the string "7"."""
    TAG = auto()
    """JSON distinguishes numbers from strings, but most programs write a UUID or ObjectId as a plain string."""


class DocumentStream(NamedTuple):
    """An open stream of documents, with its progress and metadata."""

    records: Iterator[Record]
    share: Callable[[], float | None]
    """Returns the fraction read so far, from 0 to 1, or None if the size is unknown."""
    id_doubt: IdAmbiguity | None = None
    """None if the user has specified the type of the ids."""
    largest: Record | None = None
    """The largest document. Set only with `checks_all_first`."""
    id_source: str | None = None
    """The column or field whose values, converted to strings, become the ids."""
    columns: Sequence[str] = ()
    """The names of the columns, if the input is a text table or a spreadsheet."""


@contextmanager
def open_documents(
    name: str, options: ReadOptions, notes: Notes, look: ScanProgress = lambda count, share: None
) -> Iterator[DocumentStream]:
    """Scan a file, or all files of a folder, and then open them for reading in name order.

    Raises (when opening or while reading):
        AmbiguousFile: the user must resolve an ambiguity or correct the file.
        BadFile: the input is invalid. The message gives the file (in a folder), the line and a remedy.
        OSError: a file cannot be opened.
    """
    path = Path(name)
    if name == STDIO_NAME or path.is_fifo():
        with open_input(name) as source:
            kind = _detect_format(source.file, name, options)
            if kind not in TABLE_FORMATS and not options.checks_all_first:
                _check_options(kind, options)
                # Stream without spooling: documents may arrive one at a time, for hours.
                records = _read_without_scan(source.file, kind, options, notes)
                doubt = _id_ambiguity(options, has_table=kind == "parquet")
                yield DocumentStream(
                    assign_ids_from_field(records, options.id, notes), source.share, doubt, id_source=options.id
                )
                return
            with spool_input(source.file) as store:
                yield from _scan_and_open([Path(store)], options, notes, look, kind=kind)
    elif path.is_dir():
        yield from _scan_and_open(list_table_files(path, notes), options, notes, look, is_folder=True)
    else:
        yield from _scan_and_open([path], options, notes, look)


def _scan_and_open(
    paths: Sequence[Path],
    options: ReadOptions,
    notes: Notes,
    look: ScanProgress,
    *,
    is_folder: bool = False,
    kind: str | None = None,
) -> Iterator[DocumentStream]:
    files = _FileSequence(paths, options, notes, is_folder=is_folder)
    files.scan(look, kind)
    largest = files.check(look) if options.checks_all_first else None
    with closing(files.records()) as records:
        doubt = _id_ambiguity(options, has_table=files.has_table())
        identified = assign_ids_from_field(records, options.id, notes)
        yield DocumentStream(identified, files.share, doubt, largest, options.id, files.column_names())


def _id_ambiguity(options: ReadOptions, *, has_table: bool) -> IdAmbiguity | None:
    if options.id is not None:
        return None if options.id == ID else IdAmbiguity.TYPE
    # The type text does not settle it: the import itself suggests that type, and other ids in the table may be numbers.
    if options.table.types.get(ID, "text") not in {"text", "auto"}:
        return None
    return IdAmbiguity.TYPE if has_table else IdAmbiguity.TAG


def assign_ids_from_field(records: Iterator[Record], name: str | None, notes: Notes) -> Iterator[Record]:
    """Set each document's `_id` to the string form of its field `name`, so document 7 is at `.../docs/7`.

    If `name` is None, return the documents unchanged.

    Raises:
        BadFile: a document lacks the field.
    """
    return records if name is None else (_assign_id_from_field(record, name, notes) for record in records)


def _assign_id_from_field(record: Record, name: str, notes: Notes) -> Record:
    document = orjson.loads(record.text)
    value = document.get(name)
    if value is None:
        raise BadFile(f"{record.place} has no {name}, which is to be its _id")
    id = orjson.dumps(value).decode() if isinstance(value, int | float) else value
    if document.get("_id") not in (None, id, value):
        notes.add_guess(f"left out the _id that the file has, because --id {name} takes its place")
    return parse_record(orjson.dumps(document | {"_id": id}), record.line, notes)._replace(file=record.file)


class _ReadPlan(NamedTuple):
    """How to read one file, as determined by the scan."""

    kind: str
    encoding: str | None = None
    dialect: Dialect | None = None
    """Set for CSV and TSV files."""
    sheet: str | None = None
    """Set for spreadsheets."""
    rows: Sequence[TableRow] | None = None
    """The cached rows if the input is a single spreadsheet, so that it is loaded only once."""
    layout: Layout | None = None
    """Set for any table that has column names."""


class _FileSequence:
    """Files that are read in sequence. If they are tables, they are treated as a single table."""

    def __init__(self, paths: Sequence[Path], options: ReadOptions, notes: Notes, *, is_folder: bool) -> None:
        self._paths = paths
        self._options = options
        self._notes = notes
        self._is_folder = is_folder
        self._survey = TableSurvey(options.table, notes, options.id or ID)
        self._plans: list[_ReadPlan] = []
        self._done = 0
        self._source: Input | None = None

    def share(self) -> float | None:
        inner = self._source.share() if self._source is not None else 0
        return None if inner is None else (self._done + inner) / len(self._paths)

    def column_names(self) -> list[str]:
        return self._survey.column_names

    def has_table(self) -> bool:
        return any(plan.kind in TABLE_FORMATS or plan.kind == "parquet" for plan in self._plans)

    def scan(self, look: ScanProgress, kind: str | None) -> None:
        """Determine how to read each file.

        `kind` is the format of piped input, which cannot be inferred from the name of its spool file.

        Raises:
            BadFile: a file cannot be read.
        """
        for path in self._paths:
            with self._prefix_errors(path):
                self._plans.append(self._plan_file(path, kind, lambda count: look(count, self.share())))
            self._done += 1
        self._done = 0
        self._survey.choose_parsers()

    def check(self, look: ScanProgress) -> Record | None:
        """Build every document to validate it, and return the largest.

        Raises:
            BadFile: a document is invalid, or repeats an `_id` that must be unique.
        """
        largest, largest_bytes = None, 0
        with closing(self.records()) as records:
            checked = assign_ids_from_field(records, self._options.id, self._notes)
            if self._options.unique_ids_start is not None:
                # Only this check needs SQLite, which is an optional part of a Python build.

                checked = require_unique_ids(checked, start=self._options.unique_ids_start)
            for count, record in enumerate(checked, 1):
                if record.byte_count > largest_bytes:
                    largest, largest_bytes = record, record.byte_count
                if count % PROGRESS_INTERVAL == 0:
                    look(count, self.share())
        self._done = self._notes.blank_rows = 0
        self._notes.substitutes.clear()
        return largest

    def records(self) -> Generator[Record, None, None]:
        for path, plan in zip(self._paths, self._plans, strict=True):
            with self._prefix_errors(path), open_input(str(path)) as self._source:
                for record in self._read(self._source, plan):
                    yield record._replace(file=path.name) if self._is_folder else record
            self._done, self._source = self._done + 1, None

    @contextmanager
    def _prefix_errors(self, path: Path) -> Iterator[None]:
        """When reading a folder, prefix errors with the name of the current file."""
        if not self._is_folder:
            yield
            return
        self._notes.file = path.name
        try:
            yield
        except BadFile as error:
            raise BadFile(f"{path.name}: {error}") from None
        finally:
            self._notes.file = ""

    def _plan_file(self, path: Path, kind: str | None, look: Callable[[int], None]) -> _ReadPlan:
        name, options = str(path), self._options
        if kind is None:
            with open_input(name) as source:
                kind = _detect_format(source.file, name, options)
        _check_options(kind, options)
        if kind in {EMPTY, "parquet"}:
            return _ReadPlan(kind)
        if kind == "excel":
            with open_input(name) as self._source:
                sheet, cells = read_sheet(self._source.file, options.sheet, self._notes)
                layout = self._survey.scan(iter(cells), look, is_comma_likely=False)
            return _ReadPlan(kind, sheet=sheet, rows=None if self._is_folder else cells, layout=layout)
        encoding = options.encoding or detect_encoding(name, self._notes)
        if kind not in SEPARATORS:
            return _ReadPlan(kind, encoding)
        with open_input(name) as source:
            text = decode_to_utf8(source.file, encoding)
            dialect = detect_dialect(
                text, options.table.delimiter, header=options.table.header, is_tabs=kind == "tsv", notes=self._notes
            )
        has_quoting = options.table.quotes != "literal"
        if options.table.quotes is None and dialect.delimiter in "\t|":
            with open_input(name) as source:
                has_quoting = detect_quoting(decode_to_utf8(source.file, encoding), dialect, self._notes)
        dialect = dialect._replace(has_quoting=has_quoting)
        with open_input(name) as self._source:
            rows = self._unescape_formulas(
                read_text_rows(decode_to_utf8(self._source.file, encoding), dialect), self._notes
            )
            layout = self._survey.scan(
                rows, look, is_comma_likely=dialect.delimiter == ";", is_comma_separated=dialect.delimiter == ","
            )
        return _ReadPlan(kind, encoding, dialect, layout=layout)

    def _read(self, source: Input, plan: _ReadPlan) -> Iterator[Record]:
        if plan.layout is not None:
            return self._survey.documents(plan.layout, self._read_rows(source, plan))
        if plan.kind in TABLE_FORMATS:
            return iter(())
        return _read_without_scan(source.file, plan.kind, replace(self._options, encoding=plan.encoding), self._notes)

    def _read_rows(self, source: Input, plan: _ReadPlan) -> Iterator[TableRow]:
        if plan.dialect is not None:
            return self._unescape_formulas(read_text_rows(decode_to_utf8(source.file, plan.encoding), plan.dialect))
        return iter(plan.rows or read_sheet(source.file, plan.sheet, self._notes)[1])

    def _unescape_formulas(self, rows: Iterator[TableRow], notes: Notes | None = None) -> Iterator[TableRow]:
        return rows if self._options.table.verbatim else unescape_formula_rows(rows, notes)


def _check_options(kind: str, options: ReadOptions) -> None:
    """Reject options that do not apply to the format.

    Raises:
        BadFile: such an option was given. The message names it.
    """
    table = options.table
    given = {
        "--sheet": options.sheet,
        "--member": options.member,
        "--from": options.system,
        "--type": table.types,
        "--columns": table.columns,
        "--header": table.header,
        "--decimal": table.decimal,
        "--dates": table.dates,
        "--missing": table.missing,
        "--delimiter": table.delimiter,
        "--quotes": table.quotes,
        "--short-rows": table.short_rows,
        "--totals": table.totals,
        "--verbatim": table.verbatim,
        "--ignore-blanks": table.ignore_blanks,
    }
    for name in INAPPLICABLE_OPTIONS.get(kind, ()):
        if given[name]:
            raise BadFile(f"{name} has no meaning for {kind}: leave it out, or say the format with --format")


def _read_without_scan(file: io.BufferedReader, kind: str, options: ReadOptions, notes: Notes) -> Iterator[Record]:
    """Yield the documents of a format that needs no scan for column types: JSON or Parquet."""
    if kind == EMPTY:
        return iter(())
    if kind == "parquet":
        return read_parquet(file, notes, ignore_blanks=options.table.ignore_blanks)
    text = decode_to_utf8(file, options.encoding)
    return read_json_or_export(
        text, notes, is_array_expected=kind == "json", member=options.member, system=options.system
    )


def _detect_format(file: io.BufferedReader, name: str, options: ReadOptions) -> str:
    """Return the format of a file, or EMPTY.

    Raises:
        BadFile: the format cannot be detected.
    """
    kind = options.kind or format_of(name)
    head = file.peek(4)
    if TAR_HEADER.match(head):
        raise BadFile(f"{name} is a tar archive: unpack it first")
    if head.startswith((ZIP_MAGIC, OLD_EXCEL_MAGIC)) or (head and kind == "excel"):
        return "excel"
    # A CSV header may start with "PAR1" too. In a Parquet file, a Thrift field header follows the magic bytes.
    magic = PARQUET_MAGIC + b"\x15" if kind in SEPARATORS else PARQUET_MAGIC
    if head.startswith(magic) or kind == "parquet":
        return "parquet"
    if not head:
        return EMPTY
    if kind is not None:
        return kind
    if ".bson" in name:
        raise BadFile(f"{name} is a dump of MongoDB, in BSON: make JSON of it with bsondump, and import that")
    start = peek_text(file, options.encoding)
    if start.startswith(("{", "[")):
        return "json"
    if separators_of(sample_of(start.splitlines())):
        return "csv"
    raise BadFile(f"the format of {name} cannot be recognised: use --format csv, or another of {', '.join(FORMATS)}")


def require_unique_ids(records: Iterator[Record], *, start: int) -> Iterator[Record]:
    """Yield all documents, and check that ids are unique from offset `start` on.

    Ids are compared the same way as on the server.

    Raises:
        BadFile: two documents have the same `_id`, or the ids cannot be stored in the temporary folder.
    """
    yield from islice(records, start)
    try:
        # The ids may not fit in memory. With an empty name, SQLite uses a temporary file and deletes it on close.
        with closing(sqlite3.connect("")) as store:
            store.execute("CREATE TABLE ids (key BLOB PRIMARY KEY, place BLOB) WITHOUT ROWID")
            for record in records:
                _insert_id(store, record)
                yield record
    except sqlite3.OperationalError as error:
        raise BadFile(
            f"the ids cannot be kept in a temporary file ({error}): set TMPDIR to a folder with more room"
        ) from error


def _insert_id(store: sqlite3.Connection, record: Record) -> None:
    if record.id is None:
        return
    key = id_key(record.id)
    try:
        # A file name may not be valid UTF-8.
        store.execute("INSERT INTO ids VALUES (?, ?)", (key, record.place.encode(errors="backslashreplace")))
    except sqlite3.IntegrityError:
        (earlier,) = store.execute("SELECT place FROM ids WHERE key = ?", (key,)).fetchone()
        raise BadFile(
            f"{record.place} has the same _id as {earlier.decode()} ({format_id(record.id)}), so nothing was dropped. "
            "Correct the file, or use --upsert to keep the last document with each _id"
        ) from None


def list_table_files(folder: Path, notes: Notes) -> list[Path]:
    """Return the files of a folder that holds one table, as written by Spark or `raftdoc export`.

    Raises:
        BadFile: the files in the folder do not form a single table.
    """
    _reject_versioned_table(folder)
    names = sorted(folder.iterdir())
    # Names with these prefixes are metadata files of the program that wrote the folder.
    found = [each for each in names if not each.name.startswith((".", "_"))]
    if own := [each.name for each in names if each.name.startswith("_") and format_of(each.name) is not None]:
        notes.add_guess(f"left out, as notes of the program that wrote the folder: {', '.join(own)}")
    if inner := next((each for each in found if each.is_dir()), None):
        column, is_partition, _ = inner.name.partition("=")
        lacking = f". Its documents will lack {column}, unless the files have that column too" if is_partition else ""
        raise BadFile(f"{folder} has folders in it: import each for itself, such as {inner}{lacking}")
    if not found:
        raise BadFile(f"the folder {folder} has no files")
    return found


def _reject_versioned_table(folder: Path) -> None:
    """Reject a Delta, Iceberg or Hudi table, or a partition of one: only its log says which files are live."""
    whole = folder.resolve()
    for top in (whole, *whole.parents):
        for table, mark in VERSIONED_TABLE_MARKERS.items():
            if any(top.glob(mark)):
                raise BadFile(
                    f"{top} is {table}, whose files can also hold deleted and replaced rows: read it with a program "
                    "for such tables, write its rows as plain Parquet to another place, and import that"
                )
