"""Finds the cells of an .xlsx that its reader takes for empty: errors, and formulas without a stored result.

Programs that write one mostly leave its formulas to Excel. The reader also loses the days of a negative date,
and the leading zeros that a format shows.
"""

from __future__ import annotations

import io
import re
import zipfile
import zlib
from contextlib import suppress
from typing import Final, NamedTuple
from xml.etree import ElementTree

BOOK: Final = "xl/workbook.xml"
STYLES: Final = "xl/styles.xml"
LINKS: Final = "xl/_rels/workbook.xml.rels"
# A cell with a formula: its attributes, and its result. Names of XML may have a prefix.
FORMULA: Final = re.compile(
    rb"<(?:\w+:)?c\b([^>]*)>\s*<(?:\w+:)?f\b[^>]*?(?:/>|>[^<]*</(?:\w+:)?f>)\s*(?:<(?:\w+:)?v>([^<]*))?"
)
# What stands between the start of a cell and its value: perhaps a formula.
_UP_TO_VALUE: Final = rb"\s*(?:<(?:\w+:)?f\b[^>]*?(?:/>|>[^<]*</(?:\w+:)?f>)\s*)?<(?:\w+:)?v>"
# A cell with an error: its attributes, and the error. It may have a formula.
ERROR: Final = re.compile(rb'<(?:\w+:)?c\b([^>]*\bt="e"[^>]*)>' + _UP_TO_VALUE + rb"([^<]+)")
# A cell with a negative number: its column and its row. It may have a formula.
NEGATIVE: Final = re.compile(rb'<(?:\w+:)?c\b[^>]*\br="([A-Z]+)(\d+)"[^>]*>' + _UP_TO_VALUE + rb"-")
# A cell with a style: the number of that, its column and its row.
STYLED: Final = re.compile(rb'<(?:\w+:)?c\b(?=[^>]*\bs="(\d+)")[^>]*\br="([A-Z]+)(\d+)"')
# In a format: a language, the section for texts, and the dashes and blanks between digits.
DECORATION: Final = re.compile(r'^\[\$-\w+\]|;@$|"[- ]+"|\\?[- ]')
PADDING: Final = re.compile(r"0[0#]{1,254}")
# Merged cells whose last row is not their first one.
MERGED_ROWS: Final = re.compile(rb'mergeCell\s+ref="([A-Z]+(\d+):[A-Z]+(?!\2")\d+)"')
PLACE: Final = re.compile(rb'\br="(\w+)"')
TEXT: Final = re.compile(rb'\bt="str"')


STRICTER: Final = (ElementTree.ParseError, zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError)
"""What Python's readers may say of a file that the reader of spreadsheets takes."""


class Gaps(NamedTuple):
    """The cells of a sheet that may not be what they look like."""

    without_result: str | None = None
    """The cell of the first formula whose result is not in the file, such as B2."""
    errors: tuple[str, ...] = ()
    """Such as `#N/A in B2`."""
    negative: tuple[tuple[bytes, bytes], ...] = ()
    """The column and the row of each negative number, which may be shown as a date."""
    padded: tuple[tuple[bytes, bytes, int], ...] = ()
    """The column, the row and the number of digits of each cell with a format such as `00000`."""
    merged: str | None = None
    """The first cells that are merged over several rows, such as A2:A3."""


def gaps_in(workbook: bytes, sheet: str) -> Gaps:
    """Return the gaps in a sheet of an .xlsx. Those of other formats are not found."""
    with suppress(*STRICTER):
        return _gaps_in(workbook, sheet)
    return Gaps()


def _gaps_in(workbook: bytes, sheet: str) -> Gaps:
    if not zipfile.is_zipfile(io.BytesIO(workbook)):
        return Gaps()
    with zipfile.ZipFile(io.BytesIO(workbook)) as archive:
        # Not all programs keep to the case of the names.
        parts = {name.lower(): name for name in archive.namelist()}
        if BOOK not in parts or LINKS not in parts:
            return Gaps()
        book = ElementTree.fromstring(archive.read(parts[BOOK]))
        links = {link.get("Id"): link.get("Target", "") for link in ElementTree.fromstring(archive.read(parts[LINKS]))}
        named = [found for found in book.findall("{*}sheets/{*}sheet") if found.get("name") == sheet]
        targets = [links.get(id, "") for found in named for name, id in found.items() if name.endswith("}id")]
        # A path begins with a slash, or in the folder of the book.
        paths = [target[1:] if target.startswith("/") else f"xl/{target}" for target in targets]
        cells = b"".join(archive.read(parts[path.lower()]) for path in paths if path.lower() in parts)
        padded: tuple[tuple[bytes, bytes, int], ...] = ()
        # Styles that are missing or damaged must not hide the other gaps.
        with suppress(KeyError, *STRICTER):
            padded = _padded(ElementTree.fromstring(archive.read(parts[STYLES])), cells)
    merged = first[1].decode() if (first := MERGED_ROWS.search(cells)) else None
    return Gaps(_first_without_result(book, cells), _errors(cells), tuple(NEGATIVE.findall(cells)), padded, merged)


def _padded(styles: ElementTree.Element, cells: bytes) -> tuple[tuple[bytes, bytes, int], ...]:
    formats = {each.get("numFmtId"): each.get("formatCode", "") for each in styles.findall("{*}numFmts/{*}numFmt")}
    codes = [DECORATION.sub("", formats.get(each.get("numFmtId"), "")) for each in styles.findall("{*}cellXfs/{*}xf")]
    widths = {b"%d" % style: len(code) for style, code in enumerate(codes) if PADDING.fullmatch(code)}
    if not widths:
        return ()
    return tuple((found[2], found[3], widths[found[1]]) for found in STYLED.finditer(cells) if found[1] in widths)


def _first_without_result(book: ElementTree.Element, cells: bytes) -> str | None:
    # A program that sets this flag has stored a 0 as each result.
    is_to_compute = any(found.get("fullCalcOnLoad") in ("1", "true") for found in book.findall("{*}calcPr"))
    missing = (None, b"", b"0") if is_to_compute else (None, b"")
    for found in FORMULA.finditer(cells):
        attributes, result = found.groups()
        # The result of a formula may be an empty text.
        if result in missing and not TEXT.search(attributes) and (place := PLACE.search(attributes)):
            return place[1].decode()
    return None


def _errors(cells: bytes) -> tuple[str, ...]:
    found = [(error, PLACE.search(attributes)) for attributes, error in ERROR.findall(cells)]
    return tuple((error + b" in " + place[1] if place else error).decode(errors="replace") for error, place in found)
