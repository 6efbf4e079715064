"""Classifies the text of a single cell by its appearance. `columns` then decides the type from the whole column."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from raftdoc.tools.transfer.files.written_dates import (
    DAY,
    DAY_FIRST,
    EITHER_FIRST,
    MOMENT,
    MONTH_FIRST,
    parse_written_date,
)
from raftdoc.tools.transfer.files.written_numbers import (
    CODE,
    COMMA,
    COMMA_OR_THOUSAND,
    PLAIN,
    POINT,
    POINT_OR_THOUSAND,
    SPACED,
    classify_number,
    normalize_typography,
    split_amount,
)

BLANK: Final = "blank"
NULL: Final = "null"
MISSING: Final = "missing"
"""The type of a cell such as n/a, NaN, -, *** or #DIV/0!.

In a column of numbers or dates, such a cell marks a missing value. In another column it may be ordinary text.
"""
BOOLEAN: Final = "boolean"
JSON: Final = "json"
ACCOUNTING_NEGATIVE: Final = "booked"
"""A negative number as accountants write it: (8.50), 8.50-."""
WITH_UNIT: Final = "with unit"
"""A number with a unit or a currency: 12 kg, $12.50."""
MARKS: Final = "marks"
"""Digits and punctuation that form neither a number nor a date: 1.2.3, +49 228 1234, 10:30."""
WORD: Final = "word"
VALUE: Final = "value"
"""A spreadsheet cell that already has a type."""

NUMBERS: Final = frozenset({PLAIN, POINT, COMMA, POINT_OR_THOUSAND, COMMA_OR_THOUSAND, SPACED, ACCOUNTING_NEGATIVE})
DATES: Final = frozenset({DAY, DAY_FIRST, MONTH_FIRST, EITHER_FIRST, MOMENT})
NOTHING: Final = frozenset({BLANK, NULL, MISSING})

NULLS: Final = frozenset({"null", "NULL", "\\N"})
"""The spellings of null that programs write. `Null` is excluded because it is a surname."""
MISSING_WORDS: Final = (
    *("n/a", "n.a.", "na", "#n/a", "nan", "none", "nil", "null"),
    *("#div/0!", "#value!", "#ref!", "#name?", "#num!", "#null!"),
)
NOTABLE_WORDS: Final = {
    "true": BOOLEAN,
    "false": BOOLEAN,
    **dict.fromkeys(MISSING_WORDS, MISSING),
}
WORD_CHARACTERS_MAX: Final = max(map(len, NOTABLE_WORDS))
DIGITS: Final = "0123456789"
CHARACTERS_MAX: Final = 64
"""Longer texts cannot be numbers or dates, and their classification is not cached."""

_ISO_DATE: Final = re.compile(
    r"\d{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12]\d|3[01])"
    r"(?:[T ](?:[01]\d|2[0-3]):[0-5]\d(?::[0-5]\d(?:\.\d{1,9})?)?(Z|[+-]\d\d:?\d\d)?)?",
    re.ASCII,
)
"""A fast path for the most common date formats."""
_MISSING_MARK: Final = re.compile(r"[-–—.…:?]+|\*{2,}")
"""Matches the placeholders that statistical tables put in a cell with no number, such as `-`, `...` or `**`.

A single `*` does not match, because it is usually a wildcard.
"""
_SPAN: Final = re.compile(r" \d\d?:\d\d ?-\d\d:\d\d\Z", re.ASCII)
"""Matches the end of a time range such as 2024-03-05 09:00-10:00. Before a real UTC offset, programs write a T or
seconds.
"""
_MARKS: Final = re.compile(r"[+(]?[0-9][0-9 .,:;/'()+-]*", re.ASCII)
_SEPARATORS: Final = frozenset("\x1c\x1d\x1e\x1f\x85\u2028\u2029")
"""Python treats these characters as white space, but no program pads a cell with them."""


def is_padding(text: str) -> bool:
    """Return whether a text is empty, or has only spaces, tabs and ordinary line breaks."""
    return not text or (text.isspace() and _SEPARATORS.isdisjoint(text))


def is_time_range(text: str) -> bool:
    """Return whether a text ends with a time range. Only an explicit `date` type reads the second time as an offset."""
    return ":" in text and _SPAN.search(text) is not None


def classify_cell(text: str) -> str:
    """Classify a cell's text as one of the constants above, or as a number or date format."""
    if len(text) <= CHARACTERS_MAX:
        return _classify_short(text)
    return JSON if text.lstrip()[:1] in {"{", "["} else WORD


@lru_cache(1 << 15)
def _classify_short(text: str) -> str:
    if text.isspace() and not is_padding(text):
        return WORD
    text = normalize_typography(text.strip())
    if not text:
        return BLANK
    if is_time_range(text):
        return WORD
    if _MISSING_MARK.fullmatch(text):
        return MISSING
    first = text[0]
    if first in DIGITS or first in "-.+(":
        if match := _ISO_DATE.fullmatch(text):
            return MOMENT if match.lastindex else DAY
        return classify_number(text) or _classify_other(text)
    if first in "{[":
        return JSON
    if text in NULLS:
        return NULL
    word = text.lower() if len(text) <= WORD_CHARACTERS_MAX else ""
    if word in NOTABLE_WORDS:
        return NOTABLE_WORDS[word]
    # Fast path: a text that doesn't start like a number can only be a date or an amount, which end in these characters.
    return _classify_other(text) if text[-1] in DIGITS or text[-1] in "mMZCT)" else WORD


def _classify_other(text: str) -> str:
    if date := parse_written_date(text):
        return date.form
    amount, unit = split_amount(text)
    if (unit or amount != text) and classify_number(amount) not in {None, CODE}:
        return WITH_UNIT if unit else ACCOUNTING_NEGATIVE
    return MARKS if _MARKS.fullmatch(text) else WORD
