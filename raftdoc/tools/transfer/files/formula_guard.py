"""Keeps a spreadsheet from running a text in a table as a formula (CSV injection), in a way that can be undone.

An export writes an apostrophe before a text that begins like a formula, and an import takes it away. A text that has
such apostrophes of its own gets one more, so every text comes back as it was. `ui/static/core/tables.js` reads alike.
"""

from __future__ import annotations

import re
from typing import Final

GUARD: Final = "'"
_SIGN: Final = "[-=+@\uff0d\uff1d\uff0b\uff20]"
"""With their wide forms, which spreadsheets in East Asia take for the same."""
_LIKE_FORMULA: Final = re.compile(rf"'*+(?:[\t\r\n]|[ \t\r\n]*+{_SIGN})")
_LIKE_NEXT_CELL: Final = re.compile(rf"[,;\t] *+{_SIGN}")


def guarded(text: str) -> str:
    """Return the cell for a text."""
    return GUARD + text if _LIKE_FORMULA.match(text) else text


def unguarded(cell: str) -> str:
    """Return the text of a cell."""
    return cell[1:] if cell.startswith(GUARD) and _LIKE_FORMULA.match(cell) else cell


def needs_quotes(cell: str) -> bool:
    """Return whether a spreadsheet that splits at several separators would find a formula within a cell."""
    return _LIKE_NEXT_CELL.search(cell) is not None
