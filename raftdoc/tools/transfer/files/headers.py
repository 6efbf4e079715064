"""Finds the header row of a table, which may be below a title or comments, and makes each column name usable."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile, zip_longest
from typing import Final, NamedTuple

from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.cell_types import DATES, NOTHING, NUMBERS, WORD, classify_cell
from raftdoc.tools.transfer.files.dialects import (
    COMMENTS,
    PREAMBLE_LINES_MAX,
    SAMPLE_LINES,
    TableRow,
    cell_text,
    is_blank,
)
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.odd_rows import is_number
from raftdoc.tools.transfer.files.written_numbers import CODE

COMMENTS_SHOWN: Final = 3
HEADER_ROWS_MAX: Final = 4
"""How many further rows of names are detected below the first."""
_LIKE_REMARK: Final = re.compile(r"#+ +\S|//|```")
"""Matches the start of a comment or a code fence. It excludes `#` and `#id`, which are common column names."""
YEARS: Final = range(1800, 2200)
"""Numbers in this range may be years, which are common as column names."""


class Header(NamedTuple):
    names: list[str]
    line: int
    """The last line of the header, or 0 if the user gave the names."""

    @property
    def where(self) -> str:
        return f"line {self.line}" if self.line else "--columns"


def first_rows(rows: Iterator[TableRow]) -> list[TableRow]:
    """Consume and return the rows that `find_header` needs. Leading comments don't count towards the sample size."""
    first = []
    for row in islice(rows, PREAMBLE_LINES_MAX + 1):
        first.append(row)
        if _filled_count(row) and not is_comment(row):
            break
    return [*first, *islice(rows, SAMPLE_LINES - 1)]


def find_header(rows: Sequence[TableRow], line: int | None, last: int | None, notes: Notes) -> Header | None:
    """Find the header in the first rows of a table. Return None if the table has no non-empty rows.

    `line` is the header's line number, if the user gave it. `last` is its last line, if it has several.

    Raises:
        BadFile: the names contain zero bytes.
    """
    rows = [row for row in rows if _filled_count(row) and (line is None or row.line >= line)]
    if not rows:
        return None
    if line is None:
        rows = rows[_guess_row(rows, notes) :]
    if any("\0" in cell_text(cell) for cell in rows[0].cells):
        raise BadFile(
            f"line {rows[0].line} has zero bytes in the names of the columns. If the file is an archive, unpack it; "
            "if it is text, use --encoding utf-16-le, utf-16-be, utf-32-le or utf-32-be"
        )
    count = max(1, sum(row.line <= (last or 0) for row in rows))
    head = rows[0] if count == 1 else _join_rows(rows[:count])
    return Header(_unique_names(head, rows[count:], notes), head.line)


def _join_rows(rows: Sequence[TableRow]) -> TableRow:
    """Join a header of several rows into one, with names such as `2016 total`."""
    names, parts = [], [""] * len(rows)
    for cells in zip_longest(*[row.cells for row in rows]):
        texts = ["" if is_blank(cell) else cell_text(cell).strip() for cell in cells]
        # A merged cell has its text only in its first column. It extends as far as the blanks above other names do.
        inherited = next((number for number, text in enumerate(texts) if text), 0)
        parts = [*parts[:inherited], *texts[inherited:]]
        names.append(" ".join(dict.fromkeys(filter(None, parts))))
    return TableRow(rows[-1].line, names)


def _count_further_name_rows(head: TableRow, below: Sequence[TableRow]) -> int:
    """Return how many rows below a header look like more names or like units: they have only words above numbers."""
    count = len(list(takewhile(lambda row: not any(map(_kind, row.cells)), below[:HEADER_ROWS_MAX])))
    columns = [[*filter(_has_value, cells)] for cells in zip_longest(*[row.cells for row in below[count:]])]
    numeric = [number for number, cells in enumerate(columns) if cells and all(map(is_number, cells))]
    # Years and ranges such as 20-24 are names only below a row that needs more names.
    is_name = _has_value if _has_ambiguous_names(head) else _is_word

    def has_names(row: TableRow) -> bool:
        names = [row.cells[number] for number in numeric if number < len(row.cells) and _has_value(row.cells[number])]
        return bool(names) and all(map(is_name, names))

    # In a single column, a word above numbers is too little evidence.
    return len(list(takewhile(has_names, below[:count]))) if len(head.cells) > 1 else 0


def _has_ambiguous_names(row: TableRow) -> bool:
    """Return whether a row has a name twice, or lacks one after its first column."""
    names = [cell_text(cell).strip() for cell in row.cells if not is_blank(cell)]
    return len(set(names)) < len(names) or any(map(is_blank, row.cells[1:]))


def _has_value(cell: object) -> bool:
    return not is_blank(cell) and not (isinstance(cell, str) and classify_cell(cell) in NOTHING)


def _is_word(cell: object) -> bool:
    # A unit in brackets would be classified as JSON.
    return isinstance(cell, str) and classify_cell(cell.removeprefix("[").removesuffix("]")) == WORD


def _guess_row(rows: Sequence[TableRow], notes: Notes) -> int:
    """Return the index of the header row. Report the rows skipped above it, and ask if the choice is uncertain."""
    comment_count = _preamble_length(rows)
    offset = comment_count + _header_row(rows[comment_count:])
    later = _find_header_below_details(rows, offset)
    if later is not None and _is_certain_header(rows, offset, later):
        offset, later = later, None
    if offset:
        texts = [repr(_text_of(row)) for row in rows[:offset]]
        if comment_count > COMMENTS_SHOWN:
            texts[COMMENTS_SHOWN:comment_count] = ["..."]
        shown = ", ".join(texts)
        notes.add_guess(f"the names of the columns are in line {rows[offset].line}; left out above: {shown}")
    head = rows[offset]
    is_data = _is_data(head, rows[offset + 1 :])
    other = f"--header {head.line - 1} and --columns" if is_data else f"--header {head.line}"
    columns = "--columns", ",".join(f"column_{number}" for number in range(1, _width(head) + 1))
    as_comments = ("--header", str(head.line - 1), *columns) if is_data else ("--header", str(head.line))
    above = rows[offset - 1]
    is_attached = offset > 0 and not _is_set_apart(rows, offset)
    is_below_groups = is_attached and _filled_count(above) > 1 and not is_comment(above) and _has_ambiguous_names(head)
    if rival := _find_header_in_comments(rows[:comment_count], head):
        text = f"line {rival.line} may be a comment, or have the names of the columns: {_text_of(rival)!r}"
        notes.add_question(f"{text}. Use {other} if it is a comment", ("--header", str(rival.line)), as_comments)
    elif comment_count * 2 > len(rows) and all(map(_is_tag, rows[:comment_count])):
        text = f"the lines above line {head.line} may be comments, or the file has one column of tags"
        answer = "--header", str(rows[0].line), "--delimiter", "tab"
        notes.add_question(f"{text}. Use {other} if they are comments", answer, as_comments)
    elif later is not None and _is_set_apart(rows, later):
        _ask_about_details(head, rows[later], notes)
    elif is_data:
        text = f"line {head.line} looks like data, not like names of columns: {_text_of(head)!r}"
        text += f". Give names, or use --header {head.line} if these are the names"
        notes.add_question(text, columns, ("--header", str(head.line)))
    elif (count := _count_further_name_rows(head, rows[offset + 1 :])) or is_below_groups:
        _ask_about_header_rows(rows[offset - is_below_groups : offset + count + 1], head, notes)
    elif later is not None and later > offset + 1 and _has_typed_cells(rows[later + 1 :]):
        _ask_about_details(head, rows[later], notes)
    elif _LIKE_REMARK.match(str(head.cells[0])):
        notes.add_guess(
            f"read line {head.line} as the names of the columns: {_text_of(head)!r}. --header names another line"
        )
    return offset


def _find_header_below_details(rows: Sequence[TableRow], top: int) -> int | None:
    """Find the header row below leading metadata rows such as `Source,Census`. Return its index, or None.

    The header is the first row that looks like column names and is as wide as the table. A two-column table is no wider
    than its metadata rows, so its header must follow an empty line instead.
    """
    usual = _usual_width(rows[top:])
    for number in range(top + 1, len(rows) - 1):
        row = rows[number]
        is_first_wide = _width(row) >= usual > max(map(_width, rows[top:number]))
        is_after_gap = usual == 2 and _is_set_apart(rows, number) and _has_typed_cells(rows[number + 1 :])
        # Don't require a value in the first cell, because the first column may have no name.
        are_names = all(map(_has_value, row.cells[1:usual])) and not any(map(_kind, row.cells))
        if are_names and _width(row) >= usual and (is_first_wide or is_after_gap):
            return number
    return None


def _is_certain_header(rows: Sequence[TableRow], top: int, number: int) -> bool:
    """Return whether a row is wider than all rows above, follows an empty line, and has numbers or dates below."""
    is_widest = _width(rows[number]) > max(map(_width, rows[top:number]))
    return is_widest and _is_set_apart(rows, number) and _has_typed_cells(rows[number + 1 :])


def _is_set_apart(rows: Sequence[TableRow], number: int) -> bool:
    """Return whether an empty line precedes a row, allowing for line breaks inside the cells of the previous row."""
    above = rows[number - 1]
    return rows[number].line > above.line + 1 + sum(str(cell).count("\n") for cell in above.cells)


def _has_typed_cells(rows: Sequence[TableRow]) -> bool:
    return any(_kind(cell) for row in rows for cell in row.cells)


def _ask_about_details(head: TableRow, later: TableRow, notes: Notes) -> None:
    text = f"the names of the columns may be in line {later.line} ({_text_of(later)!r}), or in line {head.line}"
    notes.add_question(f"{text} ({_text_of(head)!r})", *[("--header", str(row.line)) for row in (later, head)])


def _ask_about_header_rows(rows: Sequence[TableRow], head: TableRow, notes: Notes) -> None:
    """Ask whether `rows` are one header. `head` is the one of them that would be the header otherwise."""
    first, last = rows[0].line, rows[-1].line
    ways = {f"{first}-{last}": f"joins them to {_text_of(_join_rows(rows))!r}", str(last): f"takes only line {last}"}
    ways.setdefault(str(head.line), f"reads line {last} as data")
    text = f"the header seems to have {len(rows)} rows, up to line {last}{notes.of_file} ({_text_of(rows[-1])!r}): "
    text += "; ".join(f"--header {lines} {way}" for lines, way in ways.items())
    answers: list[tuple[str, ...]] = [("--header", lines) for lines in ways]
    names = [cell_text(cell) for cell in head.cells if not is_blank(cell) and "," not in cell_text(cell)]
    if head.line < last and len(set(names)) == len(head.cells):
        text += f"; --header {last} with --columns skips it"
        answers.append(("--header", str(last), "--columns", ",".join(names)))
    notes.add_question(text, *answers)


def _preamble_length(rows: Sequence[TableRow]) -> int:
    """Return how many rows at the top look like comments.

    A table row may begin like a comment, and a comment may contain delimiters. But most comments contain none.
    """
    comments = list(takewhile(is_comment, rows))
    lengths = {len(row.cells) for row in rows[len(comments) :][:2]}
    if len(rows) < len(comments) + 2 or 1 in lengths:
        return 0
    count = max((number for number, row in enumerate(comments, 1) if len(row.cells) not in lengths), default=0)
    return count if sum(len(row.cells) == 1 for row in comments[:count]) * 2 > count else 0


def _is_tag(row: TableRow) -> bool:
    """Return whether a row is one word like `#cats` or `#f00`."""
    return len(row.cells) == 1 and re.fullmatch(r"#\w[\w-]*", str(row.cells[0])) is not None


def _find_header_in_comments(comments: Sequence[TableRow], head: TableRow) -> TableRow | None:
    """Return the first comment that could be the header: it has the table's width and begins like `#id` or `# name`."""
    widths = {_width(head), len(head.cells)} - {1}
    fitting = (row for row in comments if _width(row) in widths and not any(map(_kind, row.cells)))
    return next((row for row in fitting if len(str(row.cells[0]).split()) <= 3), None)


def _header_row(rows: Sequence[TableRow]) -> int:
    """Return the index of the header row. It is the first row that is not a title, a comment
    or a row of group labels.
    """
    usual, offset = _usual_width(rows), 0
    while (
        offset < len(rows)
        and _width(rows[offset]) < usual
        and (_filled_count(rows[offset]) == 1 or is_comment(rows[offset]))
    ):
        offset += 1
    if offset == len(rows) - 1:
        return offset
    below = rows[offset + 1]
    is_group = _filled_count(rows[offset]) * 2 <= usual == _filled_count(below) and not any(map(_kind, below.cells))
    # The second row counts as the header only if later rows have numbers or dates. Otherwise it could be a row of text
    # data.
    return offset + (is_group and _has_typed_cells(rows[offset + 2 :]))


def _usual_width(rows: Sequence[TableRow]) -> int:
    widths = Counter(map(_width, rows))
    return max(widths, key=lambda width: (widths[width], width), default=0)


def is_comment(row: TableRow) -> bool:
    """Return whether a row outside the table is a comment."""
    return str(row.cells[0]).startswith(COMMENTS)


def _is_data(head: TableRow, below: Sequence[TableRow]) -> bool:
    """Return whether a candidate header looks like data.

    That is the case if it has a number, date or code above a cell of the same kind. Without further rows, it must
    consist only of numbers and dates.
    """
    if not below:
        return all(_kind(cell) for cell in head.cells if not is_blank(cell))
    return any(
        kind is not None and any(_data_kind(row.cells[column]) == kind for row in below if column < len(row.cells))
        for column, kind in enumerate(map(_data_kind, head.cells))
    )


def _data_kind(cell: object) -> str | None:
    """Like `_kind`, but codes such as 007 are a kind of their own. 01 is not a code, since it may name a month."""
    return CODE if isinstance(cell, str) and len(cell.strip()) > 2 and classify_cell(cell) == CODE else _kind(cell)


def _kind(cell: object) -> str | None:
    """Return "number" or "date" for a cell, or None for text or a year, either of which could be a column name."""
    if isinstance(cell, int | float) or (isinstance(cell, str) and classify_cell(cell) in NUMBERS):
        text = str(cell).strip()
        return None if text.isdecimal() and int(text) in YEARS else "number"
    if isinstance(cell, dict) or (isinstance(cell, str) and classify_cell(cell) in DATES):
        return "date"
    return None


def _unique_names(head: TableRow, below: Sequence[TableRow], notes: Notes) -> list[str]:
    width = max(_width(row) for row in (head, *below))
    names = ["" if is_blank(cell) else cell_text(cell).strip() for cell in head.cells][:width]
    taken = set(names)
    changed = []
    for offset, name in enumerate(names):
        if name and name not in names[:offset]:
            continue
        stem, number = (name, 2) if name else ("column", offset + 1)
        while f"{stem}_{number}" in taken:
            number += 1
        names[offset] = f"{stem}_{number}"
        taken.add(names[offset])
        changed.append(f"{names[offset]} ({f'{name!r} is there twice' if name else 'it has no name'})")
    if changed:
        notes.add_guess(f"columns were given new names: {', '.join(changed)}")
    return names


def check_names(names: Sequence[str], where: str) -> None:
    """Raise if a column name is empty or duplicated.

    Raises:
        BadFile: the message lists the names.
    """
    twice = [name for name, count in Counter(names).items() if count > 1]
    if twice or not all(names):
        raise BadFile(f"{where} must have a name for each column, and none twice, not {', '.join(names)}")


def _text_of(row: TableRow) -> str:
    return ", ".join(cell_text(cell) for cell in row.cells if not is_blank(cell))[:60]


def _width(row: TableRow) -> int:
    """Return the number of columns in a row, ignoring trailing empty cells."""
    return max((number for number, cell in enumerate(row.cells, 1) if not is_blank(cell)), default=0)


def _filled_count(row: TableRow) -> int:
    return sum(not is_blank(cell) for cell in row.cells)
