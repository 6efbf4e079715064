"""What files, formats and types are called on the command line; imports nothing, so that `--help` is quick."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final

STANDARD: Final = "-"
"""The name that stands for standard input and output."""
FORMATS: Final = ("ndjson", "json", "csv", "tsv", "excel", "parquet")
SUFFIXES: Final = {
    ".ndjson": "ndjson",
    ".jsonl": "ndjson",
    ".json": "json",
    ".csv": "csv",
    ".tsv": "tsv",
    ".tab": "tsv",
    ".xlsx": "excel",
    ".xls": "excel",
    ".xlsb": "excel",
    ".ods": "excel",
    ".parquet": "parquet",
}
COMPRESSED: Final = (".gz", ".zst", ".bz2", ".xz")
TABLES: Final = ("csv", "tsv", "excel")
SEPARATORS: Final = {"csv": ",", "tsv": "\t"}
"""The delimiters of the text formats."""
TYPES: Final = ("text", "number", "decimal", "boolean", "date", "date-dmy", "date-mdy", "json")
"""The types of columns; `cells` parses them."""


def format_of(name: str) -> str | None:
    """Return the format that a file name ends in, before its compression. None: the ending is not known."""
    path = Path(name.lower())
    if path.suffix in COMPRESSED:
        path = path.with_suffix("")
    return SUFFIXES.get(path.suffix)


def output_name(name: str) -> str:
    """Return a name from the command line, where /dev/stdout is the standard output.

    With `>> all.ndjson` it leads to that file, which would be replaced, with all that was in it.
    """
    return STANDARD if name == "/dev/stdout" else name


def is_standard_input(name: str) -> bool:
    """Return whether a name from the command line leads to the standard input."""
    return name in (STANDARD, "/dev/stdin")


def behind_links(path: Path) -> Path:
    """Return where a path leads. Nothing needs to be there.

    Raises:
        OSError: its links are a loop. `resolve` alone raises RuntimeError for that, or nothing from Python 3.13 on.
    """
    try:
        path.stat()
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise
    return path.resolve()


def is_device(path: Path) -> bool:
    """Return whether a path can only be written to, such as /dev/null or a pipe: no file may replace it."""
    return path.exists() and not path.is_file() and not path.is_dir()
