"""Converts table rows to documents. The column `address.city` becomes a field of `address`.

A table is read twice. In the first pass, `TableSurvey` scans every cell of all the table's files. This determines the
format of each column, and lets the import report all errors and questions together, before anything is created.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, dropwhile
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.tools.transfer.files.bad_file import BadFile, Record
from raftdoc.tools.transfer.files.cells import BadCell, Reader, Style, reader_of
from raftdoc.tools.transfer.files.column_readers import readers_of
from raftdoc.tools.transfer.files.columns import Column, Styles, ask_about_lists
from raftdoc.tools.transfer.files.dialects import TableRow, cell_text, is_blank
from raftdoc.tools.transfer.files.headers import Header, check_names, find_header, first_rows, is_comment
from raftdoc.tools.transfer.files.json_documents import parse_record
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.odd_rows import ShortRows, without_totals

PROGRESS_INTERVAL_ROWS: Final = 10_000
MALFORMED_ROWS_MAX: Final = 1000
"""The scan stops after this many rows with the wrong cell count, which suggest a deeper problem.

Comment lines do not count.
"""
ID: Final = "_id"

RowProgress = Callable[[int], None]
"""A callback invoked periodically during a table scan, with the number of rows so far."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TableOptions:
    """How a table is read."""

    infer: bool = False
    types: Mapping[str, str] = field(default_factory=dict)
    """Explicit column types, by column name."""
    delimiter: str | None = None
    decimal: str | None = None
    dates: str | None = None
    """The order of dates such as 05/03/2024: dmy or mdy."""
    header: int | None = None
    """The line number of the header row, or None to detect it."""
    header_last: int | None = None
    """The last line of a header of several rows, whose names are joined."""
    quotes: str | None = None
    """Whether quotes enclose cells (csv) or are ordinary characters (literal), or None to detect that."""
    short_rows: bool = False
    """Whether a row that lacks cells always lacks the last ones, even if it looks damaged."""
    totals: str | None = None
    """Whether to keep or to skip a last row that looks like totals, or None to ask."""
    columns: Sequence[str] | None = None
    """Column names supplied by the user. If set, the data starts after line `header`."""
    missing: Sequence[str] = ()
    """The cells that count as empty in every column, such as `-999`."""
    ignore_blanks: bool = False
    """Whether to omit the field for an empty cell."""
    verbatim: bool = False
    """Whether to keep a leading apostrophe before text that looks like a formula."""


class Layout(NamedTuple):
    """The position of a table within its file."""

    header: Header
    aside: frozenset[int]
    """The line numbers to skip: comments, and totals and footnotes below the table."""


class _MalformedRow(NamedTuple):
    """A row with too many cells, or one that may be a comment or a footnote."""

    row: TableRow
    is_after_gap: bool


class TableSurvey:
    """Scans the files of one table to determine how to parse each column."""

    def __init__(self, options: TableOptions, notes: Notes, id_name: str = ID) -> None:
        self._options = options
        self._id_name = id_name
        self._notes = notes
        self._columns: dict[str, Column] = {}
        self._readers: dict[str, Reader | None] = {}
        self._is_comma_likely = False
        self._is_comma_separated = False

    @property
    def column_names(self) -> list[str]:
        return list(self._columns)

    def scan(
        self, rows: Iterator[TableRow], look: RowProgress, *, is_comma_likely: bool, is_comma_separated: bool = False
    ) -> Layout | None:
        """Scan all rows of a file, and return the layout of its table, or None if it has no table."""
        self._is_comma_likely |= is_comma_likely
        self._is_comma_separated |= is_comma_separated
        top = self._options.header or 1
        rows = dropwhile(lambda row: row.line < top or all(map(is_blank, row.cells)), rows)
        first = first_rows(rows)
        header = self._resolve_header(first)
        if header is None:
            return None
        names = header.names
        check_paths(header, self._notes)
        if unknown := self._options.types.keys() - set(names):
            raise BadFile(f"{header.where} has no column {', '.join(sorted(unknown))}; it has {', '.join(names)}")
        columns = [
            self._columns.setdefault(name, Column(name, id_marks=self._id_decimal_marks(name))) for name in names
        ]
        id_at = names.index(ID) if ID in names else None
        last, is_after_gap = header.line, False
        strays: list[_MalformedRow] = []
        short = ShortRows(columns)
        misfit_count = 0
        totals: list[int] = []
        below = self._iter_data_rows(chain(first, rows), header)
        for count, row in enumerate(without_totals(below, self._options.totals, self._notes, totals)):
            cells = row.cells
            if all(map(is_blank, cells)):
                is_after_gap = True
                continue
            if len(cells) != len(columns):
                cells = fit_cells(cells, len(columns))
                if len(cells) > len(columns) or (len(row.cells) == 1 and (is_after_gap or is_comment(row))):
                    strays.append(_MalformedRow(row, is_after_gap))
                    misfit_count += not (len(row.cells) == 1 and is_comment(row))
                    if misfit_count == MALFORMED_ROWS_MAX:
                        # Safety: the rest of the file is not scanned, so treat these rows as errors, not as footnotes.
                        last = row.line
                        break
                    continue
            last, is_after_gap = row.line, False
            short.add(row)
            for column, cell in zip(columns, cells, strict=True):
                # A column of words needs no further analysis, except to warn about JSON that will stay text.
                if cell and (not column.is_text or str(cell).startswith(("{", "["))):
                    column.add(cell, row.line)
            if id_at is not None and cells[id_at] in ("", None):
                shown = ", ".join(cell_text(cell) for cell in cells if not is_blank(cell))[:60]
                self._notes.fault(f"line {row.line} has no {ID}, but {shown!r}: write one there, or delete the line")
            if count % PROGRESS_INTERVAL_ROWS == 0:
                look(count)
        aside = self._classify_malformed_rows(strays, names, last)
        short.report(self._notes, is_accepted=self._options.short_rows)
        return Layout(header, aside.union(totals))

    def _iter_data_rows(self, rows: Iterator[TableRow], header: Header) -> Iterator[TableRow]:
        """Return the rows below the header, with empty cells in place of the user's marks for missing values."""
        below, marks = dropwhile(lambda row: row.line <= header.line, rows), self._options.missing

        def clear_marks(row: TableRow) -> TableRow:
            return row._replace(cells=["" if cell_text(cell).strip() in marks else cell for cell in row.cells])

        return map(clear_marks, below) if marks else below

    def _id_decimal_marks(self, name: str) -> str:
        """Return the possible decimal marks of a column that holds ids, or a field of the ids.

        Return "" for any other column, and for a column with an explicit type.
        """
        is_of_ids = name == self._id_name or path_of(name)[0] == self._id_name
        return (self._options.decimal or ".,") if is_of_ids and name not in self._options.types else ""

    def _resolve_header(self, first: Sequence[TableRow]) -> Header | None:
        if not first and (self._options.header or 1) > 1:
            raise BadFile(f"--header {self._options.header} is below the last row of the file")
        if self._options.columns is None:
            return find_header(first, self._options.header, self._options.header_last, self._notes)
        check_names(self._options.columns, "--columns")
        return Header(list(self._options.columns), self._options.header_last or self._options.header or 0)

    def _classify_malformed_rows(
        self, strays: Sequence[_MalformedRow], names: Sequence[str], last: int
    ) -> frozenset[int]:
        """Return the line numbers of comments and footnotes to skip, and record other malformed rows as errors."""
        aside = {}
        for row, is_after_gap in strays:
            # A truncated row can also have a single cell, but no blank line precedes it.
            if len(row.cells) == 1 and (is_comment(row) or (is_after_gap and row.line > last)):
                aside[row.line] = f"line {row.line} ({str(row.cells[0])[:40]!r})"
            else:
                self._notes.fault(_cell_count_error(row, names))
        if aside:
            shown = ", ".join([*list(aside.values())[:3], *(["..."] if len(aside) > 3 else [])])
            self._notes.add_guess(f"left out, as no rows of the table: {shown}")
        return frozenset(aside)

    def choose_parsers(self) -> None:
        """Decide how to parse each column, once all cells have been scanned.

        Raises:
            AmbiguousFile: the user must resolve an ambiguity or correct the file.
        """
        options, columns = self._options, self._columns.values()
        styles = Styles(
            columns,
            self._notes,
            types=options.types,
            decimal=options.decimal,
            order=options.dates,
            is_comma_likely=self._is_comma_likely,
        )
        if options.infer and options.decimal is None and self._is_comma_separated:
            ask_about_lists([column for column in columns if column.name not in options.types], self._notes)
        readers = readers_of(columns, styles, options.types, self._notes, is_inferring=options.infer)
        self._notes.check()
        self._readers = dict(zip(self._columns, readers, strict=True))

    def documents(self, layout: Layout, rows: Iterator[TableRow]) -> Iterator[Record]:
        """Yield the documents of a file that was scanned.

        Raises:
            BadFile: a row is invalid. The message gives the line, and the column if applicable.
        """
        names = layout.header.names
        table = _DocumentBuilder(names, [self._readers[name] for name in names], self._options)
        id_columns = [column for column, name in enumerate(names) if path_of(name)[0] == ID]
        id_table = _DocumentBuilder([names[column] for column in id_columns], [None] * len(id_columns), TableOptions())
        for row in self._iter_data_rows(rows, layout.header):
            cells = row.cells
            if all(map(is_blank, cells)) and cells != [""]:
                # Count an empty line only in a single-column table, where databases write a NULL row that way.
                self._notes.blank_rows += bool(cells) or len(names) == 1
                continue
            if row.line in layout.aside:
                continue
            if len(cells) != len(names):
                cells = fit_cells(cells, len(names))
                if len(cells) != len(names):
                    raise BadFile(_cell_count_error(row, names))
            record = parse_record(orjson.dumps(table.document(cells, row.line)), row.line, self._notes)
            if texts := [cell_text(cells[column]) for column in id_columns]:
                record = record._replace(id_cell=id_table.document(texts, row.line)[ID])
            yield record


def fit_cells(cells: Sequence[object], count: int) -> Sequence[object]:
    """Add the last cells that a row omits, as None, or remove the blank cells that spreadsheets leave after them."""
    if len(cells) < count:
        return [*cells, *[None] * (count - len(cells))]
    return cells[:count] if all(map(is_blank, cells[count:])) else cells


def _cell_count_error(row: TableRow, names: Sequence[str]) -> str:
    return f"line {row.line} has {len(row.cells)} cells, but there are {len(names)} columns: {', '.join(names)[:80]}"


class _DocumentBuilder:
    """Builds documents from rows with the given column names."""

    def __init__(self, names: Sequence[str], readers: Sequence[Reader | None], options: TableOptions) -> None:
        self._names = names
        self._readers = readers
        self._ignores_blanks = options.ignore_blanks
        kinds = [options.types.get(name, "auto") for name in names]
        self._typed = [None if kind == "auto" else reader_of(kind, Style()) for kind in kinds]
        """Parsers for the columns with an explicit type, used to convert a spreadsheet's numbers and dates."""
        self._paths = [path_of(name) for name in names]
        self._is_nested = any(len(path) > 1 for path in self._paths)
        self._lists = find_list_paths(self._paths)

    def document(self, cells: Sequence[object], line: int) -> dict[str, Any]:
        """Return the document of a row.

        Raises:
            BadFile: a cell is not valid for its column's type.
        """
        values = [
            cell if reader is None else self._read(reader, cell, line, column)
            for column, (cell, reader) in enumerate(zip(cells, self._readers, strict=True))
        ]
        pairs: Iterable[tuple[tuple[str, ...], Any]] = zip(self._paths, values, strict=True)
        if self._ignores_blanks:
            pairs = [pair for pair, cell in zip(pairs, cells, strict=True) if not is_blank(cell)]
        if not self._is_nested:
            return {path[0]: value for path, value in pairs}
        return self._build_nested(pairs)

    def _read(self, reader: Reader, cell: object, line: int, column: int) -> Any:
        if not isinstance(cell, str):
            typed = self._typed[column]
            if typed is None or not isinstance(cell, int | float | dict):
                return cell
            reader, cell = typed, cell_text(cell)
        try:
            return reader(cell)
        except BadCell as error:
            raise BadFile(f"line {line}, column {self._names[column]}: {error}") from None

    def _build_nested(self, pairs: Iterable[tuple[tuple[str, ...], Any]]) -> dict[str, Any]:
        document: dict[str, Any] = {}
        for path, value in pairs:
            inner = document
            for step in path[:-1]:
                inner = inner.setdefault(step, {})
            inner[path[-1]] = value
        for path in self._lists:
            convert_to_list(document, path)
        return document


def path_of(name: str) -> tuple[str, ...]:
    """Split a column name at its dots into a field path. A name with an empty segment is not split."""
    steps = tuple(name.split("."))
    return steps if all(steps) else (name,)


def check_paths(header: Header, notes: Notes) -> None:
    """Raise if one column's path is a prefix of another's, such as `a` and `a.b`.

    Raises:
        BadFile: two columns conflict. The message names them.
        AmbiguousFile: raised instead if `notes` already has a question or an error.
    """
    known = {path_of(name): name for name in header.names}
    # Suggest --header too: without it, the old header row would be imported as a document.
    options = f"--header {header.line} and --columns" if header.line else "--columns"
    for path, name in known.items():
        for length in range(1, len(path)):
            if path[:length] in known:
                # Report pending questions first: `0,0.28` may be a data row rather than a header row.
                notes.check()
                raise BadFile(
                    f"{header.where} has the columns {known[path[:length]]} and {name}: one cannot be in the other. "
                    f"Name all with {options}, for example {name.replace('.', '_')} instead of {name}"
                )


def find_list_paths(paths: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Return the paths that represent lists because their fields are named 0, 1, 2, ..., innermost first."""
    members: dict[tuple[str, ...], set[str]] = {}
    for path in paths:
        for length in range(1, len(path)):
            members.setdefault(path[:length], set()).add(path[length])
    lists = [path for path, names in members.items() if names == {str(number) for number in range(len(names))}]
    return sorted(lists, key=len, reverse=True)


def convert_to_list(document: dict[str, Any], path: tuple[str, ...]) -> None:
    """Convert the object at a path to a list, if it exists. Gaps become null, so elements keep their positions."""
    inner = document
    for step in path[:-1]:
        if step not in inner:
            return
        inner = inner[step]
    if (members := inner.get(path[-1])) is not None:
        inner[path[-1]] = [members.get(str(position)) for position in range(max(map(int, members)) + 1)]
