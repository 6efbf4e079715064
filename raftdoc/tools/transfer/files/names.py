"""Command-line names of files, formats and column types.

This module imports nothing heavy, so that `--help` is fast.
"""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final

STDIO_NAME: Final = "-"
"""The file name that means standard input or standard output."""
FORMATS: Final = ("ndjson", "json", "csv", "tsv", "excel", "parquet")
SYSTEMS: Final = ("elasticsearch", "dynamodb", "firestore", "firebase", "arangodb", "plain")
"""The systems whose JSON exports are converted. `plain` converts nothing."""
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
COMPRESSION_SUFFIXES: Final = (".gz", ".zst", ".bz2", ".xz")
TABLE_FORMATS: Final = ("csv", "tsv", "excel")
SEPARATORS: Final = {"csv": ",", "tsv": "\t"}
"""The delimiters of the text formats."""
TYPES: Final = ("text", "number", "decimal", "boolean", "date", "date-dmy", "date-mdy", "json", "auto")
"""The types of columns; `cells` parses them."""


def format_of(name: str) -> str | None:
    """Return the format implied by a file's extension, ignoring a compression suffix, or None if unknown."""
    path = Path(name.lower())
    if path.suffix in COMPRESSION_SUFFIXES:
        path = path.with_suffix("")
    return SUFFIXES.get(path.suffix)


def normalize_output_name(name: str) -> str:
    """Return an output name from the command line, with /dev/stdout mapped to standard output.

    With `>> all.ndjson`, /dev/stdout resolves to that file. Treating it as a path would replace the file and lose its
    contents.
    """
    return STDIO_NAME if name == "/dev/stdout" else name


def is_standard_input(name: str) -> bool:
    """Return whether a name from the command line refers to standard input."""
    return name in (STDIO_NAME, "/dev/stdin")


def resolve_symlinks(path: Path) -> Path:
    """Resolve the symlinks in a path. The target does not have to exist.

    Raises:
        OSError: the symlinks form a loop. `resolve` alone raises RuntimeError for a loop, or nothing since Python 3.13.
    """
    try:
        path.stat()
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise
    return path.resolve()


def is_device(path: Path) -> bool:
    """Return whether a path is a special file, such as /dev/null or a pipe, that must not be replaced."""
    return path.exists() and not path.is_file() and not path.is_dir()
