"""A toy library of derived indexes. Its segment is a copy of the documents, so every wrong row shows.

The segments are real files, in the store of the product. They are the only files of a simulation.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Final

from raftdoc.query.indexes.definition import IndexDefinition

FILE: Final = "documents"
STEP_ROWS: Final = 64
"""The rows of one step of a build. With so few, a flush or a merge has several steps, and jobs overlap."""
TORN_SHARE: Final = 0.1


class CopyLibrary:
    """See `Library`. A searcher is the list of the documents, by row."""

    format = "1"

    def create(self, index: IndexDefinition, folder: str) -> CopyWriter:
        return CopyWriter(Path(folder, FILE))

    def open(self, index: IndexDefinition, folder: str) -> list[bytes]:
        return Path(folder, FILE).read_bytes().splitlines()


class CopyWriter:
    def __init__(self, path: Path) -> None:
        self.held_bytes = 0
        self._path = path
        self._bodies: list[bytes] = []

    def add(self, bodies: Sequence[bytes]) -> None:
        self.held_bytes += sum(map(len, bodies))
        self._bodies += bodies

    def finish(self) -> None:
        self._path.write_bytes(b"\n".join(self._bodies))


def tear(folder: Path, random: Random) -> None:
    """Cut some files below a folder short, as a loss of power does: segments are never synced."""
    for path in sorted(folder.rglob("*")):
        if path.is_file() and random.random() < TORN_SHARE:
            content = path.read_bytes()
            path.write_bytes(content[: len(content) // 2])
