"""Which files of a folder an import reads."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from raftdoc.tools.transfer.files.bad_file import BadFile
from raftdoc.tools.transfer.files.names import format_of
from raftdoc.tools.transfer.files.notes import Notes

VERSIONED: Final = {
    "a Delta table": "_delta_log",
    "an Iceberg table": "metadata/snap-*.avro",
    "a Hudi table": ".hoodie",
}
"""Tables that keep the files of their older versions, and what the top folder of each has."""


def files_of_table(folder: Path, notes: Notes) -> list[Path]:
    """Return files that are one table, as Spark and its kin write them, and `raftdoc export`.

    Raises:
        BadFile: the files of this folder are not the rows of one table.
    """
    _refuse_versioned(folder)
    names = sorted(folder.iterdir())
    # Names with these beginnings are notes of the program that wrote the folder.
    found = [each for each in names if not each.name.startswith((".", "_"))]
    if own := [each.name for each in names if each.name.startswith("_") and format_of(each.name) is not None]:
        notes.guess(f"left out, as notes of the program that wrote the folder: {', '.join(own)}")
    if inner := next((each for each in found if each.is_dir()), None):
        column, is_partition, _ = inner.name.partition("=")
        lacking = f". Its documents will lack {column}, unless the files have that column too" if is_partition else ""
        raise BadFile(f"{folder} has folders in it: import each for itself, such as {inner}{lacking}")
    if not found:
        raise BadFile(f"the folder {folder} has no files")
    return found


def _refuse_versioned(folder: Path) -> None:
    """Refuse such a table, and each of its partitions: only its own log tells which files count."""
    whole = folder.resolve()
    for top in (whole, *whole.parents):
        for table, mark in VERSIONED.items():
            if any(top.glob(mark)):
                raise BadFile(
                    f"{top} is {table}, whose files can also hold deleted and replaced rows: read it with a program "
                    "for such tables, write its rows as plain Parquet to another place, and import that"
                )
