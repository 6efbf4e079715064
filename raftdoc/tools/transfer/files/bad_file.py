"""The errors for files that cannot be read, and the records that the readers yield."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from raftdoc.document import DocumentId, encode_json


class BadFile(ValueError):
    """A file cannot be read. The message says what is wrong, where, and how to fix it."""


class Question(NamedTuple):
    """An ambiguity in a file that only the user can resolve."""

    text: str
    """Describes what is ambiguous, where, and the possible interpretations."""
    answers: Sequence[tuple[str, ...]]
    """For each interpretation, the command-line options that select it."""

    def __str__(self) -> str:
        return f"{self.text}: {' or '.join(map(shlex.join, self.answers))}"


class AmbiguousFile(BadFile):
    """A file is ambiguous or has several errors. All of them are reported together."""

    def __init__(self, faults: Sequence[str], questions: Sequence[Question]) -> None:
        super().__init__("\n".join([*faults, *map(str, questions)]))
        self.faults = faults
        self.questions = questions


class Record(NamedTuple):
    """One document read from a file."""

    text: bytes
    """The document as canonical JSON."""
    id: DocumentId | None
    """The document's `_id`, or None if it has none."""
    line: int
    """The 1-based line on which the document begins."""
    file: str = ""
    """The file name when reading a folder. Empty when reading a single file."""
    id_cell: DocumentId | None = None
    """The raw text of a table's `_id` column, before type conversion. Columns like `_id.a`
    give an object of strings.
    """

    @property
    def byte_count(self) -> int:
        """The document's size without the `_id`, which `document_bytes_max` does not count."""
        return len(self.text) - (0 if self.id is None else len(b'"_id":,') + len(encode_json(self.id)))

    @property
    def place(self) -> str:
        """The document's location, formatted for messages."""
        return f"line {self.line} of {self.file}" if self.file else f"line {self.line}"
