"""The errors for files that cannot be read, and the records that the readers yield."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from raftdoc.document import DocumentId, encode_json


class BadFile(ValueError):
    """The message says what cannot be read, where, and what helps."""


class Question(NamedTuple):
    """A question that only the user can decide."""

    text: str
    """What can be read in more than one way, where, and how."""
    answer: tuple[str, ...]
    """The options that say the more likely way."""

    def __str__(self) -> str:
        return f"{self.text}: {shlex.join(self.answer)}"


class Unclear(BadFile):
    """A file can be read in several ways, or has several faults: all are reported at once."""

    def __init__(self, faults: Sequence[str], questions: Sequence[Question]) -> None:
        super().__init__("\n".join([*faults, *map(str, questions)]))
        self.faults = faults
        self.questions = questions


class Record(NamedTuple):
    """A document of a file."""

    text: bytes
    """As JSON in normal form."""
    id: DocumentId | None
    """Its `_id`; None: it has none."""
    line: int
    """Where it begins, counted from 1."""
    file: str = ""
    """Of a folder; empty where one file is read."""
    id_cell: DocumentId | None = None
    """The text in the column `_id` of a table, before it was read as a value. `_id.a` gives an object of texts."""

    @property
    def byte_count(self) -> int:
        """Return its size without the `_id`, which `document_bytes_max` does not count."""
        return len(self.text) - (0 if self.id is None else len(b'"_id":,') + len(encode_json(self.id)))

    @property
    def place(self) -> str:
        """Return where it stands, as messages say it."""
        return f"line {self.line} of {self.file}" if self.file else f"line {self.line}"
