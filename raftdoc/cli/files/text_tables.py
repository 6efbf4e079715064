"""Rows of CSV and its kin: a text in UTF-8, cut at its separators."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator
from itertools import dropwhile, islice

from raftdoc.cli.files.bad_file import BadFile
from raftdoc.cli.files.dialects import (
    FIELD_CHARACTERS_MAX,
    SEPARATORS,
    SPREADSHEET_HINT,
    Dialect,
    Row,
    detect,
    sample_of,
)
from raftdoc.cli.files.notes import Notes
from raftdoc.cli.files.sources import FENCE_LINE


def dialect_of(
    file: io.BufferedReader, delimiter: str | None, *, header: int | None, is_tabs: bool, notes: Notes
) -> Dialect:
    """Return how the columns of a text are separated. `delimiter`, `header`: what the caller says."""
    text = io.TextIOWrapper(file, "utf-8", newline="")
    first = text.readline()
    if hint := _hint_of(first):
        return Dialect(delimiter or hint, has_blanks=False)
    if delimiter is not None:
        return Dialect(delimiter, has_blanks=False)
    lines = islice(_with_first(first, text), (header or 1) - 1, None)
    table = dropwhile(lambda line: not line.strip(" \r\n" + "".join(SEPARATORS)), lines)
    return detect(sample_of(table), default="\t" if is_tabs else ",", notes=notes)


def text_rows(file: io.BufferedReader, dialect: Dialect) -> Iterator[Row]:
    """Yield the rows of a text.

    Raises:
        BadFile: names the line.
    """
    csv.field_size_limit(FIELD_CHARACTERS_MAX)
    text = io.TextIOWrapper(file, "utf-8", newline="")
    first = text.readline()
    lines = text if _hint_of(first) else _with_first(first, text)
    skipped = 1 if lines is text else 0
    line = skipped + 1
    if FENCE_LINE.fullmatch(first):
        # `line` is where the next row begins. Elsewhere, a fence is part of a quoted cell.
        lines = ("\n" if at == line and FENCE_LINE.fullmatch(each) else each for at, each in enumerate(lines, 1))
    reader = csv.reader(lines, delimiter=dialect.delimiter, skipinitialspace=dialect.has_blanks, strict=True)
    try:
        for cells in reader:
            yield Row(line, cells)
            line = skipped + reader.line_num + 1
    except csv.Error as error:
        raise BadFile(f"line {line}: {error}") from None


def _with_first(first: str, rest: Iterator[str]) -> Iterator[str]:
    if first:
        yield first
    yield from rest


def _hint_of(line: str) -> str:
    """Return the separator that a first line such as `sep=;` tells; empty: it is another line."""
    line = line.strip("\r\n")
    is_hint = line.lower().startswith(SPREADSHEET_HINT) and len(line) == len(SPREADSHEET_HINT) + 1
    return line[-1] if is_hint else ""
